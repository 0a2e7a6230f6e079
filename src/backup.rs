//! Backups of a bucket in another bucket. docs/reference/backup.md describes the layout.

pub(crate) mod copy;
pub(crate) mod inventory;
pub(crate) mod objects;
pub(crate) mod deletions;
pub(crate) mod pushed;
pub(crate) mod identity;
pub(crate) mod manifest;
mod lineage;
mod recheck;
mod survey;
pub(crate) mod undo;
pub(crate) mod prune;
pub(crate) mod create;
pub(crate) mod restore;
