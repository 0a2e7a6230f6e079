//! Assigns series to aggregation groups, by the labels of `by` or by all labels except those of `without`.

use crate::{
    operator::{
        budget::Charge,
        column::{Column, is_metadata},
    },
    query::QueryError,
};
use foldhash::fast::RandomState;
use hashbrown::HashMap;
use model::{cpu::yield_in_loop, label::Labels};
use smallvec::SmallVec;
use std::hash::{BuildHasher, Hasher};

/// Series that are aggregated into one.
pub(super) struct Group {
    /// Labels of the result.
    pub(super) labels: Labels,
    /// Whether any member is marked for name removal.
    pub(super) drop_name: bool,
    /// Column indexes of the members.
    pub(super) members: Vec<usize>,
}

/// Returns the groups in order of first occurrence, and charges their labels to `charge`.
pub(super) fn groups(
    columns: &[Column],
    grouping: &[String],
    without: bool,
    charge: &mut Charge,
) -> Result<Vec<Group>, QueryError> {
    let mut finder = GroupFinder::new(grouping, without);
    let mut groups: Vec<Group> = Vec::new();
    for (index, column) in columns.iter().enumerate() {
        let group_index = finder.group_index(&column.labels);
        if group_index == groups.len() {
            let labels = finder.groups[group_index].clone();
            charge.grow_labels(labels.text_len())?;
            groups.push(Group {
                labels,
                drop_name: false,
                members: Vec::new(),
            });
        }
        groups[group_index].members.push(index);
        groups[group_index].drop_name |= column.drop_name;
    }
    Ok(groups)
}

/// Returns the labels of the group that a series belongs to.
pub(super) fn group_labels(labels: &Labels, grouping: &[String], without: bool) -> Labels {
    labels.filtered(|name| is_grouping_label(grouping, without, name))
}

/// Returns whether the label `name` is part of the grouping key.
fn is_grouping_label(grouping: &[String], without: bool, name: &str) -> bool {
    let named = grouping.iter().any(|label| label == name);
    if without { !named && !is_metadata(name) } else { named }
}

/// Assigns consecutive indexes to groups as series arrive. Builds a group's labels only once, for its first series.
pub(super) struct GroupFinder {
    grouping: Vec<String>,
    without: bool,
    /// Labels of the groups.
    groups: Vec<Labels>,
    /// Group indexes by the hash of their labels.
    indexes: HashMap<u64, SmallVec<[usize; 1]>, RandomState>,
    /// The hasher for group labels. It is randomly seeded, so that labels cannot be crafted to collide.
    hashing: RandomState,
}

impl GroupFinder {
    pub(super) fn new(grouping: &[String], without: bool) -> Self {
        Self {
            grouping: grouping.to_vec(),
            without,
            groups: Vec::new(),
            indexes: HashMap::default(),
            hashing: RandomState::default(),
        }
    }

    /// Returns the index of a series' group. A new group gets the next index.
    pub(super) fn group_index(&mut self, labels: &Labels) -> usize {
        let (grouping, without) = (&self.grouping[..], self.without);
        if !without && grouping.is_empty() {
            if self.groups.is_empty() {
                self.groups.push(Labels::empty());
            }
            return 0;
        }
        yield_in_loop();
        let key_labels = || {
            labels
                .iter()
                .filter(|(name, _)| is_grouping_label(grouping, without, name))
        };
        let mut hasher = self.hashing.build_hasher();
        for (name, value) in key_labels() {
            hasher.write(name.as_bytes());
            hasher.write_u8(0xff);
            hasher.write(value.as_bytes());
            hasher.write_u8(0xff);
        }
        let candidates = self.indexes.entry(hasher.finish()).or_default();
        if let Some(&group_index) = candidates
            .iter()
            .find(|&&group_index| key_labels().eq(self.groups[group_index].iter()))
        {
            return group_index;
        }
        let group_index = self.groups.len();
        candidates.push(group_index);
        self.groups.push(group_labels(labels, grouping, without));
        group_index
    }

    /// Returns the labels of the groups so far.
    pub(super) fn labels(&self) -> &[Labels] {
        &self.groups
    }

    /// Returns the labels of all groups, in index order.
    pub(super) fn into_labels(self) -> Vec<Labels> {
        self.groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_indexed_in_order_of_first_occurrence() {
        let series = |pairs: &[(&str, &str)]| Labels::new(pairs.iter().copied()).unwrap();
        let check = |grouping: &[&str], without: bool, expected: &[(usize, &str)]| {
            let grouping: Vec<String> = grouping.iter().map(|name| (*name).to_owned()).collect();
            let mut finder = GroupFinder::new(&grouping, without);
            let indexes: Vec<usize> = [
                series(&[("__name__", "a"), ("job", "x"), ("pod", "1")]),
                series(&[("__name__", "a"), ("job", "y"), ("pod", "1")]),
                series(&[("__name__", "b"), ("job", "x"), ("pod", "2")]),
                series(&[("__name__", "b")]),
            ]
            .iter()
            .map(|labels| finder.group_index(labels))
            .collect();
            let labels = finder.into_labels();
            let found: Vec<(usize, String)> = indexes
                .into_iter()
                .map(|group_index| (group_index, labels[group_index].to_string()))
                .collect();
            let expected: Vec<(usize, String)> = expected
                .iter()
                .map(|(group_index, text)| (*group_index, (*text).to_owned()))
                .collect();
            assert_eq!(found, expected, "{grouping:?} {without}");
        };
        check(&[], false, &[(0, "{}"), (0, "{}"), (0, "{}"), (0, "{}")]);
        check(
            &["job"],
            false,
            &[(0, "{job=\"x\"}"), (1, "{job=\"y\"}"), (0, "{job=\"x\"}"), (2, "{}")],
        );
        check(
            &["pod"],
            true,
            &[(0, "{job=\"x\"}"), (1, "{job=\"y\"}"), (0, "{job=\"x\"}"), (2, "{}")],
        );
        check(
            &["__name__"],
            false,
            &[
                (0, "{__name__=\"a\"}"),
                (0, "{__name__=\"a\"}"),
                (1, "{__name__=\"b\"}"),
                (1, "{__name__=\"b\"}"),
            ],
        );
    }
}
