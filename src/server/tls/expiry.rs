//! Exports when certificates expire: those that the process has loaded, and those that clients present.

use crate::metric_labels::label_value;
use model::{env::Clock, time::Timestamp};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric as _},
    metrics::{MetricType, gauge::ConstGauge},
};
use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, LazyLock},
};
use tracing_mutex::parkinglot::Mutex;
use x509_parser::parse_x509_certificate;

/// A file with more certificates is a bundle of public authorities, of which some are always about to expire.
const BUNDLED_MAX: usize = 20;

/// The most client certificates that are listed, and for how long after their last request.
const PRESENTED_MAX: usize = 100;
const PRESENTED_FOR_MS: i64 = 10 * 60_000;

/// A client certificate is listed in the last 1/`LAST_PART` of its lifetime. Tools that renew certificates do so
/// earlier.
const LAST_PART: i64 = 5;

/// When each client certificate was last presented.
static PRESENTED: LazyLock<Mutex<BTreeMap<Validity, Timestamp>>> = LazyLock::new(Mutex::default);

/// The life of a certificate, in seconds.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Validity {
    not_after: i64,
    not_before: i64,
    subject: String,
}

impl Validity {
    pub(crate) fn of(der: &[u8]) -> Option<Self> {
        let (_, certificate) = parse_x509_certificate(der).ok()?;
        Some(Self {
            not_after: certificate.validity().not_after.timestamp(),
            not_before: certificate.validity().not_before.timestamp(),
            subject: certificate.subject().to_string(),
        })
    }

    /// Records that a client has made a request with this certificate.
    pub(crate) fn note_presented(&self, now: Timestamp) {
        if self.not_after - now / 1000 < (self.not_after - self.not_before) / LAST_PART {
            let mut presented = PRESENTED.lock();
            presented.insert(self.clone(), now);
            if presented.len() > PRESENTED_MAX {
                presented.pop_last();
            }
        }
    }
}

/// The collector of the metric.
pub(crate) struct Expiry(pub(crate) Arc<dyn Clock>);

impl fmt::Debug for Expiry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Expiry")
    }
}

impl Collector for Expiry {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (mut earliest, now) = (BTreeMap::new(), self.0.now());
        let mut add = |place: &str, validity: &Validity| {
            let labels = [
                ("source", label_value(place)),
                ("subject", label_value(&validity.subject)),
            ];
            let at = earliest.entry(labels).or_insert(i64::MAX);
            *at = validity.not_after.min(*at);
        };
        for (place, chain) in objstore::certificates_in_use().into_iter().flatten() {
            let listed = chain.iter().filter(|_| chain.len() <= BUNDLED_MAX);
            listed
                .filter_map(|der| Validity::of(der))
                .for_each(|one| add(&place, &one));
        }
        PRESENTED.lock().retain(|validity, at| {
            let is_recent = now < *at + PRESENTED_FOR_MS;
            is_recent.then(|| add("a client", validity)).is_some()
        });
        let name = "narthex_tls_certificate_expiry_timestamp_seconds";
        let help = "When a loaded certificate or authority expires, or a client's in the last fifth of its life";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        (earliest.iter()).try_for_each(|(labels, at)| ConstGauge::new(*at).encode(family.encode_family(labels)?))
    }
}
