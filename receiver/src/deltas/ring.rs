//! The ring operations needed to coordinate running totals across nodes.

use formats::otlp::Fingerprint;
use futures::future::BoxFuture;
use model::{
    push::{PushError, WriteBatch, WriteOutcome},
    tenant::Tenant,
    time::Timestamp,
};
use std::sync::Arc;

/// The ring operations that [`Totals`](super::Totals) uses to find coordinators, forward deltas and look up totals.
pub trait DeltaRing: Send + Sync {
    /// Returns a generation number that changes whenever the placement does, and whether this node is the only member.
    fn generation(&self) -> (u64, bool);

    /// For each hash, the address of its first reachable owner that is not `excluded`; `None` for this node.
    fn coordinators(&self, tenant: &Tenant, hashes: &[u64], excluded: &[Arc<str>]) -> Vec<Option<Arc<str>>>;

    /// Forwards deltas, whose series must all have labels, to the node at `address`. Returns `None` if it does not
    /// respond.
    fn forward<'a>(
        &'a self,
        address: &'a str,
        deltas: (&'a WriteBatch, &'a [Fingerprint]),
        received: Timestamp,
    ) -> BoxFuture<'a, Option<Result<WriteOutcome, PushError>>>;

    /// Claims the sources with these hashes for this node, and returns the term of each: a number that changes whenever
    /// another node has claimed the source. A term is `None` if too few nodes confirm it.
    fn claim<'a>(&'a self, _tenant: &'a Tenant, hashes: &'a [u64]) -> BoxFuture<'a, Vec<Option<u64>>> {
        Box::pin(async { vec![None; hashes.len()] })
    }

    /// Runs [`read_totals`](super::read_totals) on enough nodes to cover every acknowledged sample, and returns all
    /// results.
    fn look_up<'a>(&'a self, wanted: &'a WriteBatch) -> BoxFuture<'a, Result<Vec<WriteBatch>, PushError>>;
}
