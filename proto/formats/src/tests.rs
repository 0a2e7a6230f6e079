//! Test helpers for all decoders: a sink that records samples as text, and checks of their common properties.

mod influx;
mod json;
mod open_metrics_2;
mod otlp;
mod prometheus;

use crate::{
    Cursor, Document,
    sink::{Key, Locator, Pair, Sink},
};
use model::{
    sample::{FloatSample, HistogramSample, is_stale},
    time::Timestamp,
};
use proptest::{prelude::*, test_runner::RngSeed};
use std::collections::HashMap;
use xxhash_rust::xxh3::xxh3_128;

const NOW: Timestamp = 1_700_000_000_000;

/// Returns a proptest configuration with a fixed seed. The environment variable `NARTHEX_SEEDS` multiplies the number
/// of cases.
fn config() -> ProptestConfig {
    let seeds: u32 = std::env::var("NARTHEX_SEEDS").map_or(1, |seeds| seeds.parse().unwrap());
    ProptestConfig {
        cases: 256 * seeds,
        rng_seed: RngSeed::Fixed(43),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

#[derive(Default)]
struct Recorder {
    /// The samples and errors as text, in order. A sample also has the key and locator of its series.
    events: Vec<(Option<(Key, Locator)>, String)>,
    exemplars: String,
    starts: Vec<Timestamp>,
    full_at: usize,
}

impl Recorder {
    fn sample(&mut self, key: Key, locator: Locator, value: String, at: Timestamp) {
        let time = if at == NOW { String::new() } else { format!(" @{at}") };
        let text = format!("{value}{time}{}", std::mem::take(&mut self.exemplars));
        self.events.push((Some((key, locator)), text));
    }
}

impl Sink for Recorder {
    fn hash(&self, bytes: &[u8]) -> Key {
        xxh3_128(bytes)
    }

    fn combine(&self, first: Key, second: Key) -> Key {
        xxh3_128([first.to_le_bytes(), second.to_le_bytes()].as_flattened())
    }

    fn is_full(&self) -> bool {
        self.events.len() >= self.full_at
    }

    fn exemplar(&mut self, labels: &[Pair<'_>], value: f64, at: Timestamp) {
        self.exemplars += &format!(" # {} {value} @{at}", show(labels));
    }

    fn float(&mut self, key: Key, locator: Locator, FloatSample { at, value, start }: FloatSample) {
        let value = if is_stale(value) {
            "stale".to_owned()
        } else {
            value.to_string()
        };
        self.starts.push(start);
        self.sample(key, locator, value, at);
    }

    fn histogram(&mut self, key: Key, locator: Locator, sample: HistogramSample) {
        sample.histogram.validate().unwrap();
        self.sample(key, locator, sample.histogram.to_string(), sample.at);
    }

    fn reject(&mut self, cause: impl FnOnce() -> String) {
        self.events.push((None, format!("error: {}", cause())));
    }

    fn skip_string(&mut self) {}
}

/// Formats labels as `name{label="value",…}`, sorted and without empty values.
fn show(labels: &[Pair<'_>]) -> String {
    let text = String::from_utf8_lossy;
    let mut labels: Vec<_> = labels.iter().filter(|(_, value)| !value.is_empty()).collect();
    labels.sort();
    let (names, others): (Vec<_>, Vec<_>) = labels.into_iter().partition(|(name, _)| *name == b"__name__");
    let name: String = names.iter().map(|(_, name)| text(name)).collect();
    let others: Vec<_> = others
        .iter()
        .map(|(name, value)| format!("{}={:?}", text(name), text(value)))
        .collect();
    format!("{name}{{{}}}", others.join(","))
}

/// Decodes a document into one line per sample or error, pausing after every `step` of them. Also asserts that no two
/// series share a key, which the series cache relies on.
fn decode_in_steps(document: &Document<'_>, step: usize) -> Result<Vec<String>, String> {
    let (mut recorder, mut cursor) = (Recorder::default(), Cursor::default());
    loop {
        recorder.full_at = recorder.events.len().saturating_add(step);
        if !document.fill(&mut cursor, &mut recorder)? {
            break;
        }
    }
    let mut by_key = HashMap::new();
    let lines = recorder.events.into_iter().map(|(series, text)| {
        let Some((key, locator)) = series else { return text };
        let series = document.series(locator, |series| (show(series.labels), series.metadata.cloned()));
        assert_eq!(*by_key.entry(key).or_insert(series.clone()), series);
        match series {
            Ok((labels, None)) => format!("{labels} {text}"),
            Ok((labels, Some(metadata))) => {
                let parts = [metadata.kind.as_str(), &metadata.unit, &metadata.help];
                format!("{labels} {text} ({})", parts.join(" ").trim_end())
            }
            Err(cause) => format!("error: {cause}"),
        }
    });
    Ok(lines.collect())
}

fn decode(document: &Document<'_>) -> Result<Vec<String>, String> {
    let lines = decode_in_steps(document, usize::MAX);
    assert_eq!(decode_in_steps(document, 1), lines, "pausing changes the result");
    lines
}

/// `body` with a few bytes replaced, inserted or removed.
fn damaged(body: Vec<u8>) -> impl Strategy<Value = Vec<u8>> {
    let byte = prop_oneof![any::<u8>(), prop::sample::select(&b"\\\"{}#=, \n\r\x00\x01"[..])];
    prop::collection::vec((any::<prop::sample::Index>(), byte, 0..3u8), 1..6).prop_map(move |edits| {
        let mut body = body.clone();
        for (index, byte, edit) in edits {
            let index = index.index(body.len());
            match edit {
                0 => body[index] = byte,
                1 => body.insert(index, byte),
                _ => drop(body.remove(index)),
            }
        }
        body
    })
}
