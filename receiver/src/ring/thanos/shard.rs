//! Draws a tenant's shuffle shard, exactly as Thanos Receive does.
//!
//! Each zone contributes the same number of nodes; without zone awareness they come from the whole ring. The tenant and
//! zone seed a generator. Each output is a position on the ring, and the next undrawn node of that zone from there is
//! taken.

use super::{
    Fault,
    go_random::GoRandom,
    ketama::{Entry, Ketama},
};
use md5::{Digest, Md5};

/// The parameters of a shuffle shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sharding {
    /// Nodes per tenant, rounded up to an equal number per zone.
    pub(super) size: usize,
    /// Whether each zone contributes the same number of nodes.
    pub(super) zone_aware: bool,
}

impl Sharding {
    /// Returns the zones to draw from and the number of nodes to draw from each. Fails if a zone has fewer distinct
    /// addresses than that.
    fn plan<'a>(self, entries: &[Entry<'a>]) -> Result<(Vec<Option<&'a str>>, usize), Fault> {
        let mut zones: Vec<Option<&str>> = match self.zone_aware {
            true => entries.iter().map(|entry| Some(entry.zone)).collect(),
            false => vec![None],
        };
        zones.sort_unstable();
        zones.dedup();
        let smallest = zones.iter().map(|zone| {
            let mut addresses: Vec<&str> = entries
                .iter()
                .filter(|entry| zone.is_none_or(|zone| zone == entry.zone))
                .map(|e| e.address)
                .collect();
            addresses.sort_unstable();
            addresses.dedup();
            addresses.len()
        });
        let smallest = smallest.min().unwrap_or(0);
        let each = self.size.div_ceil(zones.len().max(1));
        if each > smallest {
            return Err(Fault::ShardAboveZone { want: each, smallest });
        }
        Ok((zones, each))
    }

    /// Checks that a shard can be drawn for every tenant and can hold `copies` replicas.
    pub(super) fn check(self, entries: &[Entry<'_>], copies: usize) -> Result<(), Fault> {
        let (zones, each) = self.plan(entries)?;
        if each * zones.len() < copies {
            return Err(Fault::ShardBelowFactor {
                size: each * zones.len(),
                copies,
            });
        }
        // Without zone awareness, a shard may have one node in each zone but one, and all its other nodes in that zone.
        // The zone-balancing walk can always place three replicas in such a shard, but not always four.
        let zoned = entries.iter().any(|entry| entry.zone != entries[0].zone);
        if !self.zone_aware && zoned && copies > 3 {
            return Err(Fault::UnevenShards { copies });
        }
        Ok(())
    }

    /// Returns the indices of the entries in the shard of `tenant`.
    pub(super) fn draw(self, ring: &Ketama, entries: &[Entry<'_>], tenant: &str) -> Result<Vec<usize>, Fault> {
        let (zones, each) = self.plan(entries)?;
        let mut drawn: Vec<usize> = Vec::with_capacity(each * zones.len());
        for zone in zones {
            let mut random = GoRandom::new(seed(tenant, zone.unwrap_or("")));
            for _ in 0..each {
                let free =
                    |index: &usize| zone.is_none_or(|zone| zone == entries[*index].zone) && !drawn.contains(index);
                let mut walk = ring
                    .walk(random.next_u64())
                    .filter_map(|node| entries.iter().position(|e| e.node == node));
                drawn.extend(walk.find(free));
            }
        }
        Ok(drawn)
    }
}

/// Returns the seed for a tenant's draws from a zone: the first eight bytes of an MD5 sum.
pub(super) fn seed(tenant: &str, zone: &str) -> i64 {
    let mut sum = Md5::new();
    sum.update(tenant);
    if !zone.is_empty() {
        sum.update([0]);
        sum.update(zone);
    }
    let mut first = [0; 8];
    first.copy_from_slice(&sum.finalize()[..8]);
    i64::from_be_bytes(first)
}
