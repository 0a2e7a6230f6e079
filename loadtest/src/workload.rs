//! The synthetic series, request bodies and queries that load is made of.

mod families;
pub mod population;
pub mod fleet;
pub mod wire;
pub mod template;
pub mod late;
pub mod queries;
pub(crate) mod panels;
pub(crate) mod requests;
