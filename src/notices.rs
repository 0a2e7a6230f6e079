//! Notices: small objects by which running processes make themselves known to others that share only the bucket.
//!
//! A process renews its notice while it runs and withdraws it when it stops. The notice of a killed process expires. A
//! versioned bucket keeps every renewal, so renewals are rare, and between them the process only checks that its notice
//! exists.

use futures::{StreamExt as _, TryStreamExt as _};
use model::{
    env::{Env, within},
    external::TENANT_LABEL,
    time::Timestamp,
};
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _, path::Path};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher as _},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use storage::{
    block::BlockInfo,
    chunk::aggregate::{RESOLUTION_1H, RESOLUTION_5M},
    compact::{CompactorSettings, Periods},
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const CHECK_INTERVAL: Duration = Duration::from_secs(20);
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(45);

/// How long a notice is valid after its renewal was due.
const GRACE_MS: i64 = 180_000;
const REMOVED_AFTER_MS: i64 = 86_400_000;
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a compactor renews its notices. A killed compactor appears to be running for about this long.
pub(crate) const COMPACTOR_RENEWAL_MS: i64 = 15 * 60_000;

pub(crate) trait Notice: Serialize + DeserializeOwned {
    /// Where notices of this kind are stored.
    const DIR: &'static str;
    /// The consequence of failing to write the notice, for the log.
    const UNPOSTED: &'static str;
    /// The interval of renewal, which is also about how long a killed process appears to be running.
    const RENEWAL_MS: i64;
}

#[derive(Serialize, Deserialize)]
struct Dated<T> {
    /// When the next renewal is due. Earlier releases store the time of the last one, and renew every minute.
    #[serde(rename = "written")]
    due: Timestamp,
    notice: T,
}

/// A notice of this process.
#[derive(Clone)]
pub(crate) struct Posted {
    env: Env,
    store: Arc<dyn ObjectStore>,
    path: Path,
    /// False while a withdrawal is needless. A process that never posts may lack the permission for one.
    may_exist: Arc<AtomicBool>,
}

pub(crate) fn host_name(env: &Env) -> Option<String> {
    let name = env.fs.read("/proc/sys/kernel/hostname".as_ref()).ok()?;
    Some(String::from_utf8(name).ok()?.trim().to_owned())
}

/// A name that stays the same when a process restarts, so that it replaces its notice. `place` is unique on its host.
pub(crate) fn process_name(env: &Env, place: impl Hash) -> String {
    let mut hasher = DefaultHasher::new();
    (host_name(env), place).hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

/// The condition of a notice that holds for as long as the process runs.
pub(crate) fn always() -> watch::Receiver<bool> {
    watch::channel(true).1
}

impl Posted {
    /// Keeps `notice` in the bucket while it `holds`, until `stop`. With `None`, it only withdraws the notice of an
    /// earlier process.
    pub(crate) fn keep<T: Notice + Send + Sync>(
        env: &Env,
        store: &Arc<dyn ObjectStore>,
        name: &str,
        notice: impl Future<Output = Option<T>> + Send + 'static,
        mut holds: watch::Receiver<bool>,
        stop: &CancellationToken,
    ) -> Self {
        let posted = Self {
            env: env.clone(),
            store: Arc::clone(store),
            path: path_of::<T>(name),
            may_exist: Arc::new(AtomicBool::new(*holds.borrow())),
        };
        let (own, stop) = (posted.clone(), stop.clone());
        let task = async move {
            if let Some(notice) = notice.await {
                let follow = async {
                    while holds.wait_for(|holds| *holds).await.is_ok() {
                        let ended = async { holds.wait_for(|holds| !holds).await.is_ok() };
                        tokio::select! { biased; true = ended => own.withdraw().await, () = own.renew(&notice) => {} }
                    }
                };
                stop.run_until_cancelled(follow).await;
            }
            own.withdraw().await;
        };
        env.spawn.service("notice", Box::pin(task));
        posted
    }

    async fn renew<T: Notice>(&self, notice: &T) {
        let (mut has_failed, mut due) = (false, None);
        self.may_exist.store(true, Ordering::Relaxed);
        loop {
            let now = self.env.clock.now();
            let is_early = due.is_some_and(|due| (due - T::RENEWAL_MS..due).contains(&now));
            if !is_early || self.is_missing().await {
                let dated = Dated {
                    due: now + T::RENEWAL_MS,
                    notice,
                };
                let put = self
                    .store
                    .put(&self.path, serde_json::json!(dated).to_string().into())
                    .await;
                due = put.is_ok().then_some(dated.due);
                if !std::mem::replace(&mut has_failed, put.is_err())
                    && let Err(error) = put
                {
                    tracing::warn!(%error, "cannot write {}, so {}", self.path, T::UNPOSTED);
                }
            }
            self.env.clock.sleep(CHECK_INTERVAL).await;
        }
    }

    /// A predecessor with the same name may have withdrawn the notice, or the bucket may have been emptied.
    async fn is_missing(&self) -> bool {
        matches!(
            self.store.head(&self.path).await,
            Err(object_store::Error::NotFound { .. })
        )
    }

    /// Removes the notice. If that fails, it expires.
    pub(crate) async fn withdraw(&self) {
        if self.may_exist.load(Ordering::Relaxed) {
            within(&*self.env.clock, WITHDRAWAL_TIMEOUT, self.store.delete(&self.path)).await;
        }
    }
}

/// The notices of the running processes, and of those that were killed since their last renewal.
pub(crate) async fn read<T: Notice>(store: &dyn ObjectStore, now: Timestamp) -> object_store::Result<Vec<T>> {
    let notices = read_dated::<T>(store, now).await?;
    Ok(Vec::from_iter(notices.into_iter().map(|(_, dated)| dated.notice)))
}

/// Like [`read`], without the notice of the process called `own`, which may be that of its previous run.
pub(crate) async fn read_others<T: Notice>(
    store: &dyn ObjectStore,
    own: &str,
    now: Timestamp,
) -> object_store::Result<Vec<T>> {
    let mut notices = read_dated::<T>(store, now).await?;
    notices.retain(|(path, _)| *path != path_of::<T>(own));
    Ok(Vec::from_iter(notices.into_iter().map(|(_, dated)| dated.notice)))
}

fn path_of<T: Notice>(name: &str) -> Path {
    format!("{}/{name}.json", T::DIR).into()
}

/// Like [`read`], but confirms that the process behind each notice that `matters` has run in the last few minutes. To
/// do so, it deletes the notice and waits for a running process to post it again. A notice that cannot be deleted is
/// returned unconfirmed.
pub(crate) async fn read_confirmed<T: Notice>(
    store: &dyn ObjectStore,
    env: &Env,
    matters: impl Fn(&T) -> bool,
) -> object_store::Result<Vec<T>> {
    let (now, mut doubted) = (env.clock.now(), Vec::new());
    for (path, Dated { due, notice }) in read_dated::<T>(store, now).await? {
        let is_recent = now.saturating_sub(due) + T::RENEWAL_MS < GRACE_MS;
        if !is_recent && matters(&notice) && store.delete(&path).await.is_ok() {
            tracing::info!("waiting up to {CONFIRMATION_TIMEOUT:?} to see whether the process of {path} still runs");
            doubted.push(path);
        }
    }
    let restored = async {
        for path in &doubted {
            while store.head(path).await.is_err() {
                env.clock.sleep(Duration::from_secs(2)).await;
            }
        }
    };
    within(&*env.clock, CONFIRMATION_TIMEOUT, restored).await;
    read(store, env.clock.now()).await
}

async fn read_dated<T: Notice>(store: &dyn ObjectStore, now: Timestamp) -> object_store::Result<Vec<(Path, Dated<T>)>> {
    let read = |object: ObjectMeta| async move {
        let bytes = match store.get(&object.location).await {
            Err(object_store::Error::NotFound { .. }) => return Ok(None),
            response => response?.bytes().await?,
        };
        let Ok(Dated { due, notice }) = serde_json::from_slice(&bytes) else {
            return Ok(None);
        };
        if now.saturating_sub(due) > REMOVED_AFTER_MS {
            // The next reader tries again.
            let _ = store.delete(&object.location).await;
        }
        Ok((now.saturating_sub(due) < GRACE_MS).then_some((object.location, Dated { due, notice })))
    };
    let reads: Vec<_> = store.list(Some(&T::DIR.into())).map_ok(read).try_collect().await?;
    let notices: object_store::Result<Vec<_>> = futures::stream::iter(reads).buffered(16).try_collect().await;
    Ok(notices?.into_iter().flatten().collect())
}

/// The retention of a running compactor, by which tools tell whether restored data would expire again.
#[derive(Serialize, Deserialize)]
pub(crate) struct RetentionNotice {
    default_tenant: String,
    #[serde(default)]
    downsamples: bool,
    #[serde(default)]
    pub(crate) limits_size: bool,
    /// The periods of raw, 5m and 1h data.
    default: [Duration; 3],
    tenants: BTreeMap<String, [Duration; 3]>,
    /// The tenant, period and fingerprint of each series rule.
    series: Vec<(Option<String>, Duration, String)>,
}

impl Notice for RetentionNotice {
    const DIR: &'static str = "narthex-compactor/retention";
    const UNPOSTED: &'static str = "a restore cannot tell which blocks would expire again";
    const RENEWAL_MS: i64 = COMPACTOR_RENEWAL_MS;
}

impl RetentionNotice {
    /// Returns `None` if nothing expires, or if the compactor works on only some blocks.
    pub(crate) fn of(settings: &CompactorSettings) -> Option<Self> {
        let (retention, list) = (&settings.retention, |periods: &Periods| {
            [periods.raw, periods.five_minutes, periods.one_hour]
        });
        let keeps_all =
            retention.default == Periods::default() && retention.tenants.is_empty() && retention.series.is_empty();
        ((!keeps_all || retention.bytes_max > 0) && settings.selector.is_empty()).then(|| Self {
            default_tenant: settings.default_tenant.to_string(),
            downsamples: settings.downsample,
            limits_size: retention.bytes_max > 0,
            default: list(&retention.default),
            tenants: retention
                .tenants
                .iter()
                .map(|(id, periods)| (id.clone(), list(periods)))
                .collect(),
            series: retention
                .series
                .iter()
                .map(|rule| (rule.tenant.clone(), rule.period, rule.fingerprint()))
                .collect(),
        })
    }

    fn tenant<'a>(&'a self, meta: &'a BlockInfo) -> &'a String {
        let label = meta.thanos.as_ref().and_then(|thanos| thanos.labels.get(TENANT_LABEL));
        label.unwrap_or(&self.default_tenant)
    }

    pub(crate) fn expires(&self, meta: &BlockInfo, now: Timestamp) -> bool {
        self.expires_at(meta.resolution(), meta, now)
    }

    /// Whether the compactor would remove any samples of a block.
    pub(crate) fn affects(&self, meta: &BlockInfo, now: Timestamp) -> bool {
        self.expires(meta, now) || !self.rules(meta, now).is_empty()
    }

    /// Whether the samples of a block should still exist at a coarser resolution.
    pub(crate) fn keeps_windows(&self, meta: &BlockInfo, now: Timestamp) -> bool {
        let is_kept = |step: i64| step > meta.resolution() && !self.expires_at(step, meta, now);
        self.downsamples && (is_kept(RESOLUTION_5M) || is_kept(RESOLUTION_1H))
    }

    fn expires_at(&self, resolution: i64, meta: &BlockInfo, now: Timestamp) -> bool {
        let [raw, five_minutes, one_hour] = *self.tenants.get(self.tenant(meta)).unwrap_or(&self.default);
        has_passed(
            Periods {
                raw,
                five_minutes,
                one_hour,
            }
            .of(resolution),
            meta,
            now,
        )
    }

    /// The fingerprints of the series rules that apply to a block.
    pub(crate) fn rules(&self, meta: &BlockInfo, now: Timestamp) -> Vec<String> {
        let due = self.series.iter().filter(|(tenant, period, _)| {
            tenant.as_ref().is_none_or(|only| only == self.tenant(meta)) && has_passed(*period, meta, now)
        });
        due.map(|(.., fingerprint)| fingerprint.clone()).collect()
    }
}

fn has_passed(period: Duration, meta: &BlockInfo, now: Timestamp) -> bool {
    !period.is_zero() && i128::from(now) - i128::from(meta.max_time) >= period.as_millis() as i128
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::env::testing::{Sleep, TestClock};
    use object_store::memory::InMemory;

    #[derive(Serialize, Deserialize)]
    struct Hourly;

    impl Notice for Hourly {
        const DIR: &'static str = "hourly";
        const UNPOSTED: &'static str = "";
        const RENEWAL_MS: i64 = 3_600_000;
    }

    #[tokio::test(start_paused = true)]
    async fn notice_is_always_valid_with_few_versions_and_returns_after_a_deletion() {
        let (clock, store) = (TestClock::with(0, Sleep::Tokio), Arc::new(InMemory::new()));
        let mut env = crate::env::real(tokio::runtime::Handle::current());
        env.clock = clock.clone();
        let (stop, bucket) = (CancellationToken::new(), store.clone() as Arc<dyn ObjectStore>);
        let posted = Posted::keep(&env, &bucket, "a", std::future::ready(Some(Hourly)), always(), &stop);
        let mut versions = std::collections::BTreeSet::new();
        tokio::time::sleep(Duration::from_secs(1)).await;
        for minute in 1..24 * 60 {
            if minute == 23 * 60 + 30 {
                posted.withdraw().await;
            }
            clock.set(minute * 60_000);
            tokio::time::sleep(CHECK_INTERVAL).await;
            assert_eq!(read::<Hourly>(&*store, minute * 60_000).await.unwrap().len(), 1);
            versions.insert(store.head(&posted.path).await.unwrap().e_tag);
        }
        assert_eq!(versions.len(), 25);
        assert!(
            read::<Hourly>(&*store, (24 * 60 + 34) * 60_000)
                .await
                .unwrap()
                .is_empty()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn confirmation_keeps_the_notice_of_a_running_process_and_drops_that_of_a_killed_one() {
        let (clock, store) = (
            TestClock::with(0, Sleep::Tokio),
            Arc::new(InMemory::new()) as Arc<dyn ObjectStore>,
        );
        let mut env = crate::env::real(tokio::runtime::Handle::current());
        env.clock = clock.clone();
        Posted::keep(
            &env,
            &store,
            "running",
            std::future::ready(Some(Hourly)),
            always(),
            &CancellationToken::new(),
        );
        let killed = r#"{"written": 3600000, "notice": null}"#;
        store.put(&"hourly/killed.json".into(), killed.into()).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        for (now, matters, expected) in [(GRACE_MS - 1, true, 2), (GRACE_MS, false, 2), (GRACE_MS, true, 1)] {
            clock.set(now);
            let notices = read_confirmed(&*store, &env, |Hourly| matters).await.unwrap();
            assert_eq!(notices.len(), expected);
        }
        store.head(&"hourly/running.json".into()).await.unwrap();
    }
}
