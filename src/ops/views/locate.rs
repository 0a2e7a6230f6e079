//! `/api/v1/status/locate`: which heads, local blocks and bucket blocks hold the series of a selector.

use super::{RequestTenant, Views, error, success};
use axum::{
    extract::{RawQuery, State},
    http::StatusCode,
    response::Response,
};
use ingest::{Ingester, Labelled};
use model::{
    matcher::Matcher,
    select::{BLOCK_ID, Resolution, Select, SelectError, SelectRequest, SelectTenants as _},
    tenant::Tenant,
    time::TimeRange,
};
use promql::ast::{Expr, ParserOptions};
use querier::cluster::Topic;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};
use storage::gateway::Gateway;

/// The maximum number of blocks searched on each node and in the bucket, newest first.
const BLOCKS_MAX: usize = 200;

/// The most series shown per location.
const SERIES_MAX: usize = 3;

const SELECTOR_BYTES_MAX: usize = 4096;

#[derive(Serialize, Deserialize)]
struct Locate {
    tenant: String,
    selector: String,
}

#[derive(Serialize, Deserialize)]
struct Location {
    #[serde(default)]
    node: String,
    /// Where the series were found: `head`, `local block` or `bucket`.
    place: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    block: Option<String>,
    series: Vec<BTreeMap<String, String>>,
}

impl Topic for Locate {
    const NAME: &'static str = "locate";
    /// The locations, and warnings.
    type Reply = (Vec<Location>, Vec<String>);
}

fn matchers_of(selector: &str) -> Result<Vec<Matcher>, String> {
    if selector.len() > SELECTOR_BYTES_MAX {
        return Err(format!("the selector is longer than {SELECTOR_BYTES_MAX} bytes"));
    }
    match promql::parse::parse(selector, ParserOptions::default()).map_err(|error| error.to_string())? {
        Expr::Vector(selector) => Ok(selector.matchers),
        _ => Err("expected a series selector, such as up{job=\"node\"}".to_owned()),
    }
}

/// Looks up the first few matching series in the block with the ID `block`, or in the head if `block` is empty.
async fn look_in(
    source: &dyn Select,
    matchers: &[Matcher],
    place: &str,
    block: &str,
    range: TimeRange,
) -> Result<(Location, Vec<String>), SelectError> {
    let request = SelectRequest {
        labels_only: true,
        limit: SERIES_MAX,
        blocks: vec![Matcher::equal(BLOCK_ID, block)],
        ..SelectRequest::new(matchers.to_vec(), range)
    };
    let mut set = source.select(request).await?;
    let found = set.next().await.transpose()?.unwrap_or_default();
    let pairs = |labels: &model::label::Labels| {
        labels
            .iter()
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect()
    };
    let location = Location {
        node: String::new(),
        place: place.to_owned(),
        block: (!block.is_empty()).then(|| block.to_owned()),
        series: found
            .iter()
            .take(SERIES_MAX)
            .map(|series| pairs(&series.labels))
            .collect(),
    };
    Ok((
        location,
        set.warnings().into_iter().map(|warning| warning.text).collect(),
    ))
}

async fn search(
    ingester: Option<Arc<Ingester>>,
    gateway: Option<Arc<Gateway>>,
    request: Locate,
) -> Result<<Locate as Topic>::Reply, String> {
    let tenant = Tenant::new(&request.tenant).map_err(|error| error.to_string())?;
    let matchers = matchers_of(&request.selector)?;
    let (mut places, mut warnings) = (Vec::new(), Vec::new());
    if let Some(ingester) = &ingester {
        places.push((
            Labelled(ingester.clone()).tenant(&tenant),
            "head",
            String::new(),
            TimeRange::ALL,
        ));
    }
    let local = ingester.map(|ingester| {
        ingester
            .blocks(&tenant)
            .into_iter()
            .map(|meta| (Labelled(ingester.clone()).tenant(&tenant), meta.into()))
            .collect()
    });
    if let Some(gateway) = &gateway {
        gateway.load(&tenant).await;
    }
    let in_bucket = gateway.map(|gateway| {
        let source = |resolution| gateway.tenant_at(&tenant, Resolution::at_most(resolution));
        gateway
            .blocks_of(&tenant)
            .into_iter()
            .map(|meta| (source(meta.resolution()), meta))
            .collect()
    });
    for (place, blocks) in [("local block", local), ("bucket", in_bucket)] {
        let blocks: Vec<(Arc<dyn Select>, storage::block::BlockInfo)> = blocks.unwrap_or_default();
        if blocks.len() > BLOCKS_MAX {
            warnings.push(format!("only the newest {BLOCKS_MAX} blocks were searched ({place})"));
        }
        let newest = blocks.into_iter().rev().take(BLOCKS_MAX);
        places.extend(newest.map(|(source, meta)| (source, place, meta.ulid.to_string(), meta.range())));
    }
    let mut found = Vec::new();
    for (source, place, block, range) in places {
        let result = look_in(&*source, &matchers, place, &block, range).await;
        let (location, more) = result.map_err(|error| error.to_string())?;
        warnings.extend(more);
        found.extend((!location.series.is_empty()).then_some(location));
    }
    Ok((found, warnings))
}

pub(super) fn serve(views: &Views) {
    let (ingester, gateway) = (views.ingester.clone(), views.gateway.clone());
    views
        .cluster
        .serve(move |request| search(ingester.clone(), gateway.clone(), request));
}

pub(super) async fn find(
    State(views): State<Arc<Views>>,
    RequestTenant(tenant): RequestTenant,
    RawQuery(query): RawQuery,
) -> Response {
    let query = query.unwrap_or_default();
    let selector = form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == "match[]");
    let request = Locate {
        tenant: tenant.to_string(),
        selector: selector.map(|(_, value)| value.into_owned()).unwrap_or_default(),
    };
    if let Err(reason) = matchers_of(&request.selector) {
        return error(
            StatusCode::BAD_REQUEST,
            "bad_data",
            &format!("invalid parameter \"match[]\": {reason}"),
        );
    }
    let (replies, mut warnings) = views.cluster.view(&request).await;
    let (mut locations, mut in_bucket) = (Vec::new(), HashSet::new());
    for (node, (found, more)) in replies {
        warnings.extend(more);
        let is_new = |location: &Location| location.place != "bucket" || in_bucket.insert(location.block.clone());
        locations.extend(found.into_iter().filter(is_new).map(|location| Location {
            node: node.clone(),
            ..location
        }));
    }
    locations.sort_by_key(|location| (location.block.is_some(), location.place == "bucket"));
    warnings.sort();
    warnings.dedup();
    success(locations, warnings)
}
