#!/usr/bin/env bash
# The start of each script that run_guides.py extracts from the guide.
set -euo pipefail
unset NARTHEX_ISOLATED
trap 'jobs -p | xargs -r kill -KILL 2>/dev/null || true; wait 2>/dev/null' EXIT

# Repeats a command until it succeeds, for up to 90 seconds, and prints its last output.
eventually() {
    local deadline=$((SECONDS + 90))
    until "$@" >.attempt 2>&1; do
        [ $SECONDS -lt $deadline ] || { cat .attempt; return 1; }
        sleep 0.5
    done
    cat .attempt
}

# prints CODE PATTERN...: succeeds if CODE does, and each pattern matches a line of its output.
prints() {
    local status=0 pattern
    eval "$1" >.output 2>&1 || status=1
    cat .output
    for pattern in "${@:2}"; do
        grep -Eq -- "$pattern" .output || { echo "no line matches $pattern"; status=1; }
    done
    return $status
}

# Starts or restarts a single node with the narthex.yml that the page has written so far.
serve() {
    if [ -n "${served:-}" ]; then
        kill "$served"
        wait "$served"
    else
        echo 'web.enable-admin-api: true' >>narthex.yml
    fi
    narthex --config.file=narthex.yml >>narthex.log 2>&1 &
    served=$!
    eventually narthex healthcheck
}
