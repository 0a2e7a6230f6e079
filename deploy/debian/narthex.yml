# Every flag of `narthex --help` is a key of this file. Check it with `narthex check config FILE`, then restart the service.

# Set up TLS and credentials (web.config.file) before listening on a network.
http.address: 127.0.0.1:10902
grpc.address: 127.0.0.1:10901
# web.config.file: /etc/narthex/web.yml

# Samples are kept for ever unless a retention is set.
# retention: 90d

# Without a bucket, blocks stay in the data directory.
# objstore.config-file: /etc/narthex/bucket.yml
