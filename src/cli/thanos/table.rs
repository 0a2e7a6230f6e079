//! The table that says how each Thanos flag is translated. The first row that matches applies. A flag without a row
//! goes to the native parser, which knows it under the same name or rejects it.

use super::values;
use Action::*;

/// How a flag is translated.
#[derive(Clone, Copy)]
pub(super) enum Action {
    /// The value goes to this native flag. An empty value means that the flag is not set.
    Rename(&'static str),
    /// The value is the content of the file that this native flag names.
    Inline(&'static str),
    /// The value sets a key in a TLS configuration file. The fields are the file's native flag, the section and the
    /// key.
    Tls(&'static str, &'static str, &'static str),
    /// The function translates the flag. The text describes the translation in the docs.
    Custom(
        #[cfg_attr(not(test), expect(dead_code, reason = "only the docs show it"))] &'static str,
        values::Translate,
    ),
    /// The flag affects neither data nor security, so it is ignored, and this reason is logged.
    Unnecessary(&'static str),
    /// The flag is ignored, which an operator may notice unless it has one of the listed harmless values. The text is
    /// the warning, and states the consequence.
    Warn(&'static [&'static str], &'static str),
    /// The flag is refused unless it has one of the listed harmless values. The text is the start-up error, and names
    /// an alternative.
    Refuse(&'static [&'static str], &'static str),
}

/// Commands, flags and their action. `*` is every command, and `tools` every bucket tool. A flag that ends in `?` is a
/// switch, and one that ends in `[-file]` stands for both forms.
pub(super) struct Row(pub(super) &'static str, pub(super) &'static str, pub(super) Action);

const TUNING: Action = Unnecessary("tunes a mechanism that Narthex does not have, or sizes by itself");
const RELOADS: Action = Unnecessary("Narthex checks every few seconds");
const UI: Action = Unnecessary("only changes Thanos's own pages");
const OFF: &[&str] = &["false"];
const ZERO: &[&str] = &["0", "0s", "0d", "0B"];
const UNBOUNDED_TIME: &[&str] = &["0000-01-01T00:00:00Z", "9999-12-31T23:59:59Z"];

pub(super) const GRPC_TLS: &str = "grpc.config.file";
pub(super) const WRITE_TLS: &str = "remote-write.web-config-file";
pub(super) const SERVER: &str = "tls_server_config";
pub(super) const CLIENT: &str = "tls_config";

const SERVERS: &str = "receive query store rule sidecar";

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    Row("*", "log.format", Custom("`logfmt` is `text`; `journald` is refused", values::log_format)),
    Row("tools", "log.level", Custom("The same where the tool has it; the others print only warnings", values::if_supported)),
    Row("*", "http-address", Rename("http.address")),
    Row("*", "http.config", Rename("web.config.file")),
    Row("*", "http-grace-period grpc-grace-period", Warn(&["5s"], "at a stop, requests get 5 s to finish; no acknowledged write is lost")),
    Row("compact sidecar query-frontend tools", "tracing.config[-file]", Unnecessary("this command sends no traces")),
    Row("receive query store rule", "tracing.config-file", Rename("tracing.file")),
    Row("receive query store rule", "tracing.config", Inline("tracing.file")),
    Row("*", "request.logging-config[-file]", Warn(&[], "there is no access log; requests are counted in /metrics, and refusals go to the audit log")),
    Row("*", "enable-auto-gomemlimit? auto-gomemlimit.ratio debug.name matcher-cache-size", TUNING),
    Row("*", "grpc-server-max-connection-age", Warn(ZERO, "connections stay open, so they are not rebalanced, and a certificate is checked only when its client connects")),
    Row("*", "hash-func shipper.upload-concurrency", Unnecessary("uploads are verified by size, and blocks by their checksums")),
    Row("store compact", "web.disable?", Custom("`--http.data-api=false`", values::disable_web)),
    Row("*", "web.disable? web.prefix-header bucket-web-label", UI),
    Row("*", "web.disable-cors?", Unnecessary("CORS is off unless --web.cors.origin is set")),
    Row("*", "disable-admin-operations?", Unnecessary("they are off unless --web.enable-admin-api is set")),
    Row("*", "web.external-prefix", Custom("`--web.external-url`", values::external_prefix)),
    Row("*", "enable-feature", Custom("The same, without Thanos's performance features", values::features)),
    Row("*", "query.enable-x-functions? query-frontend.enable-x-functions?", Refuse(OFF, "use rate, increase and delta, with `anchored` or `smoothed` if needed")),
    Row(SERVERS, "grpc-address", Rename("grpc.address")),
    Row(SERVERS, "grpc-server-tls-cert", Tls(GRPC_TLS, SERVER, "cert_file")),
    Row(SERVERS, "grpc-server-tls-key", Tls(GRPC_TLS, SERVER, "key_file")),
    Row(SERVERS, "grpc-server-tls-client-ca", Tls(GRPC_TLS, SERVER, "client_ca_file")),
    Row(SERVERS, "grpc-server-tls-min-version", Tls(GRPC_TLS, SERVER, "min_version")),
    Row(SERVERS, "grpc-server-tls-ciphers grpc-server-tls-curves remote-write.server-tls-ciphers remote-write.server-tls-curves", Refuse(&[], "the set is fixed to AEAD suites with forward secrecy; remove the flag")),

    Row("receive", "tsdb.path", Custom("`--import.thanos-dir`, with `--data.dir` below it", values::tsdb_dir)),
    Row("receive", "remote-write.server-tls-cert", Tls(WRITE_TLS, SERVER, "cert_file")),
    Row("receive", "remote-write.server-tls-key", Tls(WRITE_TLS, SERVER, "key_file")),
    Row("receive", "remote-write.server-tls-client-ca", Tls(WRITE_TLS, SERVER, "client_ca_file")),
    Row("receive", "remote-write.server-tls-min-version", Tls(WRITE_TLS, SERVER, "min_version")),
    Row("receive", "remote-write.client-tls-secure?", Custom("Turns on `tls_config` of `--grpc.config.file`", values::read_elsewhere)),
    Row("receive", "remote-write.client-tls-cert", Tls(GRPC_TLS, CLIENT, "cert_file")),
    Row("receive", "remote-write.client-tls-key", Tls(GRPC_TLS, CLIENT, "key_file")),
    Row("receive", "remote-write.client-tls-ca", Tls(GRPC_TLS, CLIENT, "ca_file")),
    Row("receive", "remote-write.client-server-name", Tls(GRPC_TLS, CLIENT, "server_name")),
    Row("receive", "remote-write.client-tls-min-version", Tls(GRPC_TLS, CLIENT, "min_version")),
    Row("receive", "remote-write.client-tls-skip-verify?", Custom("`tls_config.insecure_skip_verify` of `--grpc.config.file`", values::read_elsewhere)),
    Row("receive", "receive.hashrings-file", Rename("ring.file")),
    Row("receive", "receive.hashrings", Custom("`--ring.file`, inline; the file wins if both are given", values::hashrings)),
    Row("receive", "receive.hashrings-algorithm", Rename("ring.algorithm")),
    Row("receive", "receive.local-endpoint", Rename("cluster.advertise")),
    Row("receive", "receive.replication-factor", Custom("`--cluster.replication-factor`, if there is a hashring", values::replication_factor)),
    Row("receive", "receive.tenant-header", Rename("tenant.header")),
    Row("receive", "receive.tenant-certificate-field", Rename("tenant.certificate-field")),
    Row("receive", "receive.default-tenant-id", Rename("tenant.default")),
    Row("receive", "receive.split-tenant-label-name", Rename("tenant.series-label")),
    Row("receive query", "receive.tenant-label-name query.tenant-label-name", Refuse(&["tenant_id"], "the label is always tenant_id; relabel the blocks with `tools bucket upload-blocks --label`")),
    Row("receive", "receive.replica-header", Refuse(&["THANOS-REPLICA"], "replicas are forwarded over gRPC, without a header; remove the flag")),
    Row("receive", "receive.replication-protocol", Custom("`capnproto` is `--cluster.capnproto-peers`; copies are always sent by gRPC", values::read_elsewhere)),
    Row("receive", "receive.capnproto-address", Custom("`--cluster.capnproto-address`; beside client certificates, only if the protocol is `capnproto`", values::read_elsewhere)),
    Row("receive", "receive.relabel-config-file", Rename("write.relabel-config-file")),
    Row("receive", "receive.relabel-config", Inline("write.relabel-config-file")),
    Row("receive", "receive.limits-config-file", Rename("limits.file")),
    Row("receive", "receive.limits-config", Inline("limits.file")),
    Row("receive", "receive.otlp-promote-resource-attributes", Rename("otlp.promote-resource-attributes")),
    Row("receive", "receive.otlp-enable-target-info?", Refuse(&["true"], "drop target_info with --write.relabel-config-file")),
    Row("receive", "tsdb.too-far-in-future.time-window", Custom("`--write.future-max`; 0s is refused", values::future_window)),
    Row("receive", "tsdb.out-of-order.time-window", Rename("write.out-of-order-window")),
    Row("receive", "tsdb.max-retention-bytes", Refuse(ZERO, "local blocks are deleted once they are uploaded; limit the bucket with --retention")),
    Row("receive", "tsdb.max-exemplars", Rename("write.exemplars-max")),
    Row("receive", "receive.hashrings-file-refresh-interval receive.limits-config-reload-timer", RELOADS),
    Row("receive query", "receive.grpc-compression grpc-compression", Warn(&["none"], "gRPC calls are not compressed, so traffic to and from Thanos components may grow")),
    Row("receive", "receive-forward-timeout", Warn(&["5s"], "a Thanos receiver always gets 5 s to store a copy")),
    Row("receive", "receive.multi-tenant-writes?", Unnecessary("such writes are always accepted, and Thanos receivers get one request per tenant")),
    Row("receive", "receive.retry-after-backoff receive.retry-after-jitter", Warn(&[], "Narthex chooses the Retry-After of each refusal itself")),
    Row("receive", "receive.forward.async-workers receive.grpc-service-config \
        receive-forward-max-backoff receive.artificial-max-delay receive.lazy-retrieval-max-buffered-responses \
        tsdb.allow-overlapping-blocks? tsdb.out-of-order.cap-max tsdb.write-queue-size tsdb.memory-snapshot-on-shutdown? \
        tsdb.block-reload-interval writer.intern? tsdb.head.expanded-postings-cache-size tsdb.block.expanded-postings-cache-size", TUNING),
    Row("receive rule sidecar", "shipper.skip-corrupted-blocks?", Unnecessary("uploads go on past a damaged block")),
    Row("receive rule", "label", Custom("The same; a quoted value may hold commas and Go's escapes", |line, flag| values::label(line, flag, "label"))),
    Row("receive rule", "tsdb.retention", Custom("`--retention` without a bucket; with one, the bucket is served", values::local_retention)),
    Row("receive rule", "tsdb.block-duration tsdb.min-block-duration tsdb.max-block-duration", Warn(&["2h"], "blocks span two hours, and samples reach the bucket only with their block")),
    Row("receive rule compact", "tsdb.float-chunk-encoding compact.float-chunk-encoding", Unnecessary("Narthex reads both encodings, and chooses for itself which to write")),
    Row("receive rule", "tsdb.no-lockfile?", Warn(OFF, "Narthex locks its own directory, and cannot detect a Thanos that runs without a lock; stop Thanos first")),
    Row("receive rule", "tsdb.wal-compression? tsdb.enable-native-histograms? shipper.allow-out-of-order-uploads?", TUNING),

    Row("query", "grpc-client-tls-secure?", Rename("endpoint.tls")),
    Row("query", "grpc-client-tls-cert", Rename("endpoint.tls-cert")),
    Row("query", "grpc-client-tls-key", Rename("endpoint.tls-key")),
    Row("query", "grpc-client-tls-ca", Rename("endpoint.tls-ca")),
    Row("query", "grpc-client-server-name", Rename("endpoint.tls-server-name")),
    Row("query", "grpc-client-tls-skip-verify?", Custom("`insecure_skip_verify` in the defaults of an `--endpoint.file`", values::read_elsewhere)),
    Row("query", "grpc-client-tls-min-version", Custom("`min_version` in the defaults of an `--endpoint.file`; the lowest is 1.2", values::read_elsewhere)),
    Row("query", "endpoint-strict endpoint-group endpoint-group-strict store store-strict", Rename("endpoint")),
    Row("query", "endpoint.sd-config-file store.sd-files", Rename("endpoint.file")),
    Row("query", "endpoint.sd-config", Inline("endpoint.file")),
    Row("query", "store.response-timeout", Custom("`--endpoint.timeout`, unless it is 0", |line, flag| values::unless_zero(line, flag, "endpoint.timeout"))),
    Row("query", "query.max-concurrent", Custom("`--query.concurrency`, unless it is 0", |line, flag| values::unless_zero(line, flag, "query.concurrency"))),
    Row("query", "query.lookback-delta", Custom("The same; 0 is the default", values::lookback)),
    Row("query", "deduplication.func", Custom("`--query.dedup`; `chain` is `gaps`, which gives the union of copies", values::query_dedup)),
    Row("query", "query.tenant-header", Rename("tenant.header")),
    Row("query", "query.default-tenant-id", Rename("tenant.default")),
    Row("query", "query.tenant-certificate-field", Rename("tenant.certificate-field")),
    Row("query", "query.enforce-tenancy?", Rename("compat.enforce-tenancy")),
    Row("query", "selector.relabel-config[-file]", Custom("Refused without a bucket; list only the wanted endpoints", values::endpoint_selector)),
    Row("query", "rule.partial-response? target.partial-response? metric-metadata.partial-response? exemplar.partial-response? status.partial-response?", Refuse(&["true"], "--query.partial-response applies to all requests")),
    Row("query", "query.instant.default.max_source_resolution", Refuse(ZERO, "pass max_source_resolution with the query")),
    Row("query", "query.metadata.default-time-range", Rename("compat.lookup-range")),
    Row("query", "selector-label", Custom("`--compat.selector-label`", |line, flag| values::label(line, flag, "compat.selector-label"))),
    Row("query", "query.active-query-path", Warn(&[], "running queries are listed by the API, and not written to this directory")),
    Row("query", "query.dynamic-lookback-delta?", Warn(OFF, "the lookback never grows; if samples are more than 5m apart, raise --query.lookback-delta")),
    Row("query", "query.default-step", Rename("compat.default-step")),
    Row("query", "alert.query-url", UI),
    Row("query", "endpoint.sd-config-reload-interval store.sd-interval store.sd-dns-interval", RELOADS),
    Row("query", "query.mode", Rename("compat.query-mode")),
    Row("query", "query.promql-engine query.disable-fallback? query.partition-label query.distributed-with-overlapping-interval? \
        query.max-concurrent-select query.conn-metric.label query.lazy-retrieval-max-buffered-responses \
        query.telemetry.request-duration-seconds-quantiles query.telemetry.request-samples-quantiles \
        query.telemetry.request-series-seconds-quantiles grpc.proxy-strategy store.sd-dns-resolver \
        store.unhealthy-timeout endpoint.info-timeout", TUNING),

    Row("store compact downsample", "data-dir", Rename("data.dir")),
    Row("store sidecar web", "min-time", Custom("`--store.min-time`", |line, flag| values::time_bound(line, flag, "store.min-time"))),
    Row("store web", "max-time", Custom("`--store.max-time`", |line, flag| values::time_bound(line, flag, "store.max-time"))),
    Row("store", "sync-block-duration", Rename("store.sync-interval")),
    Row("store", "consistency-delay", Rename("store.consistency-delay")),
    Row("store", "ignore-deletion-marks-delay", Rename("store.ignore-deletion-marks-delay")),
    Row("store", "index-cache-size", Rename("store.cache-memory-bytes")),
    Row("store", "store.grpc.series-max-concurrency", Custom("`--store.concurrency`, unless it is 0", |line, flag| values::unless_zero(line, flag, "store.concurrency"))),
    Row("store", "store.limits.request-series store.grpc.touched-series-limit", Custom("`--store.series-max`, unless it is 0", |line, flag| values::unless_zero(line, flag, "store.series-max"))),
    Row("store", "store.limits.request-samples store.grpc.series-sample-limit", Custom("`--store.chunks-max`, at 120 samples per chunk, unless it is 0", values::sample_limit)),
    Row("store", "store.grpc.downloaded-bytes-limit", Custom("`--store.query-bytes-max`, unless it is 0", |line, flag| values::unless_zero(line, flag, "store.query-bytes-max"))),
    Row("receive query rule sidecar", "store.limits.request-series store.limits.request-samples", Refuse(ZERO, "limit queries with --query.max-samples on the querier")),
    Row("store", "index-cache.config[-file] store.caching-bucket.config[-file]", Unnecessary("caches are local: --store.cache-memory-bytes and --store.cache-disk-bytes")),
    Row("store", "objstore-parquet.config[-file]", Refuse(&[], "Thanos hides the blocks that were converted to Parquet; remove the flag to serve them too, or bound them with --min-time and --max-time")),
    Row("store", "cache-index-header?", Warn(&["true"], "caches are kept in the data directory if it is writable; bound them with --store.header-disk-bytes and --store.cache-disk-bytes")),
    Row("store", "chunk-pool-size store.enable-index-header-lazy-reader? store.enable-lazy-expanded-postings? \
        store.posting-group-max-key-series-ratio store.index-header-lazy-download-strategy store.index-header-lazy-reader-idle-timeout \
        store.index-header-posting-offsets-in-mem-sampling debug.series-batch-size debug.estimated-max-series-size \
        debug.estimated-max-chunk-size", TUNING),
    Row("store compact tools", "block-discovery-strategy block-sync-concurrency block-meta-fetch-concurrency block-files-concurrency downsample.concurrency", TUNING),

    Row("compact", "deduplication.func", Custom("The same, with `--deduplication.external-only`; the default is `chain`", values::compactor_dedup)),
    Row("compact", "compact.enable-vertical-compaction?", Refuse(&["true"], "overlapping blocks are always merged; remove the flag")),
    Row("compact", "debug.halt-on-error? debug.accept-malformed-index? compact.skip-block-with-out-of-order-chunks?", Unnecessary("a damaged block is quarantined and kept, and the compactor goes on")),
    Row("compact", "debug.max-compaction-level", Refuse(&["4"], "exclude blocks with `tools bucket mark --marker no-compact`")),
    Row("compact ls replicate", "min-time max-time", Refuse(UNBOUNDED_TIME, "select blocks by their labels or ids instead")),
    Row("compact", "compact.block-max-index-size", Warn(&["64GB"], "blocks are merged while their index stays below 48 GiB")),
    Row("compact", "compact.concurrency compact.blocks-fetch-concurrency compact.cleanup-interval compact.progress-interval \
        block-viewer.global.sync-block-interval block-viewer.global.sync-block-timeout", TUNING),

    Row("rule", "data-dir", Custom("`--import.thanos-dir`, with `--data.dir` below it", values::tsdb_dir)),
    Row("rule", "query.config", Inline("query.config-file")),
    Row("rule", "query.sd-files", Custom("`--query.config-file` with `file_sd_configs`", values::query_files)),
    Row("rule", "alertmanagers.config", Inline("alertmanagers.config-file")),
    Row("rule", "alert.relabel-config", Inline("alert.relabel-config-file")),
    Row("rule", "remote-write.config", Inline("remote-write.config-file")),
    Row("rule", "grpc-query-endpoint", Refuse(&[], "give the HTTP address of the querier to --query")),
    Row("rule", "query.http-method", Refuse(&["POST"], "queries are always sent with POST")),
    Row("rule", "shipper.meta-file-name", Refuse(&["thanos.shipper.json"], "rename the file to thanos.shipper.json and remove the flag")),
    Row("rule upload-blocks", "shipper.upload-compacted?", Warn(&["true"], "all blocks are uploaded, compacted ones too")),
    Row("rule", "alert.query-template", Custom("`--compat.alert-template`", values::alert_template)),
    Row("rule", "rule-queue-capacity", Warn(&["10000"], "each Alertmanager has a queue of 100,000 alerts for each tenant")),
    Row("rule", "query.sd-interval query.sd-dns-interval alertmanagers.sd-dns-interval", RELOADS),
    Row("rule", "query.only-prometheus-params?", Rename("compat.only-prometheus-params")),
    Row("rule", "rule-concurrent-evaluation", Warn(&["1"], "the rules of a group run in order; split a slow group, and see --rule.concurrency")),
    Row("rule", "query.default-step query.sd-dns-resolver", TUNING),

    Row("sidecar", "prometheus.http-client", Inline("prometheus.http-client-file")),
    Row("sidecar", "prometheus.ready_timeout prometheus.get_config_timeout", Unnecessary("the sidecar waits until Prometheus responds")),
    Row("sidecar", "prometheus.get_config_interval reloader.watch-interval reloader.retry-interval", RELOADS),
    Row("sidecar", "reloader.method reloader.process-name", Refuse(&["http", "prometheus"], "reloads use HTTP; start Prometheus with --web.enable-lifecycle")),
    Row("sidecar", "shipper.allow-out-of-order-uploads?", Unnecessary("a damaged block never holds up newer ones")),

    Row("query-frontend", "query-frontend.tenant-header", Rename("tenant.header")),
    Row("query-frontend", "query-frontend.org-id-header", Custom("Unnecessary: it names a caller in the slow query log, not a tenant. `X-Scope-OrgID` still names one, and logs a warning", values::org_id_header)),
    Row("query-frontend", "query-frontend.default-tenant-id", Rename("tenant.default")),
    Row("query-frontend", "query-frontend.tenant-certificate-field", Rename("tenant.certificate-field")),
    Row("query-frontend", "query-frontend.log-queries-longer-than", Custom("`--query.log-queries-longer-than`, unless it is 0; a negative value is 1ms", values::slow_queries)),
    Row("query-frontend", "query-frontend.downstream-tripper-config[-file]", Custom("Its `tls_config` becomes `--query-frontend.downstream-tls-file`", values::downstream_tls)),
    Row("query-frontend", "query-range.partial-response? labels.partial-response?", Refuse(&["true"], "set --query.partial-response=false on the querier")),
    Row("query-frontend", "query-range.max-query-length", Refuse(ZERO, "limit queries with --query.max-samples on the querier")),
    Row("query-frontend", "query-range.response-cache-config[-file]", Unnecessary("results are cached in memory; see --query-range.cache-bytes and --query-range.redis-url")),
    Row("query-frontend", "labels.default-time-range", Rename("compat.lookup-range")),
    Row("query-frontend", "labels.split-interval labels.max-retries-per-request labels.max-query-parallelism \
        labels.response-cache-max-freshness labels.response-cache-config[-file]", Unnecessary("lookups are neither split nor cached")),
    Row("query-frontend", "query-range.request-downsampled?", Unnecessary("a Narthex querier falls back to coarser data by itself; replace Thanos's queriers first")),
    Row("query-frontend", "query-range.min-split-interval query-range.max-split-interval \
        query-range.horizontal-shards query.max-retries-per-request cache-compression-type query-frontend.compress-responses? \
        query-frontend.vertical-shards", TUNING),
    Row("query-frontend", "query-frontend.force-query-stats?", Warn(OFF, "statistics are returned only for a query with the stats parameter")),
    Row("query-frontend", "query-frontend.slow-query-logs-user-header", Warn(&[], "the slow query log does not show this header")),

    Row("tools", "timeout", Warn(&[], "only single bucket requests time out, not the whole listing")),
    Row("tools", "tmp.dir", Warn(&[], "temporary blocks are written to $TMPDIR, or else /tmp; set TMPDIR instead")),
    Row("ls inspect", "output", Custom("`wide` is `table`; `csv`, `tsv` and templates are refused", values::output)),
    Row("ls inspect", "selector selector.relabel-config[-file] exclude-delete?", Refuse(OFF, "filter the result of `tools bucket ls --output json`")),
    Row("inspect", "sort-by", Unnecessary("rows are sorted by labels")),
    Row("verify", "issues", Custom("All checks run; with `--repair`, refused unless `index_known_issues` is among them", values::issues)),
    Row("verify", "objstore-backup.config[-file] delete-delay", Refuse(ZERO, "a repair marks the old block for deletion; copy it first with `tools bucket replicate --id`")),
    Row("mark", "marker", Custom("`deletion-mark.json` is `deletion`, and so on", values::marker)),
    Row("rewrite", "dry-run?", Custom("The same", values::dry_run)),
    Row("rewrite", "delete-blocks?", Refuse(&["true"], "the original blocks are always marked for deletion; copy them first with `tools bucket replicate --id`")),
    Row("rewrite", "prom-blocks?", Refuse(OFF, "upload the blocks with `tools bucket upload-blocks --label` first")),
    Row("rewrite", "rewrite.add-change-log?", Warn(OFF, "no change.log is written; a dry run prints how much would change")),
    Row("cleanup", "consistency-delay", Custom("Refused above 48h, after which an incomplete upload is deleted", values::cleanup_delay)),
    Row("downsample", "wait-interval", Custom("The same: the tool repeats at this interval", values::read_elsewhere)),
    Row("replicate", "single-run?", Custom("The same: without it, the tool repeats every minute", values::read_elsewhere)),
    Row("replicate", "compaction-min compaction-max", Custom("`--compaction` for each level", values::compaction_levels)),
    Row("replicate", "ignore-marked-for-deletion?", Refuse(&["true"], "blocks that are marked for deletion are never copied; remove the mark first")),
    Row("web", "refresh", Rename("store.sync-interval")),
    Row("web", "label", UI),
];

impl Row {
    /// Returns whether this row applies to `command`, the last word of the subcommand path.
    pub(super) fn applies_to(&self, command: &str, is_tool: bool) -> bool {
        self.0
            .split(' ')
            .any(|name| name == "*" || name == command || (is_tool && name == "tools"))
    }

    /// Returns the names of the row's flags, each with whether it is a switch.
    pub(super) fn flags(&self) -> impl Iterator<Item = (String, bool)> {
        self.1.split_whitespace().flat_map(|word| {
            let name = word.trim_end_matches('?').trim_end_matches("[-file]");
            let file = word.ends_with("[-file]").then(|| format!("{name}-file"));
            [name.to_owned()]
                .into_iter()
                .chain(file)
                .map(|name| (name, word.ends_with('?')))
        })
    }
}
