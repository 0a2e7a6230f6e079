//! Per-tenant limits that all nodes share.
//!
//! The document holds default limits and per-tenant overrides. An unset value falls back to the node's own setting.

use serde::{Deserialize, Serialize};

/// The limits of one tenant. `None` means unset and 0 means unlimited. Unknown keys are ignored, so a newer member can
/// set them while older members still run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    /// Number of nodes that the tenant's series are spread over; 0 means all. Raised to the replication factor if
    /// lower.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard_size: Option<u32>,
    /// Maximum active series across the cluster, not counting replicas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub active_series_max: Option<u64>,
    /// Maximum samples per second across the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub samples_per_second_max: Option<u64>,
    /// Maximum burst across the cluster, in samples, which lets a sender catch up after an outage. Defaults to ten
    /// seconds at the maximum rate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub samples_burst_max: Option<u64>,
    /// Maximum samples per request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_samples_max: Option<u64>,
    /// Maximum series per request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_series_max: Option<u64>,
    /// Maximum request size before decompression, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_bytes_max: Option<u64>,
    /// Maximum labels per series.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels_per_series_max: Option<u64>,
    /// Maximum length of a label name, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub label_name_bytes_max: Option<u64>,
    /// Maximum length of a label value, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub label_value_bytes_max: Option<u64>,
    /// How much older than its series' newest sample a sample may be, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub out_of_order_window_ms: Option<u64>,
}

impl Limits {
    /// The names of all fields, for parsers that reject unknown keys.
    pub const KEYS: [&str; 11] = [
        "shard_size",
        "active_series_max",
        "samples_per_second_max",
        "samples_burst_max",
        "request_samples_max",
        "request_series_max",
        "request_bytes_max",
        "labels_per_series_max",
        "label_name_bytes_max",
        "label_value_bytes_max",
        "out_of_order_window_ms",
    ];

    /// Returns these limits with unset fields taken from `fallback`.
    pub fn or(self, fallback: Limits) -> Limits {
        Limits {
            shard_size: self.shard_size.or(fallback.shard_size),
            active_series_max: self.active_series_max.or(fallback.active_series_max),
            samples_per_second_max: self.samples_per_second_max.or(fallback.samples_per_second_max),
            samples_burst_max: self.samples_burst_max.or(fallback.samples_burst_max),
            request_series_max: self.request_series_max.or(fallback.request_series_max),
            request_samples_max: self.request_samples_max.or(fallback.request_samples_max),
            request_bytes_max: self.request_bytes_max.or(fallback.request_bytes_max),
            labels_per_series_max: self.labels_per_series_max.or(fallback.labels_per_series_max),
            label_name_bytes_max: self.label_name_bytes_max.or(fallback.label_name_bytes_max),
            label_value_bytes_max: self.label_value_bytes_max.or(fallback.label_value_bytes_max),
            out_of_order_window_ms: self.out_of_order_window_ms.or(fallback.out_of_order_window_ms),
        }
    }

    /// Returns whether no field is set.
    pub fn is_empty(&self) -> bool {
        *self == Limits::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_constant_lists_every_field_of_limits() {
        let all = Limits::KEYS.map(|key| (key.to_owned(), serde_json::json!(1)));
        let limits: Limits = serde_json::from_value(serde_json::Value::from_iter(all)).unwrap();
        let written = serde_json::to_value(limits).unwrap();
        assert_eq!(written.as_object().unwrap().len(), Limits::KEYS.len());
        assert_eq!(Limits::default().or(limits), limits);
    }

    #[test]
    fn unset_limits_are_taken_from_the_fallback_limits() {
        let all = Limits {
            shard_size: Some(3),
            active_series_max: Some(10),
            ..Limits::default()
        };
        let one = Limits {
            active_series_max: Some(0),
            ..Limits::default()
        };
        let merged = one.or(all);
        assert_eq!((merged.shard_size, merged.active_series_max), (Some(3), Some(0)));
        assert_eq!(merged.request_bytes_max, None);
        assert_eq!(serde_json::to_string(&one).unwrap(), r#"{"active_series_max":0}"#);
    }
}
