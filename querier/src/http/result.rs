//! Writes the value of a query as JSON, piece by piece.
//!
//! A small response is one piece. A large one is written as the client reads it, a few hundred kilobytes at a time, and
//! written series are freed, so a result is never in memory twice.

use super::json::Json;
use model::{
    cpu::{yield_if_due, yield_in_loop},
    histogram::Histogram,
    time::Timestamp,
};
use promql::format::number::{write_fixed, write_short_timestamp, write_value};
use promql::value::{MatrixSeries, Point, Value, VectorSample};
use rayon::prelude::*;
use std::{sync::Arc, vec};

/// The size at which one piece of a streamed response ends.
pub(super) const PIECE_BYTES: usize = 512 << 10;

/// The number of points that one task of the thread pool encodes.
pub(super) const TASK_POINTS: usize = 8192;

/// Estimates the size of a series in JSON.
pub(super) fn text_bytes(series: &MatrixSeries) -> usize {
    let buckets = |histogram: &Histogram| 2 + histogram.positive_buckets.len() + histogram.negative_buckets.len();
    let buckets: usize = series.histograms.iter().map(|(_, histogram)| buckets(histogram)).sum();
    36 * series.floats.len() + 72 * buckets + series.labels.text_len() + 6 * series.labels.len() + 32
}

pub(super) fn points_of(series: &MatrixSeries) -> usize {
    series.floats.len() + series.histograms.len()
}

/// Divides `series` into runs of about [`TASK_POINTS`] points.
pub(super) fn tasks(series: &[MatrixSeries]) -> Vec<&[MatrixSeries]> {
    let mut points = 0;
    let ends_task = |series: &MatrixSeries| {
        points = if points >= TASK_POINTS { 0 } else { points } + points_of(series);
        points >= TASK_POINTS
    };
    series.split_inclusive(ends_task).collect()
}

/// Writes a query's value incrementally.
pub(super) struct ValueWriter {
    rest: Rest,
    /// The bytes that follow the value; `None` once written.
    tail: Option<Vec<u8>>,
    has_layouts: bool,
}

enum Rest {
    Vector(vec::IntoIter<VectorSample>),
    /// The number counts the points of the first series that earlier pieces have.
    Matrix(vec::IntoIter<MatrixSeries>, Steps, usize),
    Done,
}

impl ValueWriter {
    /// Starts a value with its type, so that clients can parse the rest as a stream. `tail` is written after the value.
    pub(super) fn new(json: &mut Json, value: Value, tail: Vec<u8>) -> Self {
        json.raw("{\"resultType\":\"").raw(value.kind()).raw("\",\"result\":[");
        let rest = match value {
            Value::Scalar { at, value } => {
                write_short_timestamp(&mut json.out, at);
                json.raw(",\"");
                write_fixed(&mut json.out, value);
                json.raw("\"");
                Rest::Done
            }
            Value::String { at, text } => {
                write_short_timestamp(&mut json.out, at);
                json.raw(",").string(&text);
                Rest::Done
            }
            Value::Vector(samples) => Rest::Vector(samples.into_iter()),
            Value::Matrix(series) => {
                let steps = Steps::of(&series);
                Rest::Matrix(series.into_iter(), steps, 0)
            }
        };
        Self {
            rest,
            tail: Some(tail),
            has_layouts: false,
        }
    }

    /// Sets whether each histogram of a vector is written with its bucket layout, which lets a client rebuild it
    /// exactly.
    pub(super) fn with_layouts(self, has_layouts: bool) -> Self {
        Self { has_layouts, ..self }
    }

    /// Appends the next piece; returns false if nothing was left.
    pub(super) fn write(&mut self, json: &mut Json) -> bool {
        let end = json.out.len() + PIECE_BYTES;
        while json.out.len() < end {
            let more = match &mut self.rest {
                Rest::Vector(samples) => samples
                    .next()
                    .map(|sample| write_sample(json, &sample, self.has_layouts)),
                Rest::Matrix(series, steps, written) => {
                    let first = series.as_slice().first();
                    *written = first
                        .and_then(|first| write_series(json, first, steps, *written, end))
                        .unwrap_or(0);
                    if *written > 0 {
                        return true;
                    }
                    series.next().map(drop)
                }
                Rest::Done => None,
            };
            if more.is_none() {
                let Some(tail) = self.tail.take() else { return false };
                self.rest = Rest::Done;
                json.raw("]").out.extend_from_slice(&tail);
                return true;
            }
            // Write the separator after an element, because a new piece cannot see how the previous one ended.
            if self.has_next() {
                json.raw(",");
            }
        }
        true
    }

    /// Like [`Self::write`], but a matrix is encoded on the thread pool, which the caller waits for. Returns the text
    /// in parts.
    pub(super) fn write_in_parallel(&mut self) -> Vec<Vec<u8>> {
        let serially = |writer: &mut Self| {
            let mut json = Json::new();
            writer.write(&mut json);
            vec![json.out]
        };
        let Rest::Matrix(rest, steps, 0) = &mut self.rest else {
            return serially(self);
        };
        let mut bytes = 0;
        let fits = |series: &&MatrixSeries| {
            bytes += text_bytes(series);
            bytes <= 2 * PIECE_BYTES
        };
        // The last series is left to `write`, which ends the list.
        let count = rest.as_slice().iter().take_while(fits).count();
        let count = count.min(rest.len().saturating_sub(1));
        if count < 2 {
            return serially(self);
        }
        let encode = |series: &[MatrixSeries]| {
            let mut json = Json::new();
            json.out.reserve(series.iter().map(text_bytes).sum());
            for series in series {
                write_series(&mut json, series, steps, 0, usize::MAX);
                json.raw(",");
            }
            json.out
        };
        let parts: Vec<_> = tasks(&rest.as_slice()[..count]).into_par_iter().map(encode).collect();
        rest.nth(count - 1);
        parts
    }

    /// Returns whether everything has been written.
    pub(super) fn finished(&self) -> bool {
        self.tail.is_none()
    }

    fn has_next(&self) -> bool {
        match &self.rest {
            Rest::Vector(samples) => samples.len() > 0,
            Rest::Matrix(series, ..) => series.len() > 0,
            Rest::Done => false,
        }
    }
}

fn write_sample(json: &mut Json, sample: &VectorSample, has_layout: bool) {
    yield_in_loop();
    json.raw("{\"metric\":").labels(&sample.labels);
    match &sample.value {
        Point::Float(value) => {
            json.raw(",\"value\":");
            write_float(json, sample.at, *value);
        }
        Point::Histogram(histogram) => {
            json.raw(",\"histogram\":");
            write_histogram_point(json, sample.at, histogram);
            if has_layout {
                json.raw(",\"layout\":{").int_member("schema", histogram.schema.into());
                json.key("zeroThreshold").value(histogram.zero_threshold);
                let is_gauge = histogram.reset_hint == model::histogram::ResetHint::Gauge;
                json.key("gauge").raw(if is_gauge { "true" } else { "false" });
                json.key("customValues").raw("[");
                for bound in histogram.custom_values.iter() {
                    json.comma().value(*bound);
                }
                json.raw("]}");
            }
        }
    }
    json.raw("}");
}

/// A cache of the formatted text `[timestamp,"` for the first steps of a matrix, in time order. The series of a range
/// query share their steps, so each is formatted once.
pub(super) struct Steps(Vec<(Timestamp, [u8; 31], u8)>);

impl Steps {
    const COUNT_MAX: usize = 2048;

    /// Formats the steps of the longest series, unless no other could share them.
    pub(super) fn of(series: &[MatrixSeries]) -> Self {
        let longest = series.iter().max_by_key(|series| series.floats.len());
        let floats = longest.filter(|_| series.len() > 1).map_or(&[][..], |of| &of.floats);
        let mut json = Json::new();
        let format = |&(at, _): &(Timestamp, f64)| {
            json.out.clear();
            let (written, mut text) = (&json.raw("[").timestamp(at).raw(",\"").out, [0; 31]);
            text[..written.len()].copy_from_slice(written);
            (at, text, written.len() as u8)
        };
        Self(floats.iter().take(Self::COUNT_MAX).map(format).collect())
    }

    pub(super) fn write_floats(&self, json: &mut Json, floats: &[(Timestamp, f64)]) {
        let mut index = self.0.partition_point(|step| step.0 < floats[0].0);
        for &(at, value) in floats {
            while self.0.get(index).is_some_and(|step| step.0 < at) {
                index += 1;
            }
            let start = json.out.len();
            match self.0.get(index) {
                // Copy the whole array and then truncate: a fixed-size copy avoids a call to `memcpy`.
                Some((step, text, len)) if *step == at => {
                    json.out.extend_from_slice(text);
                    json.out.truncate(start + usize::from(*len));
                }
                _ => _ = json.raw("[").timestamp(at).raw(",\""),
            }
            write_value(&mut json.out, value);
            json.raw("\"],");
        }
        json.out.pop();
    }
}

/// Writes a series from its point `next` on. If `json` reaches `end` bytes first, returns the point to continue with.
fn write_series(json: &mut Json, series: &MatrixSeries, steps: &Steps, mut next: usize, end: usize) -> Option<usize> {
    yield_if_due();
    if next == 0 {
        json.raw("{\"metric\":").labels(&series.labels);
    }
    let floats = series.floats.len();
    while next < points_of(series) {
        if next < floats {
            let part = &series.floats[next..floats.min(next + TASK_POINTS)];
            steps.write_floats(json.raw(if next == 0 { ",\"values\":[" } else { "," }), part);
            next += part.len();
        } else {
            let (at, histogram) = &series.histograms[next - floats];
            json.raw(if next == floats { ",\"histograms\":[" } else { "," });
            write_histogram_point(json, *at, histogram);
            next += 1;
        }
        if next == floats || next == points_of(series) {
            json.raw("]");
        }
        if json.out.len() >= end && next < points_of(series) {
            return Some(next);
        }
    }
    json.raw("}");
    None
}

#[inline]
fn write_float(json: &mut Json, at: Timestamp, value: f64) {
    json.raw("[").timestamp(at).raw(",").value(value).raw("]");
}

pub(super) fn write_histogram_point(json: &mut Json, at: Timestamp, histogram: &Arc<Histogram>) {
    json.raw("[").timestamp(at).raw(",");
    write_histogram(json, histogram);
    json.raw("]");
}

/// Writes the count, the sum and the non-empty buckets; `buckets` is omitted if there are none.
pub(super) fn write_histogram(json: &mut Json, histogram: &Histogram) {
    json.raw("{")
        .key("count")
        .value(histogram.count)
        .key("sum")
        .value(histogram.sum);
    let mut open = false;
    for bucket in histogram.buckets() {
        if bucket.count == 0.0 {
            continue;
        }
        json.raw(if open { "," } else { ",\"buckets\":[" });
        open = true;
        let rule = match (bucket.lower_inclusive, bucket.upper_inclusive) {
            (false, true) => 0,
            (true, false) => 1,
            (false, false) => 2,
            (true, true) => 3,
        };
        json.raw("[")
            .int(rule)
            .raw(",")
            .value(bucket.lower)
            .raw(",")
            .value(bucket.upper);
        json.raw(",").value(bucket.count).raw("]");
    }
    json.raw(if open { "]}" } else { "}" });
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{histogram::Span, label::Labels};

    fn labels(value: &str) -> Labels {
        Labels::new([("__name__", "x"), ("a", value)]).unwrap()
    }

    fn text(value: Value) -> String {
        let mut json = Json::new();
        let mut writer = ValueWriter::new(&mut json, value, b"}".to_vec());
        while writer.write(&mut json) {}
        assert!(writer.finished());
        String::from_utf8(json.out).unwrap()
    }

    proptest::proptest! {
        #[test]
        fn series_with_different_steps_are_written_with_their_own_timestamps(all in proptest::collection::vec(proptest::collection::btree_set(0..14_usize, 1..9), 1..6)) {
            let time = |index: &usize| [i64::MIN, -1500].get(*index).copied().unwrap_or(*index as i64 * 250);
            let series = |steps: &std::collections::BTreeSet<usize>| MatrixSeries {
                labels: labels("1"),
                floats: steps.iter().map(|index| (time(index), *index as f64)).collect(),
                histograms: Vec::new(),
            };
            let written = text(Value::Matrix(all.iter().map(series).collect()));
            proptest::prop_assert_eq!(written.matches("values").count(), all.len());
            for (steps, found) in all.iter().zip(written.split("\"values\":").skip(1)) {
                let mut json = Json::new();
                steps.iter().for_each(|index| write_float(json.comma(), time(index), *index as f64));
                let expected = format!("[{}]}}", String::from_utf8(json.out).unwrap());
                proptest::prop_assert!(found.starts_with(&expected), "{found} for {expected}");
            }
        }
    }

    #[test]
    fn each_value_type_has_the_prometheus_json_shape() {
        let cases = [
            (
                Value::Scalar { at: 1500, value: 1e21 },
                r#"{"resultType":"scalar","result":[1.5,"1000000000000000000000"]}"#,
            ),
            (
                Value::Scalar { at: 4000, value: 2.0 },
                r#"{"resultType":"scalar","result":[4,"2"]}"#,
            ),
            (
                Value::String {
                    at: 0,
                    text: "a\"b".into(),
                },
                r#"{"resultType":"string","result":[0,"a\"b"]}"#,
            ),
            (Value::Vector(vec![]), r#"{"resultType":"vector","result":[]}"#),
            (Value::Matrix(vec![]), r#"{"resultType":"matrix","result":[]}"#),
            (
                Value::Vector(vec![
                    VectorSample {
                        labels: labels("1"),
                        at: 1500,
                        value: Point::Float(f64::NAN),
                    },
                    VectorSample {
                        labels: Labels::empty(),
                        at: 1500,
                        value: Point::Float(f64::NEG_INFINITY),
                    },
                ]),
                r#"{"resultType":"vector","result":[{"metric":{"__name__":"x","a":"1"},"value":[1.500,"NaN"]},{"metric":{},"value":[1.500,"-Inf"]}]}"#,
            ),
            (
                Value::Matrix(vec![MatrixSeries {
                    labels: labels("1"),
                    floats: vec![(0, 1.0), (1001, 0.5)],
                    histograms: vec![(2000, Arc::new(Histogram::default()))],
                }]),
                r#"{"resultType":"matrix","result":[{"metric":{"__name__":"x","a":"1"},"values":[[0,"1"],[1.001,"0.5"]],"histograms":[[2,{"count":"0","sum":"0"}]]}]}"#,
            ),
        ];
        for (value, expected) in cases {
            assert_eq!(text(value), expected);
        }
    }

    #[test]
    fn histograms_list_their_populated_buckets() {
        let histogram = Histogram {
            count: 12.0,
            sum: 1.5,
            zero_threshold: 0.001,
            zero_count: 2.0,
            positive_spans: vec![Span { offset: 0, length: 2 }, Span { offset: 1, length: 1 }],
            positive_buckets: vec![1.0, 0.0, 2.0],
            negative_spans: vec![Span { offset: 0, length: 2 }],
            negative_buckets: vec![3.0, 4.0],
            ..Histogram::default()
        };
        let mut json = Json::new();
        write_histogram(&mut json, &histogram);
        assert_eq!(
            String::from_utf8(json.out).unwrap(),
            r#"{"count":"12","sum":"1.5","buckets":[[1,"-2","-1","4"],[1,"-1","-0.5","3"],[3,"-0.001","0.001","2"],[0,"0.5","1","1"],[0,"4","8","2"]]}"#
        );
    }

    #[test]
    fn zero_bucket_clamps_the_bounds_of_its_neighbours() {
        let histogram = Histogram {
            zero_threshold: 0.75,
            zero_count: 1.0,
            positive_spans: vec![Span { offset: 0, length: 1 }],
            positive_buckets: vec![1.0],
            negative_spans: vec![Span { offset: 0, length: 1 }],
            negative_buckets: vec![1.0],
            ..Histogram::default()
        };
        let mut json = Json::new();
        write_histogram(&mut json, &histogram);
        let expected = r#""buckets":[[1,"-1","-0.75","1"],[3,"-0.75","0.75","1"],[0,"0.75","1","1"]]}"#;
        let text = String::from_utf8(json.out).unwrap();
        assert!(text.ends_with(expected), "{text}");
    }

    #[test]
    fn large_value_is_written_in_pieces_that_form_valid_json() {
        let series = |index: usize| MatrixSeries {
            labels: labels(&index.to_string()),
            floats: (0..1000).map(|at| (at * 1000, at as f64 + 0.25)).collect(),
            histograms: Vec::new(),
        };
        let mut json = Json::new();
        let mut writer = ValueWriter::new(&mut json, Value::Matrix((0..100).map(series).collect()), b"}".to_vec());
        let mut whole = std::mem::take(&mut json.out);
        let mut pieces = 0;
        while writer.write(&mut json) {
            assert!(json.out.len() < PIECE_BYTES + (64 << 10));
            whole.append(&mut json.out);
            pieces += 1;
        }
        assert!(pieces > 2, "{pieces}");
        let read: serde_json::Value = serde_json::from_slice(&whole).unwrap();
        assert_eq!(read["result"].as_array().unwrap().len(), 100);
        assert_eq!(read["result"][99]["values"][999], serde_json::json!([999, "999.25"]));
    }

    #[test]
    fn parallel_pieces_equal_serial_ones() {
        for (count, points) in [(0, 0), (1, 50_000), (2, 10), (3, 50_000), (300, 700), (40_000, 1)] {
            let series = |index: i64| MatrixSeries {
                labels: labels(&index.to_string()),
                floats: (0..points)
                    .map(|at| (at * 500 + index % 3 * 250, at as f64 / 7.0))
                    .collect(),
                histograms: vec![(9, Arc::default()); usize::from(index % 50 == 7)],
            };
            let (value, mut json) = (|| Value::Matrix((0..count).map(series).collect()), Json::new());
            let mut writer = ValueWriter::new(&mut json, value(), b"}".to_vec());
            while !writer.finished() {
                json.out.extend(writer.write_in_parallel().concat());
            }
            assert!(
                json.out == text(value()).into_bytes(),
                "{count} series of {points} points"
            );
        }
    }

    #[test]
    fn long_series_are_split_into_pieces() {
        let histogram = Arc::new(Histogram {
            positive_spans: vec![Span { offset: 0, length: 160 }],
            positive_buckets: vec![1.0; 160],
            ..Histogram::default()
        });
        let counts = [(200_000, 0), (3, 1), (0, 500), (100_000, 300), (1, 0)];
        let series = |(floats, histograms): (i64, i64)| MatrixSeries {
            labels: labels("1"),
            floats: (0..floats).map(|at| (at, 0.5)).collect(),
            histograms: (0..histograms).map(|at| (at, histogram.clone())).collect(),
        };
        let mut json = Json::new();
        let mut writer = ValueWriter::new(&mut json, Value::Matrix(counts.map(series).into()), b"}".to_vec());
        while !writer.finished() {
            let piece = writer.write_in_parallel().concat();
            assert!(piece.len() <= 2 * PIECE_BYTES, "{} bytes", piece.len());
            json.out.extend(piece);
        }
        let value: serde_json::Value = serde_json::from_slice(&json.out).unwrap();
        let count = |points: &serde_json::Value| points.as_array().map_or(0, Vec::len) as i64;
        let found = value["result"].as_array().unwrap().iter();
        let found = found.map(|series| (count(&series["values"]), count(&series["histograms"])));
        assert_eq!(Vec::from_iter(found), counts);
    }

    /// Parses responses recorded from a Thanos querier and writes them again; the text must be identical.
    #[test]
    #[ignore = "needs NARTHEX_SHARED"]
    #[expect(clippy::disallowed_methods, reason = "recorded answers are read from disk")]
    fn recorded_thanos_responses_are_reproduced_exactly() {
        let shared = std::env::var("NARTHEX_SHARED")
            .unwrap_or_else(|_| concat!(env!("CARGO_MANIFEST_DIR"), "/../../shared").to_owned());
        let mut compared = 0;
        for bucket in ["raw", "compacted", "vertical"] {
            let Ok(files) = std::fs::read_dir(format!("{shared}/golden/thanos-bucket/answers/{bucket}")) else {
                continue;
            };
            for file in files {
                let path = file.unwrap().path();
                let recorded = String::from_utf8(std::fs::read(&path).unwrap()).unwrap();
                let read: serde_json::Value = serde_json::from_str(&recorded).unwrap();
                let Some(value) = recorded_value(&read["data"]) else {
                    continue;
                };
                let mut json = crate::http::answer::ApiResponse::new().json;
                let mut writer = ValueWriter::new(&mut json, value, Vec::new());
                while writer.write(&mut json) {}
                let written = String::from_utf8(json.out).unwrap();
                assert!(
                    recorded.starts_with(&written),
                    "{}:\n{written:.2000}\n{recorded:.2000}",
                    path.display()
                );
                compared += 1;
            }
        }
        assert!(compared > 100, "only {compared} responses compared");
    }

    /// Returns the value of a recorded response; `None` if it is not a query result or has histograms, whose spans are
    /// not recorded.
    fn recorded_value(data: &serde_json::Value) -> Option<Value> {
        let number = |value: &serde_json::Value| -> f64 {
            let text = value.as_str().unwrap();
            text.strip_prefix('+').unwrap_or(text).parse().unwrap()
        };
        let millis = |value: &serde_json::Value| (value.as_f64().unwrap() * 1000.0).round() as i64;
        let labels = |element: &serde_json::Value| {
            let pairs = element["metric"].as_object().unwrap();
            Labels::new(
                pairs
                    .iter()
                    .map(|(name, value)| (name.as_str(), value.as_str().unwrap())),
            )
            .unwrap()
        };
        let result = data.get("result")?;
        let elements = || result.as_array().unwrap().iter();
        match data["resultType"].as_str()? {
            "scalar" => Some(Value::Scalar {
                at: millis(&result[0]),
                value: number(&result[1]),
            }),
            "vector" => {
                let sample = |element: &serde_json::Value| {
                    let value = element.get("value")?;
                    let (at, value) = (millis(&value[0]), Point::Float(number(&value[1])));
                    Some(VectorSample {
                        labels: labels(element),
                        at,
                        value,
                    })
                };
                elements().map(sample).collect::<Option<Vec<_>>>().map(Value::Vector)
            }
            "matrix" => {
                let series = |element: &serde_json::Value| {
                    let points = element.get("values").filter(|_| element.get("histograms").is_none())?;
                    let floats = points
                        .as_array()
                        .unwrap()
                        .iter()
                        .map(|point| (millis(&point[0]), number(&point[1])));
                    Some(MatrixSeries {
                        labels: labels(element),
                        floats: floats.collect(),
                        histograms: Vec::new(),
                    })
                };
                elements().map(series).collect::<Option<Vec<_>>>().map(Value::Matrix)
            }
            _ => None,
        }
    }
}
