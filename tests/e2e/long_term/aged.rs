//! An aged bucket with real samples, and the checks of graphs and rules against its known values.

pub(crate) mod samples;
pub(crate) mod bucket;
pub(crate) mod graphs;
pub(crate) mod rules;
mod nodes;
