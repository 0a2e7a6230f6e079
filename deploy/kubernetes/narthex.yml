# The settings that all roles share. Every flag is a key.
log.format: json
# The gRPC port has no authentication, and only network-policy.yaml guards it. So with tokens or users for HTTP, the pods
# start only with mutual TLS, which components/secure sets up, or if you rely on the policy with this line:
# grpc.allow-unauthenticated: true
