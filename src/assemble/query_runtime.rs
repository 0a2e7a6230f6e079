//! Middleware that runs queries on their own runtime, so that they do not delay writes.

use axum::{
    body::{Body, HttpBody as _},
    extract::{Request, State},
    http::StatusCode,
    middleware::Next,
    response::{IntoResponse as _, Response},
};
use futures::stream;
use http_body_util::{BodyExt as _, StreamBody};
use model::env::{Env, unless};
use tokio::sync::{mpsc, oneshot};
use tracing::Instrument as _;

/// Handles a request on the query runtime. The work is cancelled when the caller stops waiting for the response.
pub(super) async fn handle(State(env): State<Env>, request: Request, next: Next) -> Response {
    let (mut sender, response) = oneshot::channel();
    let work = async move {
        if let Some(response) = unless(next.run(request), sender.closed()).await {
            // The send fails only if the caller has just gone away.
            drop(sender.send(response));
        }
    };
    env.spawn.question("answer", Box::pin(work.in_current_span()));
    let failed = |_| {
        (
            StatusCode::INTERNAL_SERVER_ERROR,
            "the query failed; see the server log\n",
        )
            .into_response()
    };
    response.await.unwrap_or_else(failed)
}

/// Like [`handle`], but also produces a streamed body on the query runtime, one frame ahead of the caller.
pub(super) async fn stream(State(env): State<Env>, request: Request, next: Next) -> Response {
    let response = handle(State(env.clone()), request, next).await;
    if response.body().is_end_stream() {
        // Return an empty response unchanged: a gRPC error consists only of headers, so no body frame may follow.
        return response;
    }
    response.map(|mut body| {
        let (sender, mut frames) = mpsc::channel(1);
        let work = async move {
            while let Some(Some(frame)) = unless(body.frame(), sender.closed()).await {
                if sender.send(frame).await.is_err() {
                    return;
                }
            }
        };
        env.spawn.question("frames", Box::pin(work));
        Body::new(StreamBody::new(stream::poll_fn(move |context| {
            frames.poll_recv(context)
        })))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::{
        Router,
        body::Bytes,
        http::{HeaderMap, HeaderName, HeaderValue},
        middleware,
        routing::get,
    };
    use http_body_util::Full;
    use std::{
        sync::{Arc, atomic::AtomicBool, atomic::Ordering},
        time::Duration,
    };
    use tower::ServiceExt as _;

    async fn request_through_middleware(router: Router, path: &str) -> Response {
        let env = crate::env::real(tokio::runtime::Handle::current());
        let router = router.layer(middleware::from_fn_with_state(env, stream));
        let request = Request::get(path).body(Body::empty()).unwrap();
        router.oneshot(request).await.unwrap()
    }

    #[tokio::test]
    async fn streamed_response_keeps_body_and_trailers() {
        let body = || async {
            let trailers =
                HeaderMap::from_iter([(HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"))]);
            Body::new(Full::new(Bytes::from_static(b"all of it")).with_trailers(async { Some(Ok(trailers)) }))
        };
        let response = request_through_middleware(Router::new().route("/", get(body)), "/").await;
        let collected = response.into_body().collect().await.unwrap();
        assert_eq!(collected.trailers().unwrap()["grpc-status"], "0");
        assert_eq!(collected.to_bytes(), "all of it");
    }

    #[tokio::test]
    async fn headers_only_response_still_ends_the_stream() {
        let response =
            request_through_middleware(Router::new().route("/", get(|| async { StatusCode::OK })), "/").await;
        assert!(response.body().is_end_stream());
    }

    #[tokio::test]
    async fn panicking_handler_returns_500() {
        let panics = || async { panic!("as it should") as &'static str };
        let response = request_through_middleware(Router::new().route("/", get(panics)), "/").await;
        assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
    }

    #[tokio::test]
    async fn work_is_cancelled_when_the_caller_stops_waiting() {
        struct Ends(Arc<AtomicBool>);
        impl Drop for Ends {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let ended = Arc::new(AtomicBool::new(false));
        let there = Arc::clone(&ended);
        let lasts = move || {
            let ends = Ends(Arc::clone(&there));
            async move {
                std::future::pending::<()>().await;
                drop(ends);
            }
        };
        let pending_request = request_through_middleware(Router::new().route("/", get(lasts)), "/");
        assert!(
            tokio::time::timeout(Duration::from_millis(20), pending_request)
                .await
                .is_err()
        );
        for _ in 0..1000 {
            if ended.load(Ordering::Relaxed) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        panic!("the work goes on for nobody");
    }
}
