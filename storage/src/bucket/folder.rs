//! A bucket backed by a local directory, with one file per object.
//!
//! The bucket is usually on the same file system as the data directory, and block files are immutable on both sides:
//! replacing an object creates a new file. So an upload that names its source with [`LocalFile`] is hard-linked instead
//! of copied. If linking fails (across file systems, or without hard link support), the bytes are copied.

use super::placing::{BatchWriter, Object};
use crate::disk::Disk;
use bytes::Bytes;
use futures::stream::BoxStream;
use model::env::Spawn;
use object_store::{
    CopyOptions, Extensions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, RenameOptions, Result,
    UploadPart, local::LocalFileSystem, path::Path as ObjectPath,
};
use std::{
    fmt, io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

/// How often a put is repeated if its directory vanishes.
const PUT_RETRIES: usize = 8;

/// A put option extension: the object's content is this entire file, which is durable and immutable. Remote buckets
/// ignore it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalFile(pub PathBuf);

/// A put result extension: the stored size of the object, which saves a HEAD request. Only [`FolderBucket`] sets it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredBytes(pub u64);

/// An [`ObjectStore`] backed by a local directory.
pub struct FolderBucket {
    folder: LocalFileSystem,
    writer: Arc<BatchWriter>,
    /// The data directory. Only files under it are hard-linked, because only those are known to be immutable.
    own: Option<PathBuf>,
}

impl FolderBucket {
    /// Opens the bucket in the existing directory `folder`. Files under `own`, this process's data directory, are
    /// hard-linked rather than copied. `spawn` runs the blocking disk I/O.
    pub fn open(folder: &Path, own: Option<&Path>, spawn: Arc<dyn Spawn>) -> io::Result<Self> {
        let opened = LocalFileSystem::new_with_prefix(folder).map_err(io::Error::other)?;
        Ok(Self {
            // An uploaded block counts as durable, so a put must fsync before it returns.
            folder: opened.with_fsync(true).with_automatic_cleanup(true),
            writer: BatchWriter::new(Arc::new(Disk), spawn, std::fs::canonicalize(folder)?),
            own: own.map(std::path::absolute).transpose()?,
        })
    }

    async fn put_once(&self, location: &ObjectPath, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        if options.mode != PutMode::Overwrite || !options.attributes.is_empty() {
            return self.folder.put_opts(location, payload, options).await;
        }
        self.write_object(location, Some(payload), &options.extensions).await
    }

    /// Stores an object: as a hard link to the [`LocalFile`] in `extensions` if possible, otherwise as a copy.
    async fn write_object(
        &self,
        location: &ObjectPath,
        content: Option<PutPayload>,
        extensions: &Extensions,
    ) -> Result<PutResult> {
        let source = extensions.get::<LocalFile>().zip(self.own.as_deref());
        let source =
            source.and_then(|(file, own)| std::path::absolute(&file.0).ok().filter(|file| file.starts_with(own)));
        let target = self.folder.path_to_filesystem(location)?;
        let written = self.writer.write_object(Object {
            target,
            source,
            content,
        });
        match written.await {
            Ok(size) => Ok(stored(size)),
            Err(error) => Err(object_store::Error::Generic {
                store: "folder",
                source: error.into(),
            }),
        }
    }
}

#[async_trait::async_trait]
impl ObjectStore for FolderBucket {
    async fn put_opts(&self, location: &ObjectPath, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        // Deleting the last object of a directory removes the directory, also while another object is put into it.
        for _ in 0..PUT_RETRIES {
            match self.put_once(location, payload.clone(), options.clone()).await {
                Err(error) if lacks_directory(&error) => {}
                result => return result,
            }
        }
        self.put_once(location, payload, options).await
    }

    async fn put_multipart_opts(
        &self,
        location: &ObjectPath,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        if options.extensions.get::<LocalFile>().is_some()
            && let Ok(linked) = self.write_object(location, None, &options.extensions).await
        {
            return Ok(Box::new(LinkedUpload {
                folder: self.folder.clone(),
                location: location.clone(),
                linked,
            }));
        }
        self.folder.put_multipart_opts(location, options).await
    }

    async fn get_opts(&self, location: &ObjectPath, options: GetOptions) -> Result<GetResult> {
        self.folder.get_opts(location, options).await
    }

    async fn get_ranges(&self, location: &ObjectPath, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        self.folder.get_ranges(location, ranges).await
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<ObjectPath>>,
    ) -> BoxStream<'static, Result<ObjectPath>> {
        self.folder.delete_stream(locations)
    }

    fn list(&self, prefix: Option<&ObjectPath>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.folder.list(prefix)
    }

    fn list_with_offset(
        &self,
        prefix: Option<&ObjectPath>,
        offset: &ObjectPath,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        self.folder.list_with_offset(prefix, offset)
    }

    async fn list_with_delimiter(&self, prefix: Option<&ObjectPath>) -> Result<ListResult> {
        self.folder.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &ObjectPath, to: &ObjectPath, options: CopyOptions) -> Result<()> {
        self.folder.copy_opts(from, to, options).await
    }

    async fn rename_opts(&self, from: &ObjectPath, to: &ObjectPath, options: RenameOptions) -> Result<()> {
        self.folder.rename_opts(from, to, options).await
    }
}

impl fmt::Display for FolderBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.folder, f)
    }
}

impl fmt::Debug for FolderBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.folder, f)
    }
}

fn lacks_directory(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    causes.any(|cause| {
        cause
            .downcast_ref()
            .is_some_and(|cause: &io::Error| cause.kind() == io::ErrorKind::NotFound)
    })
}

fn stored(size: u64) -> PutResult {
    let mut extensions = Extensions::default();
    extensions.insert(StoredBytes(size));
    PutResult {
        e_tag: None,
        version: None,
        extensions,
    }
}

/// A multipart upload whose source is already hard-linked, so its parts are discarded.
#[derive(Debug)]
struct LinkedUpload {
    folder: LocalFileSystem,
    location: ObjectPath,
    linked: PutResult,
}

#[async_trait::async_trait]
impl MultipartUpload for LinkedUpload {
    fn put_part(&mut self, _: PutPayload) -> UploadPart {
        Box::pin(async { Ok(()) })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        Ok(self.linked.clone())
    }

    async fn abort(&mut self) -> Result<()> {
        self.folder.delete(&self.location).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::env::testing::TestSpawn;

    use std::os::unix::fs::MetadataExt as _;

    /// A data directory containing one file, and a bucket.
    struct Fixture {
        dir: tempfile::TempDir,
        bucket: FolderBucket,
        file: PathBuf,
    }

    impl Fixture {
        fn new(bucket_in: &Path) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let own = dir.path().join("data");
            std::fs::create_dir_all(own.join("block")).unwrap();
            std::fs::create_dir_all(dir.path().join("foreign")).unwrap();
            std::fs::create_dir_all(dir.path().join(bucket_in)).unwrap();
            let bucket =
                FolderBucket::open(&dir.path().join(bucket_in), Some(&own), Arc::new(TestSpawn::Inline)).unwrap();
            let file = own.join("block/index");
            write(&file, b"written once");
            Self { dir, bucket, file }
        }

        async fn put(&self, source: &Path, location: &str) {
            let mut options = PutOptions::default();
            options.extensions.insert(LocalFile(source.to_owned()));
            let payload = PutPayload::from(read(&self.file));
            self.bucket
                .put_opts(&ObjectPath::from(location), payload, options)
                .await
                .unwrap();
        }

        fn object(&self, location: &str) -> PathBuf {
            self.bucket
                .folder
                .path_to_filesystem(&ObjectPath::from(location))
                .unwrap()
        }
    }

    #[expect(clippy::disallowed_methods, reason = "looks at the folder from outside")]
    fn read(path: &Path) -> Vec<u8> {
        std::fs::read(path).unwrap()
    }

    #[expect(clippy::disallowed_methods, reason = "prepares folders")]
    fn write(path: &Path, bytes: &[u8]) {
        std::fs::write(path, bytes).unwrap();
    }

    fn link_count(path: &Path) -> u64 {
        std::fs::metadata(path).unwrap().nlink()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn put_succeeds_while_the_other_objects_of_its_directory_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let bucket = FolderBucket::open(dir.path(), None, Arc::new(TestSpawn::Tokio)).unwrap();
        let churn = async |name: &str, mode: PutMode| {
            let path = ObjectPath::from(format!("compactor/leases/{name}"));
            for _ in 0..300 {
                bucket.put_opts(&path, "1".into(), mode.clone().into()).await.unwrap();
                bucket.delete(&path).await.unwrap();
            }
        };
        tokio::join!(churn("a", PutMode::Create), churn("b", PutMode::Overwrite));
    }

    #[tokio::test]
    async fn overwriting_or_deleting_a_hard_linked_object_does_not_affect_its_source_or_vice_versa() {
        let fixture = Fixture::new(Path::new("bucket"));
        for location in ["one/index", "two/a/b/index"] {
            fixture.put(&fixture.file, location).await;
            assert_eq!(
                std::fs::metadata(fixture.object(location)).unwrap().ino(),
                std::fs::metadata(&fixture.file).unwrap().ino()
            );
        }
        let (one, two) = (ObjectPath::from("one/index"), ObjectPath::from("two/a/b/index"));
        // Overwriting the object creates a new file.
        fixture
            .bucket
            .put(&one, PutPayload::from_static(b"something else"))
            .await
            .unwrap();
        assert_eq!(read(&fixture.file), b"written once");
        assert_eq!(
            fixture.bucket.get(&one).await.unwrap().bytes().await.unwrap(),
            "something else"
        );
        // Uploading over an existing object replaces its content.
        fixture.put(&fixture.file, "one/index").await;
        assert_eq!(
            fixture.bucket.get(&one).await.unwrap().bytes().await.unwrap(),
            "written once"
        );
        fixture.bucket.delete(&one).await.unwrap();
        assert_eq!(read(&fixture.file), b"written once");
        std::fs::remove_dir_all(fixture.file.parent().unwrap()).unwrap();
        assert_eq!(
            fixture.bucket.get(&two).await.unwrap().bytes().await.unwrap(),
            "written once"
        );
    }

    #[tokio::test]
    async fn multipart_upload_of_a_local_file_hard_links_it_instead_of_copying() {
        let fixture = Fixture::new(Path::new("data/bucket"));
        let location = ObjectPath::from("block/index");
        let mut options = PutMultipartOptions::default();
        options.extensions.insert(LocalFile(fixture.file.clone()));
        let mut upload = fixture
            .bucket
            .put_multipart_opts(&location, options.clone())
            .await
            .unwrap();
        upload.put_part(PutPayload::from_static(b"written ")).await.unwrap();
        upload.put_part(PutPayload::from_static(b"once")).await.unwrap();
        upload.complete().await.unwrap();
        assert_eq!(
            (link_count(&fixture.file), read(&fixture.object("block/index"))),
            (2, b"written once".to_vec())
        );
        let other = ObjectPath::from("other/index");
        let mut upload = fixture.bucket.put_multipart_opts(&other, options).await.unwrap();
        upload.abort().await.unwrap();
        assert!(!fixture.object("other/index").exists());
        assert_eq!(read(&fixture.file), b"written once");
    }

    #[tokio::test]
    async fn sources_that_are_outside_the_data_dir_or_missing_are_copied() {
        let fixture = Fixture::new(Path::new("bucket"));
        let foreign = fixture.dir.path().join("foreign/index");
        write(&foreign, b"written once");
        let missing = fixture.file.with_file_name("missing");
        for (source, location) in [(&foreign, "a"), (&missing, "b")] {
            fixture.put(source, location).await;
            assert_eq!(
                (link_count(&fixture.object(location)), read(&fixture.object(location))),
                (1, b"written once".to_vec())
            );
        }
    }

    #[tokio::test]
    #[ignore = "needs second-file-system"]
    async fn source_on_another_device_is_copied() {
        let elsewhere = tempfile::tempdir_in("/dev/shm").unwrap();
        let fixture = Fixture::new(elsewhere.path());
        let device = |path: &Path| std::fs::metadata(path).unwrap().dev();
        assert_ne!(device(elsewhere.path()), device(&fixture.file));
        fixture.put(&fixture.file, "far/index").await;
        assert_eq!(
            (link_count(&fixture.file), read(&fixture.object("far/index"))),
            (1, b"written once".to_vec())
        );
    }
}
