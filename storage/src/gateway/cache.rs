//! Parts of blocks kept at hand: entries of series and chunks, in memory and, when they leave it, on disk.
//!
//! Both tiers have a bound in bytes, and what is known of parts on disk counts as memory. In memory a part must be asked for twice to
//! push out others, so that one large query does not (S3-FIFO); on disk the oldest go. What comes from here is checked like what comes
//! from the bucket, by the checksum that every entry and chunk carries, so a damaged file costs a read and never a wrong answer. Nothing
//! outlives the process.
//!
//! The memory tier is hand-written because it keeps its limit when part sizes change. With a 64 MiB limit, a million
//! 40-byte parts followed by 8 KiB parts left 64 MiB allocated here, and 101 MiB in `quick_cache` 0.6.24, which keeps its
//! empty slots. An operation took 0.40 µs here and 0.34 µs there.

use bytes::Bytes;
use hashbrown::HashMap;
use model::{
    env::{Fs, Mapped},
    memory::{self, Budget, Charge, Consumer, Demand},
};
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    path::{Path, PathBuf},
    sync::Arc,
};
use ulid::Ulid;

/// What a part costs beside its bytes: its place in map and queue, and what the allocator rounds up.
const OVERHEAD_BYTES: u64 = 240;
/// What a part on disk costs in memory: its place in the map, which is half empty after it grew, and its share of what is gathered.
const PLACE_BYTES: u64 = 160;
/// Part of the memory that is for those, as a divisor.
const PLACES_SHARE: u64 = 4;
/// Size of a file on disk; as much is gathered in memory before.
const FILE_BYTES: usize = 256 << 10;
/// Part of the files that goes when there are too many, as a divisor.
const FILES_REMOVED_SHARE: usize = 16;
/// Files mapped at the same time, since pages that were looked at count as memory while they are.
const MAPPED_FILES_MAX: usize = 8;
/// Maps and queues with fewer places are never made smaller.
const ROOMY_PLACES: usize = 4096;
/// Larger parts are not kept.
const PART_BYTES_MAX: usize = 256 << 10;

/// Names a part. There are many, so this is small.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Part {
    /// The ULID of the block, in bytes.
    block: [u8; 16],
    /// 0 for the index, else the number of the segment, from 1 on.
    file: u32,
    /// The id of the series, or where the chunk begins.
    at: u32,
}

impl Part {
    /// The entry of a series.
    pub(super) fn entry(block: Ulid, series: u32) -> Self {
        Self {
            block: block.to_bytes(),
            file: 0,
            at: series,
        }
    }

    /// The range at `offset` of the exemplars or metadata file; `None` beyond 4 GiB.
    pub(super) fn extra(block: Ulid, is_metadata: bool, offset: u64) -> Option<Self> {
        Some(Self {
            block: block.to_bytes(),
            file: u32::MAX - 1 - u32::from(is_metadata),
            at: offset.try_into().ok()?,
        })
    }

    /// The chunk at `offset` of a segment, whose number counts from 0.
    pub(super) fn chunk(block: Ulid, segment: u32, offset: u32) -> Self {
        Self {
            block: block.to_bytes(),
            file: segment.saturating_add(1),
            at: offset,
        }
    }
}

/// Both tiers.
pub(super) struct Cache {
    memory: Mutex<Memory>,
    disk: Mutex<DiskTier>,
    /// What the memory tier holds, and what the disk tier knows of its parts.
    charges: [Charge; 2],
}

impl memory::Cache for Cache {
    /// Evicted parts do not move to the disk, because the places of those take memory too.
    fn evict(&self, bytes: usize) {
        let mut memory = self.memory.lock();
        let (bytes_max, lacking) = (memory.bytes.saturating_sub(bytes as u64), bytes as u64 > memory.bytes);
        memory.evict_to(bytes_max, drop);
        self.charges[0].set(memory.bytes as usize);
        drop(memory);
        if lacking {
            self.disk.lock().places = HashMap::new();
            self.charges[1].set(0);
        }
    }
}

impl Cache {
    /// An empty cache with its files in `dir`, which is its alone; what lies there from before is removed.
    pub(super) fn new(
        fs: Arc<dyn Fs>,
        dir: PathBuf,
        memory_bytes_max: u64,
        disk_bytes_max: u64,
        budget: &Arc<Budget>,
    ) -> Self {
        let _ = fs.remove_dir(&dir);
        let places_bytes = match disk_bytes_max {
            0 => 0,
            _ => memory_bytes_max / PLACES_SHARE,
        };
        let places_max = (places_bytes / PLACE_BYTES) as usize;
        Self {
            memory: Mutex::new(Memory::new(memory_bytes_max - places_bytes)),
            disk: Mutex::new(DiskTier::new(fs, dir, disk_bytes_max, places_max)),
            charges: [(); 2].map(|()| budget.charge(Consumer::Caches)),
        }
    }

    /// The bytes of a part with what `read` makes of them, if they are at hand and it makes something; else they are forgotten.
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

    /// About how many parts of this size both tiers hold together.
    pub(super) fn capacity(&self, part_bytes: u64) -> u64 {
        let in_memory = self.memory.lock().bytes_max / (part_bytes + OVERHEAD_BYTES);
        let disk = self.disk.lock();
        let disk_bytes = (disk.files_max as u64).saturating_mul(FILE_BYTES as u64);
        in_memory + (disk.places_max as u64).min(disk_bytes / part_bytes.max(1))
    }

    /// Keeps a part. Its bytes must be all that their memory holds.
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
            self.charges[1].set(disk.places.len() * PLACE_BYTES as usize);
        }
    }

    pub(super) fn forget(&self, part: &Part) {
        self.memory.lock().forget(part);
        self.disk.lock().places.remove(part);
    }

    /// Flips a bit of every part in memory, as broken hardware might.
    #[cfg(test)]
    pub(super) fn damage(&self, bit: usize) {
        for slot in self.memory.lock().slots.values_mut() {
            let mut bytes = slot.bytes.to_vec();
            let at = bit / 8 % bytes.len();
            bytes[at] ^= 1 << (bit % 8);
            slot.bytes = bytes.into();
        }
    }

    /// Bytes in memory and on disk.
    pub(super) fn sizes(&self) -> (u64, u64) {
        (self.memory.lock().bytes, self.disk.lock().bytes())
    }
}

struct Slot {
    bytes: Bytes,
    /// Whether it was asked for since it took its place in the queue.
    asked: bool,
    /// Whether it is one of [`Memory::probation`].
    on_probation: bool,
}

struct Memory {
    bytes_max: u64,
    bytes: u64,
    probation_bytes: u64,
    slots: HashMap<Part, Slot>,
    /// Parts that came lately, oldest first.
    probation: VecDeque<Part>,
    /// Parts that were asked for again, oldest first.
    proven: VecDeque<Part>,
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
            proven: VecDeque::new(),
        }
    }

    fn get(&mut self, part: &Part) -> Option<Bytes> {
        let slot = self.slots.get_mut(part)?;
        slot.asked = true;
        Some(slot.bytes.clone())
    }

    /// Keeps a part and gives those that had to go for it.
    fn put(&mut self, part: Part, bytes: Bytes) -> Vec<(Part, Bytes)> {
        if self.slots.contains_key(&part) {
            return Vec::new();
        }
        self.bytes += cost(&bytes);
        self.probation_bytes += cost(&bytes);
        self.probation.push_back(part);
        let slot = Slot {
            bytes,
            asked: false,
            on_probation: true,
        };
        self.slots.insert(part, slot);
        let mut gone = Vec::new();
        self.evict_to(self.bytes_max, |part| gone.push(part));
        gone
    }

    fn evict_to(&mut self, bytes_max: u64, mut evicted: impl FnMut((Part, Bytes))) {
        while self.bytes > bytes_max {
            let from_probation = self.probation_bytes > bytes_max / 10 || self.proven.is_empty();
            let queue = if from_probation {
                &mut self.probation
            } else {
                &mut self.proven
            };
            let Some(oldest) = queue.pop_front() else { break };
            self.judge(oldest, from_probation).into_iter().for_each(&mut evicted);
        }
        self.shrink();
    }

    /// Gives back places that many small parts had, once there are few large ones.
    fn shrink(&mut self) {
        let parts = self.slots.len();
        let is_wide = |places: usize, used: usize| places > ROOMY_PLACES && places / 3 > used;
        if is_wide(self.slots.capacity(), parts) {
            self.slots.shrink_to(parts + parts / 2);
        }
        for queue in [&mut self.probation, &mut self.proven] {
            if is_wide(queue.capacity(), queue.len()) {
                queue.shrink_to(queue.len() + queue.len() / 2);
            }
        }
    }

    /// Lets a part that came to the head of its queue go, or gives it another round when it was asked for.
    fn judge(&mut self, part: Part, from_probation: bool) -> Option<(Part, Bytes)> {
        // One that was forgotten, and perhaps came again, left its name in a queue.
        let slot = self
            .slots
            .get_mut(&part)
            .filter(|slot| slot.on_probation == from_probation)?;
        let size = cost(&slot.bytes);
        if from_probation {
            self.probation_bytes -= size;
        }
        if slot.asked {
            (slot.asked, slot.on_probation) = (false, false);
            self.proven.push_back(part);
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

/// Where a part lies on disk.
#[derive(Clone, Copy)]
struct Place {
    file: u32,
    offset: u32,
    length: u32,
}

struct DiskTier {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    files_max: usize,
    /// Parts that may be known.
    places_max: usize,
    /// Number of the oldest file; the others follow.
    first: u32,
    /// Their sizes.
    files: VecDeque<u64>,
    /// Files that were read lately, by number, the last one at the end.
    mapped: VecDeque<(u32, Mapped)>,
    places: HashMap<Part, Place>,
    /// What becomes the next file.
    gathered: Vec<u8>,
}

impl DiskTier {
    fn new(fs: Arc<dyn Fs>, dir: PathBuf, bytes_max: u64, places_max: usize) -> Self {
        Self {
            fs,
            dir,
            files_max: usize::try_from(bytes_max / FILE_BYTES as u64).unwrap_or(usize::MAX),
            places_max,
            first: 0,
            files: VecDeque::new(),
            mapped: VecDeque::new(),
            places: HashMap::new(),
            gathered: Vec::new(),
        }
    }

    fn bytes(&self) -> u64 {
        self.files.iter().sum()
    }

    fn next_number(&self) -> u32 {
        self.first + self.files.len() as u32
    }

    fn get(&mut self, part: &Part) -> Option<Bytes> {
        let place = *self.places.get(part)?;
        let range = place.offset as usize..(place.offset + place.length) as usize;
        let bytes = match place.file == self.next_number() {
            true => self.gathered.get(range),
            false => self.map(place.file)?.get(range),
        };
        bytes.map(Bytes::copy_from_slice)
    }

    /// The content of a file; the one that was not read for longest is let go for it.
    fn map(&mut self, number: u32) -> Option<&Mapped> {
        let at_hand = self.mapped.iter().position(|(mapped, _)| *mapped == number);
        let found = match at_hand.and_then(|index| self.mapped.remove(index)) {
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
        if self.files_max == 0 || self.places.contains_key(&part) {
            return;
        }
        if self.gathered.capacity() == 0 {
            self.gathered.reserve_exact(FILE_BYTES + PART_BYTES_MAX);
        }
        let place = Place {
            file: self.next_number(),
            offset: self.gathered.len() as u32,
            length: bytes.len() as u32,
        };
        self.places.insert(part, place);
        self.gathered.extend_from_slice(bytes);
        if self.gathered.len() >= FILE_BYTES {
            self.turn();
        }
    }

    /// Writes what was gathered to a file. When that fails, it is forgotten: the cache goes on with what it has.
    fn turn(&mut self) {
        let number = self.next_number();
        let bytes = self.gathered.len() as u64;
        let written = write_file(&*self.fs, &self.dir, number, &self.gathered);
        self.gathered.clear();
        match written {
            Ok(()) => self.files.push_back(bytes),
            Err(error) => {
                tracing::warn!(%error, "cannot write the disk cache");
                self.places.retain(|_, place| place.file != number);
            }
        }
        while self.files.len() > self.files_max || self.places.len() > self.places_max {
            if self.files.is_empty() {
                break;
            }
            // Several at once, since all places are looked through for them.
            let count = (self.files.len() / FILES_REMOVED_SHARE).max(1);
            self.files.drain(..count);
            let removed = self.first..self.first + count as u32;
            self.first = removed.end;
            self.places.retain(|_, place| place.file >= removed.end);
            self.mapped.retain(|(number, _)| *number >= removed.end);
            for number in removed {
                let _ = self.fs.remove_file(&file_path(&self.dir, number));
            }
        }
    }
}

fn file_path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{number:08}"))
}

fn write_file(fs: &dyn Fs, dir: &Path, number: u32, bytes: &[u8]) -> std::io::Result<()> {
    fs.create_dir(dir)?;
    let path = file_path(dir, number);
    // One that a failure left behind.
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
    fn a_part_asked_for_again_outlives_a_flood() {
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
    fn what_leaves_memory_is_found_on_disk_up_to_its_bound() {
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
    fn small_parts_on_disk_are_bounded_by_the_memory_that_knowing_them_takes() {
        let (cache, _) = cache(1 << 20, 1 << 30);
        for number in 0..100_000 {
            cache.put(part(number), vec![1; 100].into());
        }
        let known = cache.disk.lock().places.len() as u64;
        let most = (1 << 20) / PLACES_SHARE / PLACE_BYTES;
        // What was gathered is known as well, until it becomes a file.
        let gathered = FILE_BYTES as u64 / 100 + 1;
        assert!(known <= most + gathered, "{known} of {most}");
    }

    #[test]
    fn the_budget_bounds_the_cache_and_evicts_from_it() {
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
