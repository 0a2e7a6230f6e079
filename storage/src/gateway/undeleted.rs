//! Reports what a deletion leaves in the bucket, including blocks that other processes uploaded.

use super::Gateway;
use futures::future::BoxFuture;
use model::{
    admin::{AdminError, Administer, Deleted},
    matcher::Matcher,
    select::{SelectError, SelectRequest, SelectTenants as _},
    tenant::Tenant,
    time::TimeRange,
};
use std::sync::Arc;

impl Gateway {
    /// Wraps `inner` so that a deletion warns if its selectors still match series in this bucket.
    pub fn report_undeleted(&self, inner: Arc<dyn Administer>) -> Arc<dyn Administer> {
        let gateway = self.clone();
        Arc::new(ReportUndeleted { inner, gateway })
    }

    async fn has_any(
        &self,
        tenant: &Tenant,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> Result<bool, SelectError> {
        let blocks = self.tenant(tenant);
        for matchers in selectors {
            let request = SelectRequest {
                labels_only: true,
                limit: 1,
                ..SelectRequest::new(matchers, range)
            };
            if blocks.select(request).await?.next().await.transpose()?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

struct ReportUndeleted {
    inner: Arc<dyn Administer>,
    gateway: Gateway,
}

impl Administer for ReportUndeleted {
    fn delete_series<'a>(
        &'a self,
        tenant: &'a Tenant,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<Deleted, AdminError>> {
        Box::pin(async move {
            let mut deleted = self.inner.delete_series(tenant, selectors.clone(), range).await?;
            if deleted.unreached.is_empty() {
                deleted
                    .unreached
                    .extend(match self.gateway.has_any(tenant, selectors, range).await {
                        Ok(false) => None,
                        Ok(true) => {
                            Some("matching samples remain in the bucket, and queries still return them".to_owned())
                        }
                        Err(error) => Some(format!("matching samples may remain in the bucket: {error}")),
                    });
            }
            Ok(deleted)
        })
    }

    fn clean_tombstones<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<(), AdminError>> {
        self.inner.clean_tombstones(tenant)
    }

    fn snapshot<'a>(&'a self, tenant: &'a Tenant, skip_head: bool) -> BoxFuture<'a, Result<String, AdminError>> {
        self.inner.snapshot(tenant, skip_head)
    }
}
