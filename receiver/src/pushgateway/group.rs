//! A Pushgateway group, its encoding, and a merge of changes that gives the same result in any order.

use bytes::Bytes;
use model::{
    label::{Labels, METRIC_NAME},
    tenant::Tenant,
    time::Timestamp,
};
use proto::{
    protobuf::{Reader, put_varint},
    remote_write::v1,
};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;

pub(super) const PUSH_TIME: &str = "push_time_seconds";
pub(super) const FAILURE_TIME: &str = "push_failure_time_seconds";

/// Maximum size of a Pushgateway group, in bytes. A group of this size, plus its removed series that still need stale
/// markers, fits in one message between members.
pub(super) const GROUP_BYTES_MAX: usize = 4 << 20;

/// A group's id: a hash of the tenant and the grouping key.
pub(super) type Id = u128;

/// The version of a change to a group, which orders the changes. The default value means that no such change has
/// happened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version {
    pub(super) at: Timestamp,
    pub(super) tie: u64,
}

/// The series of one metric name, which a POST replaces together.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Family {
    pub(super) version: Version,
    /// The metric type as numbered by remote write.
    pub(super) kind: u64,
    /// The family's series, encoded as a remote write 1.0 request without timestamps.
    pub(super) data: Bytes,
}

impl Family {
    pub(super) fn entries(&self) -> impl Iterator<Item = v1::Entry<'_>> {
        let mut entries = v1::entries(&self.data);
        std::iter::from_fn(move || entries.next_entry().ok().flatten())
    }

    /// The encoded labels of each series, which identify it.
    pub(super) fn series(&self) -> impl Iterator<Item = &[u8]> {
        self.entries().filter_map(|entry| match entry {
            v1::Entry::Series(series) => Some(series.leading_labels()),
            _ => None,
        })
    }
}

/// A group or its tombstone. Each version field holds the version of the latest event of that kind.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Group {
    pub(super) tenant: Tenant,
    pub(super) key: Labels,
    pub(super) pushed: Version,
    pub(super) failed: Version,
    /// The version of the latest PUT, which replaces all families of the group.
    pub(super) replaced: Version,
    pub(super) deleted: Version,
    /// The version of the latest deletion of the group's series through the admin API. No stale markers are written
    /// after it, because they would recreate the series.
    pub(super) erased: Version,
    /// The version of the latest push whose credentials were limited to this tenant.
    pub(super) bound: Version,
    pub(super) families: BTreeMap<String, Family>,
}

impl Group {
    pub(super) fn empty(tenant: Tenant, key: Labels) -> Self {
        Self {
            tenant,
            key,
            ..Self::default()
        }
    }

    pub(super) fn emptied(&self) -> Self {
        Self::empty(self.tenant.clone(), self.key.clone())
    }

    pub(super) fn id(&self) -> Id {
        let mut name = Writer::default();
        self.write_name(&mut name);
        Sha256::digest(&name.0)[..16]
            .iter()
            .fold(0, |id, byte| id << 8 | Id::from(*byte))
    }

    pub(super) fn is_live(&self) -> bool {
        self.pushed.max(self.failed) > self.deleted
    }

    pub(super) fn is_bound(&self) -> bool {
        self.bound > self.erased
    }

    pub(super) fn newest(&self) -> Version {
        self.pushed.max(self.failed).max(self.deleted)
    }

    /// Estimates the group's memory use, in bytes.
    pub(super) fn bytes(&self) -> usize {
        let families = self
            .families
            .iter()
            .map(|(name, family)| 160 + name.len() + family.data.len());
        let node = if self.families.is_empty() { 0 } else { 900 };
        400 + node + self.key.text_len() + families.sum::<usize>()
    }

    pub(super) fn merged(&self, other: &Self) -> Self {
        let deleted = self.deleted.max(other.deleted);
        let since_deletion = |version: Version| if version > deleted { version } else { Version::default() };
        let mut merged = Self {
            pushed: since_deletion(self.pushed.max(other.pushed)),
            failed: since_deletion(self.failed.max(other.failed)),
            replaced: self.replaced.max(other.replaced),
            erased: self.erased.max(other.erased),
            bound: self.bound.max(other.bound),
            deleted,
            ..self.emptied()
        };
        for (name, family) in self.families.iter().chain(&other.families) {
            let is_newer = merged
                .families
                .get(name)
                .is_none_or(|known| known.version < family.version);
            if is_newer && family.version > deleted && family.version >= merged.replaced {
                merged.families.insert(name.clone(), family.clone());
            }
        }
        merged
    }

    /// Returns the labels of the group's push time or failure time gauge, given its metric `name`.
    pub(super) fn gauge_labels(&self, name: &str) -> Labels {
        self.key.with(METRIC_NAME, name)
    }

    /// Whether a series could belong to both groups.
    pub(super) fn may_overlap(&self, other: &Self) -> bool {
        self.key
            .iter()
            .all(|(name, value)| other.key.get(name).is_none_or(|theirs| theirs == value))
    }

    fn write_name(&self, out: &mut Writer) {
        out.bytes(self.tenant.as_str().as_bytes()).number(self.key.len() as u64);
        for (name, value) in self.key.iter() {
            out.bytes(name.as_bytes()).bytes(value.as_bytes());
        }
    }

    pub(super) fn write(&self, out: &mut Writer) {
        self.write_name(out);
        for version in [
            self.pushed,
            self.failed,
            self.replaced,
            self.deleted,
            self.erased,
            self.bound,
        ] {
            out.time(version.at).number(version.tie);
        }
        out.number(self.families.len() as u64);
        for (name, family) in &self.families {
            out.bytes(name.as_bytes())
                .time(family.version.at)
                .number(family.version.tie);
            out.number(family.kind).bytes(&family.data);
        }
    }

    pub(super) fn read(input: &mut Input<'_>) -> Result<Self, String> {
        let tenant = input.tenant()?;
        let pairs = (0..input.number()?).map(|_| Ok((input.text()?, input.text()?)));
        let key = Labels::new(pairs.collect::<Result<Vec<_>, String>>()?).map_err(|error| error.to_string())?;
        let mut group = Self {
            tenant,
            key,
            pushed: input.version()?,
            failed: input.version()?,
            replaced: input.version()?,
            deleted: input.version()?,
            erased: input.version()?,
            bound: input.version()?,
            families: BTreeMap::new(),
        };
        for _ in 0..input.number()? {
            let (name, version, kind) = (input.text()?, input.version()?, input.number()?);
            let data = Bytes::copy_from_slice(input.bytes()?);
            group.families.insert(name.to_owned(), Family { version, kind, data });
        }
        Ok(group)
    }
}

/// An encoder for group files and messages between members. It writes varints and length-prefixed bytes in a fixed
/// order.
#[derive(Default)]
pub(super) struct Writer(pub(super) Vec<u8>);

impl Writer {
    pub(super) fn number(&mut self, number: u64) -> &mut Self {
        put_varint(&mut self.0, number);
        self
    }

    pub(super) fn time(&mut self, at: Timestamp) -> &mut Self {
        self.number(at as u64)
    }

    pub(super) fn id(&mut self, id: Id) -> &mut Self {
        self.number((id >> 64) as u64).number(id as u64)
    }

    pub(super) fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.number(bytes.len() as u64).0.extend_from_slice(bytes);
        self
    }
}

/// Reads what a [`Writer`] wrote.
pub(super) struct Input<'a>(Reader<'a>);

const MALFORMED: &str = "malformed Pushgateway record";

impl<'a> Input<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self(Reader::new(bytes))
    }

    pub(super) fn rest(&self) -> &'a [u8] {
        self.0.rest()
    }

    pub(super) fn number(&mut self) -> Result<u64, String> {
        self.0.varint().map_err(|_| MALFORMED.to_owned())
    }

    pub(super) fn time(&mut self) -> Result<Timestamp, String> {
        Ok(self.number()? as Timestamp)
    }

    pub(super) fn id(&mut self) -> Result<Id, String> {
        Ok(Id::from(self.number()?) << 64 | Id::from(self.number()?))
    }

    pub(super) fn bytes(&mut self) -> Result<&'a [u8], String> {
        self.0.bytes().map_err(|_| MALFORMED.to_owned())
    }

    pub(super) fn text(&mut self) -> Result<&'a str, String> {
        str::from_utf8(self.bytes()?).map_err(|_| MALFORMED.to_owned())
    }

    pub(super) fn tenant(&mut self) -> Result<Tenant, String> {
        Tenant::new(self.text()?).map_err(|error| error.to_string())
    }

    fn version(&mut self) -> Result<Version, String> {
        Ok(Version {
            at: self.time()?,
            tie: self.number()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn merging_group_changes_gives_the_same_result_in_any_order(kinds in prop::collection::vec((0..4u8, 0..3u8), 1..8), rotation in 0..8usize) {
            let mut changes = Vec::from_iter(kinds.iter().zip(1..).map(|((kind, name), at)| {
                let (mut group, version) = (Group::default(), Version { at, tie: 1 });
                match kind {
                    0 => group.deleted = version,
                    1 => group.failed = version,
                    2 => (group.pushed, group.replaced) = (version, version),
                    _ => group.pushed = version,
                }
                if *kind > 1 {
                    group.families.insert(name.to_string(), Family { version, ..Family::default() });
                }
                group
            }));
            let merge = |changes: &[Group]| changes.iter().fold(Group::default(), |all, one| all.merged(one));
            let expected = merge(&changes);
            changes.rotate_left(rotation % kinds.len());
            changes.reverse();
            prop_assert_eq!(&merge(&changes), &expected);
            let mut out = Writer::default();
            expected.write(&mut out);
            prop_assert_eq!(Group::read(&mut Input::new(&out.0)), Ok(expected));
        }
    }
}
