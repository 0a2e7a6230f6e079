//! A two-tier cache of block parts (series entries and chunks). Parts evicted from memory move to disk.
//!
//! Both tiers are bounded in bytes, and the disk tier's index counts as memory. The memory tier uses S3-FIFO: a part
//! must be requested twice to displace others, so one large query cannot flush it. The disk tier is FIFO. Cached parts
//! are verified by their own checksums, like data from the bucket, so a corrupt file costs a refetch and never a wrong
//! result. The cache does not survive a restart.
//!
//! The memory tier is hand-written because it keeps its limit when part sizes change. With a 64 MiB limit, a million
//! 40-byte parts followed by 8 KiB parts left 64 MiB allocated here, and 101 MiB in `quick_cache` 0.6.24, which keeps
//! its empty slots. An operation took 0.40 µs here and 0.34 µs there.

use crate::disk::lacking_space;
use bytes::Bytes;
use hashbrown::HashMap;
use model::{
    env::{Fs, Mapped},
    memory::{self, Budget, Charge, Consumer, Demand},
};
use std::{
    collections::VecDeque,
    path::{Path, PathBuf},
    sync::Arc,
};
use tracing_mutex::parkinglot::Mutex;
use ulid::Ulid;

/// Memory per part besides its bytes: its map and queue slots, and allocator rounding.
const OVERHEAD_BYTES: u64 = 240;
/// Memory used for each part that is cached on disk: its slot in the index map, which is half empty after growing, and
/// its share of the write buffer.
const LOCATION_BYTES: u64 = 160;
/// The in-memory index of the disk cache may use at most 1/N of the cache's memory limit, where N is this number.
const LOCATIONS_SHARE: u64 = 4;
/// Size of a cache file. This much is buffered in memory before it is written.
const FILE_BYTES: usize = 256 << 10;
/// When the disk tier is full, the oldest 1/N of its files are removed at once, where N is this number.
const FILES_REMOVED_SHARE: usize = 16;
/// Maximum number of mapped files, since touched pages count as process memory while mapped.
const MAPPED_FILES_MAX: usize = 8;
/// Maps and queues up to this capacity are never shrunk.
const SHRINK_CAPACITY_MIN: usize = 4096;
/// Maximum size of a cached part. Larger parts are not cached.
const PART_BYTES_MAX: usize = 256 << 10;

/// The cache key of a part: a series entry, a chunk, a stripe of chunks, or a piece of an exemplars or metadata file.
/// Kept small because there are many.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Part {
    /// The ULID of the block, in bytes.
    block: [u8; 16],
    /// 0 for the index, otherwise the one-based segment number, with the top bit set for a stripe. The highest values
    /// denote the exemplars and metadata files.
    file: u32,
    /// The series ID, or the byte offset in the file.
    at: u32,
}

impl Part {
    /// Returns the key of a series' index entry.
    pub(super) fn entry(block: Ulid, series: u32) -> Self {
        Self {
            block: block.to_bytes(),
            file: 0,
            at: series,
        }
    }

    /// Returns the key of the bytes at `offset` in the exemplars or metadata file, or `None` if the offset is beyond 4
    /// GiB.
    pub(super) fn extra(block: Ulid, is_metadata: bool, offset: u64) -> Option<Self> {
        Some(Self {
            block: block.to_bytes(),
            file: u32::MAX - 1 - u32::from(is_metadata),
            at: offset.try_into().ok()?,
        })
    }

    /// Returns the key of the chunk at `offset` in the zero-based `segment`.
    pub(super) fn chunk(block: Ulid, segment: u32, offset: u32) -> Self {
        Self {
            block: block.to_bytes(),
            file: segment.saturating_add(1),
            at: offset,
        }
    }

    /// Returns the key of the stripe of chunks at `offset` in the zero-based `segment`.
    pub(super) fn stripe(block: Ulid, (segment, offset): (u32, u32)) -> Self {
        Self::chunk(block, segment | 1 << 31, offset)
    }
}

/// The cache, with its memory and disk tiers.
pub(super) struct Cache {
    memory: Mutex<Memory>,
    disk: Mutex<DiskTier>,
    /// The memory budget reservations of the memory tier and of the disk tier's index.
    charges: [Charge; 2],
}

impl memory::Cache for Cache {
    /// Frees `bytes` of memory. Evicted parts do not move to disk, because the disk tier's index takes memory too.
    fn evict(&self, bytes: usize) {
        let mut memory = self.memory.lock();
        let (bytes_max, lacking) = (memory.bytes.saturating_sub(bytes as u64), bytes as u64 > memory.bytes);
        memory.evict_to(bytes_max, drop);
        self.charges[0].set(memory.bytes as usize);
        drop(memory);
        if lacking {
            self.disk.lock().locations = HashMap::new();
            self.charges[1].set(0);
        }
    }
}

impl Cache {
    /// Creates an empty cache that owns `dir`, removing any existing contents.
    pub(super) fn new(
        fs: Arc<dyn Fs>,
        dir: PathBuf,
        memory_bytes_max: u64,
        disk_bytes_max: u64,
        budget: &Arc<Budget>,
    ) -> Self {
        let _ = fs.remove_dir(&dir);
        let locations_bytes = match disk_bytes_max {
            0 => 0,
            _ => memory_bytes_max / LOCATIONS_SHARE,
        };
        let locations_max = (locations_bytes / LOCATION_BYTES) as usize;
        Self {
            memory: Mutex::new(Memory::new(memory_bytes_max - locations_bytes)),
            disk: Mutex::new(DiskTier::new(fs, dir, disk_bytes_max, locations_max)),
            charges: [(); 2].map(|()| budget.charge(Consumer::Caches)),
        }
    }

    /// Returns a cached part and the result of `read` on it. If `read` returns `None`, the part is corrupt and is
    /// removed.
    pub(super) fn get_intact<T>(&self, part: &Part, read: impl FnOnce(&Bytes) -> Option<T>) -> Option<(Bytes, T)> {
        let bytes = self.get(part)?;
        match read(&bytes) {
            Some(content) => Some((bytes, content)),
            None => {
                tracing::warn!(block = %Ulid::from_bytes(part.block), "a cached block range is damaged; fetching it again");
                self.forget(part);
                None
            }
        }
    }

    fn get(&self, part: &Part) -> Option<Bytes> {
        let held = self.memory.lock().get(part);
        held.or_else(|| self.disk.lock().get(part))
    }

    /// Estimates how many parts of `part_bytes` bytes fit in the memory and disk tiers together.
    pub(super) fn capacity(&self, part_bytes: u64) -> u64 {
        let in_memory = self.memory.lock().bytes_max / (part_bytes + OVERHEAD_BYTES);
        let disk = self.disk.lock();
        let disk_bytes = (disk.files_max as u64).saturating_mul(FILE_BYTES as u64);
        in_memory + (disk.locations_max as u64).min(disk_bytes / part_bytes.max(1))
    }

    /// Caches a part. `bytes` must not be a slice of a larger buffer, which would stay allocated without being counted.
    pub(super) fn put(&self, part: Part, bytes: Bytes) {
        let room = self.charges[0].budget().available(Demand::Cache) as u64;
        if bytes.len() > PART_BYTES_MAX || cost(&bytes) > room {
            return;
        }
        let mut memory = self.memory.lock();
        let gone = memory.put(part, bytes);
        self.charges[0].set(memory.bytes as usize);
        drop(memory);
        if !gone.is_empty() {
            let mut disk = self.disk.lock();
            gone.iter().for_each(|(part, bytes)| disk.put(*part, bytes));
            self.charges[1].set(disk.locations.len() * LOCATION_BYTES as usize);
        }
    }

    pub(super) fn forget(&self, part: &Part) {
        self.memory.lock().forget(part);
        self.disk.lock().locations.remove(part);
    }

    /// Removes every part, from memory and from disk.
    pub(super) fn clear(&self) {
        memory::Cache::evict(self, usize::MAX);
        let mut disk = self.disk.lock();
        let count = disk.files.len();
        disk.remove_oldest(count);
        disk.locations.clear();
        disk.buffer.clear();
    }

    /// Flips a bit in every part in memory, to simulate faulty hardware.
    #[cfg(test)]
    pub(super) fn damage(&self, bit: usize) {
        for slot in self.memory.lock().slots.values_mut() {
            let mut bytes = slot.bytes.to_vec();
            let at = bit / 8 % bytes.len();
            bytes[at] ^= 1 << (bit % 8);
            slot.bytes = bytes.into();
        }
    }

    /// Removes the files of the disk tier if the disk is short of space. Returns the bytes freed.
    pub(super) fn give_up_disk(&self) -> u64 {
        let mut disk = self.disk.lock();
        let (bytes, count) = (disk.bytes(), disk.files.len());
        if count == 0 || lacking_space(&*disk.fs, &disk.dir, 0) == 0 {
            return 0;
        }
        disk.remove_oldest(count);
        bytes
    }

    /// Returns the bytes used in memory and on disk.
    pub(super) fn sizes(&self) -> (u64, u64) {
        (self.memory.lock().bytes, self.disk.lock().bytes())
    }
}

struct Slot {
    bytes: Bytes,
    /// Whether the part was read since it was last queued.
    referenced: bool,
    /// Whether the part is in [`Memory::probation`], the queue of recently added parts.
    on_probation: bool,
}

struct Memory {
    bytes_max: u64,
    bytes: u64,
    probation_bytes: u64,
    slots: HashMap<Part, Slot>,
    /// Recently added parts, oldest first.
    probation: VecDeque<Part>,
    /// Parts that were read again after insertion, oldest first.
    protected: VecDeque<Part>,
}

fn cost(bytes: &Bytes) -> u64 {
    bytes.len() as u64 + OVERHEAD_BYTES
}

impl Memory {
    fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max,
            bytes: 0,
            probation_bytes: 0,
            slots: HashMap::new(),
            probation: VecDeque::new(),
            protected: VecDeque::new(),
        }
    }

    fn get(&mut self, part: &Part) -> Option<Bytes> {
        let slot = self.slots.get_mut(part)?;
        slot.referenced = true;
        Some(slot.bytes.clone())
    }

    /// Inserts a part and returns the parts it evicted.
    fn put(&mut self, part: Part, bytes: Bytes) -> Vec<(Part, Bytes)> {
        if self.slots.contains_key(&part) {
            return Vec::new();
        }
        self.bytes += cost(&bytes);
        self.probation_bytes += cost(&bytes);
        self.probation.push_back(part);
        let slot = Slot {
            bytes,
            referenced: false,
            on_probation: true,
        };
        self.slots.insert(part, slot);
        let mut gone = Vec::new();
        self.evict_to(self.bytes_max, |part| gone.push(part));
        gone
    }

    fn evict_to(&mut self, bytes_max: u64, mut evicted: impl FnMut((Part, Bytes))) {
        while self.bytes > bytes_max {
            let from_probation = self.probation_bytes > bytes_max / 10 || self.protected.is_empty();
            let queue = if from_probation {
                &mut self.probation
            } else {
                &mut self.protected
            };
            let Some(oldest) = queue.pop_front() else { break };
            self.evict_or_promote(oldest, from_probation)
                .into_iter()
                .for_each(&mut evicted);
        }
        self.shrink();
    }

    /// Releases excess capacity, such as after many small parts were replaced by a few large ones.
    fn shrink(&mut self) {
        let parts = self.slots.len();
        let is_wide = |locations: usize, used: usize| locations > SHRINK_CAPACITY_MIN && locations / 3 > used;
        if is_wide(self.slots.capacity(), parts) {
            self.slots.shrink_to(parts + parts / 2);
        }
        for queue in [&mut self.probation, &mut self.protected] {
            if is_wide(queue.capacity(), queue.len()) {
                queue.shrink_to(queue.len() + queue.len() / 2);
            }
        }
    }

    /// Evicts a part taken from the head of a queue, or requeues it as protected if it was read.
    fn evict_or_promote(&mut self, part: Part, from_probation: bool) -> Option<(Part, Bytes)> {
        // A part that was removed, and possibly reinserted, leaves a stale key in its queue.
        let slot = self
            .slots
            .get_mut(&part)
            .filter(|slot| slot.on_probation == from_probation)?;
        let size = cost(&slot.bytes);
        if from_probation {
            self.probation_bytes -= size;
        }
        if slot.referenced {
            (slot.referenced, slot.on_probation) = (false, false);
            self.protected.push_back(part);
            return None;
        }
        self.bytes -= size;
        self.slots.remove(&part).map(|slot| (part, slot.bytes))
    }

    fn forget(&mut self, part: &Part) {
        if let Some(slot) = self.slots.remove(part) {
            self.bytes -= cost(&slot.bytes);
            if slot.on_probation {
                self.probation_bytes -= cost(&slot.bytes);
            }
        }
    }
}

/// The location of a part on disk.
#[derive(Clone, Copy)]
struct Location {
    file: u32,
    offset: u32,
    length: u32,
}

struct DiskTier {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    files_max: usize,
    /// Maximum number of parts that the disk tier's index may hold.
    locations_max: usize,
    /// Number of the oldest file. Files are numbered consecutively.
    first: u32,
    /// File sizes, oldest first.
    files: VecDeque<u64>,
    /// Mapped files with their numbers, most recently used last.
    mapped: VecDeque<(u32, Mapped)>,
    locations: HashMap<Part, Location>,
    /// The write buffer, which becomes the next file.
    buffer: Vec<u8>,
}

impl DiskTier {
    fn new(fs: Arc<dyn Fs>, dir: PathBuf, bytes_max: u64, locations_max: usize) -> Self {
        Self {
            fs,
            dir,
            files_max: usize::try_from(bytes_max / FILE_BYTES as u64).unwrap_or(usize::MAX),
            locations_max,
            first: 0,
            files: VecDeque::new(),
            mapped: VecDeque::new(),
            locations: HashMap::new(),
            buffer: Vec::new(),
        }
    }

    fn bytes(&self) -> u64 {
        self.files.iter().sum()
    }

    fn next_number(&self) -> u32 {
        self.first + self.files.len() as u32
    }

    fn get(&mut self, part: &Part) -> Option<Bytes> {
        let location = *self.locations.get(part)?;
        let range = location.offset as usize..(location.offset + location.length) as usize;
        let bytes = match location.file == self.next_number() {
            true => self.buffer.get(range),
            false => self.map(location.file)?.get(range),
        };
        bytes.map(Bytes::copy_from_slice)
    }

    /// Maps a file, unmapping the least recently used one if necessary.
    fn map(&mut self, number: u32) -> Option<&Mapped> {
        let position = self.mapped.iter().position(|(mapped, _)| *mapped == number);
        let found = match position.and_then(|index| self.mapped.remove(index)) {
            Some(found) => found,
            None => (number, self.fs.map(&file_path(&self.dir, number)).ok()?),
        };
        while self.mapped.len() >= MAPPED_FILES_MAX {
            self.mapped.pop_front();
        }
        self.mapped.push_back(found);
        self.mapped.back().map(|(_, mapped)| mapped)
    }

    fn put(&mut self, part: Part, bytes: &[u8]) {
        if self.files_max == 0 || self.locations.contains_key(&part) {
            return;
        }
        if self.buffer.capacity() == 0 {
            self.buffer.reserve_exact(FILE_BYTES + PART_BYTES_MAX);
        }
        let location = Location {
            file: self.next_number(),
            offset: self.buffer.len() as u32,
            length: bytes.len() as u32,
        };
        self.locations.insert(part, location);
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= FILE_BYTES {
            self.flush();
        }
    }

    /// Writes the buffer to a new file and removes the oldest files beyond the limits. If the write fails, the buffered
    /// parts are dropped.
    fn flush(&mut self) {
        let number = self.next_number();
        let bytes = self.buffer.len() as u64;
        let has_room = lacking_space(&*self.fs, &self.dir, bytes) == 0;
        let written = has_room.then(|| write_file(&*self.fs, &self.dir, number, &self.buffer));
        self.buffer.clear();
        if let Some(Err(error)) = &written {
            tracing::warn!(%error, "cannot write the disk cache");
        }
        match written {
            Some(Ok(())) => self.files.push_back(bytes),
            _ => self.locations.retain(|_, location| location.file != number),
        }
        while self.files.len() > self.files_max || self.locations.len() > self.locations_max {
            if self.files.is_empty() {
                break;
            }
            // Remove several files at once, since each removal scans the whole index.
            self.remove_oldest((self.files.len() / FILES_REMOVED_SHARE).max(1));
        }
    }

    fn remove_oldest(&mut self, count: usize) {
        self.files.drain(..count);
        let removed = self.first..self.first + count as u32;
        self.first = removed.end;
        self.locations.retain(|_, location| location.file >= removed.end);
        self.mapped.retain(|(number, _)| *number >= removed.end);
        for number in removed {
            let _ = self.fs.remove_file(&file_path(&self.dir, number));
        }
    }
}

fn file_path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{number:08}"))
}

fn write_file(fs: &dyn Fs, dir: &Path, number: u32, bytes: &[u8]) -> std::io::Result<()> {
    fs.create_dir(dir)?;
    let path = file_path(dir, number);
    // Remove any leftover from a failed write.
    let _ = fs.remove_file(&path);
    fs.create(&path)?.append(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::env::memory::MemoryFs;

    fn part(number: u32) -> Part {
        Part::entry(Ulid::from_parts(1, 1), number)
    }

    fn cache(memory: u64, disk: u64) -> (Cache, Arc<MemoryFs>) {
        let fs = Arc::new(MemoryFs::new());
        (
            Cache::new(fs.clone(), "parts".into(), memory, disk, &Budget::new(usize::MAX)),
            fs,
        )
    }

    #[test]
    fn cached_parts_that_were_read_again_survive_a_large_scan() {
        let (cache, _) = cache(100_000, 0);
        for number in 0..50 {
            cache.put(part(number), vec![number as u8; 500].into());
        }
        for number in 0..50 {
            assert_eq!(cache.get(&part(number)).unwrap()[..], [number as u8; 500]);
        }
        for number in 1000..10_000 {
            cache.put(part(number), vec![0; 500].into());
            assert!(cache.sizes().0 <= 100_000);
        }
        let left = (0..50).filter(|number| cache.get(&part(*number)).is_some()).count();
        assert_eq!(left, 50);
    }

    #[test]
    fn evicted_parts_are_served_from_disk_within_its_limit() {
        let (cache, fs) = cache(2 << 20, 16 << 20);
        let content = |number: u32| vec![(number % 251) as u8; 10_000];
        for number in 0..4000 {
            cache.put(part(number), content(number).into());
        }
        let (memory, disk) = cache.sizes();
        assert!(memory <= 2 << 20 && disk <= 17 << 20, "{memory} {disk}");
        let found: Vec<u32> = (0..4000).filter(|number| cache.get(&part(*number)).is_some()).collect();
        assert!(found.len() > 1500 && found.len() < 2300, "{}", found.len());
        assert!(
            found
                .iter()
                .all(|number| cache.get(&part(*number)).unwrap() == content(*number))
        );
        assert!(fs.list(Path::new("parts")).unwrap().len() <= (16 << 20) / FILE_BYTES);
        assert_eq!(cache.disk.lock().mapped.len(), MAPPED_FILES_MAX);
        cache.forget(&part(3999));
        cache.forget(&part(3000));
        assert!(cache.get(&part(3999)).is_none() && cache.get(&part(3000)).is_none());
    }

    #[test]
    fn disk_tier_index_stays_within_its_memory_share() {
        let (cache, _) = cache(1 << 20, 1 << 30);
        for number in 0..100_000 {
            cache.put(part(number), vec![1; 100].into());
        }
        let known = cache.disk.lock().locations.len() as u64;
        let most = (1 << 20) / LOCATIONS_SHARE / LOCATION_BYTES;
        // The index may exceed its limit by the parts in the write buffer, because the limit is enforced only when that
        // buffer is flushed.
        let buffer = FILE_BYTES as u64 / 100 + 1;
        assert!(known <= most + buffer, "{known} of {most}");
    }

    #[test]
    fn cache_stays_within_the_memory_budget_and_is_evicted_when_reads_need_memory() {
        let (budget, fs) = (Budget::new(1 << 20), MemoryFs::new());
        let cache = Arc::new(Cache::new(Arc::new(fs), "parts".into(), 1 << 30, 0, &budget));
        budget.register_cache(Arc::downgrade(&cache) as _);
        (0..2000).for_each(|series| cache.put(Part::entry(Ulid::nil(), series), vec![0; 1000].into()));
        assert!((600_000..630_000).contains(&budget.charged(Consumer::Caches)));
        let reads = budget.charge(Consumer::Reads);
        reads.try_grow(Demand::LargeRead, 500_000).unwrap();
        budget.shrink_caches();
        assert!((120_000..130_000).contains(&cache.sizes().0));
        assert_eq!(budget.charged(Consumer::Caches) as u64, cache.sizes().0);
    }
}
