//! Sends a request body in any write protocol through the receiver. The first byte selects the protocol and the OTLP
//! options.
#![no_main]
#[path = "../../receiver/tests/common/mod.rs"]
mod common;
#[path = "../samples.rs"]
mod samples;
#[path = "../seeds.rs"]
mod seeds;

use common::{Fixture, NOW, V1, V2, request};
use formats::otlp::{self, Delta, Options, Promoted};
use futures::executor::block_on;
use model::{push::memory::MemorySink, tenant::Tenant};
use proto::remote_write::encode::{Points, V1Encoder, V2Encoder};
use receiver::{Protocol, ReceiverParts};

const PROTOCOLS: [(Protocol<'_>, &str); 8] = [
    (Protocol::RemoteWrite, V1),
    (Protocol::RemoteWrite, V2),
    (Protocol::Otlp, ""),
    (Protocol::OtlpJson, ""),
    (Protocol::Text { query: "" }, ""),
    (
        Protocol::Text {
            query: "extra_label=job=x",
        },
        "application/openmetrics-text",
    ),
    (Protocol::Influx { query: "" }, ""),
    (
        Protocol::Influx {
            query: "precision=s&db=x",
        },
        "",
    ),
];

const TEXT: &str =
    "# HELP a Help.\n# TYPE a counter\na_total{b=\"c\\n\"} 1.5 1700000000 # {id=\"x\"} 1 2\n{\"a.b\"} NaN\n";
const INFLUX: &str = "a\\ b,c=d e=1i,f=\"g\\\"\",h=t,i=2.5 1700000000000000000\na b=1u\n";
const JSON: &str = r#"{"resourceMetrics":[{"resource":{"attributes":[ATTRIBUTE,{"key":"service.name","value":{"stringValue":"a"}}]},
"scopeMetrics":[{"scope":{"name":"s","attributes":[ATTRIBUTE]},"metrics":[{"name":"a.b","unit":"By/s","KIND":{
"aggregationTemporality":1,"isMonotonic":true,"dataPoints":[{"timeUnixNano":"1699999999000000000",POINT},
{"timeUnixNano":"1700000000000000000",POINT}]}}]}]}]}"#;
const POINT: &str = r#""attributes":[ATTRIBUTE],"asDouble":1.5,"count":3,"sum":2,"bucketCounts":[1,2],"explicitBounds":[1],
"scale":9,"positive":{"offset":-2,"bucketCounts":[1,2]},"quantileValues":[{"quantile":0.5,"value":1}],
"exemplars":[{"asInt":1,"spanId":"0102030405060708"}]"#;
const ATTRIBUTE: &str =
    r#"{"key":"k.1","value":{"arrayValue":{"values":[{"doubleValue":1e21},{"bytesValue":"AQ=="}]}}}"#;

fn seeds() -> Vec<Vec<u8>> {
    let batch = samples::batch(NOW);
    let points = Points {
        floats: &batch.floats,
        histograms: &batch.histograms,
        exemplars: &batch.exemplars,
    };
    let (mut v1, mut v2) = (V1Encoder::default(), V2Encoder::default());
    v1.series(samples::labels().iter(), points);
    v1.metadata(&batch.metadata[0]);
    v2.series(samples::labels().iter(), points, batch.metadata.first());
    let mut seeds = vec![(0, v1.finish()), (1, v2.finish())];
    seeds.extend([(4, TEXT), (5, TEXT), (6, INFLUX), (7, INFLUX)].map(|(first, text)| (first, text.into())));
    for kind in ["gauge", "sum", "histogram", "exponentialHistogram", "summary"] {
        let json = JSON
            .replace("KIND", kind)
            .replace("POINT", POINT)
            .replace("ATTRIBUTE", ATTRIBUTE);
        let mut protobuf = Vec::new();
        otlp::json::transcode(json.as_bytes(), &mut protobuf, usize::MAX).unwrap();
        seeds.extend([(2, protobuf), (3, json.into())]);
    }
    seeds
        .into_iter()
        .map(|(first, body)| [vec![first], body].concat())
        .collect()
}

fn write(bytes: &[u8]) {
    let Some((&first, body)) = bytes.split_first() else {
        return;
    };
    let (protocol, content_type) = PROTOCOLS[usize::from(first % 8)];
    let mut options = Options {
        escape_names: first & 8 == 0,
        add_suffixes: first & 16 == 0,
        ..Default::default()
    };
    (options.histograms_to_nhcb, options.promote_scope) = (first & 32 != 0, first & 32 != 0);
    options.delta = if first & 64 == 0 {
        Delta::Cumulative
    } else {
        Delta::Native
    };
    if first & 128 != 0 {
        options.promoted = Promoted::AllExcept(Default::default());
    }
    let parts = ReceiverParts {
        otlp: options,
        ..ReceiverParts::default()
    };
    let fixture = Fixture::with_parts(Default::default(), MemorySink::new(), parts);
    let request = request(content_type, "identity", body.to_vec());
    // Send the request twice; the second time, its series come from the receiver's cache. The retry must neither store
    // more data nor change whether the request is rejected.
    let [cold, warm] = [(); 2].map(|()| {
        let response = block_on(fixture.receiver.ingest(protocol, &request)).answer;
        assert_ne!(response.status, 503, "{}", response.body);
        let is_rejected = !response.status.is_success() && !response.is_partial;
        (
            is_rejected,
            fixture.sink.sample_count(),
            fixture.sink.all_labels(&Tenant::default()),
        )
    });
    assert_eq!(cold, warm);
}

libfuzzer_sys::fuzz_target!(init: seeds::write(seeds()), |bytes: &[u8]| write(bytes));
