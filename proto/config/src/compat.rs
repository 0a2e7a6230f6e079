//! A `Role` enum with four variants, kept for API compatibility; new code uses [`crate::Role`]. Dependent crates may
//! match this enum exhaustively, so it cannot gain variants.

use std::fmt;

/// A subset of the variants of [`crate::Role`], kept for API compatibility.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    All,
    Receive,
    Store,
    Query,
}

impl From<Role> for crate::Role {
    fn from(role: Role) -> Self {
        match role {
            Role::All => Self::All,
            Role::Receive => Self::Receive,
            Role::Store => Self::Store,
            Role::Query => Self::Query,
        }
    }
}

impl Role {
    pub fn named(word: &str) -> Option<Self> {
        let mut roles = [Role::Receive, Role::Store, Role::Query].into_iter();
        roles.find(|role| role.component() == word)
    }

    pub fn ingests(self) -> bool {
        crate::Role::from(self).ingests()
    }

    pub fn reads_bucket(self, configured: bool) -> bool {
        crate::Role::from(self).reads_bucket(configured)
    }

    pub fn queries(self) -> bool {
        crate::Role::from(self).queries()
    }

    pub fn component(self) -> &'static str {
        crate::Role::from(self).component()
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        crate::Role::from(*self).fmt(f)
    }
}
