//! The receiver stores the same data whichever valid protobuf encoding a request has. Canonical and unusual encodings
//! alternate on one receiver, so the fast paths for known series, shuffled series and repeated symbol tables all run.

#[path = "../../../proto/tests/support/encodings.rs"]
mod encodings;

use crate::common::{Fixture, NOW, float};
use encodings::Generator;
use model::{
    label::Labels,
    metadata::{Metadata, MetricType},
    sample::Exemplar,
    tenant::Tenant,
};
use prost_reflect::{DescriptorPool, MessageDescriptor};
use proto::remote_write::encode::{Points, V1Encoder, V2Encoder};

const SERIES: usize = 30;

#[test]
fn every_encoding_stores_the_same_data() {
    let pool = DescriptorPool::decode(proto::protobuf::SCHEMAS).unwrap();
    for name in ["prometheus.WriteRequest", "prometheus.RequestV2"] {
        (0..20).for_each(|seed| check(&pool.get_message_by_name(name).unwrap(), seed));
    }
}

fn check(schema: &MessageDescriptor, seed: u64) {
    let (fixture, mut generator, tenant) = (Fixture::default(), Generator(seed), Tenant::default());
    let context = format!("{}, seed {seed}", schema.name());
    let ids: Vec<_> = (0..SERIES).map(|index| (index / 3).to_string()).collect();
    // Some label sets are prefixes of others, so a decoder that overlooked a label would store the sample in another
    // known series.
    let labels =
        |index: usize| [("__name__", "m"), ("a", &*ids[index]), ("b", "1"), ("c", "2")][..2 + index % 3].to_vec();
    let metadata = Metadata {
        family: "m".into(),
        kind: MetricType::Gauge,
        unit: "bytes".into(),
        help: "Help".into(),
    };
    let mut order = Vec::from_iter(0..SERIES);
    let mut expected = vec![(Vec::new(), Vec::new()); SERIES];
    for at in (NOW..).step_by(10).take(20) {
        if generator.below(5) == 0 {
            (0..SERIES).for_each(|index| order.swap(index, generator.below(SERIES)));
        }
        let (mut v1, mut v2) = (V1Encoder::default(), V2Encoder::default());
        for &index in &order {
            let extra = usize::from(generator.below(8) == 0);
            let floats = &[float(at, index as f64), float(at + 1, 0.5)][..=extra];
            let exemplars = &[Exemplar {
                labels: Labels::new([("__name__", "m")]).unwrap(),
                value: 2.0,
                at,
            }][..extra];
            let points = Points {
                floats,
                exemplars,
                histograms: &[],
            };
            v1.series(labels(index), points);
            v2.series(labels(index), points, Some(&metadata));
            expected[index]
                .0
                .extend(floats.iter().map(|sample| (sample.at, sample.value)));
            expected[index].1.extend_from_slice(exemplars);
        }
        v1.metadata(&metadata);
        let response = match schema.name() {
            "WriteRequest" => fixture.v1(&generator.reencode(schema, &v1.finish())),
            _ => fixture.v2(&generator.reencode(schema, &v2.finish())),
        };
        assert_eq!(response.status, 204, "{context}: {}", response.body);
        assert_eq!(
            fixture.sink.metadata(&tenant, "m").as_ref(),
            Some(&metadata),
            "{context}"
        );
    }
    assert_eq!(fixture.sink.all_labels(&tenant).len(), SERIES, "{context}");
    for (index, expected) in expected.into_iter().enumerate() {
        let stored = fixture
            .sink
            .series(&tenant, &Labels::new(labels(index)).unwrap())
            .unwrap();
        assert_eq!(
            (fixture.floats(&labels(index)), stored.exemplars),
            expected,
            "{context}"
        );
    }
}
