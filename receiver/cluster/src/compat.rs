//! Methods under the names that earlier releases published.

use crate::{
    document::Document,
    group::{Group, ProposeError},
    member::MemberId,
    peers::PeerError,
};
use bytes::Bytes;
use futures::future::BoxFuture;

impl Document {
    #[doc(hidden)]
    pub fn spare_since(&self, oldest_ms: i64) -> u32 {
        self.tolerated_failures_since(oldest_ms)
    }
}

impl Group {
    #[doc(hidden)]
    pub fn found<'a>(
        &'a self,
        address: &'a str,
        zone: &'a str,
        weight: u32,
        newest_ms: Option<i64>,
        factor: u32,
    ) -> BoxFuture<'a, Result<u64, ProposeError>> {
        self.bootstrap(address, zone, weight, newest_ms, factor)
    }

    #[doc(hidden)]
    pub fn answer<'a>(&'a self, request: &'a [u8]) -> BoxFuture<'a, Result<Bytes, PeerError>> {
        self.respond(request)
    }

    #[doc(hidden)]
    pub fn reaches(&self, id: MemberId) -> BoxFuture<'_, bool> {
        self.is_reachable(id)
    }

    #[doc(hidden)]
    pub fn is_to_found<'a>(&'a self, seeds: &'a [String], address: &'a str) -> BoxFuture<'a, Result<bool, String>> {
        self.should_bootstrap(seeds, address)
    }

    #[doc(hidden)]
    pub fn welcomes(&self, founder: Option<u64>) -> Result<(), String> {
        self.check_same_ring(founder)
    }
}
