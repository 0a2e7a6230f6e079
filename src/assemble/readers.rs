//! Makes deletions and cancellations take effect on the processes that read the bucket without being in the ring.
//!
//! Each such reader posts a notice with its address in the bucket. The receiver that handles a request asks all of them
//! to list the bucket. It also asks the readers that its settings name, since read-only processes and Thanos post
//! no notice.

use super::{Build, local::Local};
use crate::backup::objects::pushed_path;
use crate::notices::{self, Notice, Posted};
use axum::Router;
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use model::{
    admin::{AdminError, Administer, Cancellation, Deleted, DeletionReceipt, DeletionReport},
    env::{Env, within},
    matcher::Matcher,
    metadata::Families,
    select::Select,
    tenant::Tenant,
    time::TimeRange,
};
use object_store::ObjectStore;
use object_store::ObjectStoreExt as _;
use proto::grpc::{inspect, security::Security, unary::UnaryClient};
use querier::EndpointSet;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};
use tracing_mutex::parkinglot::Mutex;

/// The method that makes a reader apply new deletions. The request is the reader's name, or empty for any reader.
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
        "deletions reach this process only within --store.sync-interval, unless receivers name it in --store.reader";
    // Renewals can be rare, because the stale notice of a killed reader only adds a warning to deletions.
    const RENEWAL_MS: i64 = 3_600_000;
}

impl Build<'_> {
    /// Makes a separate reader of the bucket known to the receivers, and returns the gRPC route that they call.
    pub(super) fn announce_reader(&mut self, local: &Local) -> Router {
        let (Some(gateway), Some(store), None) = (local.gateway.clone(), &local.bucket, &local.ingester) else {
            return Router::new();
        };
        let (settings, listening) = (self.settings, self.addresses.grpc);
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
        match settings.store.store_manifest {
            true => self.notices.push(Posted::keep(
                &self.env,
                store,
                &name,
                notice,
                notices::always(),
                &self.stop,
            )),
            false => tracing::info!(
                "--store.manifest=false keeps this process from writing to the bucket, so {}",
                Reader::UNPOSTED
            ),
        }
        inspect::route(
            SYNC_PATH,
            Arc::new(move |meant| {
                let (gateway, is_meant) = (gateway.clone(), meant.is_empty() || meant == name);
                Box::pin(async move {
                    if !is_meant {
                        return Err("another process has its address".to_owned());
                    }
                    while gateway
                        .refresh()
                        .await
                        .map_err(|error| error.to_string())?
                        .from_manifest
                    {}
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
        endpoints: &Arc<EndpointSet>,
    ) -> Arc<dyn Administer> {
        Arc::new(Everywhere {
            inner,
            store,
            named: self.settings.store_readers.clone(),
            endpoints: Arc::downgrade(endpoints),
            confirmed: Mutex::default(),
            has_redis: self.settings.frontend.redis_url.is_some(),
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
    /// The values of `--store.reader`.
    named: Vec<String>,
    endpoints: Weak<EndpointSet>,
    /// The ids of the purges after which all announced readers have synced, and so have cleared their caches.
    confirmed: Mutex<BTreeSet<String>>,
    /// Whether query results are cached in Redis.
    has_redis: bool,
    env: Env,
    security: Security,
}

impl Everywhere {
    /// The addresses of the named readers, and of the store gateways among the endpoints.
    async fn configured(&self) -> BTreeSet<String> {
        let mut statuses = self.endpoints.upgrade().map(|set| set.statuses()).unwrap_or_default();
        statuses.retain(|status| status.component == "store");
        let mut addresses = BTreeSet::from_iter(statuses.into_iter().map(|status| status.address));
        for name in &self.named {
            let Some(name) = name.strip_prefix("dns+") else {
                addresses.insert(name.clone());
                continue;
            };
            match within(&*self.env.clock, TIMEOUT, tokio::net::lookup_host(name.to_owned())).await {
                Some(Ok(found)) => addresses.extend(found.map(|address| address.to_string())),
                // Keep the unresolved name, so that the call to it reports the failure.
                _ => addresses.extend([name.to_owned()]),
            }
        }
        addresses
    }

    /// Returns a warning for each reader that did not confirm a new listing, of the announced ones and `unannounced`.
    async fn sync_readers(&self, mut unannounced: BTreeSet<String>) -> Vec<String> {
        let clock = &*self.env.clock;
        let Some(Ok(readers)) = within(clock, TIMEOUT, notices::read::<Reader>(&*self.store, clock.now())).await else {
            return vec![
                "the store gateways could not be listed; they apply the request within --store.sync-interval"
                    .to_owned(),
            ];
        };
        let client = &UnaryClient::new(1 << 10, self.security.clone());
        unannounced.retain(|address| readers.iter().all(|reader| reader.address != *address));
        let unannounced = unannounced.into_iter().map(|address| (String::new(), address, None));
        let announced = readers
            .into_iter()
            .map(|reader| (reader.name, reader.address, Some(reader.sync_interval)));
        let sync = |(name, address, interval): (String, String, Option<Duration>)| async move {
            let reason = match within(clock, TIMEOUT, client.call(&address, SYNC_PATH, name.into())).await {
                Some(called) => called.err()?.to_string(),
                None => "it did not respond in time".to_owned(),
            };
            Some(match interval {
                Some(interval) => {
                    format!("store gateway {address} may take {interval:?} to apply the request: {reason}")
                }
                None => format!(
                    "store gateway {address} did not confirm the request. Narthex applies it within \
                     --store.sync-interval, and Thanos once the blocks are rewritten: {reason}"
                ),
            })
        };
        join_all(announced.chain(unannounced).map(sync))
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
        Box::pin(async move { Ok(self.delete(tenant, selectors, range, None).await?.deleted) })
    }

    fn delete<'a>(
        &'a self,
        tenant: &'a Tenant,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        purge: Option<Families>,
    ) -> Reply<'a, DeletionReceipt> {
        Box::pin(async move {
            let mut receipt = self.inner.delete(tenant, selectors, range, purge).await?;
            receipt
                .deleted
                .rest
                .warnings
                .extend(self.sync_readers(self.configured().await).await);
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
            if let Cancellation::Done(rest) = &mut cancellation {
                rest.warnings.extend(self.sync_readers(self.configured().await).await);
            }
            Ok(cancellation)
        })
    }

    fn deletion_reports<'a>(&'a self, tenant: &'a Tenant) -> Reply<'a, Vec<DeletionReport>> {
        Box::pin(async move {
            let mut reports = self.inner.deletion_reports(tenant).await?;
            let is_open = |report: &&mut DeletionReport| {
                report.is_purge && report.is_applied() && !self.confirmed.lock().contains(&report.status.id)
            };
            let open = Vec::from_iter(reports.iter_mut().filter(is_open));
            if !open.is_empty() {
                let remains = self.sync_readers(BTreeSet::new()).await;
                for report in open {
                    self.confirmed
                        .lock()
                        .extend(remains.is_empty().then(|| report.status.id.clone()));
                    report.remains.clone_from(&remains);
                }
            }
            let restored = pushed_path(tenant.as_str());
            if reports.iter().any(|report| report.is_purge) && self.store.head(&(*restored).into()).await.is_ok() {
                for report in reports.iter_mut().filter(|report| report.is_purge) {
                    (report.remains).push(format!("a restore has left {restored}, which no node has loaded yet"));
                }
            }
            let expired = self.env.clock.now() - querier::frontend::REDIS_EXPIRY.as_millis() as i64;
            for report in reports.iter_mut().filter(|report| self.has_redis && report.is_purge) {
                let text = "Redis may have cached query results until a day after the purge";
                report
                    .remains
                    .extend((report.status.created > expired).then(|| text.to_owned()));
            }
            Ok(reports)
        })
    }

    fn beyond_snapshot<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Vec<String>> {
        self.inner.beyond_snapshot(tenant)
    }

    fn clean_tombstones<'a>(&'a self, tenant: &'a Tenant) -> Reply<'a, ()> {
        self.inner.clean_tombstones(tenant)
    }

    fn snapshot<'a>(&'a self, tenant: &'a Tenant, skip_head: bool) -> Reply<'a, String> {
        self.inner.snapshot(tenant, skip_head)
    }
}
