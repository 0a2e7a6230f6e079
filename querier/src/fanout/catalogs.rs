//! Fetches each source's catalog (the blocks it would read), and removes the blocks that other sources make redundant.

use super::{
    TenantFanout,
    failures::{Bucket, Failures},
    plan::{Catalogs, Listed},
};
use bytes::Bytes;
use model::select::{SelectError, SelectRequest, Session};

/// For each source, the session over which its list of blocks was fetched, if any.
pub(super) type Sessions = Vec<Option<Box<dyn Session>>>;

impl TenantFanout {
    /// Fetches the sources' catalogs. `next` holds, by source, the request that a ring member will probably get
    /// afterwards.
    pub(super) async fn fetch_catalogs(
        &self,
        request: &SelectRequest,
        next: Option<Vec<Bytes>>,
        aggregates: bool,
        failures: &mut Failures,
    ) -> Result<(Catalogs, Sessions), SelectError> {
        let offer = |source: usize| {
            let select = &self.selects[source];
            let offer = match select.distributed().zip(next.as_ref().map(|next| next[source].clone())) {
                Some((member, next)) if self.sources[source].replicated => member.offer_before(request, next),
                _ => select.catalog_with_session(request),
            };
            match self.topology.is_local() {
                // Ignore a local source's failure here; the read that follows reports it.
                true => Box::pin(async { Ok(offer.await.unwrap_or_default()) }),
                false => offer,
            }
        };
        let (mut listed, mut sessions) = (Vec::new(), Vec::new());
        for offered in self.call_all(failures, offer).await? {
            let (catalog, session) = offered.unzip();
            let session = session.flatten();
            listed.push(match catalog {
                Some(Some(catalog)) => Listed::Catalog(Box::new(catalog)),
                Some(None) if aggregates && session.is_some() => Listed::Site,
                Some(None) => Listed::Unknown,
                None => Listed::Failed,
            });
            sessions.push(session);
        }
        let mut catalogs = Catalogs {
            listed,
            is_narrowed: false,
            lacks_bucket: false,
        };
        if !self.topology.is_local() {
            narrow(&mut catalogs, failures);
            let warnings = catalogs
                .known()
                .into_iter()
                .flat_map(|catalog| catalog.warnings.clone());
            failures.reported.extend(warnings);
        }
        Ok((catalogs, sessions))
    }
}

/// Removes from the sources' block lists the bucket blocks whose samples ring members hold locally. Also removes the
/// blocks and warnings of any failing bucket whose data other sources have.
fn narrow(catalogs: &mut Catalogs, failures: &mut Failures) {
    let bucket = |listed: &Listed| match listed {
        Listed::Catalog(catalog) => catalog.bucket.clone().map(Bucket::new),
        Listed::Failed | Listed::Unknown | Listed::Site => None,
    };
    failures.buckets = catalogs.listed.iter().map(bucket).collect();
    let held = failures.blocks_held_by_members();
    for catalog in catalogs.known() {
        catalog.bucket_blocks.retain(|block| !held.contains(&*block.id));
        catalog.lineage.retain(|block| !held.contains(&*block.block.id));
    }
    catalogs.is_narrowed = !held.is_empty();
    for (listed, bucket) in catalogs.listed.iter().zip(&mut failures.buckets) {
        if let (Listed::Catalog(catalog), Some(bucket)) = (listed, bucket) {
            bucket.needs_blocks = !catalog.bucket_blocks.is_empty();
        }
    }
    failures.leave_out_replaced_buckets();
    for (source, status) in failures.left_out() {
        if let Listed::Catalog(catalog) = &mut catalogs.listed[source] {
            catalog.bucket_blocks.clear();
            catalog.lineage.clear();
            catalog.warnings.retain(|warning| !status.warnings.contains(warning));
            (catalogs.is_narrowed, catalogs.lacks_bucket) = (true, true);
        }
    }
}
