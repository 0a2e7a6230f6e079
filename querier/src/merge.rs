//! Merges the results of several sources. Series and samples are merged by [`storage::merge`].

pub(crate) mod exemplar;
pub(crate) mod selectors;

pub(crate) use storage::merge::stragglers;
pub use storage::merge::{FailAlways, MergedSet, OnFailure};

/// Keeps the path that [`storage::merge::MergedSamples`] had in earlier releases.
#[doc(hidden)]
pub mod union {
    pub use storage::merge::MergedSamples as UnionSamples;
}
