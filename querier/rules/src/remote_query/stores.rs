//! Counts the stores that a Thanos querier cannot reach. This matters because, seconds after losing a store, the
//! querier omits it from queries without a warning.

use super::PATH;
use crate::client::{self, Client};
use serde::Deserialize;
use std::{collections::BTreeMap, time::Duration};

const TIMEOUT: Duration = Duration::from_secs(1);
const RESPONSE_BYTES_MAX: usize = 4 << 20;

#[derive(Deserialize)]
struct Response {
    data: BTreeMap<String, Vec<Store>>,
}

#[derive(Deserialize)]
struct Store {
    #[serde(rename = "lastError")]
    last_error: Option<String>,
}

/// Returns how many stores the querier at the query URL `url` reports as unreachable; zero if it lists none. Returns
/// `None` if the querier does not respond.
pub(super) async fn lost(url: &str, client: &Client) -> Option<usize> {
    let url = format!("{}/api/v1/stores", url.strip_suffix(PATH).unwrap_or(url));
    let response = client.get(&url, |request| request.timeout(TIMEOUT)).await.ok()?;
    let body = client::body(response, RESPONSE_BYTES_MAX).await.ok()?;
    let stores = serde_json::from_slice(&body)
        .into_iter()
        .flat_map(|Response { data }| data.into_values().flatten());
    Some(
        stores
            .filter(|store| store.last_error.as_ref().is_some_and(|error| !error.is_empty()))
            .count(),
    )
}
