//! Keeps the section of limits in the ring document.
//!
//! While this member is cut off from consensus, members send changes to each other. Afterwards the leader proposes the
//! entries that the document lacks, including those that an earlier release stored outside it.

use crate::checked_limits::shared::{Members, POLL_INTERVAL, SECTION, SharedLimits, to_map};
use crate::member::{Membership, sources::current::Current};
use cluster::limits::Limits;
use cluster::sections::{EDITS_BYTES_MAX, Edit};
use model::env::within;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

impl Membership {
    pub(crate) fn shared_limits(&self) -> Option<Arc<SharedLimits>> {
        self.current.as_ref().map(|current| Arc::clone(&current.limits))
    }

    /// Whether a change to a section reaches every member, including this one.
    fn uses_sections(&self) -> bool {
        !self.is_out() && !self.lacks_leader()
    }

    fn other_members(&self, current: &Current) -> Members<'_> {
        Members::of(&current.document(), self.id(), &self.client)
    }

    /// Checks a change of the entry `key`. Returns the edit to propose, if the ring document can take it.
    pub(crate) async fn prepare_limits(
        &self,
        current: &Current,
        key: &str,
        spec: &Limits,
    ) -> anyhow::Result<Option<Edit>> {
        // The change must also supersede entries that have not reached the document yet.
        current.limits.fetch(self.other_members(current)).await;
        let sections = Arc::clone(&current.group.sections().borrow());
        current.limits.adopt(&sections);
        current.limits.check_room(key, spec)?;
        let version = current.limits.next_version(key, current.group.id());
        let edit = Edit::set(SECTION, key, version, to_map(spec).into());
        let is_usable = self.uses_sections() && edit.bytes() <= EDITS_BYTES_MAX;
        Ok((is_usable && !current.limits.stays_unset(key, spec)).then_some(edit))
    }

    /// Completes a change of limits after its proposal was committed. Returns the addresses of the members that were
    /// sent the change directly and did not store it.
    pub(crate) async fn finish_limits(
        &self,
        current: &Current,
        (key, spec): (&str, &Limits),
        edit: Option<Edit>,
    ) -> anyhow::Result<Vec<String>> {
        if let Some(edit) = edit {
            let mut sections = current.group.sections();
            let applied = async { Some(sections.wait_for(|all| all.covers(&edit)).await.ok()?.clone()) };
            if let Some(Some(sections)) = within(&*self.env.clock, proto::peer::TIMEOUT, applied).await {
                current.limits.adopt(&sections);
                // The next request may reach a member that has not applied the commit yet.
                return Ok(current.limits.send(key, self.other_members(current)).await);
            }
        } else if current.limits.stays_unset(key, spec) {
            return Ok(Vec::new());
        }
        let members = self.other_members(current);
        current.limits.set((key, spec), current.group.id(), members).await
    }

    /// Serves the limits and keeps them up to date, until `stop` is cancelled.
    pub(crate) fn replicate_limits(self: &Arc<Self>, stop: CancellationToken) {
        let Some(current) = self.current.clone() else { return };
        self.handlers.serve(&current, async |current, request| {
            current.limits.respond(request, current.document().founder)
        });
        let node = Arc::clone(self);
        let task = async move { _ = stop.run_until_cancelled(node.follow_limits(&current)).await };
        self.env.spawn.service("ring-shared-limits", Box::pin(task));
    }

    async fn follow_limits(&self, current: &Current) {
        let (limits, mut changes) = (&current.limits, current.group.sections());
        for round in 0_usize.. {
            let sections = Arc::clone(&changes.borrow_and_update());
            limits.adopt(&sections);
            // A member cannot tell whether its document is current: the leader may not reach it.
            // If nothing differs, this exchanges only a digest.
            limits.fetch(self.other_members(current).in_round(round)).await;
            let edits = limits.missing_from(&sections);
            if current.group.status().leader == Some(current.group.id())
                && self.uses_sections()
                && !edits.is_empty()
                && let Err(error) = current.group.propose_with(None, edits).await
            {
                tracing::debug!(%error, "cannot move limits into the ring document; retrying");
            }
            within(&*self.env.clock, POLL_INTERVAL, changes.changed()).await;
        }
    }
}
