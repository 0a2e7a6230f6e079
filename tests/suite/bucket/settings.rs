//! Tests how the keys of Thanos's objstore configuration affect bucket requests.

use crate::bucket::{
    mock::{Mock, bucket_ls},
    requests::{exchange, listen, signature},
    server::{Fault, S3},
    world::{env, open},
};
use futures::TryStreamExt as _;
use object_store::{ObjectStoreExt as _, WriteMultipart};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use storage::bucket::{LargeUpload, list_blocks};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const KEYS: &str = "insecure: true, access_key: k, secret_key: s";
const BLOCK: &str = "01ARZ3NDEKTSV4RRFFQ69G5FAV";

fn document(endpoint: &str, fields: &str) -> String {
    format!("{{type: S3, config: {{bucket: b, endpoint: '{endpoint}', {KEYS}, {fields}}}}}")
}

#[tokio::test(flavor = "multi_thread")]
async fn blank_objstore_values_are_accepted_and_keys_without_effect_are_logged() {
    let server = S3::start().await;
    let fields = "insecure: yes, access_key: 0123, secret_key: 'a$(b-c)d', region: , sse_config: , part_size: 64MiB, \
                  http_config: {idle_conn_timeout: 1m30s, expect_continue_timeout: 1s, max_conns_per_host: 1}";
    let request_log = listen(&server);
    let log = bucket_ls(&(server.document_with(fields) + "prefix:\n"), &[])
        .await
        .unwrap();
    assert!(log.contains("expect_continue_timeout has no effect"), "{log}");
    assert!(format!("{request_log:?}").contains("Credential=0123/"));
}

#[tokio::test(flavor = "multi_thread")]
async fn s3_region_is_discovered_once_and_then_reused() {
    for (error, requests) in [("<Error><Region>eu-central-1</Region></Error>", 3), ("", 4)] {
        let mock = Mock::start(move |request| match request.contains("/eu-central-1/s3/") {
            true => (200, "<ListBucketResult/>".to_owned()),
            false if request.contains("?location") => {
                (200, "<LocationConstraint>eu-central-1</LocationConstraint>".to_owned())
            }
            false => (400, error.to_owned()),
        })
        .await;
        let store = open(&document(&mock.url, ""));
        list_blocks(&*store).await.unwrap();
        list_blocks(&*store).await.unwrap();
        assert_eq!(mock.requests().len(), requests);
        list_blocks(&*open(&document(&mock.url, "region: other")))
            .await
            .unwrap_err();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn listings_continue_past_a_key_that_is_not_a_valid_path() {
    let entry = |key| {
        format!("<Contents><Key>{key}</Key><Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>")
    };
    for version in ["v1", "v2"] {
        let mock = Mock::start(move |request| {
            let page = match request.contains("?marker=b%2F%2F%20%26&") {
                true => entry("c"),
                false => entry("a") + &entry("b// &amp;") + "<IsTruncated>true</IsTruncated>",
            };
            (200, format!("<ListBucketResult>{page}</ListBucketResult>"))
        })
        .await;
        let store = open(&document(&mock.url, &format!("list_objects_version: {version}")));
        let keys: Vec<String> = store
            .list(None)
            .map_ok(|object| object.location.to_string())
            .try_collect()
            .await
            .unwrap();
        assert_eq!(keys, ["a", "c"]);
        assert_eq!(mock.requests()[0].contains("list-type"), version == "v2");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn metadata_and_checksums_are_sent_and_signed() {
    let server = S3::start().await;
    let fields =
        format!("{KEYS}, put_user_metadata: {{X-Amz-Storage-Class: STANDARD_IA, X-Amz-Acl: private, Team: 7}}");
    let request_log = exchange(&server, &server.document_with(&fields)).await;
    let request_log = request_log.lock().unwrap();
    assert_eq!(request_log[0].3["content-md5"], "HLJR7A1WjeapKbUgxK7Y0Q==");
    for (method, key, query, headers) in request_log.iter() {
        let (expected, signed) = signature("s", method, &format!("/b/{key}"), query, headers);
        assert!(headers["authorization"].to_str().unwrap().ends_with(&expected));
        for (name, value) in [
            ("x-amz-storage-class", "STANDARD_IA"),
            ("x-amz-acl", "private"),
            ("x-amz-meta-team", "7"),
        ] {
            let is_sent = signed.contains(&name.to_owned()) && headers[name] == value;
            assert_eq!(is_sent, method == "PUT" || method == "POST", "{method} {name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn multipart_uploads_use_the_configured_part_size() {
    let content = (0..251).collect::<Vec<u8>>().repeat(50_000);
    for (fields, sizes) in [
        ("part_size: 6000000", &["550000", "6000000", "6000000"][..]),
        ("disable_multipart: true", &["12550000"]),
    ] {
        let server = S3::start().await;
        let request_log = listen(&server);
        let store = open(&server.document_with(&format!("{KEYS}, {fields}")));
        let mut upload = WriteMultipart::new(store.put_multipart(&"o".into()).await.unwrap());
        upload.write(&content);
        upload.finish().await.unwrap();
        assert!(server.objects()["o"] == content);
        let request_log = request_log.lock().unwrap();
        let mut sent: Vec<_> = request_log
            .iter()
            .filter(|request| request.0 == "PUT")
            .map(|put| put.3["content-length"].to_str().unwrap())
            .collect();
        sent.sort_unstable();
        assert_eq!(sent, sizes);
        assert_eq!(request_log.len() == 1, sizes.len() == 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn prefix_is_used_verbatim_unless_its_percent_encoded_form_has_blocks() {
    for prefix in ["a~é", "a%7E%C3%A9"] {
        let server = S3::start().await;
        server.put(&format!("{prefix}/{BLOCK}/meta.json"), "{}".into());
        server.put("a%7E%C3%A9/narthex-manifest.json", "{}".into());
        let store = open(&(server.document() + "prefix: a~é"));
        server.script(|_| Fault::Refuse(403));
        list_blocks(&*store).await.unwrap_err();
        server.script(|_| Fault::None);
        assert_eq!(list_blocks(&*store).await.unwrap().len(), 1);
        store.put(&"o".into(), "x".into()).await.unwrap();
        assert!(server.objects().contains_key(&format!("{prefix}/o")));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_may_outlast_the_timeout_while_it_progresses() {
    const MEBIBYTES: usize = 80;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let fields = "region: r, max_retries: 1, send_content_md5: false, http_config: {response_header_timeout: 3s}";
    let store = open(&document(&listener.local_addr().unwrap().to_string(), fields));
    let serve = async {
        let (mut socket, _) = listener.accept().await.unwrap();
        let mut buffer = vec![0; 1 << 20];
        for _ in 0..MEBIBYTES {
            socket.read_exact(&mut buffer).await.unwrap();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        socket
            .write_all(b"HTTP/1.1 200 OK\r\netag: e\r\ncontent-length: 0\r\n\r\n")
            .await
            .unwrap();
        socket
    };
    let put = async { store.put(&"o".into(), vec![0; MEBIBYTES << 20].into()).await.unwrap() };
    tokio::join!(serve, put);
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_errors_say_whether_it_was_refused_or_stalled() {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    let error = async |fields| {
        list_blocks(&*open(&document(&address, fields)))
            .await
            .unwrap_err()
            .to_string()
    };
    let refused = error("max_retries: 1").await;
    assert!(refused.contains("Connection refused"), "{refused}");
    let _silent = socket.listen(8).unwrap();
    let stalled = error("max_retries: 1, http_config: {response_header_timeout: 50ms}").await;
    assert!(stalled.contains("no progress for 50ms"), "{stalled}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_writer_creates_an_azure_container_and_only_once() {
    use clap::{Args as _, FromArgMatches as _};
    use node::settings::Settings;
    let exists = Arc::new(AtomicBool::new(false));
    let state = exists.clone();
    let mock = Mock::start(move |request| {
        state.fetch_or(
            request.starts_with("PUT /c?restype=container") && request.contains("SharedKey a:"),
            Ordering::SeqCst,
        );
        match state.load(Ordering::SeqCst) {
            true => (200, "<EnumerationResults><Blobs/></EnumerationResults>".to_owned()),
            false => (404, "ContainerNotFound".to_owned()),
        }
    })
    .await;
    let url = &mock.url;
    let document = format!(
        "{{type: AZURE, config: {{storage_account: a, storage_account_key: AAAA, container: c, endpoint: '{url}'}}}}"
    );
    list_blocks(&*open(&document)).await.unwrap_err();
    let matches = Settings::augment_args(clap::Command::new("")).get_matches_from(["", "--objstore.config", &document]);
    let store = node::settings::bucket::open(&Settings::from_arg_matches(&matches).unwrap(), &env())
        .unwrap()
        .store;
    list_blocks(&*store).await.unwrap();
    exists.store(false, Ordering::SeqCst);
    list_blocks(&*store).await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_grow_so_that_a_file_needs_at_most_a_thousand() {
    const MIB: u64 = 1 << 20;
    let server = S3::start().await;
    // The part size follows from the announced file size, so uploading two pieces is enough to check it.
    for (fields, size, part) in [
        ("", 16_000 * MIB, 16 * MIB),
        ("", 16_000 * MIB + 1, 17 * MIB),
        ("part_size: 5MiB", 100 * MIB, 5 * MIB),
        ("part_size: 5MiB", 20_000 * MIB, 20 * MIB),
        ("part_size: 30MiB", 20_000 * MIB, 30 * MIB),
    ] {
        let fields = format!("{KEYS}, region: r, send_content_md5: false, {fields}");
        let (store, log) = (open(&server.document_with(&fields)), listen(&server));
        let path = "large".into();
        let mut upload = LargeUpload::begin(&*store, &path, size, 1, Default::default())
            .await
            .unwrap();
        for _ in 0..2 {
            upload.add(vec![0; LargeUpload::PIECE_BYTES].into()).await.unwrap();
        }
        upload.end(Ok::<_, ()>(())).await.unwrap().unwrap();
        let log = log.lock().unwrap();
        let first = log
            .iter()
            .find(|(.., query, _)| query.contains("partNumber=1&"))
            .unwrap();
        assert_eq!(first.3["content-length"], part.to_string(), "{fields}");
        assert_eq!(server.objects()["large"].len() as u64, 32 * MIB);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_types_of_thanos_name_the_s3_compatible_way() {
    for kind in ["SWIFT", "ALIYUNOSS", "COS", "BOS", "OBS", "OCI"] {
        let error = bucket_ls(&format!("{{type: {kind}, config: {{a: b}}}}"), &[])
            .await
            .unwrap_err();
        assert!(error.contains("use type: S3 and"), "{error}");
    }
}
