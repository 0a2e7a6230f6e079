//! The series of a scan, held until the querier has said which of them it needs.

use super::packed::Entry;
use crate::guards::ClaimAccount;
use model::{
    identity::Identity,
    label::Labels,
    select::{Account, JoinReplicas, Origin, Samples, Select, SelectError, SelectRequest, Series},
};
use promql::engine::{Claim, Pool};
use proto::thanos::session::{Page, malformed};
use std::sync::Arc;
use storage::{
    chunk::{ENCODING_XOR, ENCODING_XOR2},
    merge::select_identified,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Entries per page, unless its last group has more.
const PAGE_ENTRIES: usize = 1 << 15;

/// The most series for which room is reserved before they arrive.
const ROOM_SERIES_MAX: usize = 1 << 17;

/// What a held series takes besides its labels and chunks.
const SERIES_BYTES: usize = 208;

/// What a scan is charged for existing, which bounds the number of idle sessions.
const SCAN_BYTES: usize = 32 << 10;

/// The most that a scan holds of the bucket, and of one series. A larger read is streamed in label order instead.
const BUCKET_BYTES_MAX: usize = 64 << 20;
const SERIES_BYTES_MAX: u32 = 4 << 20;

/// Selected series with their entries.
pub(crate) struct HeldScan {
    /// In the order of the source, which is that of their memory. `None` once taken.
    series: Vec<Option<Series>>,
    /// Sorted, each with its index in `series`.
    entries: Vec<(Entry, u32)>,
    /// How many entries were listed.
    listed: usize,
    blocks: Vec<String>,
    warnings: Vec<String>,
    _account: Arc<dyn Account>,
}

impl HeldScan {
    /// Selects the series and charges them to `pool`. No failure is final: the querier can still read them in order.
    pub(crate) async fn open(
        source: &dyn Select,
        mut request: SelectRequest,
        (key, replica_labels): (u64, &[String]),
        pool: Arc<Pool>,
    ) -> Result<Self, SelectError> {
        let account: Arc<dyn Account> = Arc::new(ClaimAccount::new(Claim::new(vec![pool])));
        request.account = Some(account.clone());
        let mut scan = Self {
            series: Vec::new(),
            entries: Vec::new(),
            listed: 0,
            blocks: Vec::new(),
            warnings: Vec::new(),
            _account: account.clone(),
        };
        scan.fill(source, &request, (key, replica_labels), &*account).await?;
        (scan.entries).sort_unstable_by_key(|(entry, _)| (entry.group, entry.member));
        Ok(scan)
    }

    async fn fill(
        &mut self,
        source: &dyn Select,
        request: &SelectRequest,
        (key, replica_labels): (u64, &[String]),
        account: &dyn Account,
    ) -> Result<(), SelectError> {
        let too_large = || SelectError::Limit("the series are too large to hold".to_owned());
        account.hold(SCAN_BYTES)?;
        let mut set = select_identified(source, request, key).await?;
        // Reserved memory is not touched, and so costs nothing, until series arrive.
        let room = set.series_max().min(ROOM_SERIES_MAX);
        (self.series, self.entries) = (Vec::with_capacity(room), Vec::with_capacity(room));
        let (mut held, mut replica) = (0, (Labels::empty(), Identity::default()));
        while let Some(batch) = set.next().await {
            let mut bytes = 0;
            for (identity, series) in batch? {
                let is_replica = |name: &str| replica_labels.iter().any(|label| label == name);
                let own = series.labels.iter().filter(|(name, _)| is_replica(name));
                if !replica_labels.is_empty() && !own.eq(replica.0.iter()) {
                    replica.0 = series.labels.filtered(is_replica);
                    replica.1 = Identity::of(&replica.0, key);
                }
                let mut entry = summarize(&*series.samples, key)?;
                (entry.group, entry.member) = (identity.without(replica.1).to_bits(), replica.1.low);
                entry.bytes = entry.bytes.saturating_add(series.labels.text_len() as u32);
                if entry.bytes > SERIES_BYTES_MAX {
                    return Err(too_large());
                }
                bytes += SERIES_BYTES + entry.bytes as usize;
                let index = u32::try_from(self.series.len()).map_err(|_| too_large())?;
                self.entries.push((entry, index));
                self.series.push(Some(series));
            }
            account.hold(bytes)?;
            held += bytes;
            if held > BUCKET_BYTES_MAX && request.origin() == Some(Origin::Bucket) {
                return Err(too_large());
            }
        }
        (self.blocks, self.warnings) = (set.blocks(), set.warnings());
        Ok(())
    }

    /// The next entries.
    pub(crate) fn page(&mut self) -> Page {
        let rest = &self.entries[self.listed..];
        let last = rest.get(PAGE_ENTRIES - 1).map(|(entry, _)| entry.group);
        let count = rest.partition_point(|(entry, _)| last.is_none_or(|last| entry.group <= last));
        let mut entries = Vec::with_capacity(count * Entry::BYTES);
        rest[..count].iter().for_each(|(entry, _)| entry.write(&mut entries));
        self.listed += count;
        Page {
            entries: entries.into(),
            is_last: self.listed == self.entries.len(),
            blocks: std::mem::take(&mut self.blocks),
            warnings: std::mem::take(&mut self.warnings),
        }
    }

    /// Takes the series at these positions of the list.
    pub(crate) fn take(&mut self, positions: &[u32]) -> Result<Vec<Series>, SelectError> {
        let take = |position: &u32| {
            let (_, index) = self.entries.get(*position as usize)?;
            self.series[*index as usize].take()
        };
        positions.iter().map(take).collect::<Option<_>>().ok_or_else(malformed)
    }

    /// Splits positions into their groups and orders these as the source did, which is faster to evaluate. Also returns the
    /// size of their series.
    pub(crate) fn groups<'p>(&self, positions: &'p [u32]) -> Result<(Vec<&'p [u32]>, usize), SelectError> {
        if positions
            .iter()
            .any(|position| *position as usize >= self.entries.len())
        {
            return Err(malformed());
        }
        let at = |position: &u32| &self.entries[*position as usize];
        let groups = positions.chunk_by(|a, b| at(a).0.group == at(b).0.group);
        let mut groups: Vec<(u32, &[u32])> = groups.map(|group| (at(&group[0]).1, group)).collect();
        groups.sort_unstable_by_key(|(index, _)| *index);
        let bytes = positions.iter().map(|position| at(position).0.bytes as usize).sum();
        Ok((groups.into_iter().map(|(_, group)| group).collect(), bytes))
    }

    /// The labels of the series at a position that [`Self::groups`] has accepted, unless it was taken.
    pub(crate) fn labels(&self, position: u32) -> Option<&Labels> {
        let (_, index) = self.entries[position as usize];
        self.series[index as usize].as_ref().map(|series| &series.labels)
    }

    /// Like [`Self::take`] for one position that [`Self::groups`] has accepted.
    pub(crate) fn take_one(&mut self, position: u32) -> Option<Series> {
        self.series[self.entries[position as usize].1 as usize].take()
    }
}

/// The entry of a series, without its identity.
fn summarize(samples: &dyn Samples, key: u64) -> Result<Entry, SelectError> {
    let mut entry = Entry {
        group: 0,
        member: 0,
        digest: 0,
        bytes: 16,
        is_plain: true,
    };
    if let Some((at, value)) = samples.lone_float() {
        let sample = u128::from(at as u64) << 64 | u128::from(value.to_bits());
        entry.digest = xxh3_64_with_seed(&sample.to_le_bytes(), key);
        return Ok(entry);
    }
    samples.for_each_chunk(&mut |chunk| {
        let digest = xxh3_64_with_seed(&chunk.data, key ^ u64::from(chunk.encoding));
        entry.digest = entry.digest.wrapping_add(digest);
        entry.bytes = (entry.bytes).saturating_add(u32::try_from(chunk.data.len() + 16).unwrap_or(u32::MAX));
        entry.is_plain &= matches!(chunk.encoding, ENCODING_XOR | ENCODING_XOR2);
    })?;
    Ok(entry)
}

/// Makes one series of the HA replicas in a group.
pub(crate) struct Replicas {
    labels: Arc<[String]>,
    join: JoinReplicas,
    is_projected: bool,
    /// The labels of the previous series, with and without replica labels. Projected labels mostly repeat.
    last: (Labels, Labels),
}

impl Replicas {
    pub(crate) fn new(labels: Arc<[String]>, join: JoinReplicas, request: &SelectRequest) -> Self {
        Self {
            labels,
            join,
            is_projected: request.hints.labels.is_some(),
            last: Default::default(),
        }
    }

    /// Empties `members`, of which there is at least one. Replicas are preferred in the order of all their labels, as in
    /// a sorted read.
    pub(crate) fn join(&mut self, members: &mut Vec<Series>) -> Result<Series, SelectError> {
        members.sort_by(|a, b| a.labels.cmp(&b.labels));
        let first = &members.first().ok_or_else(malformed)?.labels;
        let has_same_names = |other: &Series| {
            other
                .labels
                .iter()
                .map(|pair| pair.0)
                .eq(first.iter().map(|pair| pair.0))
        };
        if self.is_projected && !members[1..].iter().all(has_same_names) {
            let text = "the order of replicas with different label names depends on labels that were not read";
            return Err(SelectError::Unavailable(text.to_owned()));
        }
        if *first != self.last.0 {
            let without = first.without(|name| self.labels.iter().any(|label| label == name));
            self.last = (first.clone(), without);
        }
        Ok(Series {
            labels: self.last.1.clone(),
            samples: (self.join)(members.drain(..).map(|member| member.samples).collect()),
        })
    }
}
