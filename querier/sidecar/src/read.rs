//! Streams series from Prometheus's remote read endpoint. Chunks pass through without being decoded.

use crate::api::Prometheus;
use futures::future::BoxFuture;
use model::{
    error::Warning,
    label::Labels,
    matcher::Matcher,
    select::{SelectError, Series, SeriesSet},
    time::TimeRange,
};
use proto::remote_read::{FrameError, FramedSeries, ReadRequest, read_frame};
use reqwest::{Response, header::CONTENT_TYPE};
use std::sync::Arc;
use storage::chunk::ChunkSamples;

/// Size limit of a frame; Prometheus cuts them at 1 MiB by default.
const FRAME_BYTES_MAX: usize = 64 << 20;

/// Starts a read. Prometheus adds its `external` labels after sorting, so they are removed again to keep the order.
pub(crate) async fn open(
    prometheus: Arc<Prometheus>,
    external: Labels,
    matchers: &[Matcher],
    range: TimeRange,
) -> Result<Box<dyn SeriesSet>, SelectError> {
    let body = proto::compression::snappy(&ReadRequest::streamed(matchers, range).encode());
    let response = prometheus.post("/api/v1/read", |request| {
        let request = request
            .header(CONTENT_TYPE, "application/x-protobuf")
            .header("Content-Encoding", "snappy");
        request.header("X-Prometheus-Remote-Read-Version", "0.1.0").body(body)
    });
    let response = response.await?;
    let kind = response.headers().get(CONTENT_TYPE);
    // A response without series has no body, and so may have no `Content-Type`.
    if kind.is_some_and(|kind| !kind.as_bytes().starts_with(b"application/x-streamed-protobuf")) {
        return Err(prometheus.error("the remote read response is not streamed; Prometheus 2.13 or later is required"));
    }
    Ok(Box::new(ReadSet {
        frames: Frames {
            external,
            origin: format!("Prometheus at {}", prometheus.url()).into(),
            buffer: Vec::new(),
            pending: None,
        },
        response: Some(response),
        prometheus,
    }))
}

/// Turns the bytes of a response into series.
struct Frames {
    external: Labels,
    origin: Arc<str>,
    /// The bytes received so far of a frame that is still incomplete.
    buffer: Vec<u8>,
    /// The last series, which the next frame may continue.
    pending: Option<FramedSeries>,
}

impl Frames {
    /// Appends `bytes` of the response, and returns the series that are now complete. Pass `None` at the end of the
    /// response.
    fn push(&mut self, bytes: Option<&[u8]>) -> anyhow::Result<Vec<Series>> {
        self.buffer.extend_from_slice(bytes.unwrap_or_default());
        let (mut rest, mut complete) = (&self.buffer[..], Vec::new());
        loop {
            match (read_frame(&mut rest, FRAME_BYTES_MAX), &mut self.pending) {
                (Ok(Some(next)), Some(last)) if last.labels == next.labels => last.chunks.extend(next.chunks),
                (Ok(Some(next)), pending) => complete.extend(pending.replace(next)),
                (Ok(None), _) => break,
                (Err(FrameError::Truncated), _) if bytes.is_some() => break,
                (Err(error), _) => return Err(error.into()),
            }
        }
        self.buffer.drain(..self.buffer.len() - rest.len());
        complete.extend(self.pending.take_if(|_| bytes.is_none()));
        let series = |framed: FramedSeries| {
            let own = framed
                .labels
                .iter()
                .filter(|(name, value)| self.external.get(name) != Some(value));
            Ok(Series {
                labels: Labels::new(own.map(|(name, value)| (name, value)))?,
                samples: Box::new(ChunkSamples::new(framed.chunks, self.origin.clone())),
            })
        };
        complete.into_iter().map(series).collect()
    }
}

struct ReadSet {
    prometheus: Arc<Prometheus>,
    /// The response body; `None` after the end or an error.
    response: Option<Response>,
    frames: Frames,
}

impl ReadSet {
    async fn next_batch(&mut self) -> Result<Option<Vec<Series>>, String> {
        while let Some(mut response) = self.response.take() {
            let bytes = response.chunk().await.map_err(rules::client::describe)?;
            let batch = self
                .frames
                .push(bytes.as_deref())
                .map_err(|error| format!("remote read: {error}"))?;
            self.response = bytes.map(|_| response);
            if !batch.is_empty() {
                return Ok(Some(batch));
            }
        }
        Ok(None)
    }
}

impl SeriesSet for ReadSet {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async move {
            let prometheus = self.prometheus.clone();
            let batch = async { self.next_batch().await.map_err(|error| prometheus.error(error)) };
            prometheus.unless_hanging(batch).await.transpose()
        })
    }

    fn warnings(&self) -> Vec<Warning> {
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::select::Chunk;

    fn read(body: &[u8], step: usize) -> anyhow::Result<Vec<(String, usize)>> {
        let external = Labels::empty().with("site", "eu");
        let mut frames = Frames {
            external,
            origin: "test".into(),
            buffer: Vec::new(),
            pending: None,
        };
        let mut all = Vec::new();
        for bytes in body.chunks(step).map(Some).chain([None]) {
            all.extend(frames.push(bytes)?);
        }
        all.iter()
            .map(|series| Ok((series.labels.to_string(), series.samples.chunks()?.len())))
            .collect()
    }

    #[test]
    fn frames_are_reassembled_from_any_split_and_a_broken_body_is_an_error() {
        let mut body = Vec::new();
        for (at, site) in [(0, "eu"), (1, "eu"), (2, "us")] {
            let chunk = Chunk {
                min_time: at,
                max_time: at,
                encoding: 1,
                data: vec![0; 200].into(),
            };
            proto::remote_read::encode_frame(&mut body, 0, &Labels::empty().with("site", site), &[chunk]);
        }
        for step in 1..=body.len() {
            assert_eq!(
                read(&body, step).unwrap(),
                [("{}".to_owned(), 2), ("{site=\"us\"}".to_owned(), 1)]
            );
        }
        assert!(read(&body[..body.len() - 1], 7).is_err());
        // Prometheus appends the text of a late error to a successful response.
        body.extend(b"context canceled\n");
        assert!(read(&body, 7).is_err());
    }
}
