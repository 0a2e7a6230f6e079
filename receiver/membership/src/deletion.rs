//! Forwards series deletions to every member of the ring.
//!
//! A member that is unreachable or refuses keeps its copies; the response names it, and the request can be repeated. A
//! member that does not read the caller's bucket also deletes from its own.

use futures::future::{BoxFuture, Either, join_all, select};
use model::{
    admin::{AdminError, Administer, Deleted},
    env::Env,
    matcher::{MatchOp, Matcher},
    tenant::Tenant,
    time::TimeRange,
};
use proto::grpc::ask::{Answerer, Topic, UnaryClient};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    pin::pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

/// How long another member may take.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// What one member asks of another, as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Order {
    tenant: String,
    /// Operator, name and value of each matcher of each selector.
    selectors: Vec<Vec<(String, String, String)>>,
    min: i64,
    max: i64,
    /// Whether to delete from the member's bucket too.
    #[serde(default)]
    bucket: bool,
}

/// The key that only the messages of [`crate::deletions`] have.
#[derive(Deserialize)]
struct Tagged {
    action: Option<String>,
}

/// What became of it.
#[derive(Debug, Serialize, Deserialize)]
struct Done {
    series: u64,
    unreached: Vec<String>,
    /// Whether it included the member's bucket. Older versions never do.
    #[serde(default)]
    bucket: bool,
}

impl Order {
    pub(crate) fn new(tenant: &Tenant, selectors: &[Vec<Matcher>], range: TimeRange) -> Self {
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
            bucket: false,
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

/// Answers orders of other members with the deletion of what `own` has, where the operator has `allowed` it.
/// `with_bucket` extends it to this node's bucket. Deletions with an id, and their cancellations, go to `with_id`.
pub(crate) fn answerer(
    own: Arc<dyn Administer>,
    with_bucket: Arc<OnceLock<Arc<dyn Administer>>>,
    with_id: Arc<OnceLock<Answerer>>,
    allowed: bool,
) -> Answerer {
    Arc::new(move |request| {
        if let Some(respond) = with_id.get()
            && serde_json::from_slice::<Tagged>(&request).is_ok_and(|tagged| tagged.action.is_some())
        {
            return respond(request);
        }
        let (own, with_bucket) = (own.clone(), with_bucket.get().cloned());
        Box::pin(async move {
            if !allowed {
                return Err("it runs without --web.enable-admin-api".to_owned());
            }
            let order: Order = serde_json::from_slice(&request).map_err(|error| error.to_string())?;
            let with_bucket = with_bucket.filter(|_| order.bucket);
            let (bucket, own) = (with_bucket.is_some(), with_bucket.unwrap_or(own));
            let (tenant, selectors, range) = order.read()?;
            tracing::info!(%tenant, ?selectors, ?range, "deleting series at the request of another member");
            let deleted = own.delete_series(&tenant, selectors, range).await;
            let Deleted { series, unreached } = deleted.map_err(|error| error.to_string())?;
            let done = serde_json::to_vec(&Done {
                series,
                unreached,
                bucket,
            });
            done.map(Into::into).map_err(|error| error.to_string())
        })
    })
}

/// Who else has copies, by address.
pub type Others = Arc<dyn Fn() -> BTreeSet<String> + Send + Sync>;

/// Administers this node, and deletes at the other members as well.
pub struct Everywhere {
    /// This node.
    pub own: Arc<dyn Administer>,
    /// The others.
    pub others: Others,
    /// Reaches them.
    pub asker: Arc<UnaryClient>,
    /// For the time that they may take.
    pub env: Env,
}

impl Everywhere {
    /// Has the member at `address` delete; says why it did not.
    async fn pass_on(&self, address: &str, order: Vec<u8>) -> Result<Done, String> {
        let asked = self.asker.ask(address, Topic::Deletion, order.into());
        let Either::Left((answer, _)) = select(pin!(asked), self.env.clock.sleep(RESPONSE_TIMEOUT)).await else {
            return Err(format!("no response within {RESPONSE_TIMEOUT:?}"));
        };
        serde_json::from_slice(&answer.map_err(|error| error.to_string())?).map_err(|error| error.to_string())
    }

    /// Deletes here and at the others. The `separate` ones may have another bucket, and delete from it too.
    pub(crate) async fn delete(
        &self,
        tenant: &Tenant,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        separate: &BTreeSet<String>,
    ) -> Result<Deleted, AdminError> {
        let order = |bucket| {
            let order = Order {
                bucket,
                ..Order::new(tenant, &selectors, range)
            };
            serde_json::to_vec(&order).map_err(|error| AdminError::Unavailable(error.to_string()))
        };
        let orders = [order(false)?, order(true)?];
        let mut deleted = self.own.delete_series(tenant, selectors, range).await?;
        let others = (self.others)();
        let order_for = |address| orders[usize::from(separate.contains(address))].clone();
        let answers = join_all(others.iter().map(|address| self.pass_on(address, order_for(address)))).await;
        for (address, answer) in others.iter().zip(answers) {
            match answer {
                // Copies of one series: the most that any member had.
                Ok(done) => {
                    deleted.series = deleted.series.max(done.series);
                    deleted.unreached.extend(done.unreached);
                    if separate.contains(address) && !done.bucket {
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

impl Administer for Everywhere {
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
    fn an_order_arrives_as_it_was_given() {
        let selectors = vec![
            vec![Matcher::equal("__name__", "up"), Matcher::not_equal("job", "a\"b")],
            vec![Matcher::new(MatchOp::NotRegex, "job", "a|b.*").unwrap()],
        ];
        let tenant = Tenant::new("team-a").unwrap();
        let sent = serde_json::to_vec(&Order::new(&tenant, &selectors, TimeRange::new(-5, i64::MAX))).unwrap();
        let order: Order = serde_json::from_slice(&sent).unwrap();
        let (came_for, came, range) = order.read().unwrap();
        assert_eq!((came_for, range), (tenant, TimeRange::new(-5, i64::MAX)));
        assert_eq!(format!("{came:?}"), format!("{selectors:?}"));
        let odd = r#"{"tenant": "a", "selectors": [[["~", "a", "b"]]], "min": 0, "max": 1}"#;
        let odd: Order = serde_json::from_str(odd).unwrap();
        assert_eq!(odd.read().unwrap_err(), "unknown operator \"~\"");
    }
}
