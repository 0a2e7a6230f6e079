//! The member list that a member sends with each StoreAPI response, so that a reader can detect members it does not
//! know.
//!
//! The format is `EPOCH;MEMBERS;ARRIVING`. Each list holds comma-separated 32-bit keys in hex, at most 4.5 kB for 500
//! members. A key is the hash of a member's id, which survives address changes, or with a ring file the hash of its
//! address. A member that knows promises about replica groups appends `;` and their digest in hex.

use cluster::{
    document::{Document, MEMBERS_MAX},
    member::State,
};
use querier::fanout::Unqueried;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};
use xxhash_rust::xxh3::xxh3_64;

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Roster {
    /// The epoch of the ring document; 0 with a ring file.
    epoch: u64,
    members: BTreeSet<u32>,
    /// Members that are so new that all their samples are also on other members. If a read does not query one of them,
    /// that matters only if another member fails too.
    arriving: BTreeSet<u32>,
    /// Maps each member address of a consensus ring to that member's key. Not included in the encoded form.
    keys: BTreeMap<String, u32>,
}

fn hash(bytes: impl AsRef<[u8]>) -> u32 {
    xxh3_64(bytes.as_ref()) as u32
}

impl Roster {
    pub(crate) fn of_document(document: &Document) -> Self {
        // While a ring has no more members than its replication factor, every member receives every sample, so none
        // holds samples that the others lack. All of them then go into `arriving`.
        let owners = document.present().filter(|member| member.state != State::Joining);
        let is_forming = owners.count() <= document.replication_factor as usize;
        let mut roster = Self {
            epoch: document.epoch,
            ..Self::default()
        };
        for member in document.present() {
            let key = hash(member.id.get().to_le_bytes());
            roster.keys.insert(member.address.clone(), key);
            match is_forming || member.state == State::Joining {
                true => roster.arriving.insert(key),
                false => roster.members.insert(key),
            };
        }
        roster
    }

    /// Builds the roster of a ring file from its first [`MEMBERS_MAX`] addresses.
    pub(crate) fn of_file<'a>(addresses: impl Iterator<Item = &'a str>) -> Self {
        Self {
            members: addresses.take(MEMBERS_MAX).map(hash).collect(),
            ..Self::default()
        }
    }

    fn parse(text: &[u8]) -> Option<Self> {
        let list = |text: &str| -> Option<BTreeSet<u32>> {
            let hashes = text.split_terminator(',');
            hashes.map(|hash| u32::from_str_radix(hash, 16).ok()).collect()
        };
        let mut parts = str::from_utf8(text).ok()?.split(';');
        Some(Self {
            epoch: parts.next()?.parse().ok()?,
            members: list(parts.next()?)?,
            arriving: list(parts.next()?)?,
            keys: BTreeMap::new(),
        })
    }

    /// Returns the epoch of an encoded roster.
    pub(crate) fn epoch_of(text: &[u8]) -> Option<u64> {
        str::from_utf8(text.split(|byte| *byte == b';').next()?)
            .ok()?
            .parse()
            .ok()
    }

    /// Splits an encoded roster into its lists and its digest of promises, which is 0 if it has none.
    pub(crate) fn split(text: &[u8]) -> (&[u8], u64) {
        let Some((end, _)) = text.iter().enumerate().filter(|(_, byte)| **byte == b';').nth(2) else {
            return (text, 0);
        };
        let digest = str::from_utf8(&text[end + 1..])
            .ok()
            .and_then(|hex| u64::from_str_radix(hex, 16).ok());
        (&text[..end], digest.unwrap_or(0))
    }

    fn key(&self, address: &str) -> u32 {
        self.keys.get(address).copied().unwrap_or_else(|| hash(address))
    }

    /// Counts the members that this roster or a `reported` one lists, and that are not among the `queried` addresses.
    ///
    /// A report is ignored if it is older than this roster, or does not list its sender: that node is configured
    /// with another ring, as the ingesters behind a router may be.
    pub(crate) fn unqueried<'a>(
        mut self,
        queried: impl Iterator<Item = &'a str>,
        reported: impl Iterator<Item = (&'a str, impl AsRef<[u8]>)>,
    ) -> Unqueried {
        let own = self.to_string();
        for (address, text) in reported.filter(|(_, text)| Self::split(text.as_ref()).0 != own.as_bytes()) {
            let Some(other) = Self::parse(text.as_ref()) else {
                continue;
            };
            let sender = self.key(address);
            if other.epoch >= self.epoch && (other.members.contains(&sender) || other.arriving.contains(&sender)) {
                self.members.extend(other.members);
                self.arriving.extend(other.arriving);
            }
        }
        for address in queried {
            let key = self.key(address);
            self.members.remove(&key);
            self.arriving.remove(&key);
        }
        Unqueried {
            replicas: self.members.len(),
            arriving: self.arriving.difference(&self.members).count(),
        }
    }
}

impl fmt::Display for Roster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.epoch)?;
        for list in [&self.members, &self.arriving] {
            f.write_str(";")?;
            list.iter().try_for_each(|hash| write!(f, "{hash:x},"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::member::{Member, MemberId};
    use proptest::prelude::*;

    /// Returns a ring with replication factor 3 and one member per letter of `members`. Lower-case letters are JOINING
    /// members.
    fn document(epoch: u64, members: &str) -> Document {
        let member = |name: char| Member {
            id: MemberId::new(name.to_ascii_uppercase().into()).unwrap(),
            address: name.to_uppercase().to_string(),
            zone: String::new(),
            weight: 100,
            state: if name.is_lowercase() {
                State::Joining
            } else {
                State::Active
            },
            since_epoch: 1,
        };
        Document {
            epoch,
            replication_factor: 3,
            members: members.chars().map(member).collect(),
            ..Document::default()
        }
    }

    fn ring(epoch: u64, members: &str) -> Roster {
        Roster::of_document(&document(epoch, members))
    }

    /// Returns how many established and how many newly arriving members a reader missed. The reader has the roster
    /// `own`, queried A, B and C, and got the roster `reported` from A.
    fn lacking(own: Roster, reported: impl ToString) -> (usize, usize) {
        let unqueried = own.unqueried(["A", "B", "C"].into_iter(), [("A", reported.to_string())].into_iter());
        (unqueried.replicas, unqueried.arriving)
    }

    #[test]
    fn reader_counts_members_that_only_a_newer_ring_lists_as_unqueried() {
        assert_eq!(lacking(ring(5, "ABC"), ring(5, "ABC")), (0, 0));
        assert_eq!(lacking(ring(5, "ABC"), ring(8, "ABCDe")), (1, 1));
        assert_eq!(lacking(ring(6, "ABCd"), ring(7, "ABCD")), (1, 0));
        assert_eq!(lacking(ring(5, "ABC"), ring(8, "ABD")), (0, 1), "all hold every sample");
        assert_eq!(
            lacking(ring(7, "ABCD"), ring(5, "ABC")),
            (1, 0),
            "its own ring is newer"
        );
    }

    #[test]
    fn member_at_a_new_address_is_not_counted_as_unqueried() {
        let mut moved = document(6, "ABC");
        moved.members[2].address = "elsewhere".to_owned();
        assert_eq!(lacking(ring(5, "ABC"), Roster::of_document(&moved)), (0, 0));
    }

    #[test]
    fn member_lists_that_are_outdated_malformed_or_from_another_ring_are_ignored() {
        let file = |addresses: &[&str]| Roster::of_file(addresses.iter().copied());
        assert_eq!(lacking(ring(9, "ABC"), ring(8, "ABCD")), (0, 0));
        assert_eq!(lacking(file(&["A", "B", "C"]), file(&["A", "B", "C", "D"])), (1, 0));
        assert_eq!(lacking(file(&["A", "B", "C"]), file(&["localhost"])), (0, 0));
        assert_eq!(lacking(ring(5, "ABC"), "9;xyz;"), (0, 0));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn member_list_round_trips_through_its_text_form(epoch: u64, members: BTreeSet<u32>, arriving: BTreeSet<u32>) {
            let roster = Roster { epoch, members, arriving, ..Roster::default() };
            prop_assert_eq!(Roster::parse(roster.to_string().as_bytes()), Some(roster));
        }
    }
}
