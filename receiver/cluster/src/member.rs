//! A ring member: its id, address, zone, weight and lifecycle state.

use serde::{Deserialize, Serialize};
use std::{fmt, str::FromStr};

/// The default weight. A node with weight 200 owns twice as many series.
pub const WEIGHT_NORMAL: u32 = 100;

/// Maximum weight, ten times the default. Bounds the size of the placement table.
pub const WEIGHT_MAX: u32 = 1000;

/// Maximum length of an address or zone name, in bytes. A DNS name has at most 253.
pub const TEXT_BYTES_MAX: usize = 260;

/// Maximum id, 2^53 - 1, so that JSON parsers that use doubles read ids exactly.
pub const MEMBER_ID_MAX: u64 = (1 << 53) - 1;

/// Identifies a member for the lifetime of its data directory. The id is drawn at random on first start, so a node that
/// lost its disk becomes a new member and cannot vote under an identity whose Raft state it has forgotten.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MemberId(u64);

impl MemberId {
    /// The smallest id.
    pub const FIRST: Self = Self(1);

    /// Derives an id from 64 random bits.
    pub fn from_random(bits: u64) -> Self {
        Self((bits & MEMBER_ID_MAX).max(1))
    }

    /// Validates an id. Returns `None` unless it is between 1 and [`MEMBER_ID_MAX`].
    pub fn new(id: u64) -> Option<Self> {
        (1..=MEMBER_ID_MAX).contains(&id).then_some(Self(id))
    }

    /// Returns the id as a number.
    pub fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Required by openraft's storage test suite, which creates node ids from integers.
#[cfg(test)]
impl From<u64> for MemberId {
    fn from(id: u64) -> Self {
        Self(id)
    }
}

impl FromStr for MemberId {
    type Err = MemberError;

    fn from_str(text: &str) -> Result<Self, MemberError> {
        text.parse()
            .ok()
            .and_then(Self::new)
            .ok_or_else(|| MemberError::Id(text.escape_debug().to_string()))
    }
}

/// A member's lifecycle state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum State {
    /// Has announced itself but owns no series yet.
    Joining,
    /// Owns series and accepts writes.
    Active,
    /// Draining: owns no series and is still queried while it cuts and uploads its blocks.
    Leaving,
    /// Removed, with its data uploaded or abandoned. The entry is kept so that the node learns of its removal if it
    /// returns.
    Gone,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            State::Joining => "JOINING",
            State::Active => "ACTIVE",
            State::Leaving => "LEAVING",
            State::Gone => "GONE",
        })
    }
}

/// A member of the ring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member's id. Placement depends on the id, so an address change moves no series.
    pub id: MemberId,
    /// The advertised gRPC address, as `host:port`.
    pub address: String,
    /// The availability zone, or empty if zones are not used.
    #[serde(default)]
    pub zone: String,
    /// Relative share of the series. Defaults to [`WEIGHT_NORMAL`].
    #[serde(default = "weight_normal")]
    pub weight: u32,
    /// The lifecycle state.
    pub state: State,
    /// The epoch at which the member entered this state.
    #[serde(default)]
    pub since_epoch: u64,
}

fn weight_normal() -> u32 {
    WEIGHT_NORMAL
}

/// An invalid member description.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum MemberError {
    /// The id is not a number in the valid range.
    #[error("invalid member id {0:?}: expected a number from 1 to 9007199254740991")]
    Id(String),
    /// The address is not `host:port`.
    #[error("invalid member address {0:?}: expected host:port")]
    Address(String),
    /// The zone name is too long or contains control characters.
    #[error("invalid zone name {0:?}: expected up to {TEXT_BYTES_MAX} bytes without control characters")]
    Zone(String),
    /// The weight is not between 1 and [`WEIGHT_MAX`].
    #[error(
        "weight {0} is not between 1 and {WEIGHT_MAX} (default {WEIGHT_NORMAL}); to give a member no series, drain it"
    )]
    Weight(u32),
    /// The member is unreachable at its advertised address, so it could serve neither consensus, writes nor reads.
    #[error(
        "member {id} is unreachable at its advertised address {address}: {why}. Start it with --cluster.advertise \
         HOST:PORT, an address at which the other members reach its gRPC listener (--grpc.address)"
    )]
    NotReached {
        /// The member's id.
        id: MemberId,
        /// The advertised address.
        address: String,
        /// The connection error.
        why: String,
    },
}

impl Member {
    /// Validates the id, address, zone and weight.
    pub fn check(&self) -> Result<(), MemberError> {
        if MemberId::new(self.id.get()).is_none() {
            return Err(MemberError::Id(self.id.to_string()));
        }
        check_address(&self.address)?;
        check_zone(&self.zone)?;
        check_weight(self.weight)
    }
}

/// Checks that `address` is a valid `host:port`.
pub fn check_address(address: &str) -> Result<(), MemberError> {
    let good = match address.rsplit_once(':') {
        Some((host, port)) => {
            let port_is_number = port.bytes().all(|byte| byte.is_ascii_digit());
            let host_is_bare = !host.contains(':') || (host.starts_with('[') && host.ends_with(']'));
            let printable = host.chars().all(|c| !c.is_whitespace() && !c.is_control() && c != '/');
            !host.is_empty()
                && host_is_bare
                && printable
                && port_is_number
                && port.parse::<u16>().is_ok_and(|port| port > 0)
        }
        None => false,
    };
    if good && address.len() <= TEXT_BYTES_MAX {
        Ok(())
    } else {
        Err(MemberError::Address(short(address)))
    }
}

/// Returns an equivalent spelling of `address`, with a leading zero in the port. The document forbids duplicate
/// addresses, so a member is listed under this spelling while its address is still listed for the previous holder.
pub fn respelled(address: &str) -> String {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    format!("{host}:0{port}")
}

/// Whether two addresses are equal, or one is [`respelled`] from the other.
pub fn is_same_address(a: &str, b: &str) -> bool {
    fn parts(address: &str) -> Option<(&str, &str)> {
        let (host, port) = address.rsplit_once(':')?;
        Some((host, port.trim_start_matches('0')))
    }
    a == b || parts(a).is_some_and(|a| Some(a) == parts(b))
}

/// Checks that `zone` is a valid zone name. The empty name is valid.
pub fn check_zone(zone: &str) -> Result<(), MemberError> {
    let good = zone.len() <= TEXT_BYTES_MAX && !zone.chars().any(char::is_control);
    if good {
        Ok(())
    } else {
        Err(MemberError::Zone(short(zone)))
    }
}

/// Checks that `weight` is in range.
pub fn check_weight(weight: u32) -> Result<(), MemberError> {
    if (1..=WEIGHT_MAX).contains(&weight) {
        Ok(())
    } else {
        Err(MemberError::Weight(weight))
    }
}

/// Truncates untrusted text for use in an error message.
fn short(text: &str) -> String {
    text.chars().take(80).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_host_port_addresses_are_accepted() {
        for good in [
            "a:1",
            "10.0.0.1:10901",
            "[2001:db8::1]:10901",
            "receive-0.receive.monitoring.svc:65535",
        ] {
            assert_eq!(check_address(good), Ok(()), "{good:?}");
        }
        let long = format!("{}:1", "x".repeat(TEXT_BYTES_MAX));
        for bad in [
            "",
            "a",
            ":1",
            "a:",
            "a:0",
            "a:65536",
            "a:+1",
            "a b:1",
            "http://a:1",
            "::1:80",
            "a\n:1",
            &long,
        ] {
            assert!(check_address(bad).is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn address_with_leading_zeros_in_the_port_is_valid_and_equivalent() {
        for address in ["a:1", "[2001:db8::1]:10901", "10.0.0.1:65535"] {
            let other = respelled(&respelled(address));
            assert!(other != address && check_address(&other).is_ok() && is_same_address(address, &other));
        }
        assert!(!is_same_address("a:10", "a:1") && !is_same_address("a:1", "b:01"));
    }

    #[test]
    fn random_member_ids_are_in_the_valid_range() {
        for bits in [0, 1, u64::MAX, 1 << 53, (1 << 53) | 7] {
            let id = MemberId::from_random(bits);
            assert_eq!(MemberId::new(id.get()), Some(id));
            assert_eq!(id.to_string().parse(), Ok(id));
        }
        assert_eq!(MemberId::new(0), None);
        assert!("-1".parse::<MemberId>().is_err());
        assert!("9007199254740992".parse::<MemberId>().is_err());
    }
}
