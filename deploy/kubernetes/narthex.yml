# The settings that all roles share. Every flag is a key.
log.format: json
