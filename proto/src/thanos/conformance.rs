//! Compares every hand-written codec with prost's decoder for the schemas in `interface/`, using random messages in
//! random valid encodings. `NARTHEX_SEEDS` sets the number of messages per test.

#[path = "../../tests/support/encodings.rs"]
mod encodings;

use super::{SeriesError, WireSeries, message as wire, series};
use crate::{
    grpc::thanos_write::RemoteWrite,
    histogram,
    protobuf::{SCHEMAS, put_varint},
    remote_read::{self as read, ReadRequest},
    remote_write::{v1, v2},
};
use encodings::{Generator, content};
use model::{
    histogram::{Histogram, ResetHint, Span},
    label::{Labels, LabelsBuilder},
    matcher::MatchOp,
    metadata::{Metadata, MetricType},
    sample::HistogramSample,
    select::Chunk,
    time::TimeRange,
};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, ReflectMessage, Value};

/// Calls `check` with encodings of the message `name` and with what prost decodes from them.
fn for_messages(name: &str, check: impl Fn(&[u8], Decoded)) {
    let schema = DescriptorPool::decode(SCHEMAS)
        .unwrap()
        .get_message_by_name(name)
        .unwrap();
    for seed in 0..std::env::var("NARTHEX_SEEDS").map_or(300, |count| count.parse().unwrap()) {
        let mut generator = Generator(seed);
        let canonical = generator.message(&schema).encode_to_vec();
        let bytes = generator.reencode(&schema, &canonical);
        let decoded = DynamicMessage::decode(schema.clone(), &bytes[..]).unwrap();
        let run = std::panic::AssertUnwindSafe(|| check(&bytes, Decoded(Value::Message(decoded))));
        assert!(std::panic::catch_unwind(run).is_ok(), "{name}, seed {seed}");
    }
}

/// A value that prost decoded.
struct Decoded(Value);

impl Decoded {
    fn message(&self) -> &DynamicMessage {
        self.0.as_message().unwrap()
    }

    /// Decodes `bytes` as a message of the same type.
    fn sibling(&self, bytes: &[u8]) -> Self {
        Self(Value::Message(
            DynamicMessage::decode(self.message().descriptor(), bytes).unwrap(),
        ))
    }

    fn get(&self, name: &str) -> Self {
        Self(self.message().get_field_by_name(name).unwrap().into_owned())
    }

    fn optional(&self, name: &str) -> Option<Self> {
        self.message().has_field_by_name(name).then(|| self.get(name))
    }

    fn list<T>(&self, name: &str, convert: impl FnMut(Self) -> T) -> Vec<T> {
        self.get(name)
            .0
            .as_list()
            .unwrap()
            .iter()
            .cloned()
            .map(Self)
            .map(convert)
            .collect()
    }

    fn int(self) -> i64 {
        match self.0 {
            Value::I64(number) => number,
            Value::U64(number) => number as i64,
            Value::I32(number) | Value::EnumNumber(number) => number.into(),
            Value::U32(number) => number.into(),
            other => panic!("{other:?} is not an integer"),
        }
    }

    fn float(self) -> f64 {
        self.0.as_f64().unwrap_or_else(|| self.int() as f64)
    }

    fn text(self) -> String {
        self.0.as_str().unwrap().to_owned()
    }

    fn labels(&self) -> Vec<(String, String)> {
        self.list("labels", |label| (label.get("name").text(), label.get("value").text()))
    }

    fn refs(&self) -> Vec<u32> {
        self.list("labels_refs", |number| number.int() as u32)
    }

    fn point(&self) -> (i64, f64) {
        (self.get("timestamp").int(), self.get("value").float())
    }

    fn histogram(self) -> HistogramSample {
        let spans = |name| {
            self.list(name, |span| Span {
                offset: span.get("offset").int() as i32,
                length: span.get("length").int() as u32,
            })
        };
        let buckets = |deltas, counts| {
            let mut sum = 0.0;
            let sums = self.list(deltas, |delta| {
                sum += delta.float();
                sum
            });
            [sums, self.list(counts, Self::float)].concat()
        };
        let hints = [
            ResetHint::Unknown,
            ResetHint::Reset,
            ResetHint::NotReset,
            ResetHint::Gauge,
        ];
        let histogram = Histogram {
            integer: self.optional("count_float").is_none(),
            reset_hint: hints[self.get("reset_hint").int() as usize],
            schema: self.get("schema").int() as i32,
            zero_threshold: self.get("zero_threshold").float(),
            zero_count: self.get("zero_count_int").float() + self.get("zero_count_float").float(),
            count: self.get("count_int").float() + self.get("count_float").float(),
            sum: self.get("sum").float(),
            positive_spans: spans("positive_spans"),
            negative_spans: spans("negative_spans"),
            positive_buckets: buckets("positive_deltas", "positive_counts"),
            negative_buckets: buckets("negative_deltas", "negative_counts"),
            custom_values: self.list("custom_values", Self::float),
        };
        HistogramSample {
            at: self.get("timestamp").int(),
            start: 0,
            histogram: histogram.into(),
        }
    }
}

/// A series of remote write, with labels of type `L`.
#[derive(Debug, Default, PartialEq)]
struct Written<L> {
    labels: Vec<L>,
    /// Each float sample as `((timestamp, value), start timestamp)`.
    samples: Vec<((i64, f64), i64)>,
    histograms: Vec<HistogramSample>,
    exemplars: Vec<(Vec<L>, (i64, f64))>,
}

fn written<L>(series: &Decoded, labels: fn(&Decoded) -> Vec<L>) -> Written<L> {
    let start = |sample: &Decoded| sample.optional("start_timestamp").map_or(0, Decoded::int);
    Written {
        labels: labels(series),
        samples: series.list("samples", |sample| (sample.point(), start(&sample))),
        histograms: series.list("histograms", Decoded::histogram),
        exemplars: series.list("exemplars", |exemplar| (labels(&exemplar), exemplar.point())),
    }
}

fn pairs(labels: v1::LabelPairs<'_>) -> Vec<(String, String)> {
    let text = |bytes| str::from_utf8(bytes).unwrap().to_owned();
    labels
        .map(Result::unwrap)
        .map(|(name, value)| (text(name), text(value)))
        .collect()
}

fn walk_v1(bytes: &[u8]) -> (Vec<Written<(String, String)>>, Vec<Metadata>) {
    let (mut entries, mut all, mut metadata) = (v1::entries(bytes), Vec::new(), Vec::new());
    while let Some(entry) = entries.next_entry().unwrap() {
        match entry {
            v1::Entry::Series(series) => all.push(walk_v1_series(series)),
            v1::Entry::Metadata(bytes) => metadata.push(v1::metadata(bytes).unwrap()),
            v1::Entry::Version2 => {}
        }
    }
    (all, metadata)
}

fn walk_v1_series(series: v1::Series<'_>) -> Written<(String, String)> {
    let (mut out, mut points, mut gathered) = (Written::default(), series.points(), Vec::new());
    out.labels = pairs(series.labels());
    series.gather_labels(&mut gathered).unwrap();
    assert_eq!(pairs(v1::labels(&gathered)), out.labels);
    while let Some(point) = points.next_point().unwrap() {
        match point {
            v1::Point::Sample(sample) => out.samples.push(((sample.at, sample.value), sample.start)),
            v1::Point::Histogram(bytes) => out.histograms.push(histogram::decode(bytes).unwrap()),
            v1::Point::Exemplar(bytes) => {
                let exemplar = v1::exemplar(bytes).unwrap();
                out.exemplars
                    .push((pairs(exemplar.labels), (exemplar.at, exemplar.value)));
            }
            v1::Point::Label(_) => {}
        }
    }
    out
}

fn walk_v2_series(series: v2::Series<'_>) -> (Written<u32>, v2::MetadataRefs) {
    let (mut out, mut metadata, mut fields) = (Written::default(), v2::MetadataRefs::default(), series.fields());
    while let Some(field) = fields.next_field().unwrap() {
        match field {
            v2::Field::LabelRefs(refs) => refs.for_each(|number| out.labels.push(number)).unwrap(),
            v2::Field::Sample(sample) => out.samples.push(((sample.at, sample.value), sample.start)),
            v2::Field::Histogram(bytes) => out.histograms.push(histogram::decode(bytes).unwrap()),
            v2::Field::Exemplar(bytes) => {
                let (exemplar, mut refs) = (v2::exemplar(bytes).unwrap(), Vec::new());
                exemplar.label_refs(&mut refs, usize::MAX).unwrap();
                out.exemplars.push((refs, (exemplar.at, exemplar.value)));
            }
            v2::Field::Metadata(found) => metadata = found,
        }
    }
    (out, metadata)
}

#[test]
fn histogram_codec_agrees_with_prost() {
    for_messages("thanos.Histogram", |bytes, decoded| {
        let (sample, mut encoded) = (histogram::decode(bytes).unwrap(), Vec::new());
        assert_eq!(histogram::timestamp(bytes), Some(sample.at));
        histogram::encode(&mut encoded, &sample);
        assert_eq!(decoded.sibling(&encoded).histogram(), sample);
        assert_eq!(decoded.histogram(), sample);
    });
}

#[test]
fn remote_write_1_decoder_agrees_with_prost() {
    for_messages("prometheus.WriteRequest", |bytes, request| {
        let series = request.list("timeseries", |series| written(&series, Decoded::labels));
        let metadata = request.list("metadata", |metadata| Metadata {
            kind: MetricType::from_wire(metadata.get("type").int() as u64),
            family: metadata.get("metric_family_name").text(),
            help: metadata.get("help").text(),
            unit: metadata.get("unit").text(),
        });
        assert_eq!(walk_v1(bytes), (series, metadata));
    });
}

#[test]
fn remote_write_2_decoder_agrees_with_prost() {
    for_messages("prometheus.RequestV2", |bytes, request| {
        let (mut symbols, mut all, mut entries) = (Vec::new(), Vec::new(), v2::entries(bytes));
        v2::symbols::<SeriesError>(bytes, |text| {
            symbols.push(str::from_utf8(text).unwrap());
            Ok(())
        })
        .unwrap();
        assert_eq!(symbols, request.list("symbols", Decoded::text));
        while let Some(entry) = entries.next_entry().unwrap() {
            if let v2::Entry::Series(series) = entry {
                all.push(walk_v2_series(series));
            }
        }
        let expected = request.list("timeseries", |series| {
            let [kind, help, unit] =
                ["type", "help_ref", "unit_ref"].map(|name| series.get("metadata").get(name).int() as u32);
            let kind = MetricType::from_wire(kind.into());
            (written(&series, Decoded::refs), v2::MetadataRefs { kind, help, unit })
        });
        assert_eq!(all, expected);
    });
}

#[test]
fn forwarded_write_decoder_agrees_with_prost() {
    for_messages("thanos.WriteRequest", |bytes, request| {
        let write = RemoteWrite::read(bytes).unwrap();
        assert_eq!(write.replica, request.get("replica").int());
        let mut tuples = request.list("timeseries_tenant_data", |tuple| tuple);
        if tuples.is_empty() {
            tuples.push(request);
        }
        let (mut found, mut expected) = (Vec::new(), Vec::new());
        for tuple in tuples {
            expected.extend(tuple.list("timeseries", |series| {
                (tuple.get("tenant").text(), written(&series, Decoded::labels))
            }));
        }
        for (tenant, body) in write.parts {
            found.extend(walk_v1(&body).0.into_iter().map(|series| (tenant.clone(), series)));
        }
        found.sort_by(|a, b| a.0.cmp(&b.0));
        expected.sort_by(|a, b| a.0.cmp(&b.0));
        assert_eq!(found, expected);
    });
}

#[test]
fn remote_read_request_codec_agrees_with_prost() {
    let ops = [MatchOp::Equal, MatchOp::NotEqual, MatchOp::Regex, MatchOp::NotRegex];
    let query = |query: Decoded| read::Query {
        range: TimeRange {
            min: query.get("start_timestamp_ms").int(),
            max: query.get("end_timestamp_ms").int(),
        },
        matchers: query.list("matchers", |matcher| read::LabelMatcher {
            op: ops[matcher.get("type").int() as usize],
            name: matcher.get("name").text(),
            value: matcher.get("value").text(),
        }),
        hints: query.optional("hints").map(|hints| read::Hints {
            step_ms: hints.get("step_ms").int(),
            function: hints.get("func").text(),
            start_ms: hints.get("start_ms").int(),
            end_ms: hints.get("end_ms").int(),
            grouping: hints.list("grouping", Decoded::text),
            by: hints.get("by").0 == Value::Bool(true),
            range_ms: hints.get("range_ms").int(),
        }),
    };
    for_messages("prometheus.ReadRequest", |bytes, decoded| {
        let request = ReadRequest::decode(bytes).unwrap();
        for decoded in [decoded.sibling(&request.encode()), decoded] {
            assert_eq!(request.queries, decoded.list("queries", query));
            let mut accepted = decoded.list("accepted_response_types", |kind| kind.int() as u64);
            let mut seen = std::collections::HashSet::new();
            accepted.retain(|kind| seen.insert(*kind));
            assert_eq!(request.accepted, accepted);
        }
    });
}

#[test]
fn remote_read_samples_decoder_agrees_with_prost() {
    let series = |series: Decoded| read::SampledSeries {
        labels: series.labels(),
        floats: series.list("samples", |sample| sample.point()),
        histograms: series.list("histograms", Decoded::histogram),
    };
    for_messages("prometheus.ReadResponse", |bytes, response| {
        let expected = response.list("results", |result| result.list("timeseries", series));
        assert_eq!(read::decode_samples(bytes), Ok(expected));
    });
}

#[test]
fn remote_read_frame_decoder_agrees_with_prost() {
    for_messages("prometheus.ChunkedReadResponse", |bytes, response| {
        let mut frame = Vec::new();
        put_varint(&mut frame, bytes.len() as u64);
        frame.extend(crc32c::crc32c(bytes).to_be_bytes());
        frame.extend(bytes);
        let mut series = response.list("chunked_series", |series| {
            let chunks = series.list("chunks", |chunk| Chunk {
                min_time: chunk.get("min_time_ms").int(),
                max_time: chunk.get("max_time_ms").int(),
                encoding: chunk.get("type").int() as u8,
                data: chunk.get("data").0.as_bytes().unwrap().clone(),
            });
            (series.labels(), chunks)
        });
        let (labels, chunks) = series.pop().unwrap_or_default();
        let query = response.get("query_index").int() as u64;
        // Several series in one frame are an error, never one mixed series.
        let expected = series
            .is_empty()
            .then_some(Some(read::FramedSeries { query, labels, chunks }));
        assert_eq!(read::read_frame(&mut &frame[..], usize::MAX).ok(), expected);
    });
}

#[test]
fn store_series_codec_agrees_with_prost() {
    let expected = |series: &Decoded| {
        let chunks = series.list("chunks", |chunk| {
            let part = |name| {
                let part = chunk.optional(name)?;
                Some((
                    part.get("type").int() as u8 + 1,
                    part.get("data").0.as_bytes().unwrap().clone(),
                ))
            };
            let parts =
                ["count", "sum", "min", "max", "counter"].map(|name| part(name).filter(|(_, data)| !data.is_empty()));
            let parts = parts
                .each_ref()
                .map(|part| part.as_ref().map(|(encoding, data)| (*encoding, &data[..])));
            let aggregated = || parts[0].map(|_| (super::aggregate::ENCODING, super::aggregate::join(parts)));
            part("raw").or_else(aggregated).map(|(encoding, data)| Chunk {
                min_time: chunk.get("min_time").int(),
                max_time: chunk.get("max_time").int(),
                encoding,
                data,
            })
        });
        Some(WireSeries {
            labels: Labels::new(series.labels()).ok()?,
            chunks: chunks.into_iter().collect::<Option<_>>()?,
        })
    };
    for_messages("thanos.Series", |bytes, decoded| {
        let found = series::decode(&bytes.to_vec().into(), &mut LabelsBuilder::default()).ok();
        assert_eq!(found, expected(&decoded));
        if let Some(found) = found {
            let encoded = series::encode(&found.labels, &found.chunks);
            assert_eq!(expected(&decoded.sibling(&encoded)), Some(found));
        }
    });
}

#[test]
fn prost_derived_messages_keep_every_schema_field_in_a_round_trip() {
    fn check<M: Message + Default>(name: &str) {
        for_messages(name, |bytes, decoded| {
            let again = decoded.sibling(&M::decode(bytes).unwrap().encode_to_vec());
            assert_eq!(content(again.message()), content(decoded.message()));
        });
    }
    check::<wire::SeriesRequest>("thanos.SeriesRequest");
    check::<wire::SeriesResponse>("thanos.SeriesResponse");
    check::<wire::SeriesResponseHints>("hintspb.SeriesResponseHints");
    check::<wire::LabelNamesRequest>("thanos.LabelNamesRequest");
    check::<wire::LabelNamesResponse>("thanos.LabelNamesResponse");
    check::<wire::LabelValuesRequest>("thanos.LabelValuesRequest");
    check::<wire::LabelValuesResponse>("thanos.LabelValuesResponse");
    check::<wire::InfoResponse>("thanos.info.InfoResponse");
    check::<super::query::QueryRequest>("thanos.QueryRequest");
    check::<super::query::QueryRangeRequest>("thanos.QueryRangeRequest");
    check::<wire::ExemplarsRequest>("thanos.ExemplarsRequest");
    check::<wire::ExemplarsResponse>("thanos.ExemplarsResponse");
    check::<wire::MetadataRequest>("thanos.MetricMetadataRequest");
    check::<wire::MetadataResponse>("thanos.MetricMetadataResponse");
}
