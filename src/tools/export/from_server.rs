//! Reads the selection from a server by remote read.
//!
//! A server limits the size and duration of a response. The time range is therefore requested in parts, newest first,
//! whose length adapts to the data. They are spooled, so that a failed part can be repeated and a slow output does not
//! delay the response.

use super::{
    progress,
    selection::{Selected, Selection, report_omitted},
    spool::Spool,
};
use crate::tools::server::{Credentials, shown};
use anyhow::{Context, anyhow, ensure};
use indicatif::ProgressBar;
use model::{
    env::Env,
    error::ErrorKind,
    matcher::Matcher,
    tenant::TENANT_HEADERS,
    time::{Moment, TimeRange},
};
use proto::remote_read::ReadRequest;
use querier::{http::received_error, raw_only};
use reqwest::{
    Client, RequestBuilder,
    header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderMap},
};
use std::{path::Path, time::Duration};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10 * 60);
const FIRST_PART_MS: i64 = 24 * 3_600_000;

/// A part of at most this length is not divided when it fails.
const PART_MS_MIN: i64 = 10 * 60_000;

/// The factor by which parts grow and shrink.
const FACTOR: i64 = 4;

/// Parts grow while they take less than this.
const FAST: Duration = Duration::from_secs(10);

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The result of a request that does not end the export.
enum Attempt {
    Complete,
    /// A shorter time range may succeed.
    Failed(anyhow::Error),
}

pub(super) struct Server {
    client: Client,
    url: String,
    deduplicates: bool,
    /// Whether all responses have confirmed the check for downsampled data.
    checks_raw: bool,
    /// The times that responses have left out, because only downsampled data is left.
    omitted: Vec<TimeRange>,
    bar: ProgressBar,
}

impl Server {
    pub(super) fn new(url: &str, credentials: &Credentials, deduplicates: bool) -> anyhow::Result<Self> {
        Ok(Self {
            client: credentials.client(url, REQUEST_TIMEOUT)?,
            url: format!("{url}/api/v1/read"),
            deduplicates,
            checks_raw: true,
            omitted: Vec::new(),
            bar: progress::counter("downloading {bytes}, {bytes_per_sec}, at {msg}"),
        })
    }

    /// Downloads the selection into a temporary file in `dir`.
    pub(super) async fn select(mut self, env: &Env, selection: &Selection, dir: &Path) -> anyhow::Result<Selected> {
        let mut spool = Spool::create(env, dir)?;
        for matchers in &selection.selectors {
            let (mut rest, mut length, mut has_failed) = (selection.range, FIRST_PART_MS, false);
            while !rest.is_empty() {
                // There are rarely samples before 1970, so one part covers all of that time.
                let start = if rest.max < 0 && !has_failed {
                    rest.min
                } else {
                    rest.max.saturating_sub(length - 1)
                };
                let part = TimeRange::new(start.max(rest.min), rest.max);
                self.bar.set_message(Moment(part.max).to_string());
                let (request, started) = (self.request(selection, matchers, part), env.clock.monotonic());
                match self.download(request, &mut spool).await? {
                    Attempt::Complete => {
                        let is_fast = env.clock.monotonic().saturating_sub(started) < FAST;
                        if !std::mem::take(&mut has_failed) && is_fast {
                            length = length.saturating_mul(FACTOR);
                        }
                        spool.keep(part)?;
                        rest.max = part.min - 1;
                    }
                    Attempt::Failed(error) if part.max - part.min < PART_MS_MIN => {
                        return Err(error.context(format!("read {} to {}", Moment(part.min), Moment(part.max))));
                    }
                    Attempt::Failed(_) => {
                        spool.discard();
                        (length, has_failed) = ((part.max - part.min) / FACTOR, true);
                        env.clock.sleep(RETRY_DELAY).await;
                    }
                }
            }
        }
        self.bar.finish_and_clear();
        if selection.requires_raw && !self.checks_raw {
            tracing::warn!("this server does not report times that have only downsampled data; the export omits them");
        }
        report_omitted(&self.omitted);
        Ok(spool.finish())
    }

    fn request(&self, selection: &Selection, matchers: &[Matcher], range: TimeRange) -> RequestBuilder {
        let message = ReadRequest::streamed(matchers, range);
        let request = self
            .client
            .post(&self.url)
            .query(&[
                ("partial_response", false),
                ("dedup", self.deduplicates),
                (raw_only::PARAMETER, selection.requires_raw),
            ])
            .header(CONTENT_TYPE, "application/x-protobuf")
            .header(CONTENT_ENCODING, "snappy")
            .body(proto::compression::snappy(&message.encode()));
        let request = match selection.requires_raw {
            true => request,
            false => request.header(raw_only::OMITTED_HEADER, "report"),
        };
        match &selection.tenant {
            Some(tenant) => request.header(TENANT_HEADERS[0], tenant.as_str()),
            None => request,
        }
    }

    async fn download(&mut self, request: RequestBuilder, spool: &mut Spool) -> anyhow::Result<Attempt> {
        let url = shown(&self.url);
        let broken = |error: reqwest::Error| {
            let context = format!("the response of {url} is incomplete; the server's log may have the cause");
            Attempt::Failed(anyhow!(error.without_url()).context(context))
        };
        let mut response = match request.send().await {
            Err(error) if !error.is_connect() => return Ok(broken(error)),
            sent => sent
                .map_err(reqwest::Error::without_url)
                .with_context(|| format!("request {url}"))?,
        };
        let status = response.status();
        if !status.is_success() {
            let headers = response.headers().clone();
            let fault = received_error(&headers, &response.bytes().await.unwrap_or_default());
            // Dividing an unbounded time range to fit the tenant's range limit would never end.
            let is_final = matches!(fault.kind, ErrorKind::OnlyDownsampled | ErrorKind::RangeLimit);
            let error = fault.context(format_args!("{url} answered {status}")).into();
            return match status.as_u16() {
                422 | 500.. if !is_final => Ok(Attempt::Failed(error)),
                _ => Err(error),
            };
        }
        let kind = response.headers().get(CONTENT_TYPE);
        ensure!(
            kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/x-streamed-protobuf")),
            "{url} did not answer with a streamed remote read response"
        );
        self.checks_raw &= response.headers().contains_key(raw_only::HEADER);
        self.omitted.extend(omitted_spans(response.headers()));
        loop {
            match response.chunk().await {
                Ok(Some(bytes)) => {
                    spool.append(&bytes)?;
                    self.bar.inc(bytes.len() as u64);
                }
                Ok(None) => return Ok(Attempt::Complete),
                Err(error) => return Ok(broken(error)),
            }
        }
    }
}

/// Returns the times that a response to a remote read has left out, because only downsampled data is left of them.
pub(in crate::tools) fn omitted_spans(headers: &HeaderMap) -> impl Iterator<Item = TimeRange> {
    headers.get_all(raw_only::OMITTED_HEADER).iter().filter_map(|value| {
        let (min, max) = value.to_str().ok()?.split_once(',')?;
        Some(TimeRange::new(min.parse().ok()?, max.parse().ok()?))
    })
}
