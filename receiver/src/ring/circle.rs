//! The token circle behind both consistent-hashing rings, over the 2^64 hash values.
//!
//! A hash belongs to the first token at or above it, wrapping around at the end. A table indexed by the hash's high
//! bits points close to that token, so a lookup costs about one CPU cache miss, regardless of the number of tokens.

use super::owners::NodeIndex;

/// Sorted tokens, each owned by a node.
#[derive(Debug, Clone, Default)]
pub(super) struct Circle {
    /// Tokens, ascending.
    tokens: Vec<u64>,
    /// The node of each token.
    nodes: Vec<NodeIndex>,
    /// A lookup table indexed by a hash's high bits. Each entry is the index of the first token at or above the lowest
    /// hash with those bits.
    starts: Vec<u32>,
    /// The right shift that extracts a hash's high bits.
    shift: u32,
}

impl Circle {
    /// Builds a circle from sorted tokens. There must be fewer than 2^32.
    pub(super) fn new(sorted: impl ExactSizeIterator<Item = (u64, NodeIndex)>) -> Self {
        let (tokens, nodes): (Vec<u64>, Vec<NodeIndex>) = sorted.unzip();
        assert!(tokens.is_sorted(), "hash ring tokens are out of order");
        let bits = tokens.len().max(2).next_power_of_two().trailing_zeros();
        let shift = u64::BITS - bits;
        let mut starts = Vec::with_capacity(1 << bits);
        let mut index = 0;
        for high in 0..1_u64 << bits {
            while index < tokens.len() && tokens[index] < high << shift {
                index += 1;
            }
            starts.push(index as u32);
        }
        Self {
            tokens,
            nodes,
            starts,
            shift,
        }
    }

    /// Returns the number of tokens.
    pub(super) fn len(&self) -> usize {
        self.tokens.len()
    }

    /// Returns the index of the token that owns `hash`, or 0 if the circle is empty.
    #[inline]
    pub(super) fn find(&self, hash: u64) -> usize {
        let mut index = self.starts[(hash >> self.shift) as usize] as usize;
        while index < self.tokens.len() && self.tokens[index] < hash {
            index += 1;
        }
        if index == self.tokens.len() { 0 } else { index }
    }

    /// Returns the node of the token with this index.
    #[inline]
    pub(super) fn node(&self, index: usize) -> NodeIndex {
        self.nodes[index]
    }

    /// Iterates once around the circle from token index `start`, yielding each token's node.
    pub(super) fn walk(&self, start: usize) -> impl Iterator<Item = NodeIndex> + Clone + '_ {
        let (before, behind) = self.nodes.split_at(start.min(self.nodes.len()));
        behind.iter().chain(before).copied()
    }

    /// Iterates over the tokens and their nodes in ascending order.
    #[cfg(test)]
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (u64, NodeIndex)> + '_ {
        self.tokens.iter().copied().zip(self.nodes.iter().copied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn hash_maps_to_the_first_token_at_or_above_it() {
        let circle = Circle::new([(10, 0), (20, 1), (20, 2), (u64::MAX - 1, 3)].into_iter());
        for (hash, index) in [
            (0, 0),
            (10, 0),
            (11, 1),
            (20, 1),
            (21, 3),
            (u64::MAX - 1, 3),
            (u64::MAX, 0),
        ] {
            assert_eq!(circle.find(hash), index, "hash {hash}");
        }
        assert_eq!(circle.walk(3).collect::<Vec<_>>(), [3, 0, 1, 2]);
    }

    #[test]
    fn empty_circle_has_no_nodes() {
        let circle = Circle::new([].into_iter());
        assert_eq!(circle.find(7), 0);
        assert_eq!(circle.walk(0).count(), 0);
    }

    proptest! {
        #[test]
        fn table_lookup_matches_binary_search(mut tokens in prop::collection::vec(any::<u64>(), 0..300), hashes in prop::collection::vec(any::<u64>(), 50)) {
            tokens.sort_unstable();
            let circle = Circle::new(tokens.iter().map(|&token| (token, 0)));
            for hash in hashes.iter().chain(&tokens) {
                let expected = tokens.partition_point(|token| token < hash);
                prop_assert_eq!(circle.find(*hash), if expected == tokens.len() { 0 } else { expected });
            }
        }
    }
}
