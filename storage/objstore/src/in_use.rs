//! The certificates that this process has loaded, so that it can announce their expiry.

use rustls::pki_types::CertificateDer;
use std::{collections::BTreeMap, sync::LazyLock};
use tracing_mutex::parkinglot::Mutex;

/// Certificates by the place that they were read from.
pub type Certificates = BTreeMap<String, Vec<CertificateDer<'static>>>;

/// The table is global because settings load before there is a registry of metrics.
static BY_OWNER: LazyLock<Mutex<BTreeMap<String, Certificates>>> = LazyLock::new(Mutex::default);

/// Replaces the certificates that the setting `owner` has in use.
pub fn set_certificates_in_use(owner: String, certificates: Certificates) {
    BY_OWNER.lock().insert(owner, certificates);
}

/// Returns the certificates of all settings. If one setting has reloaded a file and another has not, both the old and
/// the new certificates are listed.
pub fn certificates_in_use() -> Vec<Certificates> {
    BY_OWNER.lock().values().cloned().collect()
}
