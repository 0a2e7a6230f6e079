# The Narthex image: the statically linked binary and root certificates. It has no shell and does not run as root.
#   docker build -t narthex --build-arg NARTHEX_COMMIT=$(git rev-parse --short=10 HEAD) .
# The build needs 4 GB of memory, and 15 to 35 minutes on two cores.
FROM node:20-bookworm-slim AS ui
WORKDIR /ui
COPY querier/ui .
RUN npm ci --omit=dev && npm run build

FROM rust:1.95-bookworm AS build
WORKDIR /src
COPY . .
COPY --from=ui /ui/dist /ui
ENV NARTHEX_UI_DIST=/ui
ARG NARTHEX_COMMIT
RUN cargo rustc --release --locked -p node --bin narthex -- -C target-feature=+crt-static \
    && mkdir -p /image/etc/ssl/certs /image/data /image/tmp \
    && chmod 1777 /image/data /image/tmp \
    && strip -o /image/narthex target/release/narthex \
    && cp -L /etc/ssl/certs/ca-certificates.crt /image/etc/ssl/certs/ \
    && echo 'narthex:x:65532:65532::/data:/narthex' > /image/etc/passwd

# deploy/release/image builds the same for releases.
FROM scratch
COPY --from=build --chown=65532:65532 /image /
USER 65532:65532
WORKDIR /data
# Loopback is unreachable from outside a container, so Narthex listens on all addresses; for gRPC, only if it has peers.
# Publish the ports only to a trusted network.
ENV NARTHEX_DATA_DIR=/data \
    NARTHEX_HTTP_ADDRESS=:10902 \
    NARTHEX_GRPC_PEER_ADDRESS=:10901
VOLUME /data
EXPOSE 10901 10902
HEALTHCHECK --interval=5s --timeout=4s --start-period=30s --retries=3 CMD ["/narthex", "healthcheck"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["/narthex"]
