//! The samples response: a `prometheus.ReadResponse` with one result per query, compressed as a whole.

use crate::{
    compression::snappy,
    histogram::{self, HistogramError},
    protobuf::{Fault, Reader, put_bytes, wire},
    remote_write::{
        encode::{Points, V1Encoder},
        v1::{Point, Series},
    },
};
use model::{
    label::Labels,
    sample::{FloatSample, HistogramSample, SampleBuffer},
};

/// Encodes the response one result at a time. A result has the same encoding as a remote write request with only
/// series.
#[derive(Debug, Default)]
pub struct SamplesEncoder {
    out: Vec<u8>,
    result: V1Encoder,
    floats: Vec<FloatSample>,
}

impl SamplesEncoder {
    /// Adds a series to the current result.
    pub fn series(&mut self, labels: &Labels, samples: &SampleBuffer) {
        self.floats.clear();
        let floats = samples.timestamps.iter().zip(&samples.values);
        self.floats
            .extend(floats.map(|(&at, &value)| FloatSample { at, value, start: 0 }));
        let points = Points {
            floats: &self.floats,
            histograms: &samples.histograms,
            exemplars: &[],
        };
        self.result.series(labels.iter(), points);
    }

    /// Ends the current result and begins the next.
    pub fn finish_result(&mut self) {
        let result = self.result.finish();
        put_bytes(&mut self.out, 1, &result);
    }

    /// Returns the uncompressed size so far in bytes.
    pub fn held_bytes(&self) -> usize {
        self.out.len() + self.result.len()
    }

    /// Returns the compressed response body.
    pub fn finish(self) -> Vec<u8> {
        snappy(&self.out)
    }
}

/// A series in a samples response.
#[derive(Debug, Clone, PartialEq)]
pub struct SampledSeries {
    /// The label names and values, in wire order.
    pub labels: Vec<(String, String)>,
    /// The float samples, as (timestamp, value).
    pub floats: Vec<(i64, f64)>,
    /// The histogram samples.
    pub histograms: Vec<HistogramSample>,
}

/// Decodes a decompressed response into the series of each result.
pub fn decode_samples(bytes: &[u8]) -> Result<Vec<Vec<SampledSeries>>, HistogramError> {
    decode_list(bytes, "ReadResponse", |result| {
        decode_list(result, "QueryResult", decode_series)
    })
}

/// Decodes the repeated first field of the message `name`.
fn decode_list<T>(
    bytes: &[u8],
    name: &'static str,
    decode: fn(&[u8]) -> Result<T, HistogramError>,
) -> Result<Vec<T>, HistogramError> {
    let within = |fault: Fault| fault.within(name);
    let mut all = Vec::new();
    let mut reader = Reader::new(bytes);
    while let Some(tag) = reader.tag().map_err(within)? {
        if tag.field != 1 {
            reader.skip(tag).map_err(within)?;
            continue;
        }
        tag.expect(wire::BYTES).map_err(within)?;
        all.push(decode(reader.bytes().map_err(within)?)?);
    }
    Ok(all)
}

fn decode_series(bytes: &[u8]) -> Result<SampledSeries, HistogramError> {
    let wire = Series::new(bytes)?;
    let mut series = SampledSeries {
        labels: Vec::new(),
        floats: Vec::new(),
        histograms: Vec::new(),
    };
    for pair in wire.labels() {
        let (name, value) = pair?;
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        series.labels.push((text(name), text(value)));
    }
    let mut points = wire.points();
    while let Some(point) = points.next_point()? {
        match point {
            Point::Sample(sample) => series.floats.push((sample.at, sample.value)),
            Point::Histogram(bytes) => series.histograms.push(histogram::decode(bytes)?),
            Point::Exemplar(_) | Point::Label(_) => {}
        }
    }
    Ok(series)
}
