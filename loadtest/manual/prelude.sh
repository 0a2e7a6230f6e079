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

# The sources of the migration guides each hold one sample of this time.
yesterday=$(($(date +%s) - 86400))

# create_block DIR
create_block() {
    printf 'up 1 %s\n# EOF\n' $yesterday >up.om
    promtool tsdb create-blocks-from openmetrics up.om "$1"
}

# start_prometheus DIR PORT [FLAG...]: serves a copy of the blocks in DIR, with the external labels in $labels.
start_prometheus() {
    cp -r "$1" running
    echo "global: {external_labels: {${labels:-}}}" >source.yml
    prometheus --config.file=source.yml --storage.tsdb.path=running --web.listen-address="127.0.0.1:$2" "${@:3}" >source.log 2>&1 &
    eventually grep -q 'ready to receive' source.log
}

# Prometheus stands in for Mimir's remote read.
create_mimir_bucket() {
    create_block mimir/acme
    start_prometheus mimir/acme 8080 --web.route-prefix=/prometheus
    jq '.thanos = {labels: {__org_id__: "acme"}, downsample: {resolution: 0}, source: "receive"}' \
        mimir/acme/*/meta.json >meta.json
    mv meta.json mimir/acme/*/meta.json
    echo '{type: FILESYSTEM, config: {directory: mimir}}' >mimir.yml
}

start_victoria_metrics() {
    victoria-metrics -httpListenAddr=127.0.0.1:8428 -storageDataPath=victoria >victoria.log 2>&1 &
    eventually curl -fsS 127.0.0.1:8428/api/v1/import/prometheus -d "up 1 ${yesterday}000"
    eventually prints "curl -sS 127.0.0.1:8428/{internal/force_flush,api/v1/export} -d 'match[]=up'" '"up"'
}

start_influxdb() {
    INFLUXDB_REPORTING_DISABLED=true INFLUXDB_BIND_ADDRESS=127.0.0.1:8088 INFLUXDB_HTTP_BIND_ADDRESS=127.0.0.1:8086 \
        HOME=$PWD INFLUXDB_META_DIR=influx/meta INFLUXDB_DATA_DIR=influx/data INFLUXDB_DATA_WAL_DIR=influx/wal \
        influxd -config /dev/null >influx.log 2>&1 &
    eventually curl -fsS 127.0.0.1:8086/query -d 'q=CREATE DATABASE telegraf'
    curl -fsS '127.0.0.1:8086/write?db=telegraf&precision=s' -d "cpu,host=a load=0.5 $yesterday"
    # Debian's vmctl can exit without sending the last eight series.
    printf 'padding,number=%s value=1\n' {1..8} | curl -fsS '127.0.0.1:8086/write?db=telegraf' --data-binary @-
}

# Debian's vmctl needs a terminal for its progress bar.
vmctl() {
    script --quiet --return --command "vmctl $*" /dev/null
}
