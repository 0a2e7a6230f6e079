//! The topics about stored data, which the node serves from its ingester and store gateway.

use super::Topic;
use model::time::Timestamp;
use serde::{Deserialize, Serialize};

/// Requests one version for each time range. A version changes whenever the process's data in that range may have.
#[derive(Debug, Serialize, Deserialize)]
pub struct DataVersions {
    /// The tenants whose data the versions cover.
    pub tenants: Vec<String>,
    /// First and last timestamp of each range.
    pub ranges: Vec<(Timestamp, Timestamp)>,
}

impl Topic for DataVersions {
    const NAME: &'static str = "data-versions";
    /// One version per range; `None` while the process knows that its results are incomplete.
    type Reply = Option<Vec<u64>>;
}

/// Requests the totals of a tenant's head.
#[derive(Debug, Serialize, Deserialize)]
pub struct Head {
    /// The tenant whose head is requested.
    pub tenant: String,
}

/// The totals of a tenant's head on one node.
#[derive(Debug, Serialize, Deserialize)]
pub struct HeadTotals {
    /// Series.
    pub series: u64,
    /// Chunks.
    pub chunks: u64,
    /// The timestamps of the oldest and the newest sample.
    pub time: Option<(Timestamp, Timestamp)>,
}

impl Topic for Head {
    const NAME: &'static str = "head";
    type Reply = HeadTotals;
}

/// Requests the ids of the tenants that have data.
#[derive(Debug, Serialize, Deserialize)]
pub struct Tenants;

impl Topic for Tenants {
    const NAME: &'static str = "tenants";
    type Reply = Vec<String>;
}
