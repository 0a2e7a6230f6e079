//! Tests deletions on Azure: without Blob Batch, and in a hierarchical namespace.

use crate::bucket::{mock::Mock, world::open};
use futures::TryStreamExt as _;
use object_store::{Error, ObjectStoreExt as _};
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

type Names = Arc<Mutex<BTreeSet<&'static str>>>;

/// A container that only lists and deletes. With `is_hierarchical`, the names without a dot are directories.
async fn container(names: &Names, is_hierarchical: bool) -> Mock {
    let names = names.clone();
    Mock::start(move |request| {
        let (mut names, mut words) = (names.lock().unwrap(), request.split([' ', '?', '\n']));
        let (method, name) = (words.next().unwrap(), words.next().unwrap().trim_start_matches("/c/"));
        let entry = |name: &&str| {
            let kind = if is_hierarchical && !name.contains('.') {
                "<ResourceType>directory</ResourceType>"
            } else {
                ""
            };
            format!(
                "<Blob><Name>{name}</Name><Properties><Last-Modified>Thu, 01 Jan 2026 00:00:00 GMT</Last-Modified>\
                 <Content-Length>0</Content-Length><Content-Type>a/b</Content-Type>{kind}</Properties></Blob>"
            )
        };
        let has_entries = is_hierarchical && names.iter().any(|other| other.starts_with(&format!("{name}/")));
        match method {
            "GET" => {
                let blobs = String::from_iter(names.iter().filter(|name| name.starts_with("p/")).map(entry));
                (
                    200,
                    format!("<EnumerationResults><Blobs>{blobs}</Blobs></EnumerationResults>"),
                )
            }
            "DELETE" if name.contains("locked") => (403, "AuthorizationPermissionMismatch".to_owned()),
            "DELETE" if has_entries => (409, "DirectoryIsNotEmpty".to_owned()),
            "DELETE" if names.remove(name) => (202, String::new()),
            "DELETE" => (404, "BlobNotFound".to_owned()),
            _ => (403, String::new()),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_removes_empty_directories_but_no_blob_of_that_name() {
    let files = ["p/a/chunks/1.x", "p/a/index.x", "p/b/1.x", "p/narthex-x/1.x"];
    let others = ["p", "p/a", "p/a/chunks", "p/b", "p/b/kept.x", "p/narthex-x"];
    for (is_hierarchical, credential, sent) in [
        (true, "AccountKey=AAAA", "SharedKey a:"),
        (true, "SharedAccessSignature=sv=1&sig=s", "?sv=1&sig=s\n"),
        (false, "AccountKey=AAAA", "SharedKey a:"),
    ] {
        let names = Arc::new(Mutex::new(files.into_iter().chain(others).collect()));
        let mock = container(&names, is_hierarchical).await;
        let connection = format!("BlobEndpoint={};AccountName=a;{credential}", mock.url);
        let store = open(&format!(
            "{{type: AZURE, prefix: p, config: {{container: c, storage_connection_string: '{connection}'}}}}"
        ));
        let listed = store.list_with_offset(None, &"0".into());
        listed.try_collect::<Vec<_>>().await.unwrap();
        mock.assert_last(&["startFrom=p%2F0"]);
        for file in files {
            store.delete(&file[2..].into()).await.unwrap();
            mock.assert_last(&["DELETE /c/p/", sent]);
        }
        let left = others
            .into_iter()
            .filter(|name| !(is_hierarchical && name.starts_with("p/a")));
        assert_eq!(*names.lock().unwrap(), left.collect());
        // Deleting an object that does not exist also removes its empty parent directories.
        names.lock().unwrap().insert("p/empty");
        store.delete(&"empty/chunks/none".into()).await.unwrap_err();
        assert_eq!(names.lock().unwrap().contains("p/empty"), !is_hierarchical);
        let delete = async |name: &str| store.delete(&name.into()).await.unwrap_err();
        assert!(matches!(delete("a/index.x").await, Error::NotFound { .. }));
        assert!(matches!(delete("locked").await, Error::PermissionDenied { .. }));
    }
}
