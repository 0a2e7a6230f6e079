//! The result of a write run: sample counts by outcome, acknowledgement latency and errors.

use hdrhistogram::Histogram;
use serde::Serialize;
use std::{collections::BTreeMap, time::Duration};

/// The result of a write run.
#[derive(Debug, Clone, Serialize)]
pub struct Outcome {
    /// Samples acknowledged.
    pub samples: u64,
    /// Samples in permanently rejected requests.
    pub refused: u64,
    /// Samples in requests abandoned after temporary errors.
    pub unknown: u64,
    /// Requests acknowledged.
    pub requests: u64,
    /// Seconds from the first request to the last response.
    pub seconds: f64,
    /// Milliseconds from when a request was due until its acknowledgement.
    pub ack_ms: Latency,
    /// Like `ack_ms`, but without the first scrape, which creates the series; `None` if there was only one scrape.
    pub later_ack_ms: Option<Latency>,
    /// Counts of non-2xx responses by status, and of connection errors.
    pub errors: BTreeMap<String, u64>,
    /// Body of the first rejection.
    pub first_refusal: Option<String>,
    /// Bytes of the messages before compression.
    pub message_bytes: u64,
    /// Bytes of the request bodies.
    pub body_bytes: u64,
}

/// A distribution in milliseconds.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Latency {
    /// The median.
    pub p50: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The maximum.
    pub max: f64,
}

impl Latency {
    /// Summarises a histogram of microseconds.
    pub fn of(histogram: &Histogram<u64>) -> Self {
        let ms = |us: u64| us as f64 / 1000.0;
        Self {
            p50: ms(histogram.value_at_quantile(0.5)),
            p99: ms(histogram.value_at_quantile(0.99)),
            max: ms(histogram.max()),
        }
    }
}

/// The counters of one connection.
pub(crate) struct Tally {
    pub(crate) samples: u64,
    pub(crate) refused: u64,
    pub(crate) unknown: u64,
    /// Acknowledgement latencies in microseconds.
    pub(crate) acks: Histogram<u64>,
    /// Like `acks`, but without the first scrape.
    pub(crate) later_acks: Histogram<u64>,
    pub(crate) errors: BTreeMap<String, u64>,
    pub(crate) first_refusal: Option<String>,
    pub(crate) message_bytes: u64,
    pub(crate) body_bytes: u64,
}

impl Tally {
    pub(crate) fn new() -> Self {
        Self {
            samples: 0,
            refused: 0,
            unknown: 0,
            acks: Histogram::new(3).expect("three digits are a valid precision"),
            later_acks: Histogram::new(3).expect("three digits are a valid precision"),
            errors: BTreeMap::new(),
            first_refusal: None,
            message_bytes: 0,
            body_bytes: 0,
        }
    }

    pub(crate) fn join(&mut self, other: Tally) {
        self.samples += other.samples;
        self.refused += other.refused;
        self.unknown += other.unknown;
        self.acks.add(&other.acks).expect("the histograms grow as needed");
        self.later_acks
            .add(&other.later_acks)
            .expect("the histograms grow as needed");
        for (error, count) in other.errors {
            *self.errors.entry(error).or_default() += count;
        }
        self.first_refusal = self.first_refusal.take().or(other.first_refusal);
        self.message_bytes += other.message_bytes;
        self.body_bytes += other.body_bytes;
    }

    pub(crate) fn count_error(&mut self, error: String) {
        *self.errors.entry(error).or_default() += 1;
    }

    pub(crate) fn outcome(self, elapsed: Duration) -> Outcome {
        Outcome {
            samples: self.samples,
            refused: self.refused,
            unknown: self.unknown,
            requests: self.acks.len(),
            seconds: elapsed.as_secs_f64(),
            ack_ms: Latency::of(&self.acks),
            later_ack_ms: (!self.later_acks.is_empty()).then(|| Latency::of(&self.later_acks)),
            errors: self.errors,
            first_refusal: self.first_refusal,
            message_bytes: self.message_bytes,
            body_bytes: self.body_bytes,
        }
    }
}
