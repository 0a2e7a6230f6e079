//! Keeps consensus working while members' actual addresses differ from those in the ring document.
//!
//! A new address is committed like any other change, which takes a majority. When a majority has moved, its members
//! must first reach each other at addresses that the document does not have yet.

use super::Group;
use crate::member::MemberId;
use std::{collections::BTreeMap, sync::atomic::Ordering};

impl Group {
    /// Replaces the address overrides: messages for a member in `addresses` go to the given address instead of the one
    /// in the ring document.
    pub fn set_detours(&self, addresses: BTreeMap<MemberId, String>) {
        *self.inner.network.detours.write() = addresses;
    }

    /// Returns the address overrides set by the last [`Self::set_detours`].
    pub fn detours(&self) -> BTreeMap<MemberId, String> {
        self.inner.network.detours.read().clone()
    }

    /// Lets a group from [`Self::open_muted`] campaign and lead.
    pub fn unmute(&self) {
        self.inner.network.is_muted.store(false, Ordering::Release);
    }
}
