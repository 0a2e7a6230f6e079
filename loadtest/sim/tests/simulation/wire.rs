//! Encodes the requests of the simulated clients.

use axum::extract::Request;
use loadtest::workload::wire::put_varint;

/// One series of a remote write request.
#[derive(Clone)]
pub(crate) struct Series {
    name: &'static str,
    labels: Vec<(&'static str, String)>,
    samples: Vec<(i64, f64)>,
    /// Whether each value is sent as the sum of a native histogram.
    is_histogram: bool,
}

impl Series {
    pub(crate) fn float(name: &'static str, label: (&'static str, String), samples: Vec<(i64, f64)>) -> Self {
        Self {
            name,
            labels: vec![label],
            samples,
            is_histogram: false,
        }
    }

    /// Adds a label, unless its value is empty.
    pub(crate) fn with(mut self, name: &'static str, value: &str) -> Self {
        self.labels
            .extend((!value.is_empty()).then(|| (name, value.to_owned())));
        self.labels.sort();
        self
    }

    pub(crate) fn into_histograms(self) -> Self {
        Self {
            is_histogram: true,
            ..self
        }
    }
}

/// Returns the observation count of the test histogram with this sum. All observations are in one bucket.
pub(crate) fn histogram_count(sum: f64) -> u64 {
    1 + sum as u64 / 1200 % 7
}

fn put_field(buffer: &mut Vec<u8>, number: u8, content: &[u8]) {
    buffer.push(number << 3 | 2);
    put_varint(buffer, content.len() as u64);
    buffer.extend_from_slice(content);
}

fn put_number(buffer: &mut Vec<u8>, number: u8, value: u64) {
    buffer.push(number << 3);
    put_varint(buffer, value);
}

fn put_double(buffer: &mut Vec<u8>, number: u8, value: f64) {
    buffer.push(number << 3 | 1);
    buffer.extend_from_slice(&value.to_le_bytes());
}

fn encode(series: &Series) -> Vec<u8> {
    let mut message = Vec::new();
    let labels = series.labels.iter().map(|(name, value)| (*name, value.as_str()));
    for (name, value) in [("__name__", series.name)].into_iter().chain(labels) {
        let mut label = Vec::new();
        put_field(&mut label, 1, name.as_bytes());
        put_field(&mut label, 2, value.as_bytes());
        put_field(&mut message, 1, &label);
    }
    for &(at, value) in &series.samples {
        let mut sample = Vec::new();
        if series.is_histogram {
            let (count, mut span) = (histogram_count(value), Vec::new());
            put_number(&mut span, 2, 1);
            put_number(&mut sample, 1, count);
            put_double(&mut sample, 3, value);
            put_field(&mut sample, 11, &span);
            // The bucket's delta, zigzag-encoded.
            put_field(&mut sample, 12, &[2 * count as u8]);
            put_number(&mut sample, 15, at as u64);
        } else {
            put_double(&mut sample, 1, value);
            put_number(&mut sample, 2, at as u64);
        }
        put_field(&mut message, if series.is_histogram { 4 } else { 2 }, &sample);
    }
    message
}

pub(crate) fn write_request(tenant: &str, series: &[Series]) -> Request {
    let mut body = Vec::new();
    series
        .iter()
        .for_each(|series| put_field(&mut body, 1, &encode(series)));
    let request = Request::post("/api/v1/write").header("x-scope-orgid", tenant);
    request
        .header("content-encoding", "identity")
        .body(body.into())
        .unwrap()
}

pub(crate) fn form_request(tenant: &str, path: &str, fields: &[(&str, String)]) -> Request {
    let mut form = form_urlencoded::Serializer::new(String::new());
    let request = Request::post(path).header("x-scope-orgid", tenant);
    let request = request.header("content-type", "application/x-www-form-urlencoded");
    request.body(form.extend_pairs(fields).finish().into()).unwrap()
}

pub(crate) fn seconds(milliseconds: i64) -> String {
    format!("{}.{:03}", milliseconds / 1000, milliseconds % 1000)
}
