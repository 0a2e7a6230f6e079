//! The part of the ring document that can grow: named sections of versioned JSON entries.
//!
//! The group replicates and stores sections without interpreting them, so a member keeps sections that only a later
//! release knows. An edit is an extra field of a [`Command`], and does not advance the epoch.

use crate::document::{Command, DOCUMENT_BYTES_MAX, Document, DocumentError};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{collections::BTreeMap, sync::Arc};

/// Maximum total of [`Edit::bytes`] in one proposal. A log entry must fit in one database value.
pub const EDITS_BYTES_MAX: usize = 32 << 10;

/// Maximum size of all sections as JSON.
const BYTES_MAX: usize = DOCUMENT_BYTES_MAX / 2;

/// The command of a proposal that has only edits. It is invalid, so it changes nothing.
const NO_COMMAND: Command = Command::SetReplicationFactor {
    replication_factor: 0,
    at_ms: 0,
};

/// Orders the values of an entry: a time in milliseconds that rises with each change, then the author's member id.
pub type Version = (i64, u64);

/// The value under one key of a section.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// The version of the value.
    pub version: Version,
    /// The value, which only the section's owner interprets.
    pub value: Value,
}

/// A change to one entry.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Edit {
    section: String,
    key: String,
    entry: Entry,
    if_newer: bool,
}

impl Edit {
    /// Replaces an entry. If needed, `version` is raised above the entry's version, so the edit that is committed last
    /// wins.
    pub fn set(section: &str, key: &str, version: Version, value: Value) -> Self {
        Self {
            section: section.to_owned(),
            key: key.to_owned(),
            entry: Entry { version, value },
            if_newer: false,
        }
    }

    /// Replaces an entry only if `version` is higher than the entry's. Any member may repeat this at any time.
    pub fn import(section: &str, key: &str, version: Version, value: Value) -> Self {
        Self {
            if_newer: true,
            ..Self::set(section, key, version, value)
        }
    }

    /// The encoded size.
    pub fn bytes(&self) -> usize {
        to_json(self).len()
    }
}

/// The entries by section and key.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Sections {
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    sections: BTreeMap<String, BTreeMap<String, Entry>>,
}

impl Sections {
    /// The entries of a section, by key.
    pub fn entries(&self, section: &str) -> impl Iterator<Item = (&String, &Entry)> {
        self.sections.get(section).into_iter().flatten()
    }

    /// The version of an entry, if it exists.
    pub fn version(&self, section: &str, key: &str) -> Option<Version> {
        Some(self.sections.get(section)?.get(key)?.version)
    }

    /// Whether the entry has the version of `edit` or a later one.
    pub fn covers(&self, edit: &Edit) -> bool {
        self.version(&edit.section, &edit.key) >= Some(edit.entry.version)
    }

    fn apply(&mut self, mut edit: Edit) {
        match self.version(&edit.section, &edit.key).filter(|_| self.covers(&edit)) {
            Some(_) if edit.if_newer => return,
            Some((at, _)) => edit.entry.version.0 = at.saturating_add(1),
            None => {}
        }
        let section = self.sections.entry(edit.section).or_default();
        section.insert(edit.key, edit.entry);
    }
}

/// An entry of the Raft log.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Proposal {
    #[serde(flatten)]
    pub(crate) command: Command,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    edits: Vec<Edit>,
}

impl Proposal {
    pub(crate) fn new(command: Option<Command>, edits: Vec<Edit>) -> Result<Self, DocumentError> {
        check_size(edits.iter().map(Edit::bytes).sum(), EDITS_BYTES_MAX, "bytes per change")?;
        let command = command.unwrap_or(NO_COMMAND);
        Ok(Self { command, edits })
    }
}

impl From<Command> for Proposal {
    fn from(command: Command) -> Self {
        let edits = Vec::new();
        Self { command, edits }
    }
}

/// The whole replicated state. It is stored as one JSON object.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Replicated {
    pub(crate) document: Arc<Document>,
    pub(crate) sections: Arc<Sections>,
}

impl Replicated {
    /// Applies the command and, unless the command is rejected, the edits. Returns the epoch. Edits that exceed the
    /// size limit are rejected without undoing the command, as in the logs that are already stored.
    pub(crate) fn apply(&mut self, Proposal { command, edits }: Proposal) -> Result<u64, DocumentError> {
        if command != NO_COMMAND || edits.is_empty() {
            self.document = Arc::new(self.document.apply(&command)?);
        }
        if !edits.is_empty() {
            let mut sections = Sections::clone(&self.sections);
            edits.into_iter().for_each(|edit| sections.apply(edit));
            check_size(to_json(&sections).len(), BYTES_MAX, "bytes of sections")?;
            self.sections = Arc::new(sections);
        }
        Ok(self.document.epoch)
    }

    pub(crate) fn to_json(&self) -> Vec<u8> {
        #[derive(Serialize)]
        struct Stored<'a> {
            #[serde(flatten)]
            document: &'a Document,
            #[serde(flatten)]
            sections: &'a Sections,
        }
        let Self { document, sections } = self;
        to_json(&Stored { document, sections })
    }

    pub(crate) fn from_json(bytes: &[u8]) -> Result<Self, DocumentError> {
        let document = Arc::new(Document::from_json(bytes)?);
        let sections = serde_json::from_slice(bytes).map(Arc::new);
        let sections = sections.map_err(|error| DocumentError::Malformed(error.to_string()))?;
        Ok(Self { document, sections })
    }
}

fn check_size(bytes: usize, max: usize, what: &str) -> Result<(), DocumentError> {
    let what = what.to_owned();
    (bytes <= max).then_some(()).ok_or(DocumentError::Full { what, max })
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("a document has only text keys and plain values")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn ring() -> Replicated {
        let json = br#"{"epoch":7,"replication_factor":1,"members":[{"id":1,"address":"a:1","state":"ACTIVE"}]}"#;
        Replicated::from_json(json).unwrap()
    }

    #[test]
    fn later_commit_wins_despite_a_slow_clock_but_a_stale_import_does_not() {
        let mut ring = ring();
        for (edit, expected) in [
            (Edit::import("s", "k", (50, 2), json!(1)), 1),
            (Edit::set("s", "k", (10, 1), json!(2)), 2),
            (Edit::import("s", "k", (50, 2), json!(1)), 2),
            (Edit::import("s", "k", (60, 2), json!(3)), 3),
        ] {
            assert_eq!(ring.apply(Proposal::new(None, vec![edit]).unwrap()), Ok(7));
            assert_eq!(ring.sections.entries("s").next().unwrap().1.value, expected);
        }
    }

    #[test]
    fn release_without_sections_reaches_the_same_document() {
        let limits = serde_json::from_value(json!({"active_series_max": u64::MAX})).unwrap();
        let set = |tenant: &str| {
            Some(Command::SetTenant {
                tenant: tenant.into(),
                limits: Box::clone(&limits),
            })
        };
        for (command, is_valid) in [(None, true), (set("a"), true), (set(""), false)] {
            let edit = Edit::set("s", "k", (1, 1), json!(1));
            let entry = to_json(&Proposal::new(command, vec![edit.clone()]).unwrap());
            let (mut newer, older) = (ring(), Document::clone(&ring().document));
            assert_eq!(newer.apply(serde_json::from_slice(&entry).unwrap()).is_ok(), is_valid);
            assert_eq!(newer.sections.covers(&edit), is_valid);
            let older = older.apply(&serde_json::from_slice(&entry).unwrap()).unwrap_or(older);
            assert_eq!(Document::from_json(&newer.to_json()), Ok(older));
        }
    }

    #[test]
    fn sizes_are_bounded() {
        let edits = |bytes| vec![Edit::set("s", "k", (1, 1), "x".repeat(bytes).into())];
        assert!(Proposal::new(None, edits(EDITS_BYTES_MAX)).is_err());
        let (mut full, command, edits) = (ring(), NO_COMMAND, edits(BYTES_MAX));
        assert!(matches!(
            full.apply(Proposal { command, edits }),
            Err(DocumentError::Full { .. })
        ));
        assert_eq!(full, ring());
    }
}
