//! Tests that bucket faults cost time but never samples: under each fault script the upload finishes, no partial block
//! is read, and a query is correct or fails with a reason.

use crate::bucket::{
    server::{Fault, S3, Seen},
    world::{SERIES, count_series, gateway, open, write_block},
};
use axum::http::Method;
use model::env::Fs as _;
use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};
use storage::{
    bucket::{list_blocks, upload_block},
    disk::Disk,
};

/// The most attempts that an upload may need.
const ATTEMPTS_MAX: usize = 12;

/// Uploads and reads a block while the fault script is active, then reads it again without faults.
async fn survive(name: &str, script: impl Fn(&Seen) -> Fault + Send + 'static) {
    let server = S3::start().await;
    let store = open(&server.document());
    let dir = tempfile::tempdir().unwrap();
    let (ulid, block) = write_block(&dir.path().join("local"), 1);
    server.script(script);
    let reader = gateway(&store, &dir.path().join("cache"));
    let mut attempts = 0;
    loop {
        attempts += 1;
        assert!(attempts <= ATTEMPTS_MAX, "{name}: the upload does not come to an end");
        let uploaded = upload_block(&*store, &Disk, &block, 5).await;
        // Whatever has been uploaded so far, a reader sees the whole block or none of it.
        let _ = reader.sync().await;
        match count_series(&reader).await {
            Ok(count) => assert!(count == 0 || count == SERIES, "{name}: {count} series of a half block"),
            Err(error) => assert!(!error.to_string().is_empty()),
        }
        if uploaded.is_ok() {
            break;
        }
    }
    server.script(|_| Fault::None);
    // Sync twice, because a block that failed to load temporarily is retried only by the next sync.
    reader.sync().await.unwrap();
    reader.sync().await.unwrap();
    assert_eq!(count_series(&reader).await.unwrap(), SERIES, "{name}");
    let listed = list_blocks(&*store).await.unwrap();
    assert_eq!(listed.len(), 1, "{name}: {listed:?}");
    for (path, content) in server.objects() {
        if let Some(file) = path
            .strip_prefix(&format!("{ulid}/"))
            .filter(|file| *file != "meta.json")
        {
            assert!(
                Disk.read(&block.join(file)).unwrap() == content[..],
                "{name}: {path} is not what was sent"
            );
        }
    }
    eprintln!("{name}: {attempts} attempts, {} requests since", server.requests());
}

/// Returns a script that injects `fault` into every third request.
fn thirds(fault: Fault) -> impl Fn(&Seen) -> Fault {
    move |seen| if seen.number % 3 == 1 { fault } else { Fault::None }
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_survives_each_fault_on_every_third_request() {
    for fault in [
        Fault::Refuse(500),
        Fault::Refuse(503),
        Fault::Reset,
        Fault::LoseResponse,
        Fault::Stall(300),
        Fault::Truncate,
        Fault::WrongTag,
    ] {
        survive(&format!("{fault:?} on each third request"), thirds(fault)).await;
    }
    // The response to HEAD has no body, so it cannot name this error.
    survive("RequestTimeout", |seen| match seen.method {
        Method::HEAD => Fault::None,
        _ => thirds(Fault::Refuse(400))(seen),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_listing_never_exposes_a_partial_block() {
    let listings = Arc::new(AtomicUsize::new(0));
    survive("hidden listing", move |seen| {
        let lists = seen.method == Method::GET && seen.key.is_empty();
        match lists && listings.fetch_add(1, Ordering::Relaxed) < 4 {
            true => Fault::HideListing,
            false => Fault::None,
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_interrupted_at_any_request_resumes() {
    // Simulate a crash of the uploader by refusing every request from number `cut` on with a non-retryable error.
    for cut in 0..12 {
        let server = S3::start().await;
        let store = open(&server.document());
        let dir = tempfile::tempdir().unwrap();
        let (_, block) = write_block(&dir.path().join("local"), 1);
        server.script(move |seen| {
            if seen.number >= cut {
                Fault::Refuse(403)
            } else {
                Fault::None
            }
        });
        let first = upload_block(&*store, &Disk, &block, 5).await;
        server.script(|_| Fault::None);
        let reader = gateway(&store, &dir.path().join("cache"));
        let report = reader.sync().await.unwrap();
        let complete = server.objects().keys().any(|key| key.ends_with("meta.json"));
        assert_eq!(report.blocks, usize::from(complete), "cut after {cut}");
        assert!(
            first.is_err() || complete,
            "cut after {cut}: the upload claims to be done"
        );
        let again = upload_block(&*store, &Disk, &block, 6).await.unwrap();
        assert_eq!(again.objects + again.objects_present, 3, "cut after {cut}");
        reader.sync().await.unwrap();
        assert_eq!(count_series(&reader).await.unwrap(), SERIES, "cut after {cut}");
        assert_eq!(list_blocks(&*store).await.unwrap().len(), 1, "cut after {cut}");
    }
}
