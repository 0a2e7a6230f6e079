//! Remembers the permissions that background features lack, so that their requests are rarely repeated and the operator
//! learns what to grant. Requests for blocks, and those that a user waits for, are always sent.

use super::{index::INDEX_DIR, is_denial};
use model::env::Clock;
use object_store::{Error, ObjectStore, ObjectStoreExt as _, path::Path};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric as _},
    metrics::{MetricType, gauge::ConstGauge},
};
use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};
use tracing_mutex::parkinglot::Mutex;

/// The pause after a denial. It doubles, so that a short failure of the credentials has a short effect.
const PAUSE_MIN: Duration = Duration::from_secs(60);
const PAUSE_MAX: Duration = Duration::from_secs(3600);

/// How long a denial is reported after its pause. A feature that still lacks the permission is denied again by then.
const REPORTED_FOR: Duration = Duration::from_secs(65 * 60);

/// The prefix of marker objects. Their writes are always sent, even after a denial, because a repair or a drain waits
/// for them.
const MARKER: &str = "narthex-mark-";

/// The beginning of the names of a feature's objects, and the feature.
const FEATURES: [(&str, &str); 7] = [
    (INDEX_DIR, "the block index and its record of lost blocks"),
    ("narthex-readers", "announcing store gateways for deletions"),
    ("narthex-writers", "detecting other rings"),
    ("narthex-usage", "sharing metric usage"),
    (MARKER, "removing the markers of bucket checks"),
    ("narthex-compactor/settings", "announcing the compactor"),
    ("narthex-compactor/retention", "announcing the retention"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Permission {
    /// To create or replace an object.
    Write,
    Delete,
}

/// A permission that a feature needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Need {
    permission: Permission,
    prefix: &'static str,
    feature: &'static str,
}

impl Need {
    /// Returns `None` unless `path` belongs to a background feature.
    pub(super) fn of(permission: Permission, path: &Path) -> Option<Self> {
        let (prefix, feature) = FEATURES
            .into_iter()
            .find(|(prefix, _)| path.as_ref().starts_with(prefix))?;
        let need = Self {
            permission,
            prefix,
            feature,
        };
        (prefix != MARKER || permission == Permission::Delete).then_some(need)
    }
}

struct Denial {
    denied_at: Duration,
    pause: Duration,
    /// The path of the object, if the denial was for replacing an existing one. The policy may still allow creating
    /// others.
    irreplaceable: Option<Path>,
}

impl Denial {
    fn verb(&self, permission: Permission) -> &'static str {
        match (permission, &self.irreplaceable) {
            (Permission::Delete, _) => "delete",
            (Permission::Write, None) => "create",
            (Permission::Write, Some(_)) => "replace",
        }
    }
}

#[derive(Clone)]
pub(super) struct Denials {
    clock: Arc<dyn Clock>,
    known: Arc<Mutex<BTreeMap<Need, Denial>>>,
}

impl Denials {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        let known = Arc::default();
        Self { clock, known }
    }

    /// Fails if the permission was denied recently.
    pub(super) fn check(&self, need: Need, path: &Path) -> Result<(), Error> {
        let (now, known) = (self.clock.monotonic(), self.known.lock());
        match known.get(&need).filter(|denial| now < denial.denied_at + denial.pause) {
            None => Ok(()),
            Some(denial) => Err(Error::PermissionDenied {
                path: path.to_string(),
                source: format!(
                    "the bucket has recently denied the permission to {}",
                    denial.verb(need.permission)
                )
                .into(),
            }),
        }
    }

    /// Records the outcome of a request for `path`, and returns whether it shows that the permission is missing.
    pub(super) async fn record(&self, store: &dyn ObjectStore, need: Need, path: &Path, error: Option<&Error>) -> bool {
        let error = match error {
            Some(error) if is_denial(error) => error,
            None | Some(Error::NotFound { .. }) => {
                let is_disproved = |denial: &Denial| denial.irreplaceable.as_ref().is_none_or(|denied| denied == path);
                (self.known.lock()).retain(|other, denial| *other != need || !is_disproved(denial));
                return false;
            }
            Some(_) => return false,
        };
        let exists = match store.head(path).await {
            Ok(_) => true,
            Err(Error::NotFound { .. }) => false,
            // Reads fail too, so the cause is the credentials or the service.
            Err(_) => return false,
        };
        let (now, mut known) = (self.clock.monotonic(), self.known.lock());
        let mut denial = Denial {
            denied_at: now,
            pause: PAUSE_MIN,
            irreplaceable: (exists && need.permission == Permission::Write).then(|| path.clone()),
        };
        match known.get(&need) {
            // Concurrent requests are denied together.
            Some(earlier) if now < earlier.denied_at + earlier.pause => return true,
            Some(earlier) => denial.pause = PAUSE_MAX.min(2 * earlier.pause),
            None => {
                let (Need { prefix, feature, .. }, verb) = (need, denial.verb(need.permission));
                tracing::warn!(%error, "{feature} needs the permission to {verb} {prefix}* in the bucket");
            }
        }
        known.insert(need, denial);
        true
    }
}

impl Collector for Denials {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "1 for each permission that the bucket denies to a background feature";
        let mut family =
            encoder.encode_descriptor("narthex_bucket_permission_denied", help, None, MetricType::Gauge)?;
        let (now, known) = (self.clock.monotonic(), self.known.lock());
        for (need, denial) in known
            .iter()
            .filter(|(_, one)| now < one.denied_at + one.pause + REPORTED_FOR)
        {
            let labels = [
                ("permission", denial.verb(need.permission)),
                ("prefix", need.prefix),
                ("feature", need.feature),
            ];
            ConstGauge::new(1).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

impl fmt::Debug for Denials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Denials")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::env::testing::{Sleep, TestClock};

    #[tokio::test]
    async fn denied_request_is_repeated_ever_less_often_until_it_succeeds() {
        let (clock, path) = (TestClock::with(0, Sleep::Forever), Path::from("narthex-index/root"));
        let (denials, need) = (Denials::new(clock.clone()), Need::of(Permission::Write, &path).unwrap());
        let (store, mut sent) = (object_store::memory::InMemory::new(), Vec::new());
        store.put(&path, "old".into()).await.unwrap();
        let denied = Error::PermissionDenied {
            path: path.to_string(),
            source: "403".into(),
        };
        for minute in 0..200 {
            if denials.check(need, &path).is_ok() && denials.record(&store, need, &path, Some(&denied)).await {
                sent.push(minute);
            }
            clock.advance(Duration::from_secs(60));
        }
        assert_eq!(sent, [0, 1, 3, 7, 15, 31, 63, 123, 183]);
        assert!(
            denials
                .check(Need::of(Permission::Delete, &path).unwrap(), &path)
                .is_ok()
        );
        denials.record(&store, need, &"narthex-index/new".into(), None).await;
        assert!(
            denials
                .check(need, &path)
                .unwrap_err()
                .to_string()
                .contains("to replace")
        );
        denials.record(&store, need, &path, None).await;
        assert!(denials.check(need, &path).is_ok());
        for path in [
            "01ARZ3NDEKTSV4RRFFQ69G5FAV/index",
            "narthex-rules/a",
            "narthex-deletions/a",
            "narthex-mark-1",
        ] {
            assert_eq!(Need::of(Permission::Write, &path.into()), None);
        }
    }
}
