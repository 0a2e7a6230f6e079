//! Recognises command lines that are valid for both Narthex and Thanos, where the flags do not show which program is
//! meant.

use super::line::Line;

/// Flags that have the same name in Narthex and Thanos. Each entry is (commands, flags), both space-separated; `*`
/// means every command.
#[rustfmt::skip]
const FLAGS: [(&str, &str); 11] = [
    ("*", "log.level log.format"),
    ("receive store compact rule sidecar downsample retention", "objstore.config objstore.config-file"),
    ("query store compact downsample retention", "selector.relabel-config selector.relabel-config-file"),
    ("query store compact rule", "web.route-prefix"),
    ("receive query rule", "enable-feature"),
    ("receive", "label remote-write.address"),
    ("query", "endpoint query.auto-downsampling query.default-evaluation-interval query.lookback-delta query.partial-response \
        query.replica-label query.timeout"),
    ("compact retention", "consistency-delay deduplication.replica-label delete-delay downsampling.disable wait wait-interval \
        retention.resolution-raw retention.resolution-5m retention.resolution-1h"),
    ("sidecar", "prometheus.http-client-file prometheus.url reloader.config-envsubst-file reloader.config-file reloader.rule-dir \
        shipper.meta-file-name shipper.upload-compacted tsdb.path"),
    ("rule", "alert.label-drop alert.query-url alert.relabel-config-file alertmanagers.config-file alertmanagers.send-timeout \
        alertmanagers.url eval-interval for-grace-period for-outage-tolerance label query query.config-file \
        remote-write.config-file resend-delay restore-ignored-label rule-file rule-query-offset"),
    ("query-frontend", "query-frontend.downstream-url query-frontend.forward-header query-range.align-range-with-step \
        query-range.max-query-parallelism query-range.max-retries-per-request query-range.response-cache-max-freshness \
        query-range.split-interval"),
];

/// Returns whether the command line is valid for both Narthex and Thanos, with no flag or setting that shows which
/// program it was written for.
pub(super) fn fits_both(line: &Line) -> bool {
    let has = |words: &str, word: &str| words.split_whitespace().any(|own| own == word || own == "*");
    let is_common = |flag: &str| (FLAGS.iter()).any(|(commands, flags)| has(commands, line.name) && has(flags, flag));
    // Thanos would not start without any flags, nor as a receiver without `--label`, so such a line is meant for
    // Narthex.
    let is_complete = !line.given.is_empty() && (line.name != "receive" || line.value("label").is_some());
    is_complete
        && !line.is_thanos
        && line.native.is_empty()
        && line.arg("compat.thanos").is_some()
        && !line.is_set("compat.thanos")
        && !line.is_set("config.file")
        && line.given.iter().all(|flag| is_common(&flag.name))
}
