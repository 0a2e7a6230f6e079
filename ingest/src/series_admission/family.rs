//! The series of a classic histogram or summary, which are useful only together.

use model::label::METRIC_NAME;
use std::hash::{BuildHasher as _, Hash as _, Hasher as _};

/// What follows the family's name in the metric names of its series. A summary's quantiles have no suffix.
pub(super) const SUFFIXES: [&str; 3] = ["_bucket", "_sum", "_count"];

/// Returns the name of the metric family that a metric belongs to.
pub(super) fn family_of(metric: &str) -> &str {
    let mut stripped = SUFFIXES.iter().filter_map(|suffix| metric.strip_suffix(suffix));
    stripped.next().unwrap_or(metric)
}

/// Returns whether a label distinguishes the series within one histogram or summary.
pub(super) fn is_bound(label: &str) -> bool {
    matches!(label, "le" | "quantile")
}

/// Returns a hash that all series of one histogram or summary share, or `None` for a series of another kind.
pub(crate) fn group_of<'a>(labels: impl Iterator<Item = (&'a str, &'a str)>) -> Option<u64> {
    let (mut hasher, mut is_part) = (foldhash::quality::FixedState::default().build_hasher(), false);
    for (name, value) in labels {
        if name == METRIC_NAME {
            is_part |= family_of(value) != value;
            family_of(value).hash(&mut hasher);
        } else if is_bound(name) {
            is_part = true;
        } else {
            (name, value).hash(&mut hasher);
        }
    }
    is_part.then(|| hasher.finish())
}

/// Returns a hash of a series' labels that is the same in every process.
pub(super) fn hash_of<'a>(labels: impl Iterator<Item = (&'a str, &'a str)>) -> u64 {
    let mut hasher = foldhash::quality::FixedState::default().build_hasher();
    labels.for_each(|label| label.hash(&mut hasher));
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_of_one_histogram_or_summary_share_a_group() {
        let group = |name, pod, more: &[(&str, &str)]| {
            group_of(
                [(METRIC_NAME, name), ("pod", pod)]
                    .into_iter()
                    .chain(more.iter().copied()),
            )
        };
        let count = group("rpc_count", "a", &[]);
        assert!(count.is_some());
        assert_eq!(group("rpc_bucket", "a", &[("le", "1")]), count);
        assert_eq!(group("rpc", "a", &[("quantile", "0.9")]), count);
        assert_eq!(group("rpc_sum", "a", &[]), count);
        assert_ne!(group("rpc_sum", "b", &[]), count);
        assert_ne!(group("gc_sum", "a", &[]), count);
        assert_eq!(group("rpc", "a", &[]), None);
    }
}
