//! Counts the lookups of `dns+` and `dnssrv+` names.

use futures::future::BoxFuture;
use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};
use querier::endpoint::discovery::Resolve;
use std::sync::{Arc, LazyLock};

/// The lookup counters. They are global because resolvers are created while settings load, before there is a registry.
static LOOKUPS: LazyLock<Family<[(&str, &str); 2], Counter>> = LazyLock::new(Family::default);

pub(super) fn register(registry: &mut Registry) {
    let help = "DNS lookups of endpoints, queriers and Alertmanagers, by result: found, empty or error";
    registry.register("narthex_dns_lookups", help, LOOKUPS.clone());
}

/// Wraps `resolver` so that its lookups are counted under the label `target`.
pub(crate) fn counted(target: &'static str, resolver: impl Resolve + 'static) -> Arc<dyn Resolve> {
    let counter = |result| LOOKUPS.get_or_create_owned(&[("target", target), ("result", result)]);
    Arc::new(Counted {
        resolver,
        found: counter("found"),
        empty: counter("empty"),
        error: counter("error"),
    })
}

struct Counted<R> {
    resolver: R,
    found: Counter,
    empty: Counter,
    error: Counter,
}

impl<R> Counted<R> {
    async fn count<T>(&self, lookup: BoxFuture<'_, anyhow::Result<Vec<T>>>) -> anyhow::Result<Vec<T>> {
        let result = lookup.await;
        match &result {
            Ok(records) if records.is_empty() => self.empty.inc(),
            Ok(_) => self.found.inc(),
            Err(_) => self.error.inc(),
        };
        result
    }
}

impl<R: Resolve> Resolve for Counted<R> {
    fn addresses(&self, host: String) -> BoxFuture<'_, anyhow::Result<Vec<String>>> {
        Box::pin(self.count(self.resolver.addresses(host)))
    }

    fn services(&self, name: String) -> BoxFuture<'_, anyhow::Result<Vec<(String, u16)>>> {
        Box::pin(self.count(self.resolver.services(name)))
    }
}
