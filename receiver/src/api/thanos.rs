//! Accepts writes that a Thanos router forwards.
//!
//! Already replicated series are stored on this node only; others go through the ring. Each tenant in a message becomes
//! one write. Permanent rejections are reported as a conflict and temporary ones as unavailable, as Thanos expects.

use super::refusals::THANOS_AGENT;
use crate::write::{Receiver, WriteRequest};
use futures::future::join_all;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use model::tenant::TENANT_HEADERS;
use proto::grpc::thanos_write::{RemoteWrite, WriteHandler, WriteRefusal};
use std::sync::Arc;

/// Returns a write handler that sends already replicated writes to `local` and all others to `ring`.
pub fn write_handler(ring: Arc<Receiver>, local: Arc<Receiver>) -> WriteHandler {
    Arc::new(move |write| {
        let receiver = if write.replica == 0 { &ring } else { &local };
        let receiver = Arc::clone(receiver);
        Box::pin(async move { handle_write(&receiver, write).await })
    })
}

async fn handle_write(receiver: &Receiver, write: RemoteWrite) -> Result<(), WriteRefusal> {
    let refuse = |text: String| {
        receiver.refusals().record_from_thanos(&text);
        WriteRefusal::Invalid(text)
    };
    if write.replica < 0 {
        return Err(refuse(format!("invalid replica number {}", write.replica)));
    }
    let mut requests = Vec::with_capacity(write.parts.len());
    for (tenant, body) in write.parts {
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("identity"));
        headers.insert(header::USER_AGENT, THANOS_AGENT);
        if !tenant.is_empty() {
            let value = HeaderValue::from_str(&tenant);
            let value = value.map_err(|_| refuse(format!("invalid tenant {tenant:?}")))?;
            headers.insert(TENANT_HEADERS[0], value);
        }
        requests.push(WriteRequest {
            headers,
            body: body.into(),
            ..WriteRequest::default()
        });
    }
    let responses = join_all(requests.into_iter().map(|request| receiver.write(request))).await;
    let mut conflict = None;
    let mut invalid = None;
    for response in responses {
        let text = response.body.trim_end().to_owned();
        match response.status {
            StatusCode::NO_CONTENT => {}
            StatusCode::SERVICE_UNAVAILABLE => return Err(WriteRefusal::Unavailable(text)),
            _ if response.is_partial => conflict = Some(WriteRefusal::Conflict(text)),
            _ => invalid = Some(WriteRefusal::Invalid(text)),
        }
    }
    invalid.or(conflict).map_or(Ok(()), Err)
}
