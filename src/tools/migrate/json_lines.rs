//! Decodes VictoriaMetrics's export with the parser of `/api/v1/import`.

use anyhow::{Result, anyhow, bail};
use formats::{
    Cursor, Document,
    sink::{Key, Locator, Pair, Series, Sink},
};
use model::{
    label::Labels,
    sample::{FloatSample, HistogramSample, is_stale},
    time::Timestamp,
};

/// Returns the series of one line, with one sample for each timestamp, and the number of other values that it had.
pub(super) fn decode(line: &[u8]) -> Result<Option<(Labels, Vec<FloatSample>, u64)>> {
    let (document, mut found) = (
        Document::json_lines(line, "").map_err(|cause| anyhow!(cause))?,
        Line::default(),
    );
    (document.fill(&mut Cursor::default(), &mut found)).map_err(|cause| anyhow!(cause))?;
    if let Some(cause) = found.error {
        bail!(cause);
    }
    let Some(locator) = found.locator else { return Ok(None) };
    let labels = |series: Series<'_>| {
        let text = String::from_utf8_lossy;
        Labels::new(series.labels.iter().map(|(name, value)| (text(name), text(value))))
    };
    let labels = document.series(locator, labels).map_err(|cause| anyhow!(cause))??;
    let mut samples = found.samples;
    if samples.is_sorted_by(|earlier, later| earlier.at < later.at) {
        return Ok(Some((labels, samples, 0)));
    }
    // As between Narthex's copies, a value prevails over a stale marker, and the greater one over the smaller.
    let rank = |sample: &FloatSample| (sample.at, is_stale(sample.value));
    samples.sort_by(|a, b| rank(a).cmp(&rank(b)).then(b.value.total_cmp(&a.value)));
    samples.dedup_by_key(|sample| (sample.at, sample.value.to_bits()));
    let values = samples.len();
    samples.dedup_by_key(|sample| sample.at);
    let surplus = (values - samples.len()) as u64;
    Ok(Some((labels, samples, surplus)))
}

#[derive(Default)]
struct Line {
    locator: Option<Locator>,
    samples: Vec<FloatSample>,
    error: Option<String>,
}

/// A line has one series and only floats.
impl Sink for Line {
    fn hash(&self, _: &[u8]) -> Key {
        0
    }

    fn combine(&self, _: Key, _: Key) -> Key {
        0
    }

    fn is_full(&self) -> bool {
        false
    }

    fn exemplar(&mut self, _: &[Pair<'_>], _: f64, _: Timestamp) {}

    fn float(&mut self, key: Key, locator: Locator, sample: FloatSample) {
        self.floats(key, locator, &[sample]);
    }

    fn floats(&mut self, _: Key, locator: Locator, samples: &[FloatSample]) {
        self.locator = Some(locator);
        self.samples.extend_from_slice(samples);
    }

    fn histogram(&mut self, _: Key, _: Locator, _: HistogramSample) {}

    fn reject(&mut self, cause: impl FnOnce() -> String) {
        self.error.get_or_insert_with(cause);
    }

    fn skip_string(&mut self) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greatest_value_of_a_timestamp_is_kept_and_other_values_are_counted() {
        let line = br#"{"metric":{"__name__":"m"},"values":[3,null,1,2,2,"Infinity"],"timestamps":[9,5,5,5,5,7]}"#;
        let (labels, samples, surplus) = decode(line).unwrap().unwrap();
        let samples = Vec::from_iter(samples.iter().map(|sample| (sample.at, sample.value)));
        assert_eq!((labels.metric_name(), surplus), ("m", 2));
        assert_eq!(samples, [(5, 2.0), (7, f64::INFINITY), (9, 3.0)]);
        assert!(decode(&line[..line.len() - 1]).is_err());
    }
}
