//! Tests with a file system that fails one rename, removal or directory sync. A retry succeeds, and no samples or space
//! are lost.

use crate::{cut::bucket_content, support::*};
use model::{
    env::{Entry, File, Fs, Mapped, memory::MemoryFs},
    time::BLOCK_RANGE_MS,
};
use std::{io, path::Path, sync::Arc, time::Duration};
use tracing_mutex::parkinglot::Mutex;
use ulid::Ulid;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Rename,
    RemoveFile,
    SyncDir,
}

/// An in-memory file system that fails the next operation of a given kind on a path with a given suffix.
struct Refusing {
    fs: MemoryFs,
    next: Mutex<Option<(Change, &'static str)>>,
}

impl Refusing {
    fn refuse(&self, change: Change, ending: &'static str) {
        *self.next.lock() = Some((change, ending));
    }

    fn check(&self, change: Change, path: &Path) -> io::Result<()> {
        let is_match = |next: &mut (Change, &str)| next.0 == change && path.to_string_lossy().ends_with(next.1);
        match self.next.lock().take_if(is_match) {
            Some(_) => Err(io::Error::other("refused")),
            None => Ok(()),
        }
    }

    fn names(&self, folder: &str, is_match: impl Fn(&str) -> bool) -> usize {
        let entries = self.fs.list(&Path::new("/data").join(folder)).unwrap();
        entries.iter().filter(|entry| is_match(&entry.name)).count()
    }

    fn blocks(&self) -> usize {
        self.names("blocks", |name| Ulid::from_string(name).is_ok())
    }
}

impl Fs for Refusing {
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.check(Change::Rename, to)?;
        self.fs.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.check(Change::RemoveFile, path)?;
        self.fs.remove_file(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.check(Change::SyncDir, path)?;
        self.fs.sync_dir(path)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        self.fs.create(path)
    }

    fn open_append(&self, path: &Path) -> io::Result<Box<dyn File>> {
        self.fs.open_append(path)
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.fs.read(path)
    }

    fn map(&self, path: &Path) -> io::Result<Mapped> {
        self.fs.map(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<Entry>> {
        self.fs.list(dir)
    }

    fn size(&self, path: &Path) -> io::Result<u64> {
        self.fs.size(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.fs.remove_dir(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.fs.create_dir(path)
    }

    fn free_space(&self, path: &Path) -> io::Result<u64> {
        self.fs.free_space(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.fs.lock(path)
    }
}

fn refusing_world() -> (Arc<Refusing>, World) {
    let memory = MemoryFs::new();
    let mut world = World::in_memory(&memory);
    let fs = Arc::new(Refusing {
        fs: memory,
        next: Mutex::default(),
    });
    world.env.fs = fs.clone();
    (fs, world)
}

const SAMPLES: [(i64, f64); 3] = [(NOW, 1.0), (NOW + 15_000, 2.0), (NOW + 30_000, 3.0)];

#[tokio::test(start_paused = true)]
async fn block_is_discarded_and_recut_if_the_directory_sync_fails() {
    // One tenant is cut on its own. Eleven are enough to be cut as a group that shares one sync.
    for tenants in [1, 11] {
        let (fs, world) = refusing_world();
        let ingester = world.open().await;
        let all: Vec<_> = (0..tenants).map(|number| (series(number), &SAMPLES[..])).collect();
        for (number, one) in all.iter().enumerate() {
            push(
                &ingester,
                &batch_of(&format!("tenant-{number}"), std::slice::from_ref(one)),
            )
            .await;
        }
        fs.refuse(Change::SyncDir, "/blocks");
        ingester.cut_now().await.unwrap_err();
        assert_eq!(fs.blocks(), 0);
        assert_eq!(ingester.cut_now().await.unwrap().len(), tenants);
        ingester.shutdown().await;
        drop(ingester);
        world.open().await.cut_now().await.unwrap();
        assert_eq!(bucket_content(&world).await, expected(&all));
    }
}

#[tokio::test(start_paused = true)]
async fn failed_block_deletion_is_retried() {
    let (fs, world) = refusing_world();
    let ingester = world.open().await;
    push(&ingester, &batch(&[(series(1), &SAMPLES)])).await;
    ingester.cut_now().await.unwrap();
    world.clock.set(NOW + 2 * BLOCK_RANGE_MS);
    fs.refuse(Change::Rename, "for-deletion");
    ingester.cut_now().await.unwrap();
    assert_eq!(fs.blocks(), 1);
    ingester.cut_now().await.unwrap();
    assert_eq!(fs.blocks(), 0);
}

#[tokio::test(start_paused = true)]
async fn failure_to_delete_one_wal_segment_does_not_stop_deletion_of_the_others() {
    let (fs, mut world) = refusing_world();
    world.settings.segment_bytes_max = 1;
    let ingester = world.open().await;
    let segments = || fs.names("wal", |name| name.ends_with(".wal"));
    for sample in SAMPLES {
        push(&ingester, &batch(&[(series(1), &[sample])])).await;
    }
    assert_eq!(segments(), SAMPLES.len());
    fs.refuse(Change::RemoveFile, ".wal");
    ingester.cut_now().await.unwrap_err();
    assert_eq!(segments(), 2, "that one, and the current one");
    // Wait out the backoff after a failed checkpoint.
    tokio::time::sleep(Duration::from_secs(60)).await;
    push(&ingester, &batch(&[(series(1), &[(NOW + 45_000, 4.0)])])).await;
    ingester.cut_now().await.unwrap();
    assert_eq!(segments(), 1);
}
