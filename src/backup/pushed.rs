//! Loads the Pushgateway groups that a restore has left in the bucket, because no node may be running at that time.

use super::{
    copy::{delete, get_optional},
    objects::{self, PUSHED_DIR},
};
use anyhow::{Result, anyhow};
use ingest::Ingester;
use model::{env::Env, label::Labels, matcher::Matcher, tenant::Tenant, time::Timestamp};
use object_store::path::Path;
use receiver::pushgateway::Pushgateway;
use std::{sync::Arc, time::Duration};
use storage::bucket::{DeletionRequest, list_deletions};

/// The first pause after a failure, such as a ring that has not formed yet. It doubles up to the interval.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Looks for restored groups at every `interval`. Never returns.
pub(crate) async fn follow(env: Env, gateway: Arc<Pushgateway>, ingester: Arc<Ingester>, interval: Duration) {
    let mut retry = RETRY_AFTER;
    loop {
        let mut pause = interval;
        // The gateway's sync reports a bucket that cannot be listed.
        for path in objects::list(&*ingester.bucket(), PUSHED_DIR).await.unwrap_or_default() {
            if let Err(error) = load(&gateway, &ingester, &path).await {
                if retry >= interval {
                    tracing::warn!("cannot load the restored Pushgateway groups in {path}; retrying: {error:#}");
                }
                pause = retry.min(interval);
            }
        }
        retry = retry.saturating_mul(2).min(interval);
        env.clock.sleep(pause).await;
    }
}

async fn load(gateway: &Arc<Pushgateway>, ingester: &Ingester, path: &Path) -> Result<()> {
    let bucket = ingester.bucket();
    let Some(saved) = get_optional(&*bucket, path).await? else {
        return Ok(());
    };
    let mut requests = list_deletions(&*bucket).await?;
    // A deletion that ends in the past leaves groups alone, unless it is a purge.
    requests.retain(|request| request.is_purge() || request.requested_range().max >= request.created());
    let is_deleted = |tenant: &Tenant, labels: &Labels, pushed: Timestamp| {
        let labels = labels.overridden_by(&ingester.visible_labels(tenant));
        let holds = |matcher: &Matcher| matcher.matches(labels.get(&matcher.name).unwrap_or_default());
        let matches = |request: &Arc<DeletionRequest>| {
            request.tenant() == tenant.as_str()
                && pushed <= request.created().min(request.requested_range().max)
                && (request.matchers()).is_ok_and(|selectors| selectors.iter().any(|all| all.iter().all(holds)))
        };
        requests.iter().any(matches)
    };
    let restored = gateway.restore(&saved, is_deleted).await;
    restored.map_err(|reason| anyhow!(reason))?;
    delete(&*bucket, path).await
}
