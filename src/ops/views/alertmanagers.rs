//! `/api/v1/status/alertmanagers`: how each ruler delivers the tenant's alerts.

use super::{RequestTenant, Views, success};
use axum::{extract::State, response::Response};
use model::{tenant::Tenant, time::Timestamp};
use querier::cluster::{Cluster, Topic};
use rules::ruler::Ruler;
use serde::{Deserialize, Serialize};
use std::{future::ready, sync::Arc};

#[derive(Serialize, Deserialize)]
struct Deliveries {
    tenant: String,
}

impl Topic for Deliveries {
    const NAME: &'static str = "alertmanagers";
    type Reply = Vec<Row>;
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    node: String,
    url: String,
    queued: usize,
    last_attempt_at: Option<Timestamp>,
    last_error: Option<String>,
}

pub(crate) fn serve(cluster: &Cluster, ruler: &Arc<Ruler>) {
    let ruler = Arc::downgrade(ruler);
    let rows = move |request: Deliveries| -> Result<Vec<Row>, String> {
        let tenant = Tenant::new(&request.tenant).map_err(|error| error.to_string())?;
        let deliveries = ruler.upgrade().ok_or("it is shutting down")?.deliveries(&tenant);
        let rows = deliveries.into_iter().map(|delivery| Row {
            node: String::new(),
            url: delivery.url,
            queued: delivery.queued,
            last_attempt_at: delivery.last_attempt,
            last_error: delivery.error,
        });
        Ok(rows.collect())
    };
    cluster.serve(move |request| ready(rows(request)));
}

pub(super) async fn list(State(views): State<Arc<Views>>, RequestTenant(tenant): RequestTenant) -> Response {
    let tenant = tenant.to_string();
    let (replies, warnings) = views.cluster.view(&Deliveries { tenant }).await;
    let of_node = |(node, rows): (String, Vec<Row>)| {
        rows.into_iter().map(move |row| Row {
            node: node.clone(),
            ..row
        })
    };
    success(Vec::from_iter(replies.into_iter().flat_map(of_node)), warnings)
}
