//! The ring document: the members and cluster-wide settings, versioned by an epoch.
//!
//! The only way to change a document is to apply a [`Command`], a pure function that returns the next document or an
//! error. All members apply the same commands in the same order and so reach the same document. [`Document::check`]
//! verifies the invariants when a document is parsed and, in debug builds, after each command.

mod trust;

pub use trust::CLOCK_MARGIN_MS;

use crate::{
    limits::Limits,
    member::{Member, MemberError, MemberId, State, check_address, check_weight, check_zone},
};
use model::tenant::{Tenant, TenantError};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashSet};
use trust::tolerated_failures_for;

/// Maximum replication factor.
pub const REPLICATION_FACTOR_MAX: u32 = 9;

/// Maximum number of members, excluding GONE ones. Bounds the placement table and the read fan-out.
pub const MEMBERS_MAX: usize = 500;

/// Maximum number of GONE members retained. The earliest to leave is dropped first.
pub const GONE_MAX: usize = 100;

/// Maximum number of tenants with limit overrides.
pub const TENANTS_MAX: usize = 10_000;

/// Maximum size of the JSON document. Leaves headroom when all the limits above are reached.
pub const DOCUMENT_BYTES_MAX: usize = 16 << 20;

/// The ring's members and cluster-wide settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Document {
    /// Version, incremented by each change. 0 means that the ring has not been bootstrapped.
    pub epoch: u64,
    /// The member that bootstrapped the ring, even if it has since left. It identifies the ring: a node that lost its
    /// disk gets a new id, so a ring that it bootstraps is distinct. `None` in documents written before this field
    /// existed, which match any ring.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub founder: Option<MemberId>,
    /// Number of replicas of each series, on distinct members.
    pub replication_factor: u32,
    /// The time range whose samples have fewer replicas than `replication_factor`, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub thin: Option<UnderReplication>,
    /// All members, sorted by id.
    pub members: Vec<Member>,
    /// Default limits for all tenants.
    #[serde(default, skip_serializing_if = "Limits::is_empty")]
    pub limits: Limits,
    /// Per-tenant limit overrides, by tenant id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tenants: BTreeMap<String, Limits>,
}

/// A record of under-replicated samples: those written before the replication factor was raised, before a member lost
/// its disk, or on a node before it joined. Local data is never re-replicated; it eventually reaches the bucket. For
/// these samples, queries tolerate fewer failed members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnderReplication {
    /// Samples before this time (Unix milliseconds) are affected.
    pub until_ms: i64,
    /// Number of members that may fail while every affected sample is still readable.
    pub spare: u32,
}

/// A change to the document. It gains no variants: a member that cannot decode a committed command stops following the
/// group rather than diverge. New state goes in [sections](crate::sections).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case")]
pub enum Command {
    /// Bootstraps the ring with its first member, which is immediately ACTIVE.
    Found {
        /// The first member.
        member: Newcomer,
        /// Number of replicas of each series.
        replication_factor: u32,
    },
    /// Announces a member. A new or GONE member becomes JOINING. An existing member keeps its state and weight and
    /// updates its address and zone.
    Join {
        /// The announcing member.
        member: Newcomer,
    },
    /// Makes a JOINING or LEAVING member ACTIVE, so that it owns series.
    Activate {
        /// The member to activate.
        id: MemberId,
    },
    /// Marks a member as LEAVING: it stops owning series and must upload its data.
    Drain {
        /// The member to drain.
        id: MemberId,
    },
    /// Marks a member as GONE, after it uploaded all its data or lost its disk.
    Remove {
        /// The member to remove.
        id: MemberId,
        /// Whether to proceed even if fewer active members than the replication factor would remain.
        #[serde(default)]
        force: bool,
        /// When the disk was lost, in Unix milliseconds. `None` if the member uploaded all its data.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lost_ms: Option<i64>,
    },
    /// Changes a member's weight, and so its share of the series.
    SetWeight {
        /// The member to change.
        id: MemberId,
        /// The new weight.
        weight: u32,
    },
    /// Changes the replication factor.
    SetReplicationFactor {
        /// The new replication factor.
        replication_factor: u32,
        /// Time of the change, in Unix milliseconds.
        #[serde(default)]
        at_ms: i64,
    },
    /// Replaces the default limits.
    SetLimits {
        /// The new limits.
        limits: Box<Limits>,
    },
    /// Replaces one tenant's limit overrides. Empty limits remove the overrides.
    SetTenant {
        /// The tenant id.
        tenant: String,
        /// The new overrides.
        limits: Box<Limits>,
    },
}

/// The description that a member sends when it joins or bootstraps a ring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Newcomer {
    /// The member's id.
    pub id: MemberId,
    /// The advertised gRPC address, as `host:port`.
    pub address: String,
    /// The availability zone, or empty.
    pub zone: String,
    /// The initial weight. Ignored for an existing member.
    pub weight: u32,
    /// Timestamp of the newest sample on the member's disk, in Unix milliseconds. `None` if it has no samples.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest_ms: Option<i64>,
}

/// A rejected command or an invalid document.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum DocumentError {
    /// The ring has not been bootstrapped.
    #[error(
        "there is no ring yet: start one receiver without --cluster.join to bootstrap it, or give all receivers \
         the same --cluster.join"
    )]
    NotFounded,
    /// The ring is already bootstrapped. Holds the current epoch.
    #[error("the ring already exists, at epoch {0}")]
    Founded(u64),
    /// No such member.
    #[error("no member {0} in the ring")]
    Unknown(MemberId),
    /// The command is not allowed in the member's current state.
    #[error("member {id} is {state}, so it cannot be {verb}")]
    State {
        /// The member's id.
        id: MemberId,
        /// The member's current state.
        state: State,
        /// The attempted operation, as a past participle that completes the error message.
        verb: String,
    },
    /// The address belongs to another member.
    #[error(
        "address {address} belongs to member {id} ({state}): if that member is lost, remove it first (narthex \
         tools ring remove {id}, with --force if too few others remain)"
    )]
    AddressTaken {
        /// The conflicting address.
        address: String,
        /// The member that holds the address.
        id: MemberId,
        /// The state of that member.
        state: State,
    },
    /// Too few active members would remain.
    #[error(
        "only {remaining} active members would remain for replication factor {factor}: add a member first or lower \
         the factor; --force removes a lost member"
    )]
    TooFewActive {
        /// Number of active members that would remain.
        remaining: usize,
        /// The replication factor.
        factor: u32,
    },
    /// The last active member cannot leave.
    #[error("member {0} is the last active member: no node would accept writes")]
    LastActive(MemberId),
    /// The replication factor is out of range.
    #[error("replication factor {0} is not between 1 and {REPLICATION_FACTOR_MAX}")]
    ReplicationFactor(u32),
    /// The new replication factor exceeds the number of active members.
    #[error("replication factor {factor} needs {factor} active members, there are {active}")]
    FactorAboveActive {
        /// The requested factor.
        factor: u32,
        /// Number of active members.
        active: usize,
    },
    /// A member's id, address, zone or weight is invalid.
    #[error(transparent)]
    Member(#[from] MemberError),
    /// The tenant id is invalid.
    #[error("{0}")]
    Tenant(String),
    /// A size limit of the document was reached.
    #[error("the ring document holds at most {max} {what}")]
    Full {
        /// The kind of item, such as "members".
        what: String,
        /// The limit.
        max: usize,
    },
    /// The input is not a valid document or violates an invariant.
    #[error("not a ring document: {0}")]
    Malformed(String),
}

impl DocumentError {
    fn full(what: &'static str, max: usize) -> Self {
        Self::Full { what: what.into(), max }
    }

    fn wrong_state(id: MemberId, state: State, verb: &'static str) -> Self {
        let verb = verb.into();
        Self::State { id, state, verb }
    }
}

impl From<TenantError> for DocumentError {
    fn from(error: TenantError) -> Self {
        DocumentError::Tenant(error.to_string())
    }
}

impl Default for Document {
    fn default() -> Self {
        Self {
            epoch: 0,
            founder: None,
            replication_factor: 1,
            thin: None,
            members: Vec::new(),
            limits: Limits::default(),
            tenants: BTreeMap::new(),
        }
    }
}

impl Document {
    /// Returns the member with this id.
    pub fn member(&self, id: MemberId) -> Option<&Member> {
        self.members
            .binary_search_by_key(&id, |member| member.id)
            .ok()
            .map(|index| &self.members[index])
    }

    /// Looks up a member by `text`, which is either an id or the address of a member that is not GONE.
    pub fn find(&self, text: &str) -> Option<&Member> {
        let by_id = text.parse().ok().and_then(|id| self.member(id));
        by_id.or_else(|| self.present().find(|member| member.address == text))
    }

    /// Returns the members that own series, sorted by id.
    pub fn active(&self) -> impl Iterator<Item = &Member> + Clone {
        self.members.iter().filter(|member| member.state == State::Active)
    }

    /// Returns all members that are not GONE. They may hold samples, so readers query them.
    pub fn present(&self) -> impl Iterator<Item = &Member> + Clone {
        self.members.iter().filter(|member| member.state != State::Gone)
    }

    /// Returns the effective limits of `tenant`: its overrides, with defaults for the unset fields.
    pub fn limits_of(&self, tenant: &Tenant) -> Limits {
        self.tenants
            .get(tenant.as_str())
            .cloned()
            .unwrap_or_default()
            .or(&self.limits)
    }

    /// Returns the document that results from `command`. The epoch advances only if the command changes something.
    pub fn apply(&self, command: &Command) -> Result<Document, DocumentError> {
        if self.epoch == 0 && !matches!(command, Command::Found { .. }) {
            return Err(DocumentError::NotFounded);
        }
        let mut next = self.clone();
        next.epoch = self.epoch.saturating_add(1);
        match command {
            Command::Found {
                member,
                replication_factor,
            } => next.found(member, *replication_factor)?,
            Command::Join { member } => next.join(member)?,
            Command::Activate { id } => next.activate(*id)?,
            Command::Drain { id } => next.drain(*id)?,
            Command::Remove { id, force, lost_ms } => next.remove(*id, *force, *lost_ms)?,
            Command::SetWeight { id, weight } => next.set_weight(*id, *weight)?,
            Command::SetReplicationFactor {
                replication_factor,
                at_ms,
            } => next.set_replication_factor(*replication_factor, *at_ms)?,
            Command::SetLimits { limits } => next.limits = Limits::clone(limits),
            Command::SetTenant { tenant, limits } => next.set_tenant(tenant, Limits::clone(limits))?,
        }
        debug_assert_eq!(next.check(), Ok(()), "{command:?} made the ring document invalid");
        if (Document {
            epoch: self.epoch,
            ..next.clone()
        }) == *self
        {
            return Ok(self.clone());
        }
        Ok(next)
    }

    fn found(&mut self, newcomer: &Newcomer, replication_factor: u32) -> Result<(), DocumentError> {
        if self.epoch > 1 {
            return Err(DocumentError::Founded(self.epoch - 1));
        }
        check_factor(replication_factor)?;
        self.founder = Some(newcomer.id);
        self.replication_factor = replication_factor;
        self.join(newcomer)?;
        self.set_state(newcomer.id, State::Active);
        Ok(())
    }

    fn join(&mut self, newcomer: &Newcomer) -> Result<(), DocumentError> {
        let &Newcomer {
            id,
            ref address,
            ref zone,
            weight,
            newest_ms,
        } = newcomer;
        check_address(address)?;
        check_zone(zone)?;
        check_weight(weight)?;
        if let Some(other) = self.present().find(|other| other.id != id && other.address == *address) {
            return Err(DocumentError::AddressTaken {
                address: address.clone(),
                id: other.id,
                state: other.state,
            });
        }
        match self.members.binary_search_by_key(&id, |member| member.id) {
            Ok(index) if self.members[index].state != State::Gone => {
                let member = &mut self.members[index];
                member.address.clone_from(address);
                member.zone.clone_from(zone);
                return Ok(());
            }
            Ok(index) => drop(self.members.remove(index)),
            Err(_) if MemberId::new(id.get()).is_none() => return Err(MemberError::Id(id.to_string()).into()),
            // Samples that a new member already holds have no other replica.
            Err(_) => newest_ms
                .into_iter()
                .for_each(|newest_ms| self.mark_under_replicated(newest_ms, 0)),
        }
        if self.present().count() >= MEMBERS_MAX {
            return Err(DocumentError::full("members", MEMBERS_MAX));
        }
        let index = self.members.partition_point(|member| member.id < id);
        let (address, zone) = (address.clone(), zone.clone());
        self.members.insert(
            index,
            Member {
                id,
                address,
                zone,
                weight,
                state: State::Joining,
                since_epoch: self.epoch,
            },
        );
        Ok(())
    }

    fn activate(&mut self, id: MemberId) -> Result<(), DocumentError> {
        match self.state_of(id)? {
            State::Gone => Err(DocumentError::wrong_state(id, State::Gone, "activated")),
            State::Joining | State::Active | State::Leaving => {
                self.set_state(id, State::Active);
                Ok(())
            }
        }
    }

    fn drain(&mut self, id: MemberId) -> Result<(), DocumentError> {
        match self.state_of(id)? {
            State::Gone => {
                return Err(DocumentError::wrong_state(id, State::Gone, "drained"));
            }
            State::Active => self.check_can_deactivate(id, false)?,
            State::Joining | State::Leaving => {}
        }
        self.set_state(id, State::Leaving);
        Ok(())
    }

    fn remove(&mut self, id: MemberId, force: bool, lost_ms: Option<i64>) -> Result<(), DocumentError> {
        let state = self.state_of(id)?;
        if state == State::Active {
            self.check_can_deactivate(id, force)?;
        }
        if let (Some(lost_ms), State::Active | State::Leaving) = (lost_ms, state) {
            let tolerated = self
                .thin
                .map_or(tolerated_failures_for(self.replication_factor), |thin| thin.spare);
            self.mark_under_replicated(lost_ms, tolerated.saturating_sub(1));
        }
        self.set_state(id, State::Gone);
        let gone = self.members.iter().filter(|member| member.state == State::Gone);
        if gone.clone().count() > GONE_MAX
            && let Some(first) = gone
                .min_by_key(|member| (member.since_epoch, member.id))
                .map(|member| member.id)
        {
            self.members.retain(|member| member.id != first);
        }
        Ok(())
    }

    /// Checks that enough active members remain if the active member `id` stops owning series.
    fn check_can_deactivate(&self, id: MemberId, force: bool) -> Result<(), DocumentError> {
        let remaining = self.active().count().saturating_sub(1);
        if remaining == 0 {
            return Err(DocumentError::LastActive(id));
        }
        if remaining < self.replication_factor as usize && !force {
            return Err(DocumentError::TooFewActive {
                remaining,
                factor: self.replication_factor,
            });
        }
        Ok(())
    }

    fn set_weight(&mut self, id: MemberId, weight: u32) -> Result<(), DocumentError> {
        check_weight(weight)?;
        let state = self.state_of(id)?;
        if state == State::Gone {
            return Err(DocumentError::wrong_state(id, state, "given a weight"));
        }
        for member in self.members.iter_mut().filter(|member| member.id == id) {
            member.weight = weight;
        }
        Ok(())
    }

    fn set_replication_factor(&mut self, factor: u32, at_ms: i64) -> Result<(), DocumentError> {
        check_factor(factor)?;
        let active = self.active().count();
        if factor > self.replication_factor && factor as usize > active {
            return Err(DocumentError::FactorAboveActive { factor, active });
        }
        if tolerated_failures_for(factor) > tolerated_failures_for(self.replication_factor) {
            self.mark_under_replicated(at_ms, tolerated_failures_for(self.replication_factor));
        }
        self.replication_factor = factor;
        Ok(())
    }

    fn set_tenant(&mut self, tenant: &str, limits: Limits) -> Result<(), DocumentError> {
        Tenant::new(tenant)?;
        if limits.is_empty() {
            self.tenants.remove(tenant);
            return Ok(());
        }
        if self.tenants.len() >= TENANTS_MAX && !self.tenants.contains_key(tenant) {
            return Err(DocumentError::full("tenants with their own limits", TENANTS_MAX));
        }
        self.tenants.insert(tenant.to_owned(), limits);
        Ok(())
    }

    fn state_of(&self, id: MemberId) -> Result<State, DocumentError> {
        self.member(id)
            .map(|member| member.state)
            .ok_or(DocumentError::Unknown(id))
    }

    /// Moves a member to `state`. Does nothing if it is already in that state.
    fn set_state(&mut self, id: MemberId, state: State) {
        for member in self
            .members
            .iter_mut()
            .filter(|member| member.id == id && member.state != state)
        {
            member.state = state;
            member.since_epoch = self.epoch;
        }
    }

    /// Verifies the invariants: ids are strictly ascending, present members have distinct addresses, and all fields and
    /// counts are within bounds.
    pub fn check(&self) -> Result<(), DocumentError> {
        let malformed = |what: String| Err(DocumentError::Malformed(what));
        check_factor(self.replication_factor)?;
        let mut addresses = HashSet::new();
        for member in &self.members {
            member.check()?;
            if member.state != State::Gone && !addresses.insert(member.address.as_str()) {
                return malformed(format!("two members at address {}", member.address));
            }
        }
        if let Some(pair) = self.members.windows(2).find(|pair| pair[0].id >= pair[1].id) {
            return malformed(format!("member {} is listed after member {}", pair[1].id, pair[0].id));
        }
        if addresses.len() > MEMBERS_MAX || self.members.len() - addresses.len() > GONE_MAX {
            return Err(DocumentError::full("members", MEMBERS_MAX));
        }
        if self.tenants.len() > TENANTS_MAX {
            return Err(DocumentError::full("tenants with their own limits", TENANTS_MAX));
        }
        self.tenants
            .keys()
            .try_for_each(|tenant| Tenant::new(tenant).map(drop))
            .map_err(DocumentError::from)
    }

    /// Serialises the document as JSON.
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a document has only text keys and plain values")
    }

    /// Parses and validates a JSON document.
    pub fn from_json(bytes: &[u8]) -> Result<Document, DocumentError> {
        if bytes.len() > DOCUMENT_BYTES_MAX {
            return Err(DocumentError::Malformed(format!(
                "{} bytes exceed the limit of {DOCUMENT_BYTES_MAX}",
                bytes.len()
            )));
        }
        let document: Document =
            serde_json::from_slice(bytes).map_err(|error| DocumentError::Malformed(error.to_string()))?;
        document.check()?;
        Ok(document)
    }
}

fn check_factor(factor: u32) -> Result<(), DocumentError> {
    let good = (1..=REPLICATION_FACTOR_MAX).contains(&factor);
    if good {
        Ok(())
    } else {
        Err(DocumentError::ReplicationFactor(factor))
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod versions;
