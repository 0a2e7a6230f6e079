//! Tests read sessions that share one gRPC call.
#![expect(clippy::disallowed_methods, reason = "test servers")]

use crate::common::env;
use bytes::Bytes;
use futures::future::BoxFuture;
use model::{
    select::{SelectError, Session},
    tenant::Tenant,
    time::TimeRange,
};
use proto::{
    grpc::security::Security,
    thanos::{Description, StoreClient, StoreService},
};
use querier::{Fanout, endpoint::selectors_of};
use std::{future::pending, sync::Arc};
use tokio::{
    net::TcpListener,
    sync::{Notify, watch},
};

/// Echoes requests, except `fail` and `hang`. It signals when it hangs.
struct Echo(Arc<Notify>);

impl Session for Echo {
    fn exchange(&mut self, request: Bytes) -> BoxFuture<'_, Result<Bytes, SelectError>> {
        Box::pin(async move {
            match &request[..] {
                b"fail" => Err(SelectError::limit("too much")),
                b"hang" => {
                    self.0.notify_one();
                    pending().await
                }
                _ => Ok(request),
            }
        })
    }
}

/// Starts a server with one concurrency slot.
async fn serve(hangs: Arc<Notify>) -> StoreClient {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = StoreClient::new(&listener.local_addr().unwrap().to_string(), None).unwrap();
    let describe = || {
        Some(Description {
            component: "receive",
            label_sets: Vec::new(),
            range: TimeRange::ALL,
        })
    };
    let service = StoreService::new(Arc::new(Fanout::new(Vec::new())), describe, selectors_of)
        .with_concurrency(1)
        .with_versions(Arc::new(|_| Box::pin(async { Ok("7".into()) })))
        .with_sessions(move |_, _| Box::new(Echo(hangs.clone())));
    tokio::spawn(async move {
        let ((_ready, ready), routes) = (watch::channel(true), proto::thanos::routes(service).into());
        proto::grpc::serve(listener, ready, routes, &Security::default(), pending()).await
    });
    client
}

#[tokio::test]
async fn sessions_of_a_call_fail_and_are_canceled_independently() {
    let hangs = Arc::<Notify>::default();
    let client = serve(hangs.clone()).await;
    client.info().await.unwrap();
    let mut failing = client.read_call(&Tenant::default(), &env());
    let call = failing.call();
    let [hanging, mut waiting, mut versions] = std::array::from_fn(|_| call.session().unwrap());
    failing.send("fail".into());
    assert!(matches!(failing.receive().await, Err(SelectError::Limit(text)) if text == "too much".into()));
    hanging.send("hang".into());
    hangs.notified().await;
    ["one", "two"].into_iter().for_each(|text| waiting.send(text.into()));
    versions.request_versions(Bytes::new());
    assert_eq!(versions.receive().await.unwrap().unwrap(), "7");
    drop(hanging);
    for text in ["one", "two"] {
        assert_eq!(waiting.receive().await.unwrap().unwrap(), text);
    }
    let mut last = std::iter::from_fn(|| call.session()).last().unwrap();
    last.send("last".into());
    assert_eq!(last.receive().await.unwrap().unwrap(), "last");
}
