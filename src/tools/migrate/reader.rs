//! Reads the raw samples of a time range from either side, by remote read or from VictoriaMetrics's export.

use super::{
    endpoint::{Endpoint, Failure, Kind, protobuf},
    json_lines,
    spool::Spool,
};
use crate::tools::export::omitted_spans;
use anyhow::{Result, anyhow, bail};
use model::{
    label::Labels,
    matcher::Matcher,
    sample::SampleBuffer,
    select::Chunk,
    time::{Moment, TimeRange, Timestamp},
};
use proto::{
    compression::{CompressionError, Decompressor, Encoding, snappy},
    remote_read::{FrameError, ReadRequest, ResponseType, SAMPLES_MEDIA_TYPE, decode_samples, read_frame},
};
use querier::raw_only;
use reqwest::{Response, header::CONTENT_TYPE};
use storage::chunk::encode_samples;

const READ_PATH: &str = "/api/v1/read";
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
    RemoteRead,
    /// VictoriaMetrics's export.
    Export,
}

impl Api {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::RemoteRead => "by remote read",
            Self::Export => "VictoriaMetrics's export",
        }
    }
}

/// How much of a time range is wanted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Extent {
    All,
    /// The first sample fails the read as [`Kind::TooLarge`].
    Nothing,
}

pub(super) struct Reader<'a> {
    pub(super) endpoint: Endpoint<'a>,
    pub(super) api: Api,
    selectors: Vec<Vec<Matcher>>,
    /// The selectors as given, for [`Api::Export`].
    texts: &'a [String],
    /// The labels that are removed from each series.
    pub(super) ignored_labels: Vec<String>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(endpoint: Endpoint<'a>, selectors: Vec<Vec<Matcher>>) -> Self {
        Self {
            endpoint,
            api: Api::RemoteRead,
            selectors,
            texts: &[],
            ignored_labels: Vec::new(),
        }
    }

    /// Finds out which API the server has.
    pub(super) async fn detect(
        endpoint: Endpoint<'a>,
        selectors: Vec<Vec<Matcher>>,
        texts: &'a [String],
    ) -> Result<Self> {
        let mut reader = Self::new(endpoint, selectors);
        let first = match reader.check().await {
            Ok(()) => return Ok(reader),
            Err(failure) if failure.kind == Kind::Temporary => return Err(failure.error),
            Err(failure) => failure.error,
        };
        (reader.api, reader.texts) = (Api::Export, texts);
        match reader.check().await {
            Ok(()) => Ok(reader),
            Err(second) => bail!("cannot read the source: {first:#}; and {:#}", second.error),
        }
    }

    /// Makes one small request, so that a wrong address or credential shows at once.
    pub(super) async fn check(&self) -> Result<(), Failure> {
        let now = self.endpoint.env.clock.now();
        self.has_samples(TimeRange::new(now - 1, now)).await.map(drop)
    }

    async fn has_samples(&self, range: TimeRange) -> Result<bool, Failure> {
        match self.download(range, Extent::Nothing).await {
            Err(failure) if failure.kind == Kind::TooLarge => Ok(true),
            outcome => outcome.map(|_| false),
        }
    }

    /// Finds the time of the oldest raw sample up to `end`, by bisection.
    pub(super) async fn oldest(&self, end: Timestamp) -> Result<Option<Timestamp>> {
        let (mut low, mut high) = (0, end + 1);
        while low < high {
            let range = TimeRange::new(low, low + (high - low) / 2);
            match self.endpoint.retrying(async || self.has_samples(range).await).await? {
                true => high = range.max,
                false => low = range.max + 1,
            }
        }
        let before = TimeRange::new((low - DAY_MS).max(0), (low - 1).max(0));
        if !(self
            .endpoint
            .retrying(async || self.read(before).await)
            .await?
            .downsampled)
            .is_empty()
        {
            tracing::warn!(
                "before {}, the source has only downsampled data; `tools bucket replicate` copies that",
                Moment(low)
            );
        }
        Ok((low <= end).then_some(low))
    }

    pub(super) async fn read(&self, range: TimeRange) -> Result<Spool, Failure> {
        self.download(range, Extent::All).await
    }

    async fn download(&self, range: TimeRange, extent: Extent) -> Result<Spool, Failure> {
        let spool = Spool::create(self.endpoint.env, range).map_err(|error| Kind::Fatal.of(error))?;
        let mut download = Download {
            reader: self,
            spool,
            extent,
        };
        match self.api {
            Api::Export => download.export().await?,
            Api::RemoteRead => {
                for matchers in &self.selectors {
                    download.remote_read(matchers).await?;
                }
            }
        }
        download.spool.finish().map_err(|error| Kind::Fatal.of(error))?;
        Ok(download.spool)
    }
}

struct Download<'a> {
    reader: &'a Reader<'a>,
    spool: Spool,
    extent: Extent,
}

impl Download<'_> {
    async fn remote_read(&mut self, matchers: &[Matcher]) -> Result<(), Failure> {
        let mut message = ReadRequest::streamed(matchers, self.spool.range);
        // Cortex cannot stream.
        message.accepted.push(ResponseType::Samples.number());
        let response = self.reader.endpoint.post(READ_PATH, |request| {
            let request = protobuf(request, SAMPLES_MEDIA_TYPE, snappy(&message.encode()).into())
                .header("x-prometheus-remote-read-version", "0.1.0")
                .query(&[("partial_response", false), ("dedup", false)]);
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
        form.extend(self.reader.texts.iter().map(|text| ("match[]", text.as_str())));
        let response = self.reader.endpoint.post(EXPORT_PATH, |request| request.form(&form));
        let response = response.await?;
        match media_type(&response) {
            "application/stream+json" => self.consume(response, EXPORT_PATH, Self::take_lines).await,
            other => Err(self.unexpected(EXPORT_PATH, other)),
        }
    }

    fn unexpected(&self, path: &str, media_type: &str) -> Failure {
        let url = self.reader.endpoint.shown(path);
        Kind::Fatal.of(anyhow!("{url} answered with {media_type:?} instead of samples"))
    }

    /// Passes the body to `take` as it arrives. That removes what is complete, and learns when the body has ended.
    async fn consume(
        &mut self,
        mut response: Response,
        path: &str,
        take: fn(&mut Self, &mut &[u8], bool) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (mut buffer, url) = (Vec::new(), self.reader.endpoint.shown(path));
        let read = async {
            loop {
                let piece = (response.chunk().await).map_err(|error| Kind::Temporary.of(error.without_url()))?;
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
            let line = json_lines::decode(&rest[..end]).map_err(|error| Kind::Temporary.of(error))?;
            *rest = &rest[end + 1..];
            let Some((labels, floats, surplus)) = line else {
                continue;
            };
            let mut samples = SampleBuffer::default();
            let wanted = floats.iter().filter(|sample| self.spool.range.contains(sample.at));
            wanted.for_each(|sample| samples.push_float(sample.at, sample.value));
            self.spool.surplus += surplus;
            self.add(&labels, encode_samples(&samples))?;
        }
        Ok(())
    }

    fn add(&mut self, labels: &Labels, mut chunks: Vec<Chunk>) -> Result<(), Failure> {
        let range = self.spool.range;
        chunks.retain(|chunk| range.overlaps(TimeRange::new(chunk.min_time, chunk.max_time)));
        if chunks.is_empty() {
            return Ok(());
        }
        let is_full = self.spool.bytes > WINDOW_BYTES_MAX || self.spool.pieces() > WINDOW_SERIES_MAX;
        if self.extent == Extent::Nothing || (is_full && range.max - range.min >= WINDOW_MS_MIN) {
            return Err(too_large());
        }
        let labels = labels.without(|name| self.reader.ignored_labels.iter().any(|ignored| ignored == name));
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
