//! The receiver's settings and their defaults.

use model::memory::{Budget, Consumer};
use proto::compression::BODY_BYTES_MAX_DEFAULT;
use std::time::Duration;

/// Settings of a receiver. All limits are per process unless stated otherwise.
#[derive(Debug, Clone)]
pub struct ReceiverSettings {
    /// Maximum body size before decompression, in bytes.
    pub body_bytes_max: usize,
    /// Maximum body size after decompression, in bytes.
    pub decoded_bytes_max: usize,
    /// Maximum bytes of all requests in progress, compressed and decompressed. Further requests get a retryable error.
    pub in_flight_bytes_max: usize,
    /// Timeout for receiving one request body.
    pub body_timeout: Duration,
    /// Maximum number of symbols in a remote write 2.0 request.
    pub symbols_max: usize,
    /// Maximum entries in the series cache, across all tenants. An entry takes 40 to 80 bytes. A series has one entry
    /// for each way in which its senders encode it, usually one.
    pub spellings_max: usize,
    /// Maximum number of tenants in the series cache.
    pub tenants_max: usize,
    /// Limits on label sets.
    pub labels: LabelLimits,
    /// Whether the type and unit in remote write 2.0 metadata become the labels `__type__` and `__unit__`.
    pub type_and_unit_labels: bool,
}

impl Default for ReceiverSettings {
    fn default() -> Self {
        Self {
            body_bytes_max: BODY_BYTES_MAX_DEFAULT,
            decoded_bytes_max: BODY_BYTES_MAX_DEFAULT,
            in_flight_bytes_max: 256 << 20,
            body_timeout: Duration::from_secs(30),
            symbols_max: 1 << 20,
            spellings_max: 8 << 20,
            tenants_max: 10_000,
            labels: LabelLimits::default(),
            type_and_unit_labels: false,
        }
    }
}

/// Returns a value for [`ReceiverSettings::spellings_max`] at which the series cache uses at most a sixth of the memory
/// share for series. That is enough for every series that the head can hold.
pub fn spellings_max(memory: &Budget) -> usize {
    (memory.share(Consumer::Series) / 6 / CACHE_ENTRY_BYTES).min(u32::MAX as usize)
}

/// Memory per series cache entry, including its share of the index, in bytes.
pub(crate) const CACHE_ENTRY_BYTES: usize = 48;

/// Limits on the labels of one series. The defaults are generous: they guard against accidents and attacks, not bad
/// style.
#[derive(Debug, Clone)]
pub struct LabelLimits {
    /// Maximum labels per series. Container labels alone can number several dozen.
    pub labels_max: usize,
    /// Maximum length of a label name, in bytes.
    pub name_bytes_max: usize,
    /// Maximum length of a label value, in bytes.
    pub value_bytes_max: usize,
    /// Maximum total length of a series' label names and values, in bytes.
    pub total_bytes_max: usize,
}

impl Default for LabelLimits {
    fn default() -> Self {
        Self {
            labels_max: 1_024,
            name_bytes_max: 1_024,
            value_bytes_max: 64 << 10,
            total_bytes_max: 128 << 10,
        }
    }
}
