//! Caches the rule groups stored in the bucket as this process last saw them, and queues those that it has yet to read.
//!
//! The cache neither accesses the bucket nor parses groups, so its lock is never held for long.

use super::{LocalCopy, TENANT_GROUPS_MAX, Usage, Version, names};
use crate::spec::Problem;
use crate::{files::Groups, spec::GroupSpec};
use model::{
    env::{Clock, Env},
    memory::{Charge, Consumer},
    tenant::Tenant,
    time::Timestamp,
};
use object_store::{ObjectMeta, path::Path};
use std::{
    collections::{BTreeMap, HashMap, HashSet, VecDeque},
    io,
    sync::Arc,
};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

pub(crate) struct Cache {
    entries: BTreeMap<Path, Entry>,
    /// The groups still to be read, per tenant. Each queue has a reader task, which removes the queue once it is empty.
    queues: BTreeMap<Tenant, VecDeque<Job>>,
    /// Incremented for each change made through the rules API. Such a change overrides any listing or read that began
    /// at an earlier revision.
    pub(crate) revision: u64,
    version: Version,
    /// When the last bucket listing began. `None` if there was none, if reading one of its groups failed, or if the
    /// bucket has lost groups.
    listing: Option<Timestamp>,
    clock: Arc<dyn Clock>,
    usage: Usage,
    charge: Charge,
    pub(crate) local: Option<LocalCopy>,
    is_listed: bool,
    is_complete: bool,
    /// Whether the last update of the local copy on disk failed.
    is_local_failing: bool,
}

#[derive(Default)]
struct Entry {
    tenant: Tenant,
    /// The object's metadata when it was read. If `None`, the next listing queues it to be read again.
    meta: Option<ObjectMeta>,
    /// The last valid version of the group.
    group: Option<Arc<GroupSpec>>,
    /// A hash of the group's path and text.
    digest: u64,
    problem: Option<Problem>,
    revision: u64,
    /// Whether the group existed when the process started and has not been read yet.
    is_awaited: bool,
    /// Whether `group` has yet to be written to the local copy on disk.
    is_unsaved: bool,
    /// Whether the group is missing from a bucket that also lacks the marker object, and so was lost rather than
    /// deleted.
    is_lost: bool,
    /// If the group was not loaded for lack of memory, the bytes that it needs.
    wanted_bytes: Option<usize>,
}

impl Entry {
    fn bytes(&self) -> usize {
        self.group.as_ref().map_or(0, |group| group.bytes)
    }
}

/// A group to read.
pub(crate) struct Job {
    pub(crate) path: Path,
    /// The bucket object to read. If `None`, the group is read from the local copy on disk.
    pub(crate) object: Option<ObjectMeta>,
    revision: u64,
}

/// The text of a group, and the outcome of parsing it.
pub(crate) type Parsed = (String, Result<GroupSpec, String>);

/// A snapshot of the contents of a [`Cache`].
#[derive(Default)]
pub(crate) struct Known {
    pub(crate) groups: Groups,
    pub(crate) problems: Vec<(Tenant, Problem)>,
    /// The tenants whose rule groups have vanished from the bucket without being deleted, as when a volume is
    /// unmounted.
    pub(crate) lost: HashSet<Tenant>,
    /// The tenants with groups that have not been read since the process started.
    pub(crate) awaited: HashSet<Tenant>,
    pub(crate) version: Version,
    /// Whether this process has listed the bucket.
    pub(crate) is_listed: bool,
    /// Whether all stored groups have been read, by this process or by an earlier one that used the same disk.
    pub(crate) is_complete: bool,
}

fn tenant_of(path: &Path) -> Option<Tenant> {
    names(path).and_then(|[tenant, ..]| Tenant::new(&tenant).ok())
}

impl Known {
    /// Returns the version of this process's copy of the stored groups, if the copy is complete and valid. Only then
    /// may this process take over from a member with an older copy.
    pub(crate) fn whole_version(&self) -> Option<Version> {
        let is_whole = self.is_complete && self.problems.is_empty() && self.awaited.is_empty() && self.lost.is_empty();
        is_whole.then_some(self.version)
    }
}

impl Cache {
    pub(crate) fn new(local: Option<LocalCopy>, env: &Env) -> Self {
        Self {
            entries: BTreeMap::new(),
            queues: BTreeMap::new(),
            revision: 0,
            version: Version::default(),
            listing: None,
            clock: env.clock.clone(),
            usage: Usage::new(std::iter::empty(), env.memory()),
            charge: env.memory().charge(Consumer::Rules),
            local,
            is_listed: false,
            is_complete: false,
            is_local_failing: false,
        }
    }

    pub(crate) fn known(&self) -> Known {
        let entries = || self.entries.values();
        let tenants = |holds: fn(&&Entry) -> bool| entries().filter(holds).map(|entry| entry.tenant.clone()).collect();
        Known {
            groups: entries()
                .filter_map(|entry| Some((entry.tenant.clone(), entry.group.clone()?)))
                .collect(),
            problems: entries()
                .filter_map(|entry| Some((entry.tenant.clone(), entry.problem.clone()?)))
                .collect(),
            lost: tenants(|entry| entry.is_lost),
            awaited: tenants(|entry| entry.is_awaited),
            version: self.version,
            is_listed: self.is_listed,
            is_complete: self.is_complete,
        }
    }

    pub(crate) fn has_lost(&self) -> bool {
        self.entries.values().any(|entry| entry.is_lost)
    }

    /// Queues the groups of the local copy on disk for loading, and returns the tenants that need a reader task. A
    /// damaged file is skipped without affecting the other groups.
    pub(crate) async fn open(&mut self) -> Vec<Tenant> {
        let (Some(local), mut idle) = (self.local.clone(), Vec::new()) else {
            return Vec::new();
        };
        let (files, mut is_complete) = local
            .list()
            .await
            .map_err(|error| local.report(error))
            .unwrap_or_default();
        for name in files {
            let read = local.read(name).await.map_err(|error| local.report(error));
            match read.ok().and_then(|(path, _)| Some((tenant_of(&path)?, path))) {
                Some((_, path)) if self.entries.contains_key(&path) => {}
                Some((tenant, path)) => {
                    self.entry(&path, &tenant, true);
                    self.queue(tenant, path, None, &mut idle);
                }
                None => is_complete = false,
            }
        }
        self.is_complete = is_complete;
        let (changed, listed) = local.times().await;
        (self.version.changed, self.version.listed) = (self.version.changed.max(changed), listed);
        idle
    }

    /// Updates the cache from a bucket listing that began at the given revision and time. Returns the tenants that need
    /// a reader task.
    pub(crate) fn follow(
        &mut self,
        objects: Vec<ObjectMeta>,
        is_marked: bool,
        (revision, begun): (u64, Timestamp),
    ) -> Vec<Tenant> {
        let listed: HashSet<_> = objects.iter().map(|object| &object.location).collect();
        let is_deleted = |path: &Path, entry: &mut Entry| {
            let is_missing = entry.revision <= revision && !listed.contains(path);
            entry.is_lost = is_missing && !is_marked && (entry.group.is_some() || entry.is_awaited);
            is_missing && !entry.is_lost
        };
        let deleted: Vec<_> = self.entries.extract_if(.., is_deleted).collect();
        deleted.into_iter().for_each(|(_, entry)| self.forget(entry));
        (self.queues.values_mut()).for_each(|queue| queue.retain(|job| job.object.is_none()));
        let (mut idle, mut counts) = (Vec::new(), HashMap::<Tenant, usize>::new());
        for object in objects {
            let Some(tenant) = tenant_of(&object.location) else {
                continue;
            };
            let count = counts.entry(tenant.clone()).or_default();
            *count += 1;
            let entry = self.entry(&object.location, &tenant, !self.is_listed);
            // Allow twice the API's limit on groups per tenant, because concurrent API requests can exceed that limit a
            // little.
            if entry.group.is_none() && *count > 2 * TENANT_GROUPS_MAX {
                let text = format!("the tenant exceeds the limit of {TENANT_GROUPS_MAX} rule groups");
                let problem = Problem {
                    subject: text.clone(),
                    text,
                };
                (entry.problem, entry.is_awaited) = (Some(problem), false);
            } else if self.is_needed(&object.location, Some(&object)) {
                self.queue(tenant, object.location.clone(), Some(object), &mut idle);
            }
        }
        self.listing = Some(begun).filter(|_| !self.has_lost());
        self.is_listed |= self.listing.is_some();
        idle
    }

    fn forget(&mut self, entry: Entry) {
        if entry.group.is_some() {
            self.usage.replace(&entry.tenant, entry.bytes(), 0);
            (self.version.digest, self.version.changed) = (self.version.digest ^ entry.digest, self.clock.now());
        }
    }

    pub(crate) fn note_read_failure(&mut self) {
        self.listing = None;
    }

    fn queue(&mut self, tenant: Tenant, path: Path, object: Option<ObjectMeta>, idle: &mut Vec<Tenant>) {
        idle.extend((!self.queues.contains_key(&tenant)).then(|| tenant.clone()));
        let revision = self.revision;
        (self.queues.entry(tenant).or_default()).push_back(Job { path, object, revision });
    }

    fn is_needed(&self, path: &Path, object: Option<&ObjectMeta>) -> bool {
        self.entries.get(path).is_some_and(|entry| {
            let fits = |bytes| self.usage.check_stored(&entry.tenant, entry.bytes(), bytes).is_ok();
            match object {
                Some(_) => entry.meta.as_ref() != object || entry.wanted_bytes.is_some_and(fits),
                None => entry.is_awaited,
            }
        })
    }

    /// Returns the next group that the reader task of `tenant` should load. If none is left, removes the tenant's queue
    /// and returns `None`; the reader task must then exit.
    pub(crate) fn next_job(&mut self, tenant: &Tenant, skips_bucket: bool) -> Option<Job> {
        while let Some(job) = self.queues.get_mut(tenant)?.pop_front() {
            if !(skips_bucket && job.object.is_some()) && self.is_needed(&job.path, job.object.as_ref()) {
                let revision = self.revision;
                return Some(Job { revision, ..job });
            }
        }
        self.queues.remove(tenant);
        None
    }

    /// Stores the group that `job` has read and parsed, unless the API has changed that group since the read began.
    pub(crate) async fn finish(&mut self, job: Job, parsed: Parsed) {
        let is_current = |entry: &Entry| entry.revision <= job.revision;
        if self.entries.get(&job.path).is_some_and(is_current) {
            let is_local = job.object.is_none();
            self.set(&job.path, parsed, job.object, is_local).await;
        }
    }

    /// Applies changes that this process has made in the bucket. A `None` entry is a deleted group.
    pub(crate) async fn apply(&mut self, changes: Vec<(Path, Option<Parsed>)>) {
        self.revision += 1;
        for (path, parsed) in changes {
            if let Some((parsed, tenant)) = parsed.zip(tenant_of(&path)) {
                let revision = self.revision;
                let entry = self.entry(&path, &tenant, false);
                (entry.revision, entry.is_lost) = (revision, false);
                self.set(&path, parsed, None, false).await;
            } else if let Some(entry) = self.entries.remove(&path) {
                self.forget(entry);
            }
        }
    }

    fn entry(&mut self, path: &Path, tenant: &Tenant, is_awaited: bool) -> &mut Entry {
        self.entries.entry(path.clone()).or_insert_with(|| Entry {
            tenant: tenant.clone(),
            revision: self.revision,
            is_awaited,
            ..Entry::default()
        })
    }

    async fn set(&mut self, path: &Path, (text, parsed): Parsed, meta: Option<ObjectMeta>, is_local: bool) {
        let (Some(entry), Some([_, namespace, name])) = (self.entries.get_mut(path), names(path)) else {
            return;
        };
        (entry.meta, entry.wanted_bytes, entry.is_awaited) = (meta, None, false);
        let parsed = parsed.and_then(|group| {
            let fits = self.usage.check_stored(&entry.tenant, entry.bytes(), group.bytes);
            fits.inspect_err(|_| entry.wanted_bytes = Some(group.bytes))?;
            Ok(group)
        });
        let problem = parsed.as_ref().err().map(|error| {
            let subject = format!("namespace {namespace:?}, group {name:?}");
            Problem {
                text: format!("{subject}: {error}"),
                subject,
            }
        });
        if let Some(problem) = problem.as_ref().filter(|_| problem != entry.problem) {
            tracing::error!(tenant = %entry.tenant, problem = problem.text, "invalid rule group in the bucket");
        }
        entry.problem = problem;
        let Ok(group) = parsed else { return };
        if entry.group.as_deref() != Some(&group) {
            self.usage.replace(&entry.tenant, entry.bytes(), group.bytes);
            self.usage.report(&self.charge);
            let digest = xxh3_64_with_seed(text.as_bytes(), xxh3_64(path.as_ref().as_bytes()));
            self.version.digest ^= std::mem::replace(&mut entry.digest, digest) ^ digest;
            if !is_local {
                self.version.changed = self.clock.now();
            }
            (entry.group, entry.is_unsaved) = (Some(Arc::new(group)), !is_local && self.local.is_some());
        }
        if let Some(local) = self.local.as_ref().filter(|_| entry.is_unsaved) {
            let saved = local.write(path, &text).await;
            entry.is_unsaved = saved.is_err();
            if saved.is_err() {
                entry.meta = None;
                self.report(saved);
            }
        }
    }

    /// Releases the memory charged for deleted groups, and removes their files from the local copy.
    pub(crate) async fn prune(&mut self) {
        self.usage.report(&self.charge);
        if let Some(begun) = self.listing.filter(|_| self.queues.is_empty()) {
            self.version.listed = begun;
        }
        self.is_complete |= self.is_listed && self.entries.values().all(|entry| !entry.is_awaited);
        let Some(local) = self.local.as_ref().filter(|_| self.is_listed || self.revision > 0) else {
            return;
        };
        let is_saved = self.entries.values().all(|entry| !entry.is_unsaved);
        let pruned = local
            .retain(
                self.entries.keys(),
                (self.is_complete && is_saved).then_some(self.version),
            )
            .await;
        if is_saved {
            self.report(pruned);
        }
    }

    fn report(&mut self, outcome: io::Result<()>) {
        if let (Err(error), false) = (&outcome, self.is_local_failing) {
            tracing::error!(%error, "cannot update the local copy of the rule groups; retrying");
        }
        self.is_local_failing = outcome.is_err();
    }
}
