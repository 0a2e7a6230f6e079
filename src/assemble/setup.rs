//! Wiring of the checks for a set-up that runs, but not as its operator expects.

use super::{Build, local::Local, query::ReadPath};
use crate::{
    mimir,
    ops::{
        agreement::{self, Peers},
        backup_status, replica_labels,
    },
};
use model::{env::Env, tenant::Tenant};
use object_store::ObjectStore;
use prometheus_client::metrics::gauge::Gauge;
use std::{sync::Arc, time::Duration};
use storage::gateway::Gateway;
use tokio::sync::watch;

const PAUSE: Duration = Duration::from_secs(10);

impl Build<'_> {
    pub(super) fn check_setup(
        &mut self,
        local: &Local,
        reading: &ReadPath,
        is_compacting: watch::Receiver<bool>,
    ) -> anyhow::Result<()> {
        let peers = Peers {
            cluster: Some(reading.cluster.clone()),
            bucket: local.bucket.clone(),
            gateway: local.gateway.clone(),
        };
        let notice = agreement::start(
            self.role,
            self.settings,
            (peers, is_compacting),
            &mut self.registry,
            &self.env,
            &self.stop,
        )?;
        self.notices.extend(notice);
        if let (Some(store), Some(ingester)) = (&local.bucket, &local.ingester) {
            backup_status::follow(store.clone(), &mut self.registry, &self.env, &self.stop);
            replica_labels::follow(
                ingester,
                &self.settings.replica_labels(),
                &mut self.registry,
                &self.env,
                &self.stop,
            );
        }
        let found = Gauge::default();
        let help = "1 if the bucket has blocks in the layout of Mimir or Cortex that were not imported";
        self.registry
            .register("narthex_bucket_mimir_layout", help, found.clone());
        if let (Some(store), Some(gateway), true) = (&local.bucket, &local.gateway, self.settings.has_bucket()) {
            let check = report_mimir_layout(store.clone(), gateway.clone(), found, self.env.clone());
            let check = self.stop.clone().run_until_cancelled_owned(check);
            self.env
                .spawn
                .task("bucket-layout", Box::pin(async { check.await.unwrap_or_default() }));
        }
        Ok(())
    }
}

async fn report_mimir_layout(store: Arc<dyn ObjectStore>, gateway: Arc<Gateway>, found: Gauge, env: Env) {
    let (tenant, block) = loop {
        match mimir::detect(&store).await {
            Ok(Some(example)) => break example,
            Ok(None) => return,
            // The gateway reports a bucket that cannot be listed.
            Err(_) => env.clock.sleep(PAUSE).await,
        }
    };
    tracing::warn!(
        example = format!("{tenant}/{}", block.ulid),
        "the bucket has blocks in the layout of Mimir or Cortex, which are served only after `narthex tools bucket \
         import-mimir` has copied them"
    );
    let is_imported = |tenant: Tenant| {
        gateway
            .blocks_of(&tenant)
            .iter()
            .any(|own| own.min_time < block.max_time)
    };
    let is_copy = |own: &storage::block::BlockInfo| own.compaction.sources.contains(&block.ulid).then_some(());
    let is_renamed = || !gateway.pick_blocks(is_copy).is_empty();
    loop {
        gateway.load(&Tenant::all()).await;
        if Tenant::new(&tenant).is_ok_and(is_imported) || is_renamed() {
            break;
        }
        found.set(1);
        env.clock.sleep(PAUSE).await;
    }
    found.set(0);
}
