//! Merges the results of several sources. Series and samples are merged by [`storage::merge`].

pub(crate) mod exemplar;
pub(crate) mod selectors;

pub(crate) use storage::merge::stragglers;
pub use storage::merge::{FailAlways, MergedSet, OnFailure};
