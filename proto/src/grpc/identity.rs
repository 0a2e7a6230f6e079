//! Checks that each response comes from the process that the caller expects at an address.
//!
//! Another process may take over an address. A ring member therefore sends its identity with every response, and the
//! caller's [`Verifier`] compares it with the ring. A rejected response becomes `UNAVAILABLE` before its body is read.

use super::{causes, describe_status, link::Link, release};
use futures::future::{BoxFuture, poll_fn};
use http::{HeaderValue, header::CONTENT_TYPE};
use std::{
    fmt,
    sync::Arc,
    task::{Context, Poll},
};
use tonic::{Code, Status, body::Body, codegen::Service, transport::Channel};

/// The response header in which a process identifies itself.
pub const IDENTITY_KEY: &str = "narthex-identity";

/// The path for pings. No process implements it, so the normal response is `UNIMPLEMENTED`; a ring member that cannot
/// serve reads responds with `UNAVAILABLE`.
pub const PING_PATH: &str = "/narthex.v1.Reads/Ping";

/// The result of checking which process sent a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Check {
    /// The response comes from the expected process.
    Accept,
    /// The response comes from another process; holds the reason.
    Reject(String),
}

/// Checks that a response comes from the process expected at its address.
pub trait Verifier: fmt::Debug + Send + Sync {
    /// Checks a response from `address` by the value of its [`IDENTITY_KEY`] header.
    fn verify(&self, address: &str, identity: Option<&[u8]>) -> Check;
}

/// A gRPC channel that checks the sender of each response: its [`release`], and with a verifier its identity.
#[derive(Debug, Clone)]
pub(crate) struct Verified {
    link: Arc<Link>,
    /// The channel that is being prepared for the next call.
    next: Option<Channel>,
    /// Whether calls may use the [standing connection](super::link).
    pub(crate) is_periodic: bool,
    expected: Option<(Arc<str>, Arc<dyn Verifier>)>,
}

impl Verified {
    pub(crate) fn new(link: Link) -> Self {
        Self {
            link: Arc::new(link),
            next: None,
            is_periodic: false,
            expected: None,
        }
    }

    pub(crate) fn by(self, address: &str, verifier: Arc<dyn Verifier>) -> Self {
        let expected = Some((address.into(), verifier));
        Self { expected, ..self }
    }

    /// Pings the peer. The outer error means that no response came. The inner error means that the peer is not the
    /// expected process or cannot serve reads.
    pub(crate) async fn ping(mut self) -> Result<Result<(), String>, String> {
        let mut request = http::Request::new(Body::empty());
        *request.method_mut() = http::Method::POST;
        *request.uri_mut() = http::Uri::from_static(PING_PATH);
        *request.version_mut() = http::Version::HTTP_2;
        let headers = request.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert("te", HeaderValue::from_static("trailers"));
        let ready = poll_fn(|context| self.poll_ready(context)).await;
        ready.map_err(|error| causes(&error))?;
        let response = self.call(request).await.map_err(|error| causes(&error))?;
        let refusal = Status::from_header_map(response.headers()).filter(|status| status.code() == Code::Unavailable);
        Ok(refusal.map_or(Ok(()), |status| Err(describe_status(&status))))
    }
}

impl Service<http::Request<Body>> for Verified {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        let next = self.next.get_or_insert_with(|| self.link.channel(self.is_periodic));
        next.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let mut channel = self.next.take().expect("a service is called only when it is ready");
        let response = channel.call(request);
        let (link, expected) = (self.link.clone(), self.expected.clone());
        Box::pin(async move {
            let response = response.await?;
            let headers = response.headers();
            let identity = headers.get(IDENTITY_KEY).map(HeaderValue::as_bytes);
            let check = expected.map_or(Check::Accept, |(address, verifier)| verifier.verify(&address, identity));
            // Thanos is not asked for its release. The first releases send no identity, so they are rejected.
            let may_be_old = !release::is_marked(headers)
                && (check != Check::Accept || headers.keys().any(|name| name.as_str().starts_with("narthex-")));
            if may_be_old && let Err(error) = link.check_release(channel).await {
                return Ok(unavailable(&error.to_string()));
            }
            Ok(match check {
                Check::Accept => response,
                Check::Reject(reason) => unavailable(&reason),
            })
        })
    }
}

/// Builds a gRPC `UNAVAILABLE` response with `reason` as its message.
pub fn unavailable<B: Default>(reason: &str) -> http::Response<B> {
    Status::unavailable(reason).into_http()
}
