//! The limits of a tenant.
//!
//! The ring holds default limits and per-tenant overrides. An unset value falls back to the node's own setting.

use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Declares the limits, by where a ring stores them: in the body of its document, or in a [section](crate::sections).
macro_rules! limits {
    (
        document { $($(#[$doc:meta])* $key:ident: $value:ty,)* }
        section { $($(#[$section_doc:meta])* $section_key:ident: $section_value:ty,)* }
    ) => {
        /// The limits of one tenant. `None` means unset; 0 or an empty list means unlimited. Unknown keys are ignored, so
        /// a newer member can set them while older members still run.
        #[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
        #[serde(default, expecting = "a map of limits")]
        pub struct Limits {
            $($(#[$doc])* #[serde(skip_serializing_if = "Option::is_none")] pub $key: Option<$value>,)*
            $($(#[$section_doc])* #[serde(skip_serializing_if = "Option::is_none")]
            pub $section_key: Option<$section_value>,)*
        }

        impl Limits {
            /// The names of all fields, for parsers that reject unknown keys.
            pub const KEYS: &[&str] = &[$(stringify!($key),)* $(stringify!($section_key),)*];

            /// Returns these limits with unset fields taken from `fallback`.
            pub fn or(self, fallback: &Self) -> Self {
                Self {
                    $($key: self.$key.or(fallback.$key),)*
                    $($section_key: self.$section_key.or_else(|| fallback.$section_key.clone()),)*
                }
            }

            /// Returns the limits that a ring stores in the body of its document.
            pub fn for_document(&self) -> Self {
                Self { $($key: self.$key,)* ..Self::default() }
            }

            /// Returns the limits that a ring stores in a section.
            pub fn for_section(&self) -> Self {
                Self { $($key: None,)* ..self.clone() }
            }
        }
    };
}

limits! {
    document {
        /// Number of nodes that the tenant's series are spread over; 0 means all. Raised to the replication factor
        /// if lower.
        shard_size: u32,
        /// Maximum active series across the cluster, not counting replicas.
        active_series_max: u64,
        /// Maximum samples per second across the cluster.
        samples_per_second_max: u64,
        /// Maximum burst across the cluster, in samples, which lets a sender catch up after an outage. Defaults to
        /// ten seconds at the maximum rate.
        samples_burst_max: u64,
        /// Maximum samples per request.
        request_samples_max: u64,
        /// Maximum series per request.
        request_series_max: u64,
        /// Maximum request size before decompression, in bytes.
        request_bytes_max: u64,
        /// Maximum labels per series.
        labels_per_series_max: u64,
        /// Maximum length of a label name, in bytes.
        label_name_bytes_max: u64,
        /// Maximum length of a label value, in bytes.
        label_value_bytes_max: u64,
        /// How much older than its series' newest sample a sample may be, in milliseconds.
        out_of_order_window_ms: u64,
    }
    section {
        /// Maximum time range that a query reads, in milliseconds.
        query_range_max_ms: u64,
        /// Maximum series that a query selects.
        query_series_max: u64,
        /// Maximum bytes that a query fetches.
        query_bytes_max: u64,
        /// Maximum duration of a query, in milliseconds.
        query_timeout_ms: u64,
        /// Replaces `query_range_max_ms` for rules.
        rule_query_range_max_ms: u64,
        /// Replaces `query_series_max` for rules.
        rule_query_series_max: u64,
        /// Replaces `query_bytes_max` for rules.
        rule_query_bytes_max: u64,
        /// Replaces `query_timeout_ms` for rules.
        rule_query_timeout_ms: u64,
        /// The queries that are refused.
        blocked_queries: Arc<[BlockedSpec]>,
        /// Limits on the active series that match a selector.
        series_limits: Arc<[SelectorSpec]>,
        /// Maximum number of exemplars in each node's head. Unlike in the other limits, 0 means that none are kept.
        exemplars_max: u64,
    }
}

/// An entry of [`Limits::blocked_queries`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedSpec {
    /// A regular expression over the text of a query.
    pub pattern: String,
    /// The explanation that a refused client gets.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

/// An entry of [`Limits::series_limits`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelectorSpec {
    /// A series selector.
    pub selector: String,
    /// Maximum active series that match it, across the cluster.
    pub active_series_max: u64,
}

impl Limits {
    /// Returns whether no field is set.
    pub fn is_empty(&self) -> bool {
        *self == Limits::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn each_limit_is_stored_in_one_place_and_the_document_keeps_its_keys() {
        let is_list = |key: &str| ["blocked_queries", "series_limits"].contains(&key);
        let value = |key: &str| if is_list(key) { json!([]) } else { json!(1) };
        let all = Value::from_iter(Limits::KEYS.iter().map(|key| (*key, value(key))));
        let limits: Limits = serde_json::from_value(all.clone()).unwrap();
        assert_eq!(json!(limits), all);
        let parts = [limits.for_document(), limits.for_section()];
        let counts = parts.each_ref().map(|part| json!(part).as_object().unwrap().len());
        assert_eq!(counts, [11, Limits::KEYS.len() - 11]);
        assert_eq!(Limits::default().or(&parts[0]).or(&parts[1]), limits);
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
        let merged = one.clone().or(&all);
        assert_eq!((merged.shard_size, merged.active_series_max), (Some(3), Some(0)));
        assert_eq!(merged.request_bytes_max, None);
        assert_eq!(serde_json::to_string(&one).unwrap(), r#"{"active_series_max":0}"#);
    }
}
