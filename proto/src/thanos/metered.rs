//! Charges the bytes of gRPC bodies to a read as they arrive, before they are decoded.

use super::convert::status_of;
use axum::body::{Body, HttpBody};
use bytes::Bytes;
use futures::StreamExt as _;
use http_body_util::{BodyStream, StreamBody};
use model::quota::Refusal;

/// Wraps `body` to call `charge` with the length of each frame. A refusal fails the body with `RESOURCE_EXHAUSTED`.
pub(super) fn metered<B>(body: B, mut charge: impl FnMut(usize) -> Result<(), Refusal> + Send + 'static) -> Body
where
    B: HttpBody<Data = Bytes, Error: Into<axum::BoxError>> + Send + 'static,
{
    let frames = BodyStream::new(body).map(move |frame| {
        let frame = frame.map_err(Into::into)?;
        let charged = charge(frame.data_ref().map_or(0, Bytes::len));
        charged.map_err(|refusal| status_of(&refusal.into()))?;
        Ok::<_, axum::BoxError>(frame)
    });
    Body::new(StreamBody::new(frames))
}
