//! Deletions without an id, as releases up to 0.2.0 forward them. This release sends deletions with an id; see
//! [`crate::deletions`].
//!
//! A member that is unreachable or refuses keeps its copies; the response names that member, and the request can be
//! repeated. A member that uses a different bucket than the caller also deletes the series from that bucket.

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use model::{
    admin::{AdminError, Administer, Deleted},
    env::Env,
    matcher::{MatchOp, Matcher},
    tenant::Tenant,
    time::TimeRange,
};
use proto::{
    grpc::unary::UnaryClient,
    peer::{Client, Handlers, Method, Topic},
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tracing_mutex::parkinglot::Mutex;

/// Timeout for another member's response.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The name of the topic of [`crate::deletions`].
pub(crate) const WITH_ID: &str = "deletions";

/// A deletion request forwarded to another member as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ForwardedDeletion {
    tenant: String,
    /// The selectors, each a list of `(operator, name, value)` matchers.
    selectors: Vec<Vec<(String, String, String)>>,
    min: i64,
    max: i64,
    /// Whether to delete from the member's bucket too.
    #[serde(default)]
    pub(crate) bucket: bool,
}

impl Topic for ForwardedDeletion {
    const NAME: &'static str = "delete-series";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(RESPONSE_TIMEOUT).destructive();
    type Reply = DeletionResult;
}

/// A member's response to a forwarded deletion.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DeletionResult {
    series: u64,
    unreached: Vec<String>,
    /// Whether the deletion included the member's bucket. Always false from older versions.
    #[serde(default)]
    bucket: bool,
}

impl ForwardedDeletion {
    pub(crate) fn new(tenant: &Tenant, selectors: &[Vec<Matcher>], range: TimeRange, bucket: bool) -> Self {
        let written = |matcher: &Matcher| {
            let operator = matcher.op.as_str().to_owned();
            (operator, matcher.name.to_string(), matcher.value.to_string())
        };
        let selectors = selectors.iter().map(|matchers| matchers.iter().map(written).collect());
        Self {
            tenant: tenant.as_str().to_owned(),
            selectors: selectors.collect(),
            min: range.min,
            max: range.max,
            bucket,
        }
    }

    fn read(self) -> Result<(Tenant, Vec<Vec<Matcher>>, TimeRange), String> {
        let tenant = Tenant::new(&self.tenant).map_err(|error| error.to_string())?;
        let matcher = |(operator, name, value): &(String, String, String)| {
            let known = [MatchOp::Equal, MatchOp::NotEqual, MatchOp::Regex, MatchOp::NotRegex];
            let op = known.into_iter().find(|op| op.as_str() == operator);
            let op = op.ok_or_else(|| format!("unknown operator {operator:?}"))?;
            Matcher::new(op, name, value).map_err(|error| error.to_string())
        };
        let selectors = self
            .selectors
            .iter()
            .map(|matchers| matchers.iter().map(matcher).collect());
        let selectors: Result<_, String> = selectors.collect();
        Ok((tenant, selectors?, TimeRange::new(self.min, self.max)))
    }
}

/// Applies the deletions that other members forward.
pub(crate) struct Deleter {
    own: Arc<dyn Administer>,
    /// Deletes from this node and then from its bucket.
    pub(crate) with_bucket: Mutex<Option<Arc<dyn Administer>>>,
    is_allowed: bool,
}

impl Deleter {
    /// Serves deletions, including those with an id unless [`crate::deletions`] takes them over.
    pub(crate) fn serve(own: Arc<dyn Administer>, is_allowed: bool, handlers: &Handlers) -> Arc<Self> {
        let deleter = Arc::new(Self {
            own,
            with_bucket: Mutex::default(),
            is_allowed,
        });
        for method in [ForwardedDeletion::METHOD, Method::new(WITH_ID)] {
            handlers.serve_bytes(method, &deleter, Self::respond);
        }
        deleter
    }

    async fn respond(self: Arc<Self>, request: Bytes) -> Result<Bytes, String> {
        if !self.is_allowed {
            return Err("it runs without --web.enable-admin-api".to_owned());
        }
        let deletion: ForwardedDeletion = serde_json::from_slice(&request).map_err(|error| error.to_string())?;
        let with_bucket = self.with_bucket.lock().clone().filter(|_| deletion.bucket);
        let (bucket, own) = (with_bucket.is_some(), with_bucket.as_ref().unwrap_or(&self.own));
        let (tenant, selectors, range) = deletion.read()?;
        tracing::info!(%tenant, ?selectors, ?range, "deleting series at the request of another member");
        let deleted = own.delete_series(&tenant, selectors, range).await;
        let Deleted { series, unreached } = deleted.map_err(|error| error.to_string())?;
        let result = serde_json::to_vec(&DeletionResult {
            series,
            unreached,
            bucket,
        });
        result.map(Into::into).map_err(|error| error.to_string())
    }
}

/// A callback that returns the addresses of the other nodes that may hold replicas.
pub type Others = Arc<dyn Fn() -> BTreeSet<String> + Send + Sync>;

/// An [`Administer`] that acts on the local node and forwards deletions to the other members.
pub struct ForwardingAdmin {
    /// The local node.
    pub own: Arc<dyn Administer>,
    /// The source of the other members' addresses.
    pub others: Others,
    /// The client for requests to the other members.
    pub asker: Arc<UnaryClient>,
    /// Provides the clock for timeouts.
    pub env: Env,
}

impl ForwardingAdmin {
    /// Deletes locally and on all other members. Members in `separate` may have another bucket, and delete from it too.
    pub(crate) async fn delete(
        &self,
        tenant: &Tenant,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        separate: &BTreeSet<String>,
    ) -> Result<Deleted, AdminError> {
        let grpc = Arc::clone(&self.asker);
        let client = Client::new(self.env.clock.clone(), move |address, method, request| {
            let grpc = Arc::clone(&grpc);
            Box::pin(async move { grpc.send(&address, method, request).await })
        });
        let requests = [false, true].map(|bucket| ForwardedDeletion::new(tenant, &selectors, range, bucket));
        let mut deleted = self.own.delete_series(tenant, selectors, range).await?;
        let others = (self.others)();
        let body_for = |address| &requests[usize::from(separate.contains(address))];
        let responses = join_all(others.iter().map(|address| client.call(address, body_for(address)))).await;
        for (address, response) in others.iter().zip(responses) {
            match response {
                // Members hold replicas of the same series, so report the maximum count rather than the sum.
                Ok(result) => {
                    deleted.series = deleted.series.max(result.series);
                    deleted.unreached.extend(result.unreached);
                    if separate.contains(address) && !result.bucket {
                        deleted.unreached.push(format!(
                            "member {address} may have another bucket, from which it did not delete; send the request \
                             to that member too"
                        ));
                    }
                }
                Err(reason) => deleted.unreached.push(format!(
                    "member {address} did not delete its copies: {reason}; repeat the request when it is available"
                )),
            }
        }
        deleted.unreached.sort();
        deleted.unreached.dedup();
        Ok(deleted)
    }
}

impl Administer for ForwardingAdmin {
    fn delete_series<'a>(
        &'a self,
        tenant: &'a Tenant,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<Deleted, AdminError>> {
        Box::pin(async move { self.delete(tenant, selectors, range, &BTreeSet::new()).await })
    }

    fn clean_tombstones<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<(), AdminError>> {
        self.own.clean_tombstones(tenant)
    }

    fn snapshot<'a>(&'a self, tenant: &'a Tenant, skip_head: bool) -> BoxFuture<'a, Result<String, AdminError>> {
        self.own.snapshot(tenant, skip_head)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarded_deletion_round_trips_through_json() {
        let selectors = vec![
            vec![Matcher::equal("__name__", "up"), Matcher::not_equal("job", "a\"b")],
            vec![Matcher::new(MatchOp::NotRegex, "job", "a|b.*").unwrap()],
        ];
        let tenant = Tenant::new("team-a").unwrap();
        let sent = serde_json::to_vec(&ForwardedDeletion::new(
            &tenant,
            &selectors,
            TimeRange::new(-5, i64::MAX),
            false,
        ))
        .unwrap();
        let deletion: ForwardedDeletion = serde_json::from_slice(&sent).unwrap();
        let (decoded_tenant, decoded, range) = deletion.read().unwrap();
        assert_eq!((decoded_tenant, range), (tenant, TimeRange::new(-5, i64::MAX)));
        assert_eq!(format!("{decoded:?}"), format!("{selectors:?}"));
        let invalid = r#"{"tenant": "a", "selectors": [[["~", "a", "b"]]], "min": 0, "max": 1}"#;
        let invalid: ForwardedDeletion = serde_json::from_str(invalid).unwrap();
        assert_eq!(invalid.read().unwrap_err(), "unknown operator \"~\"");
    }
}
