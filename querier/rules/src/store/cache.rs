//! The stored groups as this process last knew them.

use super::{INTERVAL_MIN_MS, LocalCopy, RuleStore, TENANT_GROUPS_MAX, in_time, names, parse, path};
use crate::{files::Groups, spec::GroupSpec};
use model::{env::Env, tenant::Tenant};
use object_store::{ObjectMeta, Result, path::Path};
use promql::ast::ParserOptions;
use std::{
    collections::{BTreeMap, HashMap, HashSet},
    io,
    sync::Arc,
};

pub(crate) struct Cache {
    entries: BTreeMap<Path, Entry>,
    local: Option<LocalCopy>,
    is_synced: bool,
    is_complete: bool,
    /// The last change of the local copy failed.
    is_local_failing: bool,
    options: ParserOptions,
    env: Env,
}

struct Entry {
    tenant: Tenant,
    /// The object as it was read. Without it, the next sync reads it again.
    meta: Option<ObjectMeta>,
    /// The last valid version.
    group: Option<Arc<GroupSpec>>,
    problem: Option<String>,
    /// The local copy lacks `group`.
    is_unsaved: bool,
}

/// What a [`Cache`] holds at one moment.
#[derive(Default)]
pub(crate) struct Known {
    pub(crate) groups: Groups,
    pub(crate) problems: Vec<(Tenant, String)>,
    /// This process has read the bucket.
    pub(crate) is_synced: bool,
    /// It or an earlier one has.
    pub(crate) is_complete: bool,
}

impl Cache {
    pub(crate) fn new(local: Option<LocalCopy>, options: ParserOptions, env: &Env) -> Self {
        Self {
            entries: BTreeMap::new(),
            local,
            is_synced: false,
            is_complete: false,
            is_local_failing: false,
            options,
            env: env.clone(),
        }
    }

    pub(crate) fn known(&self) -> Known {
        let entries = || self.entries.values();
        Known {
            groups: entries()
                .filter_map(|entry| Some((entry.tenant.clone(), entry.group.clone()?)))
                .collect(),
            problems: entries()
                .filter_map(|entry| Some((entry.tenant.clone(), entry.problem.clone()?)))
                .collect(),
            is_synced: self.is_synced,
            is_complete: self.is_complete,
        }
    }

    /// Reads the local copy. A damaged file costs only its own group.
    pub(crate) async fn load(&mut self) {
        let Some(local) = self.local.clone() else { return };
        let report =
            |error: io::Error| tracing::error!(%error, "cannot read the rule groups in {}", local.dir.display());
        let (files, mut is_complete) = local.list().await.map_err(report).unwrap_or_default();
        for name in files {
            match local.read(name).await.map_err(report) {
                Ok((path, _)) if self.entries.contains_key(&path) => {}
                Ok((path, text)) => _ = self.set(&path, text).await,
                Err(()) => is_complete = false,
            }
        }
        self.is_complete = is_complete;
    }

    /// Follows the bucket. After an error, the groups that were not read stay as they are.
    pub(crate) async fn sync(&mut self, store: &RuleStore) -> Result<()> {
        let clock = self.env.clock.clone();
        let objects = in_time(&*clock, store.list(&path(&[]))).await?;
        let listed: HashSet<_> = objects.iter().map(|object| &object.location).collect();
        self.entries.retain(|path, _| listed.contains(path));
        let (mut outcome, mut counts) = (Ok(()), HashMap::<Tenant, usize>::new());
        for object in objects {
            let tenant = names(&object.location).and_then(|[tenant, ..]| Tenant::new(&tenant).ok());
            let (Some(tenant), known) = (tenant, self.entries.get(&object.location)) else {
                continue;
            };
            let count = counts.entry(tenant.clone()).or_default();
            *count += 1;
            if known.is_some_and(|entry| entry.meta.as_ref() == Some(&object)) {
                continue;
            }
            // Concurrent requests can exceed the limit of the API a little.
            if known.is_none_or(|entry| entry.group.is_none()) && *count > 2 * TENANT_GROUPS_MAX {
                let problem = format!("the tenant exceeds the limit of {TENANT_GROUPS_MAX} rule groups");
                self.entry(&object.location, tenant).problem = Some(problem);
                continue;
            }
            match in_time(&*clock, store.read(&object.location)).await {
                Ok(Some(text)) => self.store(&object.location.clone(), text, Some(object)).await,
                Ok(None) => {}
                // One unreadable object must not hide the later ones, but a bucket that is down is not asked for each.
                Err(error) if outcome.is_ok() => outcome = Err(error),
                Err(_) => break,
            }
        }
        (self.is_synced, self.is_complete) = (self.is_synced || outcome.is_ok(), self.is_complete || outcome.is_ok());
        self.prune().await;
        outcome
    }

    /// Applies a change that this process has made in the bucket; no text is a deletion.
    pub(crate) async fn apply(&mut self, changes: Vec<(Path, Option<String>)>) {
        for (path, text) in changes {
            match text {
                Some(text) => self.store(&path, text, None).await,
                None => _ = self.entries.remove(&path),
            }
        }
        self.prune().await;
    }

    fn entry(&mut self, path: &Path, tenant: Tenant) -> &mut Entry {
        self.entries.entry(path.clone()).or_insert(Entry {
            tenant,
            meta: None,
            group: None,
            problem: None,
            is_unsaved: false,
        })
    }

    /// Returns whether the text is a valid group.
    async fn set(&mut self, path: &Path, text: String) -> bool {
        let Some([tenant, namespace, name]) = names(path) else {
            return false;
        };
        let Ok(tenant) = Tenant::new(&tenant) else { return false };
        let parsed = parse(&self.env, namespace.clone(), text, self.options)
            .await
            .and_then(|group| match () {
                () if group.name != name => Err(format!("it is named {:?}", group.name)),
                () if group.interval_ms.is_some_and(|ms| ms < INTERVAL_MIN_MS) => {
                    Err("its interval is below 1s".to_owned())
                }
                () => Ok(Arc::new(group)),
            });
        let entry = self.entry(path, tenant);
        let problem = (parsed.as_ref().err()).map(|error| format!("namespace {namespace:?}, group {name:?}: {error}"));
        if let Some(problem) = problem.as_ref().filter(|_| problem != entry.problem) {
            tracing::error!(tenant = %entry.tenant, ?problem, "invalid rule group in the bucket");
        }
        (entry.group, entry.problem) = (parsed.ok().or(entry.group.take()), problem);
        entry.problem.is_none()
    }

    async fn store(&mut self, path: &Path, text: String, meta: Option<ObjectMeta>) {
        let before = self
            .entries
            .get(path)
            .filter(|entry| !entry.is_unsaved)
            .and_then(|entry| entry.group.clone());
        let is_valid = self.set(path, text.clone()).await;
        let Some(entry) = self.entries.get_mut(path) else {
            return;
        };
        let saved = match &self.local {
            Some(local) if is_valid && entry.group != before => local.write(path, &text).await,
            _ => Ok(()),
        };
        (entry.meta, entry.is_unsaved) = (meta.filter(|_| saved.is_ok()), saved.is_err());
        if saved.is_err() {
            self.report(saved);
        }
    }

    async fn prune(&mut self) {
        let Some(local) = &self.local else { return };
        let is_saved = self.entries.values().all(|entry| !entry.is_unsaved);
        let pruned = local.retain(self.entries.keys(), self.is_complete && is_saved).await;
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
