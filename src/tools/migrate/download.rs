//! Downloads the raw samples of one time range into a spool, by remote read or from VictoriaMetrics's export.

use super::{
    endpoint::{Endpoint, Failure, Kind, protobuf},
    json_lines,
    spool::Spool,
};
use crate::tools::export::omitted_spans;
use anyhow::anyhow;
use model::{
    label::{Labels, METRIC_NAME},
    matcher::Matcher,
    sample::SampleBuffer,
    select::Chunk,
    time::TimeRange,
};
use proto::{
    compression::{CompressionError, Decompressor, Encoding, snappy},
    remote_read::{FrameError, ReadRequest, ResponseType, SAMPLES_MEDIA_TYPE, decode_samples, read_frame},
};
use querier::raw_only;
use reqwest::{Response, header::CONTENT_TYPE};
use std::collections::BTreeMap;
use storage::chunk::encode_samples;

const READ_PATH: &str = "/api/v1/read";
const SERIES_PATH: &str = "/api/v1/series";
const EXPORT_PATH: &str = "/api/v1/export";

/// The most that is decoded at once: a frame, a line, or the whole response of a server that cannot stream.
const MESSAGE_BYTES_MAX: usize = 32 << 20;

/// The size of the chunks, and the number of series, beyond which a window is divided.
pub(super) const WINDOW_BYTES_MAX: usize = 256 << 20;
const WINDOW_SERIES_MAX: usize = 2_000_000;

/// A window of at most this length is not divided.
pub(super) const WINDOW_MS_MIN: i64 = 60_000;

pub(super) const DAY_MS: i64 = 86_400_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Api {
    /// Remote read from a server that is known to be Prometheus.
    Prometheus,
    RemoteRead,
    /// VictoriaMetrics's export.
    Export,
}

impl Api {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Prometheus => "Prometheus",
            Self::RemoteRead => "by remote read",
            Self::Export => "VictoriaMetrics",
        }
    }
}

/// How much of a time range is wanted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    All,
    /// No samples: the read only tests for any, and fails with [`Kind::TooLarge`] at the first.
    Nothing,
}

/// The series to read.
#[derive(Clone, Default)]
pub(super) struct Selection {
    pub(super) selectors: Vec<Vec<Matcher>>,
    /// The selectors as text.
    pub(super) texts: Vec<String>,
    /// The server's external labels. Prometheus adds them after it has applied the matchers, so these are applied here.
    pub(super) external_labels: Vec<String>,
    /// The labels that are removed from each series.
    pub(super) ignored_labels: Vec<String>,
}

pub(super) async fn download(
    (endpoint, api): (&Endpoint<'_>, Api),
    selection: &Selection,
    range: TimeRange,
    extent: Extent,
) -> Result<Spool, Failure> {
    let spool = Spool::create(endpoint.env, range).map_err(|error| Kind::Fatal.of(error))?;
    let mut download = Download {
        endpoint,
        selection,
        filter: Vec::new(),
        spool,
        extent,
    };
    match api {
        Api::Export => download.export().await?,
        Api::Prometheus | Api::RemoteRead => {
            for matchers in &selection.selectors {
                download.remote_read(matchers).await?;
            }
        }
    }
    if !download.spool.downsampled.is_empty() {
        download.list_series().await?;
    }
    download.spool.finish().map_err(|error| Kind::Fatal.of(error))?;
    Ok(download.spool)
}

struct Download<'a> {
    endpoint: &'a Endpoint<'a>,
    selection: &'a Selection,
    /// The matchers that the server has not applied.
    filter: Vec<Matcher>,
    spool: Spool,
    extent: Extent,
}

impl Download<'_> {
    async fn remote_read(&mut self, matchers: &[Matcher]) -> Result<(), Failure> {
        let is_external = |matcher: &Matcher| {
            self.selection
                .external_labels
                .iter()
                .any(|name| **name == *matcher.name)
        };
        let mut sent: Vec<_>;
        (self.filter, sent) = matchers.iter().cloned().partition(is_external);
        if sent.iter().all(Matcher::matches_empty) {
            sent.push(Matcher::not_equal(METRIC_NAME, ""));
        }
        let mut message = ReadRequest::streamed(&sent, self.spool.range);
        // Cortex cannot stream.
        message.accepted.push(ResponseType::Samples.number());
        let response = self.endpoint.post(READ_PATH, |request| {
            let request = protobuf(request, SAMPLES_MEDIA_TYPE, snappy(&message.encode()).into())
                .header("x-prometheus-remote-read-version", "0.1.0")
                .query(&[
                    ("partial_response", false),
                    ("dedup", false),
                    (raw_only::PARAMETER, false),
                ]);
            match self.extent {
                Extent::All => request.header(raw_only::OMITTED_HEADER, "report"),
                Extent::Nothing => request,
            }
        });
        let response = response.await?;
        self.spool.downsampled.extend(omitted_spans(response.headers()));
        match media_type(&response) {
            "application/x-streamed-protobuf" => self.consume(response, READ_PATH, Self::take_frames).await,
            SAMPLES_MEDIA_TYPE => self.consume(response, READ_PATH, Self::take_samples).await,
            other => Err(self.unexpected(READ_PATH, other)),
        }
    }

    async fn export(&mut self) -> Result<(), Failure> {
        // VictoriaMetrics parses times as floats, so ask for a little more.
        let range = self.spool.range;
        let [start, end] = [(range.min / 1000 - 1).max(1), range.max / 1000 + 1].map(|seconds| seconds.to_string());
        let mut form = vec![("start", &*start), ("end", &end), ("max_rows_per_line", "10000")];
        form.extend(self.selection.texts.iter().map(|text| ("match[]", text.as_str())));
        let response = self.endpoint.post(EXPORT_PATH, |request| request.form(&form));
        let response = response.await?;
        match media_type(&response) {
            "application/stream+json" => self.consume(response, EXPORT_PATH, Self::take_lines).await,
            other => Err(self.unexpected(EXPORT_PATH, other)),
        }
    }

    /// Asks Narthex which series it has at any resolution.
    async fn list_series(&mut self) -> Result<(), Failure> {
        let range = self.spool.range;
        let [start, end] = [range.min, range.max].map(|at| format!("{:.3}", at as f64 / 1000.0));
        let mut form = vec![
            ("start", &*start),
            ("end", &end),
            ("dedup", "false"),
            ("partial_response", "false"),
        ];
        form.extend(self.selection.texts.iter().map(|text| ("match[]", text.as_str())));
        let response = self.endpoint.post(SERIES_PATH, |request| request.form(&form)).await?;
        self.consume(response, SERIES_PATH, Self::take_label_sets).await
    }

    fn unexpected(&self, path: &str, media_type: &str) -> Failure {
        let url = self.endpoint.shown(path);
        Kind::Fatal.of(anyhow!("{url} answered with {media_type:?} instead of samples"))
    }

    /// Passes the body to `take` as it arrives. `take` consumes the complete items, and is told when the body has
    /// ended.
    async fn consume(
        &mut self,
        mut response: Response,
        path: &str,
        take: fn(&mut Self, &mut &[u8], bool) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (mut buffer, url) = (Vec::new(), self.endpoint.shown(path));
        let read = async {
            loop {
                let piece = self.endpoint.waiting(path, response.chunk()).await;
                let piece = piece.map_err(|error| Kind::Temporary.of(error.without_url()))?;
                buffer.extend_from_slice(piece.as_deref().unwrap_or_default());
                let mut rest = &buffer[..];
                take(self, &mut rest, piece.is_none())?;
                // A server that fails during its response may append the error as text.
                if piece.is_none() && !rest.is_empty() {
                    let end = String::from_utf8_lossy(&rest[rest.len().saturating_sub(200)..]);
                    return Err(Kind::Temporary.of(anyhow!("it is incomplete, and ends with {end:?}")));
                } else if piece.is_none() {
                    return Ok(());
                } else if rest.len() > MESSAGE_BYTES_MAX {
                    return Err(too_large());
                }
                buffer.drain(..buffer.len() - rest.len());
                // Yield, because the other side's requests share this task and would starve while the source keeps
                // sending.
                tokio::task::yield_now().await;
            }
        };
        (read.await).map_err(|failure| failure.kind.of(failure.error.context(format!("the response of {url}"))))
    }

    fn take_frames(&mut self, rest: &mut &[u8], _: bool) -> Result<(), Failure> {
        loop {
            match read_frame(rest, MESSAGE_BYTES_MAX) {
                Ok(Some(frame)) => self.add(&parse_labels(frame.labels)?, frame.chunks)?,
                Ok(None) | Err(FrameError::Truncated) => return Ok(()),
                Err(error) => return Err(Kind::Temporary.of(error)),
            }
        }
    }

    fn take_samples(&mut self, rest: &mut &[u8], has_ended: bool) -> Result<(), Failure> {
        if !has_ended {
            return Ok(());
        }
        let (mut decompressor, body) = (Decompressor::default(), std::mem::take(rest));
        if Decompressor::declared_len(Encoding::Snappy, body) > Some(MESSAGE_BYTES_MAX as u64) {
            return Err(too_large());
        }
        let body = decompressor.decompress(Encoding::Snappy, body, MESSAGE_BYTES_MAX);
        let body = body.map_err(|error: CompressionError| Kind::Temporary.of(error))?;
        for series in (decode_samples(body).map_err(|error| Kind::Fatal.of(error))?.into_iter()).flatten() {
            let mut samples = SampleBuffer::default();
            (samples.timestamps, samples.values) = series.floats.into_iter().unzip();
            samples.histograms = series.histograms;
            self.add(&parse_labels(series.labels)?, encode_samples(&samples))?;
        }
        Ok(())
    }

    fn take_lines(&mut self, rest: &mut &[u8], _: bool) -> Result<(), Failure> {
        while let Some(end) = memchr::memchr(b'\n', rest) {
            let line = &rest[..end];
            *rest = &rest[end + 1..];
            let (labels, floats, surplus) = match json_lines::decode(line) {
                Ok(Some(series)) => series,
                Ok(None) => continue,
                Err(_) if line.starts_with(b"{\"metric\"") && line.ends_with(b"]}") => {
                    let start = line[..line.len().min(200)].escape_ascii();
                    self.spool
                        .unreadable
                        .get_or_insert_with(|| start.to_string().replace("\\\"", "\""));
                    continue;
                }
                Err(error) => return Err(Kind::Temporary.of(error)),
            };
            let (mut samples, range) = (SampleBuffer::default(), self.spool.range);
            let floats = &floats[..floats.partition_point(|sample| sample.at <= range.max)];
            let wanted = &floats[floats.partition_point(|sample| sample.at < range.min)..];
            samples.timestamps.extend(wanted.iter().map(|sample| sample.at));
            samples.values.extend(wanted.iter().map(|sample| sample.value));
            self.spool.surplus += surplus;
            self.add(&labels, encode_samples(&samples))?;
        }
        Ok(())
    }

    /// Reads the list in a response of the series API, one series at a time.
    fn take_label_sets(&mut self, rest: &mut &[u8], has_ended: bool) -> Result<(), Failure> {
        *rest = rest.strip_prefix(br#"{"status":"success","data":["#).unwrap_or(rest);
        loop {
            *rest = rest.strip_prefix(b",").unwrap_or(rest);
            if rest.starts_with(b"]") {
                *rest = if has_ended { &[] } else { rest };
                return Ok(());
            }
            let mut sets = serde_json::Deserializer::from_slice(rest).into_iter::<BTreeMap<String, String>>();
            match sets.next() {
                Some(Ok(pairs)) => {
                    let hash = self.shown(&parse_labels(pairs.into_iter().collect())?).stable_hash();
                    self.spool.downsampled_series.insert(hash);
                    *rest = &rest[sets.byte_offset()..];
                }
                Some(Err(error)) if !error.is_eof() => return Err(Kind::Temporary.of(error)),
                _ => return Ok(()),
            }
        }
    }

    fn shown(&self, labels: &Labels) -> Labels {
        labels.without(|name| self.selection.ignored_labels.iter().any(|ignored| ignored == name))
    }

    fn add(&mut self, labels: &Labels, mut chunks: Vec<Chunk>) -> Result<(), Failure> {
        let range = self.spool.range;
        chunks.retain(|chunk| range.overlaps(TimeRange::new(chunk.min_time, chunk.max_time)));
        let matches = |matcher: &Matcher| matcher.matches(labels.get(&matcher.name).unwrap_or_default());
        if chunks.is_empty() || !self.filter.iter().all(matches) {
            return Ok(());
        }
        let is_full = self.spool.bytes > WINDOW_BYTES_MAX || self.spool.pieces() > WINDOW_SERIES_MAX;
        if self.extent == Extent::Nothing || (is_full && range.max - range.min >= WINDOW_MS_MIN) {
            return Err(too_large());
        }
        let labels = self.shown(labels);
        self.spool.add(&labels, &chunks).map_err(|error| Kind::Fatal.of(error))
    }
}

fn media_type(response: &Response) -> &str {
    let header = response.headers().get(CONTENT_TYPE);
    let text = header.and_then(|value| value.to_str().ok()).unwrap_or_default();
    text.split(';').next().unwrap_or_default().trim()
}

fn parse_labels(pairs: Vec<(String, String)>) -> Result<Labels, Failure> {
    Labels::new(pairs).map_err(|error| Kind::Fatal.of(error))
}

fn too_large() -> Failure {
    Kind::TooLarge.of(anyhow!(
        "it is too large; copy a part of the series at a time with --match"
    ))
}
