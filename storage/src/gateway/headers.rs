//! Loads the header of a block's index when a query needs it: from the cache directory, or else from the bucket.

use super::{
    Shared,
    cache_file::CacheFile,
    failure::Failure,
    fetch::{REQUEST_BYTES, STREAM_BYTES_MIN, STREAMS},
    header::{Header, header_id, shards_of},
    header_cache::{HeaderCache, Location, MAPPED_BYTES_MIN},
    state::State,
};
use crate::{
    block::INDEX_FILE,
    bucket::{BucketError, ManifestBlock, block_object},
    columnar::{COLUMNS_DIR, SERIES_DIR, Shard, Table, parity_len, shard_file},
    index::{HeaderPlan, Index, IndexError},
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use model::{
    env::Mapped,
    error::ErrorKind::MemoryShortage,
    matcher::Matcher,
    memory::{Charge, Consumer},
};
use object_store::path::Path as ObjectPath;
use std::{cmp::Reverse, collections::HashSet, io, ops::Range, path::Path, sync::Arc};
use ulid::Ulid;

/// Maximum size of an index that is downloaded whole. Up to this size, that costs no more than the two further requests
/// needed to fetch only its header.
const WHOLE_BYTES_MAX: u64 = 2 * REQUEST_BYTES;

/// Size of the first read, taken from the end of an index that is too large to download whole. It covers the table of
/// contents and usually part of the postings offset table.
const TAIL_BYTES: u64 = 64 << 10;

/// Maximum time by which a block may end before the newest block and still have its index header preloaded. A sync
/// preloads at most `PRELOAD_BLOCKS_MAX` headers.
const PRELOAD_MS: i64 = 48 * 3_600_000;
const PRELOAD_BLOCKS_MAX: usize = 64;

/// Generous size of a series in the header of a columnar shard.
const SERIES_HEADER_BYTES: u64 = 500;

/// The last bytes of an index, and the plan derived from them for reading the rest of the header.
struct Tail {
    object: ObjectPath,
    bytes: Bytes,
    start: u64,
    plan: HeaderPlan,
}

/// An index header in memory, which counts against the memory budget for as long as it exists.
struct Resident {
    bytes: Vec<u8>,
    _charge: Charge,
}

impl AsRef<[u8]> for Resident {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Discards a header when dropped, so that a failed or canceled download leaves nothing behind.
struct Discard<'a>(Option<&'a HeaderCache>, Ulid);

impl Drop for Discard<'_> {
    fn drop(&mut self) {
        self.0.inspect(|headers| headers.discard(self.1));
    }
}

impl Shared {
    /// Returns the blocks whose index headers are loaded before a query needs them. These are the newest blocks, which
    /// most queries read, except those that they read from another member's disk.
    pub(super) fn preloaded(&self, state: &State) -> HashSet<Ulid> {
        let mut blocks = Vec::from_iter(state.blocks().filter(|block| !state.replaced.contains(&block.ulid())));
        blocks.sort_by_key(|block| Reverse((block.meta().max_time, block.ulid())));
        let newest = blocks.first().map_or(0, |block| block.meta().max_time);
        let since = newest.min(self.env.clock.now()).saturating_sub(PRELOAD_MS);
        let recent = blocks.into_iter().take_while(|block| block.meta().max_time > since);
        let recent = recent.filter(|block| !self.is_read_from_peer(state, block));
        // Use the index size as an upper bound for the header's, so that the preloaded headers fit within the disk
        // limit together.
        let mut room = self.headers.disk_bytes_max();
        let fitting = recent.take(PRELOAD_BLOCKS_MAX).filter(|block| {
            let built = block.meta().stats.num_series.saturating_mul(SERIES_HEADER_BYTES);
            let left = room.checked_sub(index_size(&block.known).unwrap_or(built));
            left.inspect(|left| room = *left).is_some()
        });
        fitting.map(|block| block.ulid()).collect()
    }

    /// Returns the header of a block's `shard`, loading it if necessary.
    pub(super) async fn header(&self, block: &ManifestBlock, shard: usize) -> Result<Arc<Header>, Failure> {
        match self.headers.get(header_id(block.meta.ulid, shard)) {
            Some(index) => Ok(index),
            None => Box::pin(self.load_header(block, shard, false)).await,
        }
    }

    /// Whether the block has a series that one of `selectors` matches, or an index that cannot be read.
    pub(super) async fn may_match(&self, block: &ManifestBlock, selectors: &[Vec<Matcher>]) -> bool {
        let finds_none = |index: Arc<Header>| {
            (selectors.iter()).all(|matchers| index.matching_exactly(matchers).is_ok_and(|ids| ids.is_empty()))
        };
        for shard in shards_of(&block.meta) {
            if !self.header(block, shard).await.is_ok_and(finds_none) {
                return true;
            }
        }
        false
    }

    /// Like [`Self::header`]. With `force`, the cached copy is discarded and the header is downloaded again.
    pub(super) async fn load_header(
        &self,
        block: &ManifestBlock,
        shard: usize,
        force: bool,
    ) -> Result<Arc<Header>, Failure> {
        let ulid = header_id(block.meta.ulid, shard);
        let loading = self.headers.loading(ulid);
        let _loading = loading.lock().await;
        if force {
            self.headers.discard(ulid);
        }
        if let Some(index) = self.headers.get(ulid) {
            return Ok(index);
        }
        let (index, location) = match block.meta.shards().into_iter().nth(shard) {
            Some(entry) => self.load_shard(block, shard, entry).await?,
            None => self.load_index(ulid, index_size(block)?).await?,
        };
        let index = Arc::new(index);
        self.headers.put(ulid, &index, location);
        Ok(index)
    }

    async fn load_index(&self, ulid: Ulid, size: u64) -> Result<(Header, Location), Failure> {
        let (index, location) = match self.open_header(&self.headers.path(ulid), size) {
            Some(index) => (index, Location::Disk),
            None => self.download_header(ulid, size).await?,
        };
        Ok((index.into(), location))
    }

    /// Opens the cached header of a columnar shard, or builds it from the shard's `series` file.
    async fn load_shard(
        &self,
        block: &ManifestBlock,
        number: usize,
        shard: Shard,
    ) -> Result<(Header, Location), Failure> {
        let (id, name) = (header_id(block.meta.ulid, number), shard_file(SERIES_DIR, number));
        let (path, object) = (self.headers.path(id), block_object(block.meta.ulid, &name));
        if let Some(header) = self
            .header_bytes(&path)
            .ok()
            .and_then(|bytes| Header::open(bytes, number, &shard))
        {
            return Ok((header, Location::Disk));
        }
        self.metrics.index_downloads.inc();
        self.headers.discard(id);
        let damaged = |reason: &dyn std::fmt::Display| Failure::permanent("index", format!("{name}: {reason}"));
        let size = block
            .files
            .get(&name)
            .filter(|size| **size > 0)
            .ok_or_else(|| damaged(&"the file is missing or empty"))?;
        let _download = self.charge(*size as usize, "the labels of a block cannot be read")?;
        let file = self.reads.range(&object, 0..*size).await;
        let mut file = file.map_err(BucketError::store(format!("read {object}")))?;
        let columns = shard_file(COLUMNS_DIR, number);
        if !shard.is_intact(&file)
            && let Some(&end) = block.files.get(&columns)
            && let Some(start) = end.checked_sub(parity_len(*size))
        {
            let object = block_object(block.meta.ulid, &columns);
            let parity = self.reads.range(&object, start..end).await;
            let parity = parity.map_err(BucketError::store(format!("read {object}")))?;
            file = shard.correct(&file, &parity).unwrap_or(file);
        }
        let permit = Arc::clone(&self.header_builds).acquire_owned().await;
        let needed = Table::memory_needed(&file, &shard).map_err(|error| damaged(&error))?;
        let charge = self.charge(needed, "the labels of a block cannot be indexed")?;
        let entry = shard.clone();
        let build = move || {
            let built = Header::build(&file, &entry);
            charge.set(built.as_ref().map_or(0, Vec::len));
            drop(permit);
            built.map(|bytes| Resident { bytes, _charge: charge })
        };
        let built = self.env.spawn.run_blocking("index-header", build).await;
        let built = built
            .ok_or_else(|| io::Error::other("the task was interrupted"))?
            .map_err(|error| damaged(&error))?;

        let open =
            |bytes| Header::open(bytes, number, &shard).ok_or_else(|| io::Error::other("a new header is damaged"));
        if self.headers.prefers_memory(built.bytes.len()) {
            // From here on the cache charges the header.
            return Ok((open(Mapped::new(built.bytes.into_boxed_slice()))?, Location::Memory));
        }
        let (location, discard) = (
            self.headers.reserve(id, built.bytes.len() as u64),
            Discard(Some(&self.headers), id),
        );
        let store = || {
            let mut copy = CacheFile::begin(self, &path)?;
            copy.append(&built.bytes)?;
            copy.finish().and_then(|()| self.header_bytes(&path))
        };
        let (bytes, location) = match (location != Location::Memory).then(store) {
            Some(Ok(bytes)) => (bytes, location),
            _ => (Mapped::new(built), Location::Memory),
        };
        let header = open(bytes)?;
        self.settle(location, discard);
        Ok((header, location))
    }

    /// Keeps the file of a new header if it is within the disk limit, and otherwise counts the overflow.
    fn settle(&self, location: Location, mut discard: Discard<'_>) {
        match location {
            Location::Disk => discard.0 = None,
            Location::Temporary => self.metrics.header_overflowed("limit"),
            Location::Memory => self.metrics.header_overflowed("disk"),
        }
    }

    /// Charges `bytes` to the memory budget. `problem` completes the message if that fails.
    fn charge(&self, bytes: usize, problem: &str) -> Result<Charge, Failure> {
        let budget = self.env.memory();
        let charge = budget.charge(Consumer::Reads);
        let refused = |error| Failure {
            cause: MemoryShortage,
            ..Failure::transient(Failure::LOCAL, format!("{error}, and {problem}; try again later"))
        };
        charge.try_grow(budget.read_demand(bytes), bytes).map_err(refused)?;
        Ok(charge)
    }

    fn header_bytes(&self, path: &Path) -> io::Result<Mapped> {
        let fs = &self.env.fs;
        match fs.size(path)? < MAPPED_BYTES_MIN {
            true => Ok(Mapped::new(fs.read(path)?)),
            false => fs.map(path),
        }
    }

    /// Opens the cached header at `path`, or returns `None` if it is missing or corrupt.
    fn open_header(&self, path: &Path, size: u64) -> Option<Index> {
        let warn = |error: &IndexError| {
            tracing::warn!(path = %path.display(), %error, "a cached index header is damaged; fetching it again");
        };
        let opened = Index::open_header(self.header_bytes(path).ok()?, size);
        opened.inspect_err(warn).ok()
    }

    async fn download_header(&self, ulid: Ulid, size: u64) -> Result<(Index, Location), Failure> {
        self.metrics.index_downloads.inc();
        self.headers.discard(ulid);
        let tail = self.read_tail(ulid, size).await?;
        let (before, behind) = (tail.plan.before_series(), tail.plan.behind_series());
        let length = tail.plan.begin().len() as u64 + before.end + (behind.end - behind.start);
        let mut location = self.headers.reserve(ulid, length);
        let discard = Discard(Some(&self.headers), ulid);
        let on_disk = match location {
            Location::Memory => None,
            _ => match self.download_to_disk(&tail, &self.headers.path(ulid)).await {
                Err(failure) if failure.kind == Failure::LOCAL => {
                    tracing::warn!(block = %ulid, error = failure.reason, "cannot store an index header; using memory");
                    None
                }
                stored => Some(stored?),
            },
        };
        let bytes = match on_disk {
            Some(bytes) => bytes,
            None => {
                location = Location::Memory;
                self.download_to_memory(&tail, length as usize).await?
            }
        };
        let index = Index::open_header(bytes, size).map_err(damaged)?;
        self.settle(location, discard);
        Ok((index, location))
    }

    async fn read_tail(&self, ulid: Ulid, size: u64) -> Result<Tail, Failure> {
        let object = block_object(ulid, INDEX_FILE);
        let start = if size <= WHOLE_BYTES_MAX { 0 } else { size - TAIL_BYTES };
        let bytes = self.reads.range(&object, start..size).await;
        let bytes = bytes.map_err(BucketError::store(format!("read {object}")))?;
        Ok(Tail {
            plan: HeaderPlan::read(&bytes, size).map_err(damaged)?,
            object,
            bytes,
            start,
        })
    }

    async fn download_to_disk(&self, tail: &Tail, path: &Path) -> Result<Mapped, Failure> {
        let mut copy = CacheFile::begin(self, path)?;
        self.download(tail, |bytes| copy.append(bytes)).await?;
        copy.finish()?;
        Ok(self.header_bytes(path)?)
    }

    async fn download_to_memory(&self, tail: &Tail, length: usize) -> Result<Mapped, Failure> {
        let charge = self.charge(length, "the disk has no room for an index header")?;
        let mut bytes = Vec::with_capacity(length);
        let append = |piece: &[u8]| {
            bytes.extend_from_slice(piece);
            Ok(())
        };
        self.download(tail, append).await?;
        Ok(Mapped::new(Resident { bytes, _charge: charge }))
    }

    /// Downloads the header and passes it to `append` piece by piece. Pieces are fetched concurrently as far as free
    /// memory allows.
    async fn download(&self, tail: &Tail, mut append: impl FnMut(&[u8]) -> io::Result<()>) -> Result<(), Failure> {
        let split = |range: Range<u64>| {
            let (inside, outside) = (range.start.max(tail.start)..range.end, range.end.min(tail.start));
            let starts = (range.start..outside).step_by(STREAM_BYTES_MIN as usize);
            let pieces = starts.map(move |start| start..outside.min(start + STREAM_BYTES_MIN));
            pieces.chain([inside]).filter(|piece| !piece.is_empty())
        };
        let pieces = Vec::from_iter(split(tail.plan.before_series()).chain(split(tail.plan.behind_series())));
        let total: u64 = pieces.iter().map(|piece| piece.end - piece.start).sum();
        let room = total
            .min(self.memory.read_ahead_room())
            .min(STREAMS as u64 * STREAM_BYTES_MIN);
        let held = self.memory.hold(room);
        let concurrency = match held {
            Ok(_) if room == total => pieces.len(),
            Ok(_) => (room / STREAM_BYTES_MIN) as usize,
            Err(_) => 0,
        };
        let read = |piece: Range<u64>| async move {
            match piece.start.checked_sub(tail.start) {
                Some(start) => Ok(tail.bytes.slice(start as usize..(piece.end - tail.start) as usize)),
                None => self.reads.range(&tail.object, piece).await,
            }
        };
        append(&tail.plan.begin())?;
        let mut pieces = futures::stream::iter(pieces).map(read).buffered(concurrency.max(1));
        let failed = || BucketError::store(format!("read {}", tail.object));
        while let Some(piece) = pieces.try_next().await.map_err(failed())? {
            append(&piece)?;
        }
        Ok(())
    }
}

fn damaged(error: IndexError) -> Failure {
    Failure::permanent("index", format!("{INDEX_FILE}: {error}"))
}

fn index_size(block: &ManifestBlock) -> Result<u64, Failure> {
    let size = block.files.get(INDEX_FILE).copied();
    size.ok_or_else(|| Failure::permanent("index", "the block's index is missing from the bucket"))
}
