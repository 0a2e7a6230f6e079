//! `/api/v1/senders`: lists the clients that write samples, their rejected samples, and advice on each rejection.

use super::{RequestTenant, Views, success};
use axum::{extract::State, response::Response};
use model::time::Timestamp;
use querier::cluster::Topic;
use receiver::senders::{REFUSED, Sender, UNAVAILABLE};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{cmp::Reverse, collections::BTreeMap, future::ready, sync::Arc};

/// The maximum number of senders in a node's reply and in the HTTP response.
const LISTED_MAX: usize = 2000;

/// Senders with a rejection within this many milliseconds are listed first, then those seen within that time.
const RECENT_MS: i64 = 5 * 60_000;

/// Requests the senders of one tenant, or of all.
#[derive(Serialize, Deserialize)]
struct ListSenders(Option<String>);

impl Topic for ListSenders {
    const NAME: &'static str = "senders";
    /// The senders, and whether the list is incomplete.
    type Reply = (Vec<Sender>, bool);
}

fn rank(sender: &Sender, now: Timestamp) -> impl Ord + use<> {
    let is_rejected = sender
        .rejections
        .iter()
        .any(|rejection| now - rejection.last_at < RECENT_MS);
    (!is_rejected, now - sender.last_seen >= RECENT_MS)
}

pub(super) fn serve(views: &Views) {
    let Some(receiver) = views.receiver.clone() else { return };
    let clock = views.env.clock.clone();
    views.cluster.serve(move |ListSenders(tenant)| {
        let (now, mut senders) = (clock.now(), Vec::new());
        let overflowed = receiver.senders().for_each(now, |sender| {
            if tenant.as_ref().is_none_or(|tenant| *tenant == sender.tenant) {
                senders.push(sender.clone());
            }
        });
        let has_more = overflowed || senders.len() > LISTED_MAX;
        senders.sort_by_key(|sender| rank(sender, now));
        senders.truncate(LISTED_MAX);
        ready(Ok((senders, has_more)))
    });
}

pub(super) async fn of_tenant(State(views): State<Arc<Views>>, RequestTenant(tenant): RequestTenant) -> Response {
    list(&views, Some(tenant.to_string())).await
}

pub(super) async fn of_all(State(views): State<Arc<Views>>) -> Response {
    list(&views, None).await
}

async fn list(views: &Views, tenant: Option<String>) -> Response {
    let (replies, mut warnings) = views.cluster.view(&ListSenders(tenant)).await;
    let (mut merged, mut has_more) = (BTreeMap::<_, (Sender, Vec<String>)>::new(), false);
    for (node, (senders, more)) in replies {
        has_more |= more;
        for sender in senders {
            let key = [&sender.tenant, &sender.agent, &sender.address, &sender.protocol].map(String::clone);
            let add = |(known, _): &mut (Sender, _)| absorb(known, &sender);
            let entry = merged
                .entry(key)
                .and_modify(add)
                .or_insert_with(|| (sender.clone(), Vec::new()));
            entry.1.push(node.clone());
        }
    }
    if has_more || merged.len() > LISTED_MAX {
        warnings.push("there are more senders than can be listed; those with rejections come first".to_owned());
    }
    let (now, mut senders) = (views.env.clock.now(), Vec::from_iter(merged.into_values()));
    senders.sort_by_key(|(sender, _)| rank(sender, now));
    let shown = senders.into_iter().take(LISTED_MAX).map(|(sender, nodes)| {
        let mut shown = json!(sender);
        shown["nodes"] = nodes.into();
        for (index, rejection) in sender.rejections.iter().enumerate() {
            shown["rejections"][index]["fix"] = fix(&rejection.reason, &rejection.example).into();
        }
        shown
    });
    success(json!({"now": now, "senders": Vec::from_iter(shown)}), warnings)
}

/// Merges `other`, another node's statistics for the same sender, into `sender`.
fn absorb(sender: &mut Sender, other: &Sender) {
    sender.samples_per_second += other.samples_per_second;
    sender.requests += other.requests;
    sender.samples += other.samples;
    if other.last_seen > sender.last_seen {
        (sender.last_seen, sender.lag_ms) = (other.last_seen, other.lag_ms.or(sender.lag_ms));
    }
    let mut all = [&sender.rejections[..], &other.rejections].concat();
    all.sort_by_key(|rejection| Reverse(rejection.last_at));
    sender.rejections.clear();
    for rejection in all {
        match sender
            .rejections
            .iter_mut()
            .find(|known| known.reason == rejection.reason)
        {
            Some(known) => known.count += rejection.count,
            None => sender.rejections.push(rejection),
        }
    }
}

/// Returns advice on how to fix a rejection with this `reason` and `example` message.
fn fix(reason: &str, example: &str) -> &'static str {
    let says = |phrase| example.contains(phrase);
    match reason {
        "out_of_order" => {
            "Raise or unset --write.out-of-order-window (per tenant: out_of_order_window_ms). If two agents send this \
             series, give each its own external label."
        }
        "duplicate_timestamp" => {
            "Two sources write the same series. Give each agent its own external label, and check that relabelling \
             keeps series distinct."
        }
        "too_old" if says("in seconds") => "Send timestamps in milliseconds.",
        "too_old" => "Raise or unset --write.out-of-order-window, or lengthen the retention.",
        "too_far_in_future" => "Correct the sender's clock or timestamp unit, or raise --write.future-max.",
        "missing_metric_name" => "Keep the label __name__ in the sender's relabelling rules.",
        "invalid_label" => {
            "Correct or drop the label, or raise label_name_bytes_max or label_value_bytes_max in --limits.file."
        }
        "duplicate_label" => "Send each label name once per series.",
        "too_many_labels" => "Drop labels at the sender, or raise labels_per_series_max in --limits.file.",
        "invalid_histogram" => "Correct the exporter: the histogram's count, spans and buckets must agree.",
        "series_limit" if says(" fastest, by label") => {
            "Drop or bound the label that the example names. Its series are accepted again once they stop changing and fit."
        }
        "series_limit" if says("(series_limits") => "Drop series at the sender, or raise that entry of series_limits.",
        "series_limit" if says("--memory.limit") => "Drop series at the sender, add memory, or add nodes to the ring.",
        "series_limit" => "Drop series at the sender, or raise active_series_max in --limits.file.",
        "invalid_symbol_ref" | "no_samples" => "Update the sender: it writes invalid remote write 2.0.",
        "invalid_exemplar" => "Send exemplars in time order and with short labels, or turn them off at the sender.",
        receiver::MERGED_RESOURCES => {
            "Give each resource a service.instance.id, or set --otlp.host-name-as-instance or \
             --otlp.promote-resource-attributes. The samples are stored, but mixed."
        }
        "invalid_input" => "Correct the line or data point in the example.",
        REFUSED if says("tenant's limit") => {
            "Send smaller batches (Prometheus: max_samples_per_send), or raise the request_*_max limit in --limits.file."
        }
        REFUSED if says("limit of") => "Send smaller batches, or raise --write.body-bytes-max.",
        REFUSED => "Check the sender's URL, protocol, compression and tenant against the message.",
        UNAVAILABLE if says("samples per second") => {
            "The sender retries. Raise samples_per_second_max in --limits.file."
        }
        UNAVAILABLE => "The sender retries. If this persists, check the ring and the nodes' disks.",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use model::verdict::Reason;

    #[test]
    fn every_rejection_reason_has_advice_on_how_to_fix_it() {
        for reason in Reason::ALL {
            assert_ne!(super::fix(reason.id(), ""), "", "{reason:?}");
        }
    }
}
