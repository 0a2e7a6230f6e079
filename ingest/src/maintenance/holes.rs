//! Runs the filling of holes (samples missed by this replica) so that it never overlaps a cut, checkpoint or deletion.

use super::Maintenance;
use crate::{
    holes::{Filled, Page},
    state::{Core, millis},
    wal::tombstones::Deletion,
};
use bytes::Bytes;
use std::{collections::BTreeMap, sync::Arc};

impl Maintenance {
    /// Runs work on a thread of normal priority, since commits wait for the locks that it takes.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Core) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let core = Arc::clone(&self.core);
        let done = self.core.env.spawn.run_blocking("holes", move || work(&core));
        done.await.ok_or("the task was interrupted")?
    }

    /// See [`Page::fill`].
    pub(crate) async fn fill(
        self: &Arc<Self>,
        page: Page,
        responses: BTreeMap<usize, Bytes>,
    ) -> Result<Filled, String> {
        let fill = move |core: &Core| page.fill(core, &responses);
        self.run_exclusive(async |this| this.blocking(fill).await).await?
    }

    /// Stops this node from copying missed samples from its peers up to the end of the deletion's time range. Peers
    /// that have not applied the deletion yet would otherwise send the deleted samples back.
    pub(super) fn keep_unfilled(&self, deletion: &Deletion) {
        let (now, mut committer) = (self.core.env.clock.now(), self.core.committer.lock());
        let mut tenants = committer.tenants.iter_mut();
        if let Some(state) = tenants.find(|state| state.tenant == deletion.tenant) {
            let written_until = now
                .max(state.newest)
                .saturating_add(millis(self.core.settings.future_max));
            state.deleted_until = state.deleted_until.max(deletion.range.max.min(written_until));
        }
    }
}
