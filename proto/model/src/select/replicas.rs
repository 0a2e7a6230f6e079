//! The labels that distinguish HA replicas.
//!
//! Those by which a read will be deduplicated tell its sources that one replica can stand in for another. They are
//! task-local. A call that runs in another task has none, so it needs every replica.

use std::sync::Arc;

/// The replica label of the Prometheus Operator. Its value is the name of a pod.
pub const OPERATOR_LABEL: &str = "prometheus_replica";

/// The default replica labels. Exporters do not use them for anything else.
pub const SCRAPER_LABELS: [&str; 2] = [OPERATOR_LABEL, "__replica__"];

/// Returns the value that the replica label `name` keeps after deduplication, or `None` if the label is removed.
///
/// The shards of the Prometheus Operator scrape different targets, but differ only in [`OPERATOR_LABEL`]. Those after
/// the first keep it without the pod's ordinal. A kept value is kept again, since rules record it.
pub fn kept_value<'a>(name: &str, value: &'a str) -> Option<&'a str> {
    if name != OPERATOR_LABEL {
        return None;
    }
    let pod = (value.strip_prefix("prometheus-")).or_else(|| value.strip_prefix("prom-agent-"))?;
    let (_, numbers) = pod.rsplit_once("-shard-")?;
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    match numbers.split_once('-') {
        Some((shard, ordinal)) if is_number(shard) && is_number(ordinal) => Some(value.rsplit_once('-')?.0),
        _ => is_number(numbers).then_some(value),
    }
}

tokio::task_local! {
    static LABELS: Arc<[String]>;
}

/// Awaits `call`, whose result will be deduplicated by `labels`.
pub async fn scope<T>(labels: Arc<[String]>, call: impl Future<Output = T>) -> T {
    LABELS.scope(labels, call).await
}

/// Returns the labels of the enclosing [`scope`], if there is one.
pub fn labels() -> Arc<[String]> {
    LABELS.try_with(Arc::clone).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_later_shards_of_the_operator_keep_their_label() {
        for (pod, kept) in [
            ("prometheus-k8s-0", None),
            ("prometheus-k8s-shard-1-0", Some("prometheus-k8s-shard-1")),
            ("prometheus-k8s-shard-1", Some("prometheus-k8s-shard-1")),
            ("prom-agent-a-b-shard-12-10", Some("prom-agent-a-b-shard-12")),
            ("prometheus-shard-1", None),
            ("prometheus-a-shard-eu-1", None),
            ("prometheus-a-shard-1-eu-1", None),
            ("a", None),
        ] {
            assert_eq!(kept_value(OPERATOR_LABEL, pod), kept, "{pod}");
            assert_eq!(kept_value("__replica__", pod), None, "{pod}");
        }
    }
}
