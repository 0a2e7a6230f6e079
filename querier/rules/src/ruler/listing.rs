//! Lists the rule groups of this process and of the other ring members. A listing that may be incomplete carries a
//! warning.

use super::{Ruler, State};
use crate::spec::Problem;
use crate::{
    group::Group,
    sharding::{self, Members, SYNCED},
    spec::GroupSpec,
    status, store,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use model::{
    error::Warning,
    rules::{GroupStatus, RuleSource},
    select::{Listed, SelectError},
    tenant::Tenant,
};
use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
};

impl Ruler {
    /// Responds to another member. `request` is a tenant, whose groups are wanted, or else a poll.
    pub fn respond(&self, request: &[u8]) -> Bytes {
        if let Some(tenant) = str::from_utf8(request).ok().and_then(|id| Tenant::new(id).ok()) {
            return status::encode(self.own_groups(&tenant)).into();
        }
        let mut state = self.state.lock();
        state.has_peer_changed |= request == sharding::CHANGED.as_bytes();
        let is_able = state.members.is_some() && self.peers.as_ref().is_none_or(|peers| peers.own_address().is_some());
        let ids = state
            .loaded()
            .map(|(id, ..)| id)
            .chain((state.bucket.is_listed && state.bucket.awaited.is_empty()).then_some(SYNCED));
        sharding::encode(
            ids.filter(|_| is_able),
            state.bucket.whole_version().filter(|_| is_able && !state.is_outdated),
        )
    }

    /// The groups of `tenant` that this process evaluates, without those of other ring members.
    pub fn own_groups(&self, tenant: &Tenant) -> Vec<GroupStatus> {
        let state = self.state.lock();
        let running = state.running.values().filter(|running| running.tenant == *tenant);
        running.map(|running| running.status.lock().clone()).collect()
    }

    /// The tenants that have rule groups here.
    pub fn tenants(&self) -> BTreeSet<Tenant> {
        self.state.lock().loaded().map(|(_, owner, _)| owner.clone()).collect()
    }

    /// The tenants with an invalid rule file of which an earlier version still runs, each with such a file.
    pub fn invalid_files(&self) -> BTreeMap<Tenant, String> {
        let state = self.state.lock();
        let is_missing = |file: &str| state.incomplete_files.iter().any(|(_, rules)| rules.subject == file);
        let running = self
            .file_problems(&state)
            .filter(|(_, problem)| !is_missing(&problem.subject));
        running
            .map(|(tenant, problem)| (tenant.clone(), problem.subject.clone()))
            .collect()
    }

    /// The rules that do not run because their file is invalid, each with its tenant.
    pub fn rules_not_loaded(&self) -> Vec<(Tenant, String)> {
        let state = self.state.lock();
        let missing = state.incomplete_files.iter();
        missing
            .map(|(tenant, rules)| (tenant.clone(), rules.text.clone()))
            .collect()
    }

    /// The groups of `tenant` that are defined in files.
    pub(crate) fn file_groups(&self, tenant: &Tenant) -> Vec<Arc<GroupSpec>> {
        let state = self.state.lock();
        let own = state.from_files.iter().filter(|(owner, _)| owner == tenant);
        own.map(|(_, group)| group.clone()).collect()
    }

    /// The tenants that have an invalid group in the bucket, each with such a group.
    pub fn invalid_stored_groups(&self) -> BTreeMap<Tenant, String> {
        let state = self.state.lock();
        let problems = state.bucket.problems.iter();
        problems
            .map(|(tenant, problem)| (tenant.clone(), problem.subject.clone()))
            .collect()
    }

    fn file_problems<'a>(&'a self, state: &'a State) -> impl Iterator<Item = (&'a Tenant, &'a Problem)> {
        let problems = state.file_problems.iter();
        problems.map(|(tenant, problem)| (tenant.as_ref().unwrap_or(&self.files.default_tenant), problem))
    }

    /// Like [`Self::own_groups`], but adds warnings if the tenant may have groups that no member evaluates.
    pub fn own_listing(&self, tenant: &Tenant) -> Listed<GroupStatus> {
        let items = self.own_groups(tenant);
        let state = self.state.lock();
        let (bucket, mut warnings) = (&state.bucket, Vec::new());
        let is_read_elsewhere = state.members.as_ref().is_some_and(|members| members.has(SYNCED));
        let has_copy = bucket.is_complete && bucket.groups.iter().any(|(owner, _)| owner == tenant);
        let is_read = (bucket.is_listed || has_copy) && !bucket.awaited.contains(tenant);
        if self.store.is_some() && !is_read && !is_read_elsewhere {
            warnings.push("rule groups may be missing: those in the bucket have not been read yet".to_owned());
        }
        if state.members.is_none() && state.loaded().any(|(_, owner, _)| owner == tenant) {
            warnings.push("alerts are missing: rules are not evaluated until this process is ready".to_owned());
        }
        warnings.extend(bucket.lost.contains(tenant).then(store::lost_text));
        let problems = self.file_problems(&state).filter(|(owner, _)| *owner == tenant);
        warnings.extend(problems.map(|(_, problem)| format!("a rule file is invalid: {problem}")));
        let problems = bucket.problems.iter().filter(|(owner, _)| owner == tenant);
        warnings.extend(
            problems
                .take(1)
                .map(|(_, problem)| format!("a stored rule group is invalid: {problem}")),
        );
        let warnings = warnings.into_iter().map(Warning::from).collect();
        Listed { items, warnings }
    }

    /// Adds to `listed` the tenant's loaded groups that no member has reported. They are listed without alerts or
    /// evaluation state.
    fn add_unreported(&self, tenant: &Tenant, listed: &mut Listed<GroupStatus>) {
        let reported: HashSet<_> = listed.items.iter().map(|group| (&group.file, &group.name)).collect();
        let unreported: Vec<_> = (self.state.lock().loaded())
            .filter(|(_, owner, spec)| *owner == tenant && !reported.contains(&(&spec.file, &spec.name)))
            .map(|(.., spec)| spec.clone())
            .collect();
        if !unreported.is_empty() && listed.warnings.is_empty() {
            let count = unreported.len();
            (listed.warnings)
                .push(format!("the alerts of {count} rule groups are missing: no member evaluates them now").into());
        }
        let status = |spec| Group::new(tenant.clone(), spec, self.context.clone()).status();
        listed.items.extend(unreported.into_iter().map(status));
    }
}

impl RuleSource for Ruler {
    fn groups<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<Listed<GroupStatus>, SelectError>> {
        Box::pin(async move {
            let mut listed = self.own_listing(tenant);
            if let Some(peers) = &self.peers {
                let members = (self.state.lock().members.as_ref()).map_or_else(|| peers.others(), Members::addresses);
                let responses = sharding::broadcast(&**peers, &members, tenant.as_str(), &*self.env.clock).await;
                for (address, response) in members.iter().zip(responses) {
                    match response.and_then(|bytes| status::decode(&bytes)) {
                        Some(groups) => listed.items.extend(groups),
                        None => listed.warnings.push(
                            format!("the rule groups of member {address} are missing: it did not respond").into(),
                        ),
                    }
                }
            }
            self.add_unreported(tenant, &mut listed);
            // During a handover, two members report the same group. Keep the report with the later evaluation.
            let items = &mut listed.items;
            items.sort_by(|a, b| (&a.file, &a.name, b.last_evaluation).cmp(&(&b.file, &b.name, a.last_evaluation)));
            items.dedup_by(|a, b| (&a.file, &a.name) == (&b.file, &b.name));
            Ok(listed)
        })
    }

    fn alertmanagers(&self) -> Vec<String> {
        self.notifier.urls()
    }
}
