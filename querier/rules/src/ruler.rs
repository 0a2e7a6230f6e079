//! Loads rule groups from files and the bucket, and runs one task for each group that this process owns.

use crate::{
    client,
    files::{self, Groups, RuleFiles, Texts},
    group::{Context, Group},
    notifier::Notifier,
    sharding::{self, Members, Peers, group_id},
    spec::GroupSpec,
    status,
    store::{Cache, RuleStore},
};
use anyhow::Context as _;
use bytes::Bytes;
use futures::future::BoxFuture;
use model::{
    env::Env,
    memory::Consumer,
    quota::Quota,
    rules::{GroupStatus, RuleSource},
    select::{Listed, SelectError},
    tenant::Tenant,
    time::Timestamp,
};
use parking_lot::Mutex;
use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};
use promql::ast::ParserOptions;
use std::{collections::HashMap, sync::Arc, time::Duration};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

/// How often files are read and members polled.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const BUCKET_INTERVAL: Duration = Duration::from_secs(10);

/// Changed files must stay the same for this long, so that a write in progress is not applied.
const SETTLE: Duration = Duration::from_millis(250);

/// What a [`Ruler`] is made of.
pub struct RulerParts {
    /// Shared by all groups.
    pub context: Context,
    /// Rules on disk.
    pub files: RuleFiles,
    /// Rules in the bucket.
    pub store: Option<RuleStore>,
    /// The accepted PromQL.
    pub parser: ParserOptions,
    /// The ring that shares the groups; without one this process evaluates all.
    pub peers: Option<Arc<dyn Peers>>,
    /// Reports the Alertmanagers.
    pub notifier: Arc<Notifier>,
    /// The most groups that are evaluated at once.
    pub concurrency: usize,
    /// Evaluation begins when this becomes true.
    pub ready: watch::Receiver<bool>,
}

/// Schedules rule groups.
pub struct Ruler {
    context: Arc<Context>,
    files: RuleFiles,
    pub(crate) store: Option<RuleStore>,
    pub(crate) parser: ParserOptions,
    peers: Option<Arc<dyn Peers>>,
    notifier: Arc<Notifier>,
    slots: Semaphore,
    ready: watch::Receiver<bool>,
    /// Held during a reload.
    texts: tokio::sync::Mutex<Texts>,
    cache: tokio::sync::Mutex<Cache>,
    state: Mutex<State>,
    metrics: Metrics,
    env: Env,
    quota: Arc<Quota>,
    stop: CancellationToken,
}

#[derive(Default)]
struct State {
    from_files: Groups,
    from_bucket: Groups,
    /// `None` until the first poll.
    members: Option<Members>,
    running: HashMap<u64, Running>,
}

struct Running {
    tenant: Tenant,
    /// `None` retires the group. Dropping the sender hands it over.
    spec: watch::Sender<Option<Arc<GroupSpec>>>,
    status: Arc<Mutex<GroupStatus>>,
}

#[derive(Default)]
struct Metrics {
    evaluations: Counter,
    failures: Counter,
    missed: Counter,
    late: Counter,
    loaded: Gauge,
    owned: Gauge,
    reloaded: Gauge,
    synced: Gauge,
}

impl State {
    fn loaded(&self) -> impl Iterator<Item = (u64, &Tenant, &Arc<GroupSpec>)> {
        let groups = self.from_files.iter().chain(&self.from_bucket);
        groups.map(|(tenant, spec)| (group_id(tenant, &spec.file, &spec.name), tenant, spec))
    }
}

/// The first evaluation time of a group after `after`. Groups are spread over their interval, on whole seconds so that
/// `ALERTS_FOR_STATE` is exact.
fn next_time(id: u64, interval_ms: i64, after: Timestamp) -> Timestamp {
    let offset = (id % interval_ms as u64) as i64 / 1000 * 1000;
    after - (after - offset).rem_euclid(interval_ms) + interval_ms
}

impl Ruler {
    /// Loads the rule files, which must be valid, and runs until `stop` is cancelled.
    pub fn start(
        parts: RulerParts,
        env: &Env,
        registry: &mut Registry,
        stop: CancellationToken,
    ) -> anyhow::Result<Arc<Self>> {
        let RulerParts {
            context,
            files,
            store,
            parser,
            peers,
            notifier,
            concurrency,
            ready,
        } = parts;
        let texts = files.read(&*env.fs)?;
        let from_files = files::parse(&texts, parser)?;
        let metrics = Metrics::default();
        metrics.reloaded.set(1);
        metrics.synced.set(1);
        let registry = registry.sub_registry_with_prefix("narthex_rule");
        registry.register("evaluations", "Rule evaluations", metrics.evaluations.clone());
        registry.register(
            "evaluation_failures",
            "Rule evaluations that failed",
            metrics.failures.clone(),
        );
        registry.register(
            "recordings_missed",
            "Evaluations of recording rules that were missed and not caught up",
            metrics.missed.clone(),
        );
        registry.register(
            "group_iterations_missed",
            "Group evaluations skipped because the previous one took too long",
            metrics.late.clone(),
        );
        registry.register(
            "groups_loaded",
            "Rule groups that this process has loaded",
            metrics.loaded.clone(),
        );
        registry.register(
            "groups_owned",
            "Rule groups that this process evaluates",
            metrics.owned.clone(),
        );
        registry.register(
            "last_reload_successful",
            "Whether the last reload of the rule files succeeded",
            metrics.reloaded.clone(),
        );
        registry.register(
            "last_sync_successful",
            "Whether the rules in the bucket could be read at the last attempt",
            metrics.synced.clone(),
        );
        let ruler = Arc::new(Self {
            context: Arc::new(context),
            files,
            store,
            parser,
            peers,
            notifier,
            slots: Semaphore::new(concurrency),
            ready,
            texts: texts.into(),
            cache: Default::default(),
            state: Mutex::new(State {
                from_files,
                ..State::default()
            }),
            metrics,
            env: env.clone(),
            quota: Quota::new(env.memory(), Consumer::Rules, 0),
            stop: stop.clone(),
        });
        let this = ruler.clone();
        client::spawn(env, "ruler", stop, async move {
            tokio::join!(this.follow_files(), this.follow_bucket(), this.follow_members());
        });
        Ok(ruler)
    }

    /// Reads the rule files again. After an error all previous rules keep running.
    pub async fn reload(self: &Arc<Self>) -> anyhow::Result<()> {
        let mut in_use = self.texts.lock().await;
        let load = || {
            let texts = self.files.read(&*self.env.fs)?;
            for (key, (old, new)) in texts
                .iter()
                .filter_map(|(key, new)| Some((key, (in_use.get(key)?, new))))
            {
                config::check_complete(old, new).with_context(|| key.1.display().to_string())?;
            }
            anyhow::Ok((files::parse(&texts, self.parser)?, texts))
        };
        let loaded = load().inspect_err(|error| {
            tracing::error!("cannot reload the rule files; keeping the previous rules: {error:#}")
        });
        self.metrics.reloaded.set(loaded.is_ok().into());
        let (groups, texts) = loaded?;
        tracing::info!(files = texts.len(), groups = groups.len(), "reloaded the rule files");
        *in_use = texts;
        self.update(|state| state.from_files = groups);
        Ok(())
    }

    async fn follow_files(self: &Arc<Self>) {
        let read = || self.files.read(&*self.env.fs).map_err(|error| format!("{error:#}"));
        let mut seen = Ok(self.texts.lock().await.clone());
        loop {
            self.env.clock.sleep(POLL_INTERVAL).await;
            let found = read();
            if found != seen {
                self.env.clock.sleep(SETTLE).await;
                if read() == found {
                    seen = found;
                    // The error is logged.
                    let _ = self.reload().await;
                }
            }
        }
    }

    /// Reads the groups in the bucket again. After an error the previous ones keep running.
    pub(crate) async fn sync_bucket(self: &Arc<Self>) {
        let Some(store) = &self.store else { return };
        let mut cache = self.cache.lock().await;
        let synced = store.sync(&mut cache, self.parser).await;
        let was_successful = self.metrics.synced.set(synced.is_ok().into()) == 1;
        match synced {
            Ok(problems) => problems
                .iter()
                .for_each(|problem| tracing::error!("invalid rule group in the bucket: {problem}")),
            Err(error) if was_successful => {
                tracing::error!(%error, "cannot read the rules in the bucket; keeping the previous ones")
            }
            Err(_) => {}
        }
        self.update(|state| state.from_bucket = cache.groups());
    }

    async fn follow_bucket(self: &Arc<Self>) {
        while self.store.is_some() {
            self.sync_bucket().await;
            self.env.clock.sleep(BUCKET_INTERVAL).await;
        }
    }

    async fn follow_members(self: &Arc<Self>) {
        // The sender is dropped only at shutdown.
        let _ = self.ready.clone().wait_for(|ready| *ready).await;
        let mut members = Members::default();
        loop {
            if let Some(peers) = &self.peers {
                members.poll(&**peers, &*self.env.clock).await;
            }
            self.update(|state| state.members = Some(members.clone()));
            self.env.clock.sleep(POLL_INTERVAL).await;
        }
    }

    /// Responds to another member. `request` is what follows [`sharding::REQUEST_PREFIX`].
    pub fn respond(&self, request: &[u8]) -> Bytes {
        if let Some(tenant) = str::from_utf8(request).ok().and_then(|id| Tenant::new(id).ok()) {
            return status::encode(self.own_groups(&tenant)).into();
        }
        let state = self.state.lock();
        let is_able = state.members.is_some() && self.peers.as_ref().is_none_or(|peers| peers.own_address().is_some());
        sharding::encode(state.loaded().filter(|_| is_able).map(|(id, ..)| id))
    }

    /// Applies `change`, then starts, updates and stops tasks to match.
    fn update(self: &Arc<Self>, change: impl FnOnce(&mut State)) {
        let own = self
            .peers
            .as_ref()
            .map_or(Some(String::new()), |peers| peers.own_address());
        let mut state = self.state.lock();
        change(&mut state);
        let (mut previous, mut running) = (std::mem::take(&mut state.running), HashMap::new());
        for (id, tenant, spec) in state.loaded() {
            let task = previous.remove(&id);
            if state
                .members
                .as_ref()
                .zip(own.as_ref())
                .is_some_and(|(members, own)| members.is_owner(own, id))
            {
                let task = running
                    .entry(id)
                    .or_insert_with(|| task.unwrap_or_else(|| self.spawn(id, tenant, spec)));
                task.spec
                    .send_if_modified(|current| current.replace(spec.clone()).as_ref() != Some(spec));
            }
        }
        for removed in previous.into_values() {
            removed.spec.send_replace(None);
        }
        self.metrics.loaded.set(state.loaded().count() as i64);
        self.metrics.owned.set(running.len() as i64);
        state.running = running;
    }

    fn spawn(self: &Arc<Self>, id: u64, tenant: &Tenant, spec: &Arc<GroupSpec>) -> Running {
        let group = Group::resume(tenant.clone(), spec.clone(), self.context.clone()).within(self.quota.clone());
        let (status, (spec, changes)) = (Arc::new(Mutex::new(group.status())), watch::channel(Some(spec.clone())));
        client::spawn(
            &self.env,
            "rule-group",
            self.stop.clone(),
            self.clone().run(id, group, changes, status.clone()),
        );
        Running {
            tenant: tenant.clone(),
            spec,
            status,
        }
    }

    async fn run(
        self: Arc<Self>,
        id: u64,
        mut group: Group,
        mut changes: watch::Receiver<Option<Arc<GroupSpec>>>,
        status: Arc<Mutex<GroupStatus>>,
    ) {
        let clock = &self.env.clock;
        let mut last = clock.now();
        loop {
            let interval = group.interval_ms();
            let (due, now) = (next_time(id, interval, last), clock.now());
            // Short sleeps follow a clock that is set forward.
            let wait = Duration::from_millis((due - now).clamp(0, 10_000) as u64);
            tokio::select! {
                biased;
                changed = changes.changed() => {
                    let spec = changes.borrow_and_update().clone();
                    match (spec, changed) {
                        (None, _) => return group.retire(now.max(last + 1)).await,
                        (Some(spec), Ok(())) => group.redefine(spec),
                        (Some(_), Err(_)) => return,
                    }
                }
                () = clock.sleep(wait) => {
                    if clock.now() < due {
                        continue;
                    }
                    let _slot = self.slots.acquire().await;
                    last = next_time(id, interval, clock.now() - interval).max(due);
                    self.metrics.late.inc_by(((last - due) / interval) as u64);
                    let counts = group.evaluate(last).await;
                    self.metrics.evaluations.inc_by(counts.evaluations);
                    self.metrics.failures.inc_by(counts.failures);
                    self.metrics.missed.inc_by(counts.missed);
                }
            }
            *status.lock() = group.status();
        }
    }
}

impl Ruler {
    /// The groups of `tenant` that this process evaluates, without those of other ring members.
    pub fn own_groups(&self, tenant: &Tenant) -> Vec<GroupStatus> {
        let state = self.state.lock();
        let running = state.running.values().filter(|running| running.tenant == *tenant);
        running.map(|running| running.status.lock().clone()).collect()
    }
}

impl RuleSource for Ruler {
    fn groups<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<Listed<GroupStatus>, SelectError>> {
        Box::pin(async move {
            let (mut items, mut warnings) = (self.own_groups(tenant), Vec::new());
            if let Some(peers) = &self.peers {
                let members = self
                    .state
                    .lock()
                    .members
                    .as_ref()
                    .map(Members::addresses)
                    .unwrap_or_default();
                let responses = sharding::broadcast(&**peers, &members, tenant.as_str(), &*self.env.clock).await;
                for (address, response) in members.iter().zip(responses) {
                    match response.and_then(|bytes| status::decode(&bytes)) {
                        Some(groups) => items.extend(groups),
                        None => warnings.push(format!(
                            "the rule groups of member {address} are missing: it did not respond"
                        )),
                    }
                }
            }
            // During a handover two members report a group.
            items.sort_by(|a, b| (&a.file, &a.name, b.last_evaluation).cmp(&(&b.file, &b.name, a.last_evaluation)));
            items.dedup_by(|a, b| (&a.file, &a.name) == (&b.file, &b.name));
            Ok(Listed { items, warnings })
        })
    }

    fn alertmanagers(&self) -> Vec<String> {
        self.notifier.urls()
    }
}
