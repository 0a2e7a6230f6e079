//! Middleware that charges each StoreAPI call to the memory quota for reads, until its response has been sent.

use super::{
    super::{RULE_KEY, convert, message as wire, metered::metered},
    StoreService,
    frames::panicked,
};
use axum::{
    body::{Body, HttpBody as _},
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use bytes::Bytes;
use futures::stream;
use http_body_util::{BodyExt as _, StreamBody};
use model::{
    env::Env,
    matcher::{Matcher, compiles_quickly},
    quota::{self, Hold, Lease, Quota},
};
use std::sync::Arc;
use tonic::{Status, metadata::MetadataMap};
use tracing_mutex::parkinglot::Mutex;

/// Memory charged per byte of a request. It is high because an empty matcher takes only two bytes on the wire.
const DECODED_BYTES_PER_BYTE: usize = 32;

/// Maximum bytes charged for a streamed response's buffers between its source and the socket.
const BUFFERED_BYTES_MAX: usize = 512 << 10;

impl StoreService {
    /// Charges calls to `quota`, and compiles their large regular expressions on the blocking threads of `env`.
    pub fn with_quota(mut self, quota: Arc<Quota>, env: Env) -> Self {
        self.memory = Some((quota, env));
        self
    }

    /// Runs `parse` inline if `is_quick`, and otherwise on a blocking thread.
    pub(super) async fn parse<T: Send + 'static>(
        &self,
        is_quick: bool,
        parse: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        match self.memory.as_ref().filter(|_| !is_quick) {
            Some((_, env)) => quota::offload(&*env.spawn, "parse", parse).await.ok_or_else(panicked)?,
            None => parse(),
        }
    }

    pub(super) async fn compile(&self, matchers: &[wire::LabelMatcher]) -> Result<Vec<Matcher>, Status> {
        let patterns: String = matchers.iter().map(|matcher| &*matcher.value).collect();
        let matchers = matchers.to_vec();
        let compile = move || convert::matchers_from_wire(&matchers);
        self.parse(compiles_quickly(&patterns), compile).await
    }
}

/// A response frame that keeps its request's memory lease alive while the connection buffers the frame.
struct Sent {
    bytes: Bytes,
    _lease: Arc<Lease>,
}

impl AsRef<[u8]> for Sent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Runs a call and its response body in the scope of a lease.
pub(super) async fn lease(State(service): State<StoreService>, request: Request, next: Next) -> Response {
    let caller = service.caller(&MetadataMap::from_headers(request.headers().clone()));
    let (Some((quota, _)), Ok(caller)) = (&service.memory, caller) else {
        return next.run(request).await;
    };
    let lease = quota.lease(&caller.tenant);
    if request.headers().contains_key(RULE_KEY) {
        lease.mark_for_rule();
    }
    // Keep the bytes of a request charged only until the next response frame, because a session sends many requests in
    // one call.
    let received = Arc::new(Mutex::new(Hold::on(&lease)));
    let receiving = received.clone();
    let charge = move |bytes| receiving.lock().grow(bytes * DECODED_BYTES_PER_BYTE);
    let response = (lease.clone())
        .scope(next.run(request.map(|body| metered(body, charge))))
        .await;
    if response.body().is_end_stream() {
        return response;
    }
    response.map(|body| {
        let state = (body, Hold::on(&lease), lease, received);
        let frames = stream::unfold(state, |(mut body, mut buffered, lease, received)| async move {
            let frame = lease.clone().scope(body.frame()).await?.map(|frame| {
                frame.map_data(|bytes| {
                    // Ignore a refused memory charge: these bytes are already allocated, and the source's next charge
                    // will fail instead.
                    let _ = buffered.set(BUFFERED_BYTES_MAX.min(buffered.bytes() + bytes.len()));
                    let _lease = lease.clone();
                    Bytes::from_owner(Sent { bytes, _lease })
                })
            });
            received.lock().shrink(usize::MAX);
            Some((frame, (body, buffered, lease, received)))
        });
        Body::new(StreamBody::new(futures::StreamExt::fuse(frames)))
    })
}
