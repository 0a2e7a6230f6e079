//! Combines the series and samples of several sources. Querier, ingester, store gateway and compactor all use these
//! merges, so moving data from one to another does not change a query result.

mod vote;
mod overlap;
mod samples;
mod votes;
mod series;
pub mod stragglers;
mod set;
pub mod hash_join;
mod identified;
pub mod external_labels;
pub(crate) mod warnings;
#[cfg(test)]
mod tests;

pub use identified::select_identified;
pub(crate) use overlap::Run;
pub use samples::{Conflict, MergedSamples, distinct, merge_samples, read_merged};
pub use series::SeriesMerge;
pub use set::{FailAlways, MergedSet, OnFailure};
pub use vote::{elect, histogram_order};
pub use votes::{VotedSamples, is_tied};
