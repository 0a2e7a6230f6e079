//! Tests the compactor on S3-compatible services that lack an operation or implement it differently.

use crate::bucket::{
    mock::confined,
    server::{Fault, S3, Seen},
};
use axum::http::Method;
use model::{label::Labels, time::BLOCK_RANGE_MS};
use std::sync::Arc;
use storage::{
    block::{BlockMeta, BlockWriter},
    bucket::upload_block,
    chunk::encode_floats,
    disk::Disk,
};
use ulid::Ulid;

async fn upload_two_copies(server: &S3) {
    let (dir, store) = (
        tempfile::tempdir().unwrap(),
        crate::bucket::world::open(&server.document()),
    );
    for copy in 0..2 {
        let (id, labels) = (Ulid::from_parts(1, copy), [("replica".to_owned(), copy.to_string())]);
        let meta = BlockMeta::new(id, 0, BLOCK_RANGE_MS).with_thanos(labels.into(), "receive");
        let mut writer = BlockWriter::create(Arc::new(Disk), dir.path(), meta, ["a", "b"]).unwrap();
        let chunk = encode_floats(&[copy as i64], &[1.0]);
        writer
            .add_series(&Labels::new([("a", "b")]).unwrap(), &[chunk])
            .unwrap();
        writer.finish().unwrap();
        upload_block(&*store, &Disk, &dir.path().join(id.to_string()), 0)
            .await
            .unwrap();
    }
}

fn if_match(seen: &Seen) -> Option<&str> {
    seen.headers.get("if-match").map(|value| value.to_str().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn compaction_succeeds_on_s3_services_without_batch_delete_or_conditional_writes() {
    type Quirk = (&'static str, fn(&Seen) -> bool, u16);
    let quirks: [Quirk; 5] = [
        ("no multi-object delete", |seen| seen.query.contains("delete"), 501),
        (
            "no quoted ETags",
            |seen| if_match(seen).is_some_and(|etag| etag.starts_with('"')),
            412,
        ),
        ("If-Match never holds", |seen| if_match(seen).is_some(), 412),
        (
            "If-None-Match never holds",
            |seen| seen.headers.contains_key("if-none-match"),
            412,
        ),
        (
            "no conditions",
            |seen| seen.headers.contains_key("if-none-match") || if_match(seen).is_some(),
            400,
        ),
    ];
    for (name, applies, status) in quirks {
        let (server, dir) = (S3::start().await, tempfile::tempdir().unwrap());
        upload_two_copies(&server).await;
        let refuses = move |seen: &Seen| seen.method != Method::GET && applies(seen);
        let (narthex, _proxy) = confined().await;
        let compact = |data: &str| {
            let mut command = narthex();
            command.args([
                "compact",
                "--downsampling.disable",
                "--objstore.config",
                &server.document(),
            ]);
            command.arg("--data.dir").arg(dir.path().join(data)).output().unwrap()
        };
        // Make the first compactor fail: it can neither finish its job nor release its lease.
        server.script(move |seen| {
            let is_lease = seen.key.contains("/leases/") && !seen.key.contains("probe");
            match seen.method {
                _ if refuses(seen) => Fault::Refuse(status),
                Method::PUT if seen.key.ends_with("/index") => Fault::Refuse(403),
                Method::DELETE if is_lease => Fault::Refuse(403),
                _ => Fault::None,
            }
        });
        assert!(!compact("first").status.success(), "{name}");
        let leases = Vec::from_iter(server.objects().into_keys().filter(|key| key.contains("/leases/")));
        assert_eq!(leases.len(), 1, "{name}");
        server.put(&leases[0], r#"{"owner": "first", "expires": 1}"#.into());
        server.script(move |seen| {
            if refuses(seen) {
                Fault::Refuse(status)
            } else {
                Fault::None
            }
        });
        let output = compact("second");
        assert!(
            output.status.success(),
            "{name}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        let marks = server
            .objects()
            .into_keys()
            .filter(|key| key.ends_with("/deletion-mark.json"));
        assert_eq!(marks.count(), 2, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn conditional_write_with_a_rejected_etag_is_retried_without_the_quotes() {
    let server = S3::start().await;
    let store = crate::bucket::world::open(&server.document());
    server.script(|seen| {
        if if_match(seen) == Some("1") {
            Fault::None
        } else {
            Fault::Refuse(412)
        }
    });
    for (etag, holds) in [("\"1\"", true), ("\"2\"", false)] {
        let version = object_store::UpdateVersion {
            e_tag: Some(etag.to_owned()),
            version: None,
        };
        let mode = object_store::PutMode::Update(version);
        match store.put_opts(&"object".into(), "text".into(), mode.into()).await {
            Err(object_store::Error::Precondition { .. }) => assert!(!holds),
            put => assert!(holds && put.is_ok(), "{put:?}"),
        }
    }
}
