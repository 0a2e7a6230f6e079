//! `/api/v1/cluster/rings`: the rings that a process reads from, also if it is not a member.

use super::{Views, success};
use axum::{extract::State, response::Response};
use querier::cluster::Topic;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{cmp::Reverse, collections::HashSet, sync::Arc};

#[derive(Serialize, Deserialize)]
struct Ring;

impl Topic for Ring {
    const NAME: &'static str = "ring";
    type Reply = serde_json::Map<String, Value>;
}

pub(super) fn serve(views: &Views) {
    let Some(membership) = views.membership.as_ref().map(Arc::downgrade) else {
        return;
    };
    views.cluster.serve(move |Ring| {
        let membership = membership.upgrade();
        async move {
            let membership = membership.ok_or("it is shutting down")?;
            let Value::Object(mut ring) = membership::member::http::shown(&membership).await else {
                return Err("the status of its ring is invalid".to_owned());
            };
            ring.remove("tenants");
            Ok(ring)
        }
    });
}

/// Lists each ring once, as the member with the newest epoch sees it.
pub(super) async fn list(State(views): State<Arc<Views>>) -> Response {
    let (mut replies, warnings) = views.cluster.view(&Ring).await;
    replies.sort_by_key(|(_, ring)| Reverse(ring.get("epoch").and_then(Value::as_u64)));
    let (mut rings, mut listed) = (Vec::new(), HashSet::new());
    for (node, mut ring) in replies {
        ring.insert("node".to_owned(), node.into());
        let ring = Value::Object(ring);
        let members = ring["members"].as_array().into_iter().flatten();
        let ids = Vec::from_iter(members.map(|member| format!("{} {}", member["id"], member["address"])));
        // Single nodes can all have the same address, such as 0.0.0.0:10901.
        if ring["source"] == "alone" || !ids.is_empty() && ids.iter().all(|id| !listed.contains(id)) {
            listed.extend(ids);
            rings.push(ring);
        }
    }
    success(rings, warnings)
}
