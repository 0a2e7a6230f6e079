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
use std::future::ready;
use tokio::sync::{mpsc, oneshot};
use tracing::Instrument as _;

/// Handles a request on the query runtime. The work is cancelled when the caller stops waiting for the response.
pub(super) async fn handle(State(env): State<Env>, request: Request, next: Next) -> Response {
    run(&env, request, next, |response| (response, ready(()))).await
}

/// Like [`handle`], but also produces a streamed body on the query runtime, one frame ahead of the caller.
pub(super) async fn stream(State(env): State<Env>, request: Request, next: Next) -> Response {
    let split = |mut response: Response| {
        let (sender, mut frames) = mpsc::channel(1);
        // Leave an empty response unchanged: a gRPC error consists only of headers, so no body frame may follow.
        let body = (!response.body().is_end_stream()).then(|| {
            let forwarded = StreamBody::new(stream::poll_fn(move |context| frames.poll_recv(context)));
            std::mem::replace(response.body_mut(), Body::new(forwarded))
        });
        let forward = async move {
            let Some(mut body) = body else { return };
            while let Some(Some(frame)) = unless(body.frame(), sender.closed()).await
                && sender.send(frame).await.is_ok()
            {}
        };
        (response, forward)
    };
    run(&env, request, next, split).await
}

/// `split` gives the response to return, and the work with which the task continues.
async fn run<F: Future<Output = ()> + Send + 'static>(
    env: &Env,
    request: Request,
    next: Next,
    split: fn(Response) -> (Response, F),
) -> Response {
    let (mut sender, response) = oneshot::channel();
    let span = tracing::Span::current();
    let work = async move {
        if let Some((response, rest)) = unless(next.run(request).instrument(span), sender.closed())
            .await
            .map(split)
            && sender.send(response).is_ok()
        {
            rest.await;
        }
    };
    env.spawn.query_task("request", Box::pin(work));
    let failed = (
        StatusCode::INTERNAL_SERVER_ERROR,
        "the query failed; see the server log\n",
    );
    response.await.unwrap_or_else(|_| failed.into_response())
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
