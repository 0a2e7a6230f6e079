//! Decides whether one block replaces another, from their sources, time ranges and resolutions.
//!
//! The [`Rule`]s differ on purpose, because a wrong result costs each user something else. All require the same
//! resolution, and all but `SizeRetention` that the new block lists every source of the old one. Marks and damage are
//! left to the callers.
//!
//! | Rule | Time range of the new block | Order | Further condition |
//! |---|---|---|---|
//! | `Compaction` | Covers | More sources, higher level, lower ID | |
//! | `Backup` | Covers | More sources, higher level, higher or equal ID | |
//! | `EarlyDeletion` | Overlaps | Any | No further revision |
//! | `SizeRetention` | Overlaps | More sources, higher ID | Lists the first upload |
//! | `Import` | Overlaps | Any other block | Does not name the old block as a parent |
//! | `Query` | Overlaps if the old block is abridged | More sources, or its child | |
//! | `DataVersion` | Any | More sources | |

use super::{BlockInfo, BlockParent, revision::is_revision};
use model::time::{TimeRange, Timestamp};
use std::cmp::Reverse;
use ulid::Ulid;

/// A list of source IDs.
#[derive(Debug, Clone, Copy)]
pub enum Sources<'a> {
    /// In ascending order, without duplicates.
    Sorted(&'a [Ulid]),
    /// In any order.
    Listed(&'a [Ulid]),
}

/// What the rules know of a block.
#[derive(Debug, Clone, Copy)]
pub struct Ancestry<'a> {
    pub(crate) ulid: Ulid,
    pub(crate) resolution: i64,
    pub(crate) min_time: Timestamp,
    /// Exclusive.
    pub(crate) max_time: Timestamp,
    pub(crate) level: u32,
    pub(crate) sources: Sources<'a>,
    pub(crate) parents: &'a [BlockParent],
    pub(crate) is_abridged: bool,
}

/// Who asks whether a block replaces another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// The planner marks the old block for deletion. The order is strict, so two blocks never replace each other. Of two
    /// equal blocks the older stays, as in Thanos.
    Compaction,
    /// A backup or a restore need not copy the old block. A block replaces itself.
    Backup,
    /// The old block, which is marked, may be deleted before the delete delay ends, because it has no samples that could
    /// be restored from it.
    EarlyDeletion,
    /// The old block does not count towards the retention by size.
    SizeRetention,
    /// A compactor would drop the old block, which is to be imported, as a duplicate of an unrelated one.
    Import,
    /// Queries do not read the old block.
    Query,
    /// The disappearance of the old block is a step forward, and no reversal of the data.
    DataVersion,
}

impl Rule {
    /// Whether `new` replaces `old`.
    pub fn replaces(self, new: Ancestry<'_>, old: Ancestry<'_>) -> bool {
        let (new_count, old_count) = (new.ids().len(), old.ids().len());
        let covers = new.min_time <= old.min_time && old.max_time <= new.max_time;
        let overlaps = new.range().overlaps(old.range());
        let lists_all = || old.is_held(Required::All, |id| new.lists(id));
        new.resolution == old.resolution
            && match self {
                Self::Compaction => {
                    let is_later =
                        (new_count, new.level, Reverse(new.ulid)) > (old_count, old.level, Reverse(old.ulid));
                    covers && is_later && lists_all()
                }
                Self::Backup => {
                    covers && (new_count, new.level, new.ulid) >= (old_count, old.level, old.ulid) && lists_all()
                }
                Self::EarlyDeletion => {
                    overlaps && lists_all() && new.ids().iter().all(|id| !is_revision(id) || old.lists(id))
                }
                Self::SizeRetention => {
                    let first = old.ids().iter().find(|id| !is_revision(id)).unwrap_or(&old.ulid);
                    overlaps && (new_count, new.ulid) > (old_count, old.ulid) && new.lists(first)
                }
                Self::Import => overlaps && new.ulid != old.ulid && !new.is_child_of(&old) && lists_all(),
                Self::Query => {
                    let is_later = new_count > old_count || (new.is_child_of(&old) && !old.is_child_of(&new));
                    // Abridged lists can be compared only among blocks that overlap.
                    is_later && (overlaps || !old.is_abridged) && lists_all()
                }
                Self::DataVersion => new_count > old_count && lists_all(),
            }
    }
}

/// Which sources of a block others must have to replace it together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Required {
    /// Its uploads and its revisions.
    All,
    /// Its uploads.
    Uploads,
    /// Its uploads, without the block's own ID if Thanos's `rewrite` has added that to record the change.
    OriginalUploads,
}

impl<'a> Ancestry<'a> {
    /// Describes a block with the sources that its `compaction` section lists, which may be none.
    pub fn of(meta: &'a BlockInfo) -> Self {
        Self::with_sources(meta, Sources::Listed(&meta.compaction.sources))
    }

    /// Describes a block with a list of sources that the caller has completed or sorted.
    pub fn with_sources(meta: &'a BlockInfo, sources: Sources<'a>) -> Self {
        Self {
            ulid: meta.ulid,
            resolution: meta.resolution(),
            min_time: meta.min_time,
            max_time: meta.max_time,
            level: meta.compaction.level,
            sources,
            parents: &meta.compaction.parents,
            is_abridged: meta.is_abridged(),
        }
    }

    /// Whether a set of blocks replaces this one together. `holds` tells whether one of them has a source.
    pub(crate) fn is_held(&self, required: Required, holds: impl Fn(&Ulid) -> bool) -> bool {
        let is_required = |id: &&Ulid| match required {
            Required::All => true,
            Required::Uploads => !is_revision(id),
            Required::OriginalUploads => !is_revision(id) && (**id != self.ulid || self.ids().len() == 1),
        };
        self.ids().iter().filter(is_required).all(holds)
    }

    fn ids(&self) -> &'a [Ulid] {
        let (Sources::Sorted(ids) | Sources::Listed(ids)) = self.sources;
        ids
    }

    fn lists(&self, id: &Ulid) -> bool {
        match self.sources {
            Sources::Sorted(ids) => ids.binary_search(id).is_ok(),
            Sources::Listed(ids) => ids.contains(id),
        }
    }

    fn range(&self) -> TimeRange {
        TimeRange::new(self.min_time, self.max_time.saturating_sub(1))
    }

    fn is_child_of(&self, other: &Ancestry<'_>) -> bool {
        self.parents.iter().any(|parent| parent.ulid == other.ulid)
    }
}

#[cfg(test)]
mod tests {
    use super::{Rule::*, *};
    use crate::block::{ABRIDGED_KEY, BlockMeta, revision::add_revision};

    fn id(number: u64) -> Ulid {
        Ulid::from_parts(number, 0)
    }

    /// A raw block of level 2 for the time from 10 to 20.
    fn block(number: u64, sources: &[u64]) -> BlockInfo {
        let mut meta = BlockInfo::from(BlockMeta::new(id(number), 10, 20));
        meta.compaction.level = 2;
        meta.compaction.sources = sources.iter().copied().map(id).collect();
        meta
    }

    fn with(mut meta: BlockInfo, change: impl FnOnce(&mut BlockInfo)) -> BlockInfo {
        change(&mut meta);
        meta
    }

    fn revise(meta: &mut BlockInfo) {
        add_revision(&mut meta.compaction.sources, 0, false, &[]);
    }

    #[test]
    fn each_rule_accepts_exactly_its_replacements() {
        let all = [
            Compaction,
            Backup,
            EarlyDeletion,
            SizeRetention,
            Import,
            Query,
            DataVersion,
        ];
        let (old, merged, twin) = (
            || block(50, &[1, 2]),
            || block(60, &[1, 2, 3]),
            |number| block(number, &[1, 2]),
        );
        let between = |min, max| with(merged(), |meta| (meta.min_time, meta.max_time) = (min, max));
        let child = |meta, parent| {
            let parents = vec![BlockParent::from(&BlockMeta::new(id(parent), 10, 20))];
            with(meta, |meta| meta.compaction.parents = parents)
        };
        let abridged = || {
            with(old(), |meta| {
                drop(meta.compaction.unknown.insert(ABRIDGED_KEY.to_owned(), [1, 1].into()))
            })
        };
        let coarse = with(merged(), |meta| {
            meta.thanos.get_or_insert_default().downsample.resolution = 300_000
        });
        #[rustfmt::skip]
        let cases: [(&str, BlockInfo, BlockInfo, &[Rule]); 19] = [
            ("more sources", merged(), old(), &all),
            ("more sources than an abridged block", merged(), abridged(), &all),
            ("fewer sources", old(), merged(), &[]),
            ("other sources", block(60, &[3, 4, 5]), old(), &[]),
            ("only the first source", block(60, &[1, 3, 4]), old(), &[SizeRetention]),
            ("another resolution", coarse, old(), &[]),
            ("itself", old(), old(), &[Backup, EarlyDeletion]),
            ("a newer twin", twin(60), old(), &[Backup, EarlyDeletion, SizeRetention, Import]),
            ("an older twin", twin(40), old(), &[Compaction, EarlyDeletion, Import]),
            ("a higher level", with(twin(60), |meta| meta.compaction.level = 3), old(), &all[..5]),
            ("a child", child(twin(60), 50), old(), &[Backup, EarlyDeletion, SizeRetention, Query]),
            ("a child of its child", child(twin(60), 50), child(old(), 60), &[Backup, EarlyDeletion, SizeRetention]),
            ("a revision", with(twin(60), revise), old(), &[Compaction, Backup, SizeRetention, Import, Query, DataVersion]),
            ("without the revision", block(60, &[1, 2, 3, 4]), with(old(), revise), &[SizeRetention]),
            ("a later start", between(11, 20), old(), &all[2..]),
            ("an earlier end", between(10, 19), old(), &all[2..]),
            ("an adjacent time", between(20, 30), old(), &[Query, DataVersion]),
            ("a time adjacent to an abridged block", between(20, 30), abridged(), &[DataVersion]),
            ("a longer time", between(0, 30), old(), &all),
        ];
        for (name, new, old, expected) in cases {
            let [sorted_new, sorted_old] =
                [&new, &old].map(|meta| Ancestry::with_sources(meta, Sources::Sorted(&meta.compaction.sources)));
            for (new, old) in [(Ancestry::of(&new), Ancestry::of(&old)), (sorted_new, sorted_old)] {
                let accepting = Vec::from_iter(all.into_iter().filter(|rule| rule.replaces(new, old)));
                assert_eq!(accepting, expected, "{name}");
            }
        }
    }

    #[test]
    fn blocks_replace_another_together_if_they_hold_the_required_sources() {
        let cases: [(&str, BlockInfo, &[u64], [bool; 3]); 5] = [
            ("every source", block(50, &[1, 2]), &[1, 2, 3], [true; 3]),
            ("an upload is missing", block(50, &[1, 2]), &[1], [false; 3]),
            (
                "a revision is missing",
                with(block(50, &[1, 2]), revise),
                &[1, 2],
                [false, true, true],
            ),
            ("a rewrite of Thanos", block(50, &[1, 50]), &[1], [false, false, true]),
            ("a missing upload", block(50, &[50]), &[1], [false; 3]),
        ];
        for (name, meta, held, expected) in cases {
            let holds = |source: &Ulid| held.iter().any(|number| id(*number) == *source);
            let required = [Required::All, Required::Uploads, Required::OriginalUploads];
            assert_eq!(
                required.map(|required| Ancestry::of(&meta).is_held(required, holds)),
                expected,
                "{name}"
            );
        }
    }
}
