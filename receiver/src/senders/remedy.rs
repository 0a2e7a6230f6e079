//! Advice on each reason for a rejection.

use super::observation::{DOUBTFUL_BODY, OVERLAPPING_DELTAS};
use super::observation::{REFUSED, UNAVAILABLE};
use crate::{rejections::Example, resources::MERGED_RESOURCES};
use model::error::ErrorKind;

/// Returns advice on how to fix a rejection with this `reason`.
pub(super) fn remedy(reason: &str, example: Example<'_>) -> &'static str {
    let has = |kind| example.kind == kind;
    match reason {
        "out_of_order" => {
            "Raise or unset --write.out-of-order-window (per tenant: out_of_order_window_ms). If two agents send this \
             series, give each its own external label."
        }
        "duplicate_timestamp" => {
            "Two sources write the same series. Give each agent its own external label, and check that relabelling \
             keeps series distinct."
        }
        "too_old" if has(ErrorKind::InSeconds) => "Send timestamps in milliseconds.",
        "too_old" => "Raise or unset --write.out-of-order-window, or lengthen the retention.",
        "too_far_in_future" => "Correct the sender's clock or timestamp unit, or raise --write.future-max.",
        "missing_metric_name" => "Keep the label __name__ in the sender's relabelling rules.",
        "invalid_label" => {
            "Correct or drop the label, or raise label_name_bytes_max or label_value_bytes_max in --limits.file."
        }
        "duplicate_label" => "Send each label name once per series.",
        "too_many_labels" => "Drop labels at the sender, or raise labels_per_series_max in --limits.file.",
        "invalid_histogram" => "Correct the exporter: the histogram's count, spans and buckets must agree.",
        "series_limit" if example.explosion.is_some() => {
            "Drop or bound the label that the example names. If the growth is intended, raise the limit."
        }
        "series_limit" if has(ErrorKind::SelectorLimit) => {
            "Drop series at the sender, or raise that entry of series_limits."
        }
        "series_limit" if has(ErrorKind::MemoryLimit) => {
            "Drop series at the sender, add memory, or add nodes to the ring."
        }
        "series_limit" => "Drop series at the sender, or raise active_series_max in --limits.file.",
        "invalid_symbol_ref" | "no_samples" => "Update the sender: it writes invalid remote write 2.0.",
        "invalid_exemplar" => "Send exemplars in time order and with short labels, or turn them off at the sender.",
        OVERLAPPING_DELTAS => "Give each worker process its own service.instance.id, and add the series up in queries.",
        DOUBTFUL_BODY => {
            "Check that the sender's body is complete, is escaped and has numeric samples. End OpenMetrics with # EOF."
        }
        MERGED_RESOURCES => {
            "Give each resource its own service.instance.id, or name the attributes in which they differ in \
             --otlp.promote-resource-attributes. The samples are stored, but mixed."
        }
        "invalid_input" => "Correct the line or data point in the example.",
        REFUSED if has(ErrorKind::TooLargeForTenant) => {
            "Send smaller batches (Prometheus: max_samples_per_send), or raise the request_*_max limit in --limits.file."
        }
        REFUSED if has(ErrorKind::TooLarge) => "Send smaller batches, or raise --write.body-bytes-max.",
        REFUSED if has(ErrorKind::InvalidTenant) => {
            "Name one valid tenant: the sender's headers, path and credentials must agree."
        }
        REFUSED => "Check the sender's URL, protocol, compression and tenant against the message.",
        "unauthenticated" => {
            "Give the sender a current token, password or certificate, or add its credential to the web configuration \
             file. To rotate a token, list both until every sender has the new one."
        }
        "forbidden" if has(ErrorKind::CrossSite) => "Send from a server or through a collector, not from a web page.",
        "forbidden" => {
            "Give the sender a credential with the role write for its tenant, or correct the tenant that it names."
        }
        "wrong_url" => {
            "Send to a receiver, below its route prefix if it has one: remote write to /api/v1/write, and OTLP to \
             /v1/metrics. Queriers, query frontends and the other roles take no writes."
        }
        "rate_limit" => "The sender retries. Raise rate_limit in the web configuration file.",
        UNAVAILABLE if has(ErrorKind::SampleRate) => {
            "The sender retries. Raise samples_per_second_max in --limits.file."
        }
        UNAVAILABLE => "The sender retries. If this persists, check the ring and the nodes' disks.",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{rejections::UNREADABLE, senders::Cause};
    use model::verdict::Reason;

    #[test]
    fn every_rejection_reason_has_advice_on_how_to_fix_it() {
        let reasons = Reason::ALL.map(Reason::id).into_iter().chain(Cause::ALL.map(Cause::id));
        for reason in reasons.chain([
            UNREADABLE,
            UNAVAILABLE,
            MERGED_RESOURCES,
            OVERLAPPING_DELTAS,
            DOUBTFUL_BODY,
        ]) {
            assert_ne!(remedy(reason, Example::new(ErrorKind::Other, "")), "", "{reason}");
        }
    }
}
