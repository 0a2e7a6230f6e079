//! Makes deletions and cancellations take effect on the processes that read the bucket without being in the ring.
//!
//! Each of them posts a notice with its address. The receiver that handles a request asks them all to list the bucket.

use super::{Build, local::Local};
use crate::notices::{self, Notice, Posted};
use axum::Router;
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use model::{
    admin::{AdminError, Administer, Cancellation, Deleted, DeletionReceipt, DeletionReport, DeletionStatus},
    env::{Env, within},
    matcher::Matcher,
    select::Select,
    tenant::Tenant,
    time::TimeRange,
};
use object_store::ObjectStore;
use proto::grpc::{inspect, security::Security, unary::UnaryClient};
use serde::{Deserialize, Serialize};
use std::{net::SocketAddr, sync::Arc, time::Duration};

/// The method that makes a reader list its bucket. The request is the reader's name.
const SYNC_PATH: &str = "/narthex.v1.Inspect/SyncBucket";
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
struct Reader {
    name: String,
    address: String,
    sync_interval: Duration,
}

impl Notice for Reader {
    const DIR: &'static str = "narthex-readers";
    const UNPOSTED: &'static str =
        "deletions reach this process only within --store.sync-interval, and their responses do not say so";
}

impl Build<'_> {
    /// Makes a separate reader of the bucket known to the receivers, and returns the gRPC route that they call.
    pub(super) fn announce_reader(&mut self, local: &Local) -> Router {
        let (Some(gateway), Some(store), None) = (local.gateway.clone(), &local.bucket, &local.ingester) else {
            return Router::new();
        };
        let (settings, listening) = (self.settings, self.addresses.grpc);
        if !settings.store.store_manifest {
            tracing::info!(
                "--store.manifest=false keeps this process from writing to the bucket, so {}",
                Reader::UNPOSTED
            );
            return Router::new();
        }
        let name = notices::process_name(&self.env, (&settings.data_dir, listening));
        let (own, advertised, host, sync_interval) = (
            name.clone(),
            settings.cluster_advertise.clone(),
            notices::host_name(&self.env),
            settings.store_sync_interval,
        );
        let notice = async move {
            let address = match advertised {
                Some(address) => address,
                None => reachable(listening, host).await,
            };
            Some(Reader {
                name: own,
                address,
                sync_interval,
            })
        };
        self.notices
            .push(Posted::keep(&self.env, store, &name, notice, &self.stop));
        inspect::route(
            SYNC_PATH,
            Arc::new(move |meant| {
                let (gateway, is_meant) = (gateway.clone(), meant == name);
                Box::pin(async move {
                    if !is_meant {
                        return Err("another process has its address".to_owned());
                    }
                    while gateway.sync().await.map_err(|error| error.to_string())?.from_manifest {}
                    Ok(Bytes::new())
                })
            }),
        )
    }

    /// Wraps `inner`, so that the separate readers of `store` apply its changes before they are acknowledged.
    pub(super) fn reaching_readers(
        &self,
        inner: Arc<dyn Administer>,
        store: Arc<dyn ObjectStore>,
    ) -> Arc<dyn Administer> {
        Arc::new(Everywhere {
            inner,
            store,
            env: self.env.clone(),
            security: self.security.clone(),
        })
    }
}

/// The address at which other hosts reach a listener. Often only a container itself can resolve its host name.
async fn reachable(listening: SocketAddr, host: Option<String>) -> String {
    let Some(host) = host.filter(|_| listening.ip().is_unspecified()) else {
        return listening.to_string();
    };
    let named = format!("{host}:{}", listening.port());
    let mut found = tokio::net::lookup_host(named.clone()).await.into_iter().flatten();
    found
        .find(|address| !address.ip().is_loopback())
        .map_or(named, |address| address.to_string())
}

struct Everywhere {
    inner: Arc<dyn Administer>,
    store: Arc<dyn ObjectStore>,
    env: Env,
    security: Security,
}

impl Everywhere {
    /// Returns a warning for each reader that did not confirm a new listing.
    async fn sync_readers(&self) -> Vec<String> {
        let clock = &*self.env.clock;
        let Some(Ok(readers)) = within(clock, TIMEOUT, notices::read::<Reader>(&*self.store, clock.now())).await else {
            return vec![
                "the store gateways could not be listed; they apply the request within --store.sync-interval"
                    .to_owned(),
            ];
        };
        let client = &UnaryClient::new(1 << 10, self.security.clone());
        let sync = |Reader {
                        name,
                        address,
                        sync_interval,
                    }| async move {
            let reason = match within(clock, TIMEOUT, client.call(&address, SYNC_PATH, name.into())).await {
                Some(called) => called.err()?.to_string(),
                None => "it did not respond in time".to_owned(),
            };
            Some(format!(
                "store gateway {address} may take {sync_interval:?} to apply the request: {reason}"
            ))
        };
        join_all(readers.into_iter().map(sync))
            .await
            .into_iter()
            .flatten()
            .collect()
    }
}

type Reply<'a, T> = BoxFuture<'a, Result<T, AdminError>>;

impl Administer for Everywhere {
    fn delete_series<'a>(
        &'a self,
        tenant: &'a Tenant,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> Reply<'a, Deleted> {
        Box::pin(async move { Ok(self.delete(tenant, selectors, range, false).await?.deleted) })
    }

    fn delete<'a>(
        &'a self,
        tenant: &'a Tenant,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        purge: bool,
    ) -> Reply<'a, DeletionReceipt> {
        Box::pin(async move {
            let mut receipt = self.inner.delete(tenant, selectors, range, purge).await?;
            receipt.deleted.unreached.extend(self.sync_readers().await);
            Ok(receipt)
        })
    }

    fn cancel_deletion<'a>(
        &'a self,
        tenant: &'a Tenant,
        id: &'a str,
        current: Arc<dyn Select>,
    ) -> Reply<'a, Cancellation> {
        Box::pin(async move {
            let mut cancellation = self.inner.cancel_deletion(tenant, id, current).await?;
            if let Cancellation::Done(warnings) = &mut cancellation {
                warnings.extend(self.sync_readers().await);
            }
            Ok(cancellation)
        })
    }

    fn deletions<'a>(&'a self, tenant: &'a Tenant) -> Reply<'a, Vec<DeletionStatus>> {
        self.inner.deletions(tenant)
    }

    fn deletion_reports<'a>(&'a self, tenant: &'a Tenant) -> Reply<'a, Vec<DeletionReport>> {
        self.inner.deletion_reports(tenant)
    }

    fn clean_tombstones<'a>(&'a self, tenant: &'a Tenant) -> Reply<'a, ()> {
        self.inner.clean_tombstones(tenant)
    }

    fn snapshot<'a>(&'a self, tenant: &'a Tenant, skip_head: bool) -> Reply<'a, String> {
        self.inner.snapshot(tenant, skip_head)
    }
}
