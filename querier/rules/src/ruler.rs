//! Loads rule groups from files and the bucket, and runs one task for each group that this process owns.

mod metrics;
mod wait;
mod lags;
mod schedule;
mod bucket;
mod listing;
mod valid_files;
#[cfg(test)]
mod tests;

use crate::spec::Problem;
use crate::{
    alerts::is_watchdog,
    client,
    files::{Groups, Loaded, RuleFiles, Sources},
    group::{Context, Group, Progress, Services},
    notifier::{Delivery, Notifier},
    outage::{Ingestion, Outages},
    sharding::{Members, Peers, group_id},
    spec::GroupSpec,
    store::{Cache, Known, LocalCopy, RuleStore},
    template::Expander,
};
use anyhow::bail;
use metrics::Metrics;
use model::{
    admission::{Bounds, Gate},
    env::Env,
    memory::Consumer,
    quota::Quota,
    rules::GroupStatus,
    tenant::Tenant,
};
use prometheus_client::registry::Registry;
use promql::ast::ParserOptions;
use schedule::Task;
use std::{
    collections::{BTreeMap, HashMap, HashSet},
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tracing_mutex::parkinglot::Mutex;
use wait::Pauses;

/// How often the rule files are checked for changes, and the ring members are polled for their groups.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Changed files must stay the same for this long, so that a write in progress is not applied.
const SETTLE: Duration = Duration::from_millis(250);

/// Limits concurrent parsing of groups. The total is limited because a group's memory is charged only after parsing.
/// Each tenant parses one group at a time, so that concurrent checks cannot exceed its limits.
const PARSERS: Bounds = Bounds {
    running: 4,
    tenant_running: 1,
    waiting: usize::MAX,
};

/// The components and settings needed to start a [`Ruler`].
pub struct RulerParts {
    /// The query source, sink and settings that all groups share.
    pub context: Context,
    /// The locations of the rule files on disk.
    pub files: RuleFiles,
    /// The rule groups stored in the bucket, if the rules API is enabled.
    pub store: Option<RuleStore>,
    /// The PromQL features that rules may use.
    pub parser: ParserOptions,
    /// The ring members among which the groups are distributed. If `None`, this process evaluates all groups.
    pub peers: Option<Arc<dyn Peers>>,
    /// Where the samples that rules read are written.
    pub ingestion: Ingestion,
    /// The notifier, used to list the current Alertmanager URLs.
    pub notifier: Arc<Notifier>,
    /// The most groups that are evaluated at once; `usize::MAX` for no limit.
    pub concurrency: usize,
    /// Evaluation begins when this becomes true.
    pub ready: watch::Receiver<bool>,
}

/// Optional settings of a [`Ruler`].
#[derive(Debug, Clone, Default)]
pub struct RulerOptions {
    /// Directory for a local copy of the rule groups in the bucket, so that the ruler can start while the bucket is
    /// unreachable.
    pub groups_dir: Option<PathBuf>,
    /// File for the last valid version of the rule files, which runs if they are invalid at start-up.
    pub files_copy: Option<PathBuf>,
    /// File that tells the next process when writes were last possible, and until when rules wait for senders.
    pub wait_file: Option<PathBuf>,
    /// Labels that storage adds to output or removes from it. They are ignored when state is restored.
    pub restore_ignored_labels: Vec<String>,
    /// Evaluation slots in addition to [`RulerParts::concurrency`]. Only a tenant without a running evaluation may take
    /// one.
    pub spare_slots: usize,
}

/// Schedules rule groups.
pub struct Ruler {
    context: Arc<Context>,
    files: RuleFiles,
    files_copy: Option<PathBuf>,
    pub(crate) store: Option<RuleStore>,
    pub(crate) parser: ParserOptions,
    peers: Option<Arc<dyn Peers>>,
    notifier: Arc<Notifier>,
    slots: Gate,
    /// Limits concurrent API requests that list a group, or parse, check and store one.
    pub(crate) api_gate: Gate,
    /// The memory quota for the responses in which the rules API lists groups.
    pub(crate) listings: Arc<Quota>,
    readers: Gate,
    concurrency: usize,
    spare_slots: usize,
    ready: watch::Receiver<bool>,
    /// The rule files in use. The lock is held during a reload, so that reloads run one at a time.
    loaded: tokio::sync::Mutex<Loaded>,
    cache: tokio::sync::Mutex<Cache>,
    cache_changed: Notify,
    /// Whether reading a group from the bucket has failed since the last listing.
    has_read_failed: AtomicBool,
    state: Mutex<State>,
    metrics: Metrics,
    pauses: Mutex<Pauses>,
    ingestion: Ingestion,
    outages: Mutex<Outages>,
    /// Held while the other members are asked for their outages.
    comparing: tokio::sync::Mutex<()>,
    pub(crate) env: Env,
    services: Arc<Services>,
    stop: CancellationToken,
}

#[derive(Default)]
struct State {
    from_files: Groups,
    /// For each tenant directory whose current files were rejected, the error. The key `None` stands for the files
    /// matched by patterns.
    file_problems: BTreeMap<Option<Tenant>, Problem>,
    /// See [`Loaded::incomplete`].
    incomplete_files: Vec<(Tenant, Problem)>,
    bucket: Known,
    /// Whether the bucket is unreadable and another member has a newer copy of the stored groups.
    is_outdated: bool,
    /// The other ring members and the groups they have loaded; `None` until the first poll.
    members: Option<Members>,
    /// Whether a member has announced a change of its groups since the last poll.
    has_peer_changed: bool,
    running: BTreeMap<u64, Running>,
}

struct Running {
    tenant: Tenant,
    /// Sends new definitions to the group's task. `None` means that the group was removed; dropping the sender means
    /// that it moved to another member.
    spec: watch::Sender<Option<Arc<GroupSpec>>>,
    status: Arc<Mutex<GroupStatus>>,
    progress: Arc<Mutex<Progress>>,
}

impl State {
    fn loaded(&self) -> impl Iterator<Item = (u64, &Tenant, &Arc<GroupSpec>)> {
        self.groups(!self.is_outdated)
    }

    fn groups(&self, with_stored: bool) -> impl Iterator<Item = (u64, &Tenant, &Arc<GroupSpec>)> {
        let groups = (self.from_files.iter()).chain(self.bucket.groups.iter().filter(move |_| with_stored));
        groups.map(|(tenant, spec)| (group_id(tenant, &spec.file, &spec.name), tenant, spec))
    }
}

/// Creates a gate that limits how many rule groups run at once. Each group has at most one waiting entry, so the wait
/// queue needs no limit.
fn gate(running: usize, report: impl Fn(usize, usize) + Send + Sync + 'static) -> Gate {
    let bounds = Bounds {
        running,
        tenant_running: 0,
        waiting: usize::MAX,
    };
    Gate::new("rule group", bounds, report)
}

/// Returns the number of regular slots and of spare slots for catching up on missed evaluations. Catching up is
/// background work, so it is limited even if evaluation is not.
fn catch_up_slots(concurrency: usize, spare_slots: usize) -> (usize, usize) {
    match concurrency {
        usize::MAX => (2, 16),
        _ => (concurrency.div_ceil(4), spare_slots / 4),
    }
}

impl Ruler {
    /// Reports how this process delivers the alerts of `tenant` to each Alertmanager.
    pub fn deliveries(&self, tenant: &Tenant) -> Vec<Delivery> {
        self.notifier.deliveries(tenant)
    }

    /// Loads the rule files and starts the ruler, which runs until `stop` is cancelled. Fails if a rule file outside
    /// the tenants' directories is invalid, and the files outside those directories have no rule that could run.
    pub fn start(
        parts: RulerParts,
        env: &Env,
        registry: &mut Registry,
        stop: CancellationToken,
    ) -> anyhow::Result<Arc<Self>> {
        Self::start_with(parts, RulerOptions::default(), env, registry, stop)
    }

    /// Like [`Self::start`], with additional options.
    pub fn start_with(
        parts: RulerParts,
        options: RulerOptions,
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
            ingestion,
            notifier,
            concurrency,
            ready,
        } = parts;
        let valid = options.files_copy.as_ref().map(|path| valid_files::read(path, env));
        let (sources, mut loaded) = (files.read(&*env.fs)?, Loaded::after(valid.unwrap_or_default()));
        loaded.update(sources.clone(), &files.default_tenant, parser);
        if let Some(problem) = loaded.problems.get(&None).filter(|_| !loaded.has_rules_of(&None)) {
            bail!(problem.clone());
        }
        let registry = registry.sub_registry_with_prefix("narthex_rule");
        let (metrics, quota) = (Metrics::new(registry), Quota::new(env.memory(), Consumer::Rules, 0));
        let (shared, spare) = catch_up_slots(concurrency, options.spare_slots);
        let services = Services {
            expander: Some(Expander::new(env, quota.clone(), registry)),
            quota: Some(quota),
            spawn: Some(env.spawn.clone()),
            catch_up_slots: Some(gate(shared + spare, |_, _| {})),
            ignored_labels: options.restore_ignored_labels,
            watchdog_fired: metrics.watchdog_fired.clone(),
            intervals: Default::default(),
            shared_names: Default::default(),
            recorders: Default::default(),
        };
        let local = options.groups_dir.map(|dir| LocalCopy { dir, env: env.clone() });
        let waiting = metrics.waiting.clone();
        let saved = options.wait_file.as_ref().map(|path| wait::read(path, env));
        let ruler = Arc::new(Self {
            context: Arc::new(context),
            files,
            files_copy: options.files_copy,
            store,
            parser,
            peers,
            notifier,
            spare_slots: options.spare_slots,
            slots: gate(concurrency.saturating_add(options.spare_slots), move |_, count| {
                _ = waiting.set(count as i64)
            }),
            listings: Quota::new(env.memory(), Consumer::Reads, 0),
            api_gate: Gate::new("rules API", PARSERS, |_, _| {}),
            readers: Gate::new("stored rule group", PARSERS, |_, _| {}),
            concurrency,
            ready,
            loaded: Default::default(),
            cache: Cache::new(local, env).into(),
            cache_changed: Notify::new(),
            has_read_failed: false.into(),
            state: Mutex::default(),
            metrics,
            env: env.clone(),
            pauses: Mutex::default(),
            ingestion,
            outages: Mutex::new(Outages::after(saved.unwrap_or_default())),
            comparing: Default::default(),
            services: Arc::new(services),
            stop: stop.clone(),
        });
        ruler.use_files(&loaded);
        *ruler.loaded.try_lock()? = loaded;
        let this = ruler.clone();
        client::spawn(env, "ruler", stop, async move {
            tokio::join!(
                this.follow_files(sources),
                this.follow_bucket(),
                this.follow_members(),
                this.follow_pauses(),
                this.follow_writes(),
                this.save_outages(options.wait_file.as_deref())
            );
        });
        Ok(ruler)
    }

    /// Reads the rule files again. If a tenant's directory has an invalid file, that directory's previous rules keep
    /// running. The files matched by patterns are treated as one such directory.
    pub async fn reload(self: &Arc<Self>) -> anyhow::Result<()> {
        let mut loaded = self.loaded.lock().await;
        let sources = self.files.read(&*self.env.fs).inspect_err(|error| {
            self.metrics.reloaded.set(0);
            tracing::error!("cannot reload the rule files; keeping the previous rules: {error:#}")
        })?;
        let files: usize = sources.values().map(BTreeMap::len).sum();
        loaded.update(sources, &self.files.default_tenant, self.parser);
        self.use_files(&loaded);
        if let Some(problem) = loaded.problems.values().next() {
            bail!(problem.clone());
        }
        tracing::info!(files, groups = loaded.groups().len(), "reloaded the rule files");
        Ok(())
    }

    fn use_files(self: &Arc<Self>, loaded: &Loaded) {
        for (tenant, problem) in &loaded.problems {
            let tenant = tenant.as_ref().map(Tenant::as_str);
            tracing::error!(
                tenant,
                "cannot reload the rule files; keeping the previous rules, if any: {problem}"
            );
        }
        for (tenant, missing) in &loaded.incomplete {
            tracing::error!(%tenant, "not running {missing}");
        }
        if let Some(path) = &self.files_copy {
            valid_files::save(path, &loaded.valid, &self.env);
        }
        self.metrics.reloaded.set(loaded.problems.is_empty().into());
        self.metrics.incomplete.set(loaded.incomplete.len() as i64);
        self.load(|state| {
            (state.from_files, state.file_problems) = (loaded.groups(), loaded.problems.clone());
            state.incomplete_files.clone_from(&loaded.incomplete);
        });
    }

    async fn follow_files(self: &Arc<Self>, first: Sources) {
        let read = || self.files.read(&*self.env.fs).map_err(|error| format!("{error:#}"));
        let mut seen = Ok(first);
        loop {
            self.env.clock.sleep(POLL_INTERVAL).await;
            let found = read();
            if found != seen {
                self.env.clock.sleep(SETTLE).await;
                if read() == found {
                    seen = found;
                    // `reload` has already logged any error.
                    let _ = self.reload().await;
                }
            }
        }
    }

    async fn poll_members(&self, members: &mut Members) {
        if let Some(peers) = &self.peers {
            let all = std::mem::take(&mut self.state.lock().has_peer_changed);
            members.poll(&self.respond(&[]), all, &**peers, &*self.env.clock).await;
        }
    }

    async fn follow_members(self: &Arc<Self>) {
        let (mut members, mut ready) = (Members::default(), self.ready.clone());
        // The other members must learn that this member evaluates nothing while it replays its WAL.
        let announce = async {
            loop {
                self.poll_members(&mut members).await;
                self.env.clock.sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! { biased; () = async { _ = ready.wait_for(|ready| *ready).await } => {}, _ = announce => {} }
        members = Members::default();
        loop {
            self.poll_members(&mut members).await;
            self.update(|state| state.members = Some(members.clone()));
            self.env.clock.sleep(POLL_INTERVAL).await;
        }
    }

    /// Applies `change` to the state, then starts, updates and stops the groups' tasks to match the new state.
    fn update(self: &Arc<Self>, change: impl FnOnce(&mut State)) {
        let own = self
            .peers
            .as_ref()
            .map_or(Some(String::new()), |peers| peers.own_address());
        let mut state = self.state.lock();
        change(&mut state);
        let (bucket, members) = (&state.bucket, state.members.as_ref());
        let is_cut_off = (!bucket.is_listed || self.metrics.synced.get() == 0) && bucket.lost.is_empty();
        state.is_outdated = is_cut_off && members.is_some_and(|members| members.has_newer(&bucket.version));
        let (mut previous, mut running) = (std::mem::take(&mut state.running), BTreeMap::new());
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
        self.metrics.invalid.set(state.bucket.problems.len() as i64);
        self.reserve_slots(running.values().map(|task| &task.tenant).collect::<HashSet<_>>().len());
        state.running = running;
    }

    /// Like [`Self::update`], for a change of the loaded groups. Also recomputes the rule intervals, shared metric
    /// names and watchdog count that derive from them.
    fn load(self: &Arc<Self>, change: impl FnOnce(&mut State)) {
        let default_ms = self.context.options.interval.as_millis() as i64;
        self.update(|state| {
            change(state);
            let (mut intervals, mut watchdogs) = (HashMap::new(), 0);
            let (mut recorders, mut shared) = (HashMap::new(), HashSet::new());
            let mut recording = HashMap::<_, Vec<_>>::new();
            for (id, tenant, spec) in state.groups(true) {
                for rule in &spec.rules {
                    if rule.alerting.is_none() {
                        recording
                            .entry((tenant.clone(), rule.name.clone()))
                            .or_default()
                            .push(rule.clone());
                    }
                    if rule.alerting.is_none() && *recorders.entry((tenant, &rule.name)).or_insert(id) != id {
                        shared.insert((tenant.clone(), rule.name.clone()));
                    }
                    watchdogs += i64::from(is_watchdog(rule));
                    let longest = intervals.entry((tenant.clone(), rule.name.clone(), rule.alerting.is_some()));
                    let longest = longest.or_insert(0);
                    *longest = spec.interval_ms.unwrap_or(default_ms).max(*longest);
                }
            }
            self.metrics.watchdogs.set(watchdogs);
            *self.services.intervals.write() = intervals;
            *self.services.shared_names.write() = shared;
            *self.services.recorders.write() = recording;
        });
    }

    /// Reserves evaluation slots that only tenants with no running evaluation may take. These are the spare slots, if
    /// any are configured. Otherwise one slot is reserved for each tenant beyond the first, up to half of all slots. If
    /// the rules API is enabled, one more tenant is assumed.
    fn reserve_slots(&self, tenants: usize) {
        let others = (tenants + usize::from(self.store.is_some())).saturating_sub(1);
        let reserved = |slots: usize, spare: usize| if spare > 0 { spare } else { others.min(slots / 2) };
        self.slots.reserve(reserved(self.concurrency, self.spare_slots));
        if let Some(slots) = &self.services.catch_up_slots {
            let (shared, spare) = catch_up_slots(self.concurrency, self.spare_slots);
            slots.reserve(reserved(shared, spare));
        }
    }

    fn spawn(self: &Arc<Self>, id: u64, tenant: &Tenant, spec: &Arc<GroupSpec>) -> Running {
        let group = Group::resume(tenant.clone(), spec.clone(), self.context.clone()).served_by(self.services.clone());
        let (status, (spec, changes)) = (Arc::new(Mutex::new(group.status())), watch::channel(Some(spec.clone())));
        let progress = Arc::new(Mutex::new(group.progress()));
        let task = Task {
            id,
            tenant: tenant.clone(),
            changes,
            status: status.clone(),
            progress: progress.clone(),
        };
        client::spawn(
            &self.env,
            "rule-group",
            self.stop.clone(),
            self.clone().run(group, task),
        );
        Running {
            tenant: tenant.clone(),
            spec,
            status,
            progress,
        }
    }
}
