//! Middleware that runs queries on their own runtime, so that they do not delay writes.

use axum::{
    body::{Body, HttpBody as _},
    extract::{Request, State},
    http::StatusCode,
    middleware::Next,
    response::{IntoResponse as _, Response},
};
use futures::{
    future::{Either, select},
    stream,
};
use http_body_util::{BodyExt as _, StreamBody};
use model::env::Env;
use std::pin::pin;
use tokio::sync::{mpsc, oneshot};
use tracing::Instrument as _;

/// Has a request answered there. The work ends when nobody waits for the answer any more.
pub(super) async fn answer(State(env): State<Env>, request: Request, next: Next) -> Response {
    let (mut sender, answer) = oneshot::channel();
    let work = async move {
        if let Some(answer) = unless(next.run(request), sender.closed()).await {
            // Who left at this moment does not need it.
            drop(sender.send(answer));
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
    answer.await.unwrap_or_else(failed)
}

/// The same for an answer whose body is made while it is sent: a frame ahead of the caller, there as well.
pub(super) async fn stream(State(env): State<Env>, request: Request, next: Next) -> Response {
    let answer = answer(State(env.clone()), request, next).await;
    if answer.body().is_end_stream() {
        // An error over gRPC is headers that end the answer, and nothing may come behind them.
        return answer;
    }
    answer.map(|mut body| {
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

/// The output of `work`, or `None` when `end` comes first.
async fn unless<T>(work: impl Future<Output = T>, end: impl Future<Output = ()>) -> Option<T> {
    match select(pin!(work), pin!(end)).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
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

    async fn ask(router: Router, path: &str) -> Response {
        let env = crate::env::real(tokio::runtime::Handle::current());
        let router = router.layer(middleware::from_fn_with_state(env, stream));
        let request = Request::get(path).body(Body::empty()).unwrap();
        router.oneshot(request).await.unwrap()
    }

    #[tokio::test]
    async fn an_answer_comes_whole_with_its_trailers() {
        let body = || async {
            let trailers =
                HeaderMap::from_iter([(HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"))]);
            Body::new(Full::new(Bytes::from_static(b"all of it")).with_trailers(async { Some(Ok(trailers)) }))
        };
        let answer = ask(Router::new().route("/", get(body)), "/").await;
        let collected = answer.into_body().collect().await.unwrap();
        assert_eq!(collected.trailers().unwrap()["grpc-status"], "0");
        assert_eq!(collected.to_bytes(), "all of it");
    }

    #[tokio::test]
    async fn what_ends_with_its_headers_still_does() {
        let answer = ask(Router::new().route("/", get(|| async { StatusCode::OK })), "/").await;
        assert!(answer.body().is_end_stream());
    }

    #[tokio::test]
    async fn who_panics_answers_all_the_same() {
        let panics = || async { panic!("as it should") as &'static str };
        let answer = ask(Router::new().route("/", get(panics)), "/").await;
        assert_eq!(answer.status(), StatusCode::INTERNAL_SERVER_ERROR);
    }

    #[tokio::test]
    async fn the_work_ends_with_the_waiting() {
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
        let asked = ask(Router::new().route("/", get(lasts)), "/");
        assert!(tokio::time::timeout(Duration::from_millis(20), asked).await.is_err());
        for _ in 0..1000 {
            if ended.load(Ordering::Relaxed) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        panic!("the work goes on for nobody");
    }
}
