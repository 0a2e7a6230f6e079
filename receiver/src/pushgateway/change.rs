//! Handles a client's Pushgateway request on this node if possible, and otherwise forwards it to another member.

use super::{
    Pushgateway, SKEW_MAX, View, bad_request,
    body::{self, Conflict},
    detached,
    group::{FAILURE_TIME, GROUP_BYTES_MAX, Group, Id, Input, PUSH_TIME, Version, Writer},
    samples::Batch,
    store::Entry,
    sync::{CHANGE, DESCRIBE},
};
use crate::write::response::WriteResponse;
use bytes::Bytes;
use http::StatusCode;
use model::{error::Fault, metadata::MetricType, tenant::Tenant, time::Timestamp};
use serde_json::{Map, Value, json};
use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};
use xxhash_rust::xxh3::xxh3_64;

/// Placeholder in the version fields of a change. It is replaced by the real version when the change is applied.
pub(super) const PENDING: Version = Version { at: 1, tie: 0 };

const REMOVED: &str = "the group was removed meanwhile";

const FORWARD_TIMEOUT: Duration = Duration::from_secs(15);
const FORWARD_ATTEMPTS: usize = 3;

/// How often, and how long each time, the earlier of two conflicting concurrent pushes waits for the later one to be
/// undone.
const CONFLICT_WAITS: usize = 10;
const CONFLICT_WAIT: Duration = Duration::from_millis(100);

const PAGE_BYTES: usize = 1 << 20;

fn stamped(mut change: Group, version: Version) -> Group {
    let fields = [
        &mut change.pushed,
        &mut change.failed,
        &mut change.replaced,
        &mut change.deleted,
        &mut change.bound,
    ];
    for field in fields.into_iter().filter(|field| **field == PENDING) {
        *field = version;
    }
    for family in change.families.values_mut() {
        family.version = version;
    }
    change
}

/// Builds the change that undoes the push with this `version` and records that push as failed. `before` is the group
/// before the push, and `current` is the group now.
fn undoing(before: &Group, current: &Group, version: Version) -> Group {
    let next = Version {
        tie: version.tie.saturating_add(1),
        ..version
    };
    let mut families = before.families.clone();
    let concurrent = current.families.iter().filter(|(_, family)| family.version < version);
    families.extend(concurrent.map(|(name, family)| (name.clone(), family.clone())));
    let is_first = before.pushed == Version::default();
    let undo = Group {
        failed: Version {
            at: version.at + 1,
            ..version
        },
        replaced: PENDING,
        deleted: if is_first { version } else { Version::default() },
        families,
        ..before.emptied()
    };
    stamped(undo, next)
}

impl Pushgateway {
    /// Applies a change and writes its samples.
    pub(super) async fn change(self: &Arc<Self>, change: Group) -> WriteResponse {
        let cause = match self.change_here(change.clone()).await {
            Ok(answer) => return answer,
            Err(cause) => cause,
        };
        let response = self.forward(CHANGE, cause, |request| change.write(request)).await;
        let answer = response.and_then(|response| {
            let mut input = Input::new(&response);
            let status = StatusCode::from_u16(input.number()? as u16).map_err(|error| error.to_string())?;
            match (status, input.text()?.trim_end().to_owned()) {
                (status, _) if status.is_success() => Ok(WriteResponse::stored()),
                (status, text) if status.is_server_error() => Err(text),
                (status, text) => Ok(WriteResponse::refused(status, Fault::received(text, None))),
            }
        });
        answer.unwrap_or_else(|cause| self.unavailable(cause))
    }

    pub(super) async fn respond_to_change(
        self: &Arc<Self>,
        input: &mut Input<'_>,
        out: &mut Writer,
    ) -> Result<(), String> {
        let answer = self.change_here(Group::read(input)?).await?;
        out.number(answer.status.as_u16().into()).bytes(answer.body.as_bytes());
        Ok(())
    }

    /// Sends the request to other members until one succeeds. `cause` is the reason why this node could not handle it.
    async fn forward(&self, kind: u64, cause: String, write: impl FnOnce(&mut Writer)) -> Result<Bytes, String> {
        let mut view = self.members.view()?;
        let mut request = self.request(kind);
        write(request.number(view.members() as u64));
        let (request, mut cause) = (Bytes::from(request.0), cause);
        view.peers
            .sort_by_cached_key(|(_, is_up)| (!is_up, self.env.rng.next_u64()));
        for (address, _) in view.peers.iter().take(FORWARD_ATTEMPTS) {
            match self.call(address, request.clone(), FORWARD_TIMEOUT).await {
                Ok(reply) => return Ok(reply.payload),
                Err(_) if view.is_member => {}
                Err(error) => {
                    cause = format!("no ring member took the Pushgateway request (Thanos receivers cannot): {error}");
                }
            }
        }
        Err(cause)
    }

    fn own_view(&self) -> Result<View, String> {
        let view = self.members.view()?;
        match view.is_member && view.is_storing {
            true => Ok(view),
            false => Err("this node does not store samples at present".to_owned()),
        }
    }

    /// Applies a change on this node. After an error, another member may still succeed.
    async fn change_here(self: &Arc<Self>, change: Group) -> Result<WriteResponse, String> {
        let this = self.clone();
        detached(&self.env, async move { this.apply(change).await }).await?
    }

    async fn apply(self: &Arc<Self>, change: Group) -> Result<WriteResponse, String> {
        let (view, id) = (self.own_view()?, change.id());
        self.members.check_tenant(&change.tenant)?;
        if !self.is_caught_up.load(SeqCst) {
            self.sync(&view).await?;
        }
        let _in_order = self.group_locks.lock(id as u64).await;
        let is_complete = self.read_group(&view, id).await?;
        self.remove_due(Vec::from_iter(self.store.get(id))).await?;
        let checking = self.tenant_locks.lock(xxh3_64(change.tenant.as_str().as_bytes())).await;
        let before = self
            .store
            .get(id)
            .map_or_else(|| change.emptied(), |entry| entry.group.clone());
        // Deleting a group that this node does not know needs no tombstone if all members responded. Otherwise a member
        // that did not respond may have the group, so a tombstone is stored unless the size limits prevent it.
        let is_unknown = before.newest() == Version::default();
        if change.deleted == PENDING && is_unknown && (is_complete || self.check_bytes(&before, &before).is_err()) {
            return Ok(WriteResponse::stored());
        }
        let at = self
            .env
            .clock
            .now()
            .max(self.claimed.load(SeqCst) + 2)
            .max(before.newest().at + 1);
        let version = Version {
            at,
            tie: self.env.rng.next_u64(),
        };
        let (mut change, mut refusal) = (stamped(change, version), None);
        if let Err((reason, text)) = self.admit(&before, &change) {
            self.refused.get_or_create(&[("reason", reason)]).inc();
            change = Group {
                failed: version,
                bound: change.bound,
                ..change.emptied()
            };
            if self.admit(&before, &change).is_err() {
                return Ok(bad_request(text));
            }
            refusal = Some(bad_request(text));
        }
        self.store.merge(change.clone()).await?;
        drop(checking);
        match self.commit(&view, &before, &change).await {
            Ok(None) => {}
            Ok(Some(cause)) => refusal = Some(bad_request(inconsistent(&cause))),
            Err(cause) => return Ok(self.unavailable(cause)),
        }
        let entry = self.store.get(id).ok_or(REMOVED)?;
        let now = self.env.clock.now();
        let at = if at > now + SKEW_MAX { now } else { at };
        let mut written = self.write_change(&entry, version, at).await;
        if let (Ok(Some(_)), Some(entry)) = (&written, self.store.get(id)) {
            // Retry at a later timestamp: a concurrent write may have used this one or a newer one.
            written = self
                .write_change(&entry, version, self.env.clock.now().max(at + 1))
                .await;
        }
        Ok(match (refusal, written) {
            (Some(answer), _) | (None, Err(answer)) => answer,
            (None, Ok(Some(rejection))) if entry.group.is_live() => bad_request(format!(
                "the group is stored, but not all its samples: {}",
                rejection.body.trim_end()
            )),
            (None, Ok(_)) => WriteResponse::stored(),
        })
    }

    /// Replicates a change that this node has stored. If the change conflicts with a push that another member accepted
    /// concurrently, undoes it and returns the cause. The quorums of the two pushes overlap, so at least one of the
    /// members detects the conflict.
    async fn commit(self: &Arc<Self>, view: &View, before: &Group, change: &Group) -> Result<Option<String>, String> {
        let id = change.id();
        let current = || self.store.get(id).ok_or(REMOVED);
        self.replicate(view, &current()?.group).await?;
        if view.peers.is_empty() {
            return Ok(None);
        }
        let mut waits = 0;
        let cause = loop {
            let Some(conflict) = self.conflict(&current()?.group, change) else {
                return Ok(None);
            };
            let rival = conflict.with.and_then(|id| self.store.get(id));
            match rival.filter(|rival| rival.group.pushed > change.pushed && waits < CONFLICT_WAITS) {
                Some(later) => {
                    self.env.clock.sleep(CONFLICT_WAIT).await;
                    self.read_group(view, later.id).await?;
                    waits += 1;
                }
                None => break conflict.cause,
            }
        };
        self.refused.get_or_create(&[("reason", "inconsistent")]).inc();
        self.store
            .merge(undoing(before, &current()?.group, change.pushed))
            .await?;
        self.replicate(view, &current()?.group).await?;
        Ok(Some(cause))
    }

    /// Returns a conflict if `group`, after receiving the families of `change`, is inconsistent with the tenant's other
    /// groups.
    pub(super) fn conflict(&self, group: &Group, change: &Group) -> Option<Conflict> {
        if change.families.is_empty() {
            return None;
        }
        let (id, entries) = (group.id(), self.store.of_tenant(&group.tenant));
        let others = entries.iter().filter(|entry| entry.id != id).map(|entry| &entry.group);
        body::check(group, change, others).err()
    }

    async fn write_change(
        &self,
        entry: &Entry,
        version: Version,
        at: Timestamp,
    ) -> Result<Option<WriteResponse>, WriteResponse> {
        let at = at.max(self.claimed.load(SeqCst) + 1);
        let mut batch = Batch::new(self, &entry.group.tenant, at, entry.group.is_bound());
        batch.add_group(&entry.group, version).await?;
        batch.add_ended(entry).await?;
        let rejection = batch.finish().await?;
        if rejection.is_none() {
            entry.clear_ended();
        }
        Ok(rejection)
    }

    /// Checks a change against the limits and the tenant's other groups. An error holds the `reason` label for the
    /// metric, and the message.
    fn admit(&self, before: &Group, change: &Group) -> Result<(), (&'static str, String)> {
        let group = before.merged(change);
        if !group.is_live() {
            return Ok(());
        }
        let max = self.settings.tenant_groups_max;
        let live = || {
            self.store
                .of_tenant(&group.tenant)
                .iter()
                .filter(|entry| entry.group.is_live())
                .count()
        };
        if !before.is_live() && max > 0 && live() >= max {
            return Err((
                "groups",
                format!("the tenant has reached its limit of {max} groups (--pushgateway.tenant-groups-max)"),
            ));
        }
        if group.bytes() > before.bytes() || !before.is_live() {
            self.check_bytes(before, &group)?;
        }
        match self.conflict(&group, change) {
            Some(conflict) => Err(("inconsistent", inconsistent(&conflict.cause))),
            None => Ok(()),
        }
    }

    /// Checks that replacing `before` with `group` stays within the size limits per group, per tenant and for all
    /// tenants.
    fn check_bytes(&self, before: &Group, group: &Group) -> Result<(), (&'static str, String)> {
        if group.bytes() > GROUP_BYTES_MAX {
            return Err((
                "group_bytes",
                format!("the group exceeds {GROUP_BYTES_MAX} bytes; split it by a grouping label"),
            ));
        }
        let memory = self.env.memory().limit();
        let max = match self.settings.tenant_bytes_max {
            0 => (memory / 64).min(256 << 20),
            explicit => explicit,
        };
        let (id, entries) = (group.id(), self.store.of_tenant(&group.tenant));
        let others = entries.iter().filter(|entry| entry.id != id);
        if others.map(|entry| entry.bytes()).sum::<usize>() + group.bytes() > max {
            return Err((
                "tenant_bytes",
                format!("the tenant's groups exceed {max} bytes (--pushgateway.tenant-bytes-max)"),
            ));
        }
        let max = (memory / 8).max(max);
        if (self.store.bytes.get() as usize + group.bytes()).saturating_sub(before.bytes()) > max {
            return Err((
                "memory",
                format!("the groups of all tenants exceed {max} bytes, their share of --memory.limit"),
            ));
        }
        Ok(())
    }

    /// Returns one page of the tenant's groups, starting at id `from`, and the id at which the next page starts. Each
    /// group is a JSON object followed by a comma.
    pub(super) async fn list(self: &Arc<Self>, tenant: &Tenant, from: Id) -> Result<(Vec<u8>, Id), String> {
        let mut out = Writer::default();
        let page = match self.describe(tenant, from, &mut out).await {
            Ok(()) => out.0.into(),
            Err(cause) => {
                let write = |request: &mut Writer| {
                    request.bytes(tenant.as_str().as_bytes()).id(from);
                };
                self.forward(DESCRIBE, cause, write).await?
            }
        };
        let mut input = Input::new(&page);
        Ok((input.bytes()?.to_vec(), input.id()?))
    }

    pub(super) async fn describe(self: &Arc<Self>, tenant: &Tenant, from: Id, out: &mut Writer) -> Result<(), String> {
        self.sync(&self.own_view()?).await?;
        self.remove_due(self.store.of_tenant(tenant)).await?;
        let (mut page, mut next) = (String::new(), 0);
        for entry in self.store.of_tenant(tenant) {
            if page.len() > PAGE_BYTES {
                next = entry.id;
                break;
            }
            if entry.id >= from && entry.group.is_live() {
                page += &description(&entry.group).to_string();
                page.push(',');
            }
        }
        out.bytes(page.as_bytes()).id(next);
        Ok(())
    }
}

pub(super) fn inconsistent(cause: &str) -> String {
    format!("pushed metrics are invalid or inconsistent with existing metrics: {cause}")
}

/// Describes a group in the Pushgateway's JSON listing format. Sample values are included only for the push time and
/// failure time gauges.
fn description(group: &Group) -> Value {
    let labels: Map<_, _> = group
        .key
        .iter()
        .map(|(name, value)| (name.to_owned(), value.into()))
        .collect();
    let mut all = Map::new();
    for (name, family) in &group.families {
        let kind = MetricType::from_wire(family.kind)
            .as_str()
            .replace("unknown", "untyped")
            .to_uppercase();
        all.insert(name.clone(), json!({"type": kind, "series": family.series().count()}));
    }
    for (name, version) in [(PUSH_TIME, group.pushed), (FAILURE_TIME, group.failed)] {
        let value = (version.at as f64 / 1000.0).to_string();
        all.insert(
            name.to_owned(),
            json!({"type": "GAUGE", "metrics": [{"labels": labels, "value": value}]}),
        );
    }
    all.insert("last_push_successful".to_owned(), (group.pushed > group.failed).into());
    all.insert("labels".to_owned(), labels.into());
    all.into()
}
