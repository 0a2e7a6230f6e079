//! Calls every read API and puts the responses in a comparable form.

use crate::equivalence::{
    data::{DataSet, SELECTORS, Selector, TENANTS, promql},
    deployment::client,
};
use anyhow::ensure;
use loadtest::harness::{
    api::seconds,
    http::{Client, form},
    process::Server,
};
use model::{sample::SampleBuffer, time::TimeRange};
use proto::remote_read::{LabelMatcher, Query, ReadRequest, ResponseType, decode_samples, read_frame};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Responses by request.
pub(crate) type Responses = BTreeMap<String, String>;

const GRAPHS: [&str; 7] = [
    "requests_total",
    "rate(requests_total[2m])",
    "sum by (env, replica, tenant_id) (count_over_time(requests_total[3m]))",
    "count by (env) ({zone=\"z\"})",
    "sum by (id) (requests_total{zone=\"z\"})",
    "max without (zone) (resets(requests_total[2m]) * 2)",
    "histogram_quantile(0.9, rate(latency[2m]))",
];

/// The `data` of a response that must be complete.
pub(crate) fn api(client: &mut Client, path: &str, params: &[(&str, &str)]) -> anyhow::Result<Value> {
    let response = client.get(&format!("/api/v1/{path}?{}", form(params)))?;
    ensure!(response.status == 200, "{path} {params:?}: {}", response.text());
    let mut body: Value = serde_json::from_slice(&response.body)?;
    ensure!(body["warnings"].is_null(), "{path} {params:?}: {}", body["warnings"]);
    if let Some(Value::Array(series)) = body["data"].get_mut("result") {
        series.sort_by_cached_key(|series| series["metric"].to_string());
    }
    Ok(body["data"].take())
}

/// Checks that a selector returns the series and timestamps that the model predicts.
pub(crate) fn check_model(server: &Server, data: &DataSet, selector: Selector) -> anyhow::Result<()> {
    for tenant in TENANTS {
        let (query, time) = (format!("{}[1h]", promql(selector)), seconds(data.end));
        let params = [("query", &*query), ("time", &time), ("dedup", "false")];
        let mut found = BTreeMap::new();
        for series in api(&mut client(server, tenant), "query", &params)?["result"]
            .as_array()
            .unwrap()
        {
            let points = series["values"]
                .as_array()
                .or(series["histograms"].as_array())
                .unwrap()
                .iter();
            let times: BTreeSet<i64> = points
                .map(|point| (point[0].as_f64().unwrap() * 1e3).round() as i64)
                .collect();
            found.insert(serde_json::from_value(series["metric"].clone())?, times);
        }
        let expected = data.select(tenant, selector);
        ensure!(
            found == expected,
            "{tenant} {query}: expected {:?}, got {:?}",
            expected.keys(),
            found.keys()
        );
    }
    Ok(())
}

pub(crate) fn read_everything(server: &Server, data: &DataSet) -> anyhow::Result<Responses> {
    let mut responses = Responses::new();
    let (start, end) = (seconds(data.start), seconds(data.end));
    for (tenant, dedup) in TENANTS
        .into_iter()
        .flat_map(|tenant| [(tenant, "false"), (tenant, "true")])
    {
        let client = &mut client(server, tenant);
        let mut record =
            |request: String, response| responses.insert(format!("{tenant} dedup={dedup} {request}"), response);
        let mut requests = GRAPHS.map(|query| ("query_range", "query", query.to_owned())).to_vec();
        requests.extend(["", "requests_total", "none"].map(|metric| ("metadata", "metric", metric.to_owned())));
        for selector in SELECTORS {
            let text = promql(selector);
            requests.push(("query", "query", format!("{text}[1h]")));
            requests.extend(["query", "query_exemplars"].map(|path| (path, "query", text.clone())));
            let lookups = [
                "series",
                "labels",
                "label/env/values",
                "label/replica/values",
                "label/tenant_id/values",
            ];
            requests.extend(lookups.map(|path| (path, "match[]", text.clone())));
            for kind in [ResponseType::Samples, ResponseType::StreamedChunks] {
                record(
                    format!("read {kind:?} {text}"),
                    remote_read(client, data, selector, kind, dedup)?,
                );
            }
            let federated = client.get(&format!("/federate?{}", form(&[("match[]", &text), ("dedup", dedup)])))?;
            ensure!(federated.status == 200, "{}", federated.text());
            // Compare federation only without deduplication. Federation reads up to the current time, so deduplication
            // would treat the end of a replica's data as a gap.
            if dedup == "false" {
                record(format!("federate {text}"), federated.text());
            }
        }
        for (path, name, value) in requests {
            let params = [
                (name, &*value),
                ("start", &start),
                ("end", &end),
                ("time", &end),
                ("step", "37"),
                ("dedup", dedup),
            ];
            record(format!("{path} {value}"), api(client, path, &params)?.to_string());
        }
    }
    Ok(responses)
}

fn remote_read(
    client: &mut Client,
    data: &DataSet,
    selector: Selector,
    kind: ResponseType,
    dedup: &str,
) -> anyhow::Result<String> {
    let matchers = selector.iter().map(|&(name, op, value)| LabelMatcher {
        op,
        name: name.into(),
        value: value.into(),
    });
    let range = TimeRange::new(data.start, data.end);
    let request = ReadRequest {
        queries: vec![Query {
            range,
            matchers: matchers.collect(),
            hints: None,
        }],
        accepted: vec![kind.number()],
    };
    let body = proto::compression::snappy(&request.encode());
    let response = client.post(&format!("/api/v1/read?dedup={dedup}"), "", &body)?;
    ensure!(response.status == 200, "remote read: {}", response.text());
    let mut series = Vec::new();
    if kind == ResponseType::Samples {
        let results = decode_samples(&snap::raw::Decoder::new().decompress_vec(&response.body)?)?;
        series.extend(
            results
                .into_iter()
                .flatten()
                .map(|one| (one.labels, one.floats, one.histograms)),
        );
    } else {
        let mut rest = &response.body[..];
        while let Some(frame) = read_frame(&mut rest, 1 << 20)? {
            let mut samples = SampleBuffer::default();
            for chunk in frame.chunks {
                storage::chunk::decode(chunk.encoding, &chunk.data, range, &mut samples)?;
            }
            series.push((
                frame.labels,
                samples.timestamps.into_iter().zip(samples.values).collect(),
                samples.histograms,
            ));
        }
    }
    // Ignore counter reset hints, because they depend on where chunks start.
    series
        .iter_mut()
        .flat_map(|one| &mut one.2)
        .for_each(|sample| sample.forget_reset());
    Ok(format!("{series:?}"))
}
