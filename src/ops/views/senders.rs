//! `/api/v1/senders`: lists the clients that write samples, their rejected samples, and advice on each rejection.

use super::{RequestTenant, Views, success};
use axum::{extract::State, response::Response};
use model::{env::Env, time::Timestamp};
use querier::cluster::{Cluster, Topic};
use receiver::{api::refusals::Refusals, senders::Sender};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{cmp::Reverse, collections::BTreeMap, future::ready, sync::Arc};

/// The maximum numbers of senders with a tenant and without one, in a node's reply and in the HTTP response. They are
/// separate because any caller can add senders without a tenant.
const LISTED_MAX: [usize; 2] = [2000, 500];

/// Senders with a rejection within this many milliseconds are listed first, then those seen within that time.
const RECENT_MS: i64 = 5 * 60_000;

/// Requests the senders of one tenant, or of all.
#[derive(Serialize, Deserialize)]
struct ListSenders(Option<String>);

impl Topic for ListSenders {
    const NAME: &'static str = "senders";
    /// The senders, and whether the list is incomplete.
    type Reply = (Vec<Sender>, bool);
}

fn rank(sender: &Sender, now: Timestamp) -> impl Ord + use<> {
    let is_rejected = sender
        .rejections
        .iter()
        .any(|rejection| now - rejection.last_at < RECENT_MS);
    (!is_rejected, now - sender.last_seen >= RECENT_MS)
}

/// Sorts `senders` by rank and keeps the first [`LISTED_MAX`]. Returns whether any were removed.
fn keep_first<T>(senders: &mut Vec<T>, sender: impl Fn(&T) -> &Sender, now: Timestamp) -> bool {
    let (all, mut counts) = (senders.len(), [0; 2]);
    senders.sort_by_key(|item| rank(sender(item), now));
    senders.retain(|item| {
        let kind = usize::from(sender(item).tenant.is_empty());
        counts[kind] += 1;
        counts[kind] <= LISTED_MAX[kind]
    });
    senders.len() < all
}

pub(super) fn serve(cluster: &Cluster, refusals: Refusals, env: &Env) {
    let clock = env.clock.clone();
    cluster.serve(move |ListSenders(tenant)| {
        let now = clock.now();
        let (mut senders, overflowed) = refusals.senders().list(tenant.as_deref(), now);
        let has_more = keep_first(&mut senders, |sender| sender, now) || overflowed;
        ready(Ok((senders, has_more)))
    });
}

pub(super) async fn of_tenant(State(views): State<Arc<Views>>, RequestTenant(tenant): RequestTenant) -> Response {
    list(&views, Some(tenant.to_string())).await
}

pub(super) async fn of_all(State(views): State<Arc<Views>>) -> Response {
    list(&views, None).await
}

async fn list(views: &Views, tenant: Option<String>) -> Response {
    let (replies, mut warnings) = views.cluster.view(&ListSenders(tenant)).await;
    let (mut merged, mut has_more) = (BTreeMap::<_, (Sender, Vec<String>)>::new(), false);
    for (node, (senders, more)) in replies {
        has_more |= more;
        for sender in senders {
            let key = [
                &sender.tenant,
                &sender.agent,
                &sender.address,
                &sender.protocol,
                &sender.credential,
            ]
            .map(String::clone);
            let add = |(known, _): &mut (Sender, _)| absorb(known, &sender);
            let entry = merged
                .entry(key)
                .and_modify(add)
                .or_insert_with(|| (sender.clone(), Vec::new()));
            if entry.1.last() != Some(&node) {
                entry.1.push(node.clone());
            }
        }
    }
    let (now, mut senders) = (views.env.clock.now(), Vec::from_iter(merged.into_values()));
    if keep_first(&mut senders, |(sender, _)| sender, now) || has_more {
        warnings.push("there are more senders than can be listed; those with rejections come first".to_owned());
    }
    let shown = senders.into_iter().map(|(sender, nodes)| {
        let mut shown = json!(sender);
        shown["nodes"] = nodes.into();
        shown
    });
    success(json!({"now": now, "senders": Vec::from_iter(shown)}), warnings)
}

/// Merges `other`, another node's statistics for the same sender, into `sender`.
fn absorb(sender: &mut Sender, other: &Sender) {
    sender.samples_per_second += other.samples_per_second;
    sender.requests += other.requests;
    sender.samples += other.samples;
    sender.lag_ms = sender.lag_ms.or(other.lag_ms);
    if other.last_seen > sender.last_seen {
        (sender.last_seen, sender.lag_ms) = (other.last_seen, other.lag_ms.or(sender.lag_ms));
    }
    let mut all = [&sender.rejections[..], &other.rejections].concat();
    all.sort_by_key(|rejection| Reverse(rejection.last_at));
    sender.rejections.clear();
    for rejection in all {
        match sender
            .rejections
            .iter_mut()
            .find(|known| known.reason == rejection.reason)
        {
            Some(known) => known.count += rejection.count,
            None => sender.rejections.push(rejection),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_refusal_keeps_the_lag_in_either_order_of_merging() {
        let (mut written, mut refused) = (Sender::default(), Sender::default());
        (written.last_seen, written.lag_ms, refused.last_seen) = (1, Some(7), 2);
        for (mut merged, other) in [(written.clone(), &refused), (refused.clone(), &written)] {
            absorb(&mut merged, other);
            assert_eq!((merged.last_seen, merged.lag_ms), (2, Some(7)));
        }
    }

    #[test]
    fn senders_without_a_tenant_do_not_displace_the_others_from_the_list() {
        let of = |tenant: &str| Sender {
            tenant: tenant.to_owned(),
            ..Sender::default()
        };
        let mut senders = [vec![of(""); 3000], vec![of("acme"); 2000]].concat();
        assert!(keep_first(&mut senders, |sender| sender, 0));
        let count = |tenant| senders.iter().filter(|sender| sender.tenant == tenant).count();
        assert_eq!([count("acme"), count("")], LISTED_MAX);
    }
}
