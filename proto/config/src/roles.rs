//! The role of a process, which selects the components that it runs.

use std::fmt;

/// The role of a process, which selects the components it runs. Every role but [`Role::All`] is a subcommand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Receiver, querier, store gateway, compactor and ruler in one process.
    All,
    /// A ring member: accepts, replicates and stores writes, and serves queries.
    Receive,
    /// Serves the blocks of a bucket to queriers.
    Store,
    /// Evaluates PromQL queries on data read from other processes.
    Query,
    /// Splits, caches and queues the queries for another server.
    QueryFrontend,
    /// Compacts, downsamples and expires the blocks of a bucket.
    Compact,
    /// Evaluates rules by querying other processes, and stores or forwards the results.
    Rule,
    /// Serves a Prometheus server over StoreAPI and uploads its blocks.
    Sidecar,
}

impl Role {
    /// The roles that have a subcommand.
    pub const SUBCOMMANDS: &[Role] = &[
        Role::Receive,
        Role::Store,
        Role::Query,
        Role::QueryFrontend,
        Role::Compact,
        Role::Rule,
        Role::Sidecar,
    ];

    /// Returns the role of a subcommand.
    pub fn named(subcommand: &str) -> Option<Self> {
        let mut roles = Self::SUBCOMMANDS.iter().copied();
        roles.find(|role| role.component() == subcommand)
    }

    /// Returns the name of the matching Thanos component, which is also the subcommand. [`Role::All`] is a receiver.
    pub fn component(self) -> &'static str {
        match self {
            Role::All | Role::Receive => "receive",
            Role::Store => "store",
            Role::Query => "query",
            Role::QueryFrontend => "query-frontend",
            Role::Compact => "compact",
            Role::Rule => "rule",
            Role::Sidecar => "sidecar",
        }
    }

    /// Whether the role stores samples in a head of its own.
    pub fn ingests(self) -> bool {
        matches!(self, Role::All | Role::Receive | Role::Rule)
    }

    /// Whether the role runs a store gateway. A querier does so only if a bucket is `configured`. Store gateways and
    /// roles that ingest always do, and default to a bucket in their data directory.
    pub fn reads_bucket(self, configured: bool) -> bool {
        self.ingests() || self == Role::Store || (self == Role::Query && configured)
    }

    /// Whether the role evaluates PromQL.
    pub fn queries(self) -> bool {
        self.ingests() || self == Role::Query
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let description = match self {
            Role::All => return f.write_str("all roles in one process"),
            Role::Receive => "ring member",
            Role::Store => "store gateway",
            Role::Query => "querier",
            Role::QueryFrontend => "query frontend",
            Role::Compact => "compactor",
            Role::Rule => "ruler",
            Role::Sidecar => "Prometheus sidecar",
        };
        write!(f, "{} ({description})", self.component())
    }
}
