//! Tests the documents and log entries that the first version stored, which have no `thin` or `founder` field. Members
//! that start from them must agree on all other fields, including the epoch.

use super::{tests::any_command, *};
use proptest::prelude::*;

/// The document schema of the first version.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct V1Document {
    epoch: u64,
    replication_factor: u32,
    members: Vec<Member>,
    #[serde(default, skip_serializing_if = "Limits::is_empty")]
    limits: Limits,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    tenants: BTreeMap<String, Limits>,
}

/// The first-version schema of the commands that later gained fields.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case")]
enum V1Command {
    Remove {
        id: MemberId,
        #[serde(default)]
        force: bool,
    },
    SetReplicationFactor {
        replication_factor: u32,
    },
}

/// A simulated first-version member. It applies commands with the current code, then drops the fields that it does not
/// know.
struct V1Member(Document);

impl V1Member {
    /// Decodes a committed command, ignoring unknown fields, and applies it.
    fn apply(&mut self, committed: &[u8]) -> Result<(), DocumentError> {
        let understood = match serde_json::from_slice::<V1Command>(committed) {
            Ok(command) => serde_json::to_vec(&command).unwrap(),
            Err(_) => committed.to_vec(),
        };
        let command: Command =
            serde_json::from_slice(&understood).expect("this version reads what the first one wrote");
        let next = self.0.apply(&command)?;
        self.0 = Document::from_json(&reserialize_as_v1(&next.to_json())).unwrap();
        Ok(())
    }
}

/// Returns `document` as the first version would re-serialise it.
fn reserialize_as_v1(document: &[u8]) -> Vec<u8> {
    let known: V1Document =
        serde_json::from_slice(document).expect("the first version passes over what it does not know");
    serde_json::to_vec(&known).unwrap()
}

/// Returns `document` without the fields unknown to the first version.
fn strip_to_v1(document: &Document) -> Document {
    Document {
        thin: None,
        founder: None,
        ..document.clone()
    }
}

const DAY_MS: i64 = 86_400_000;

/// Generates an arbitrary command, including the timestamp fields unknown to the first version.
fn any_timed_command() -> impl Strategy<Value = Command> {
    (any_command(), proptest::option::of(0..9 * DAY_MS)).prop_map(|(command, at)| match command {
        Command::Remove { id, force, .. } => Command::Remove { id, force, lost_ms: at },
        Command::SetReplicationFactor { replication_factor, .. } => Command::SetReplicationFactor {
            replication_factor,
            at_ms: at.unwrap_or(0),
        },
        other => other,
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// Both versions reach the same members, states, factor, limits and epoch, and reject the same commands. Only the
    /// newer one tracks under-replication, so it never tolerates more failures.
    #[test]
    fn old_and_new_document_versions_agree_on_all_common_fields(commands in prop::collection::vec(any_timed_command(), 1..60), oldest in 0..9 * DAY_MS) {
        let (mut newer, mut first) = (Document::default(), V1Member(Document::default()));
        for command in &commands {
            let committed = serde_json::to_vec(command).unwrap();
            let next = newer.apply(command);
            prop_assert_eq!(next.as_ref().map(drop).map_err(Clone::clone), first.apply(&committed));
            newer = next.unwrap_or(newer);
            let without = strip_to_v1(&newer);
            prop_assert_eq!(&first.0, &without);
            prop_assert!(newer.tolerated_failures_since(oldest) <= first.0.tolerated_failures_since(oldest));
        }
    }

    /// A newer member that receives its document from a first-version member, for example as a snapshot, continues from
    /// that document and its epoch.
    #[test]
    fn newer_member_continues_from_a_first_version_document(commands in prop::collection::vec(any_timed_command(), 1..60), handover_index in 0..60_usize) {
        let (mut newer, mut taken_over) = (Document::default(), Document::default());
        for (index, command) in commands.iter().enumerate() {
            newer = newer.apply(command).unwrap_or(newer);
            taken_over = taken_over.apply(command).unwrap_or(taken_over);
            if index == handover_index {
                taken_over = Document::from_json(&reserialize_as_v1(&newer.to_json())).unwrap();
                prop_assert_eq!(taken_over.thin, None);
            }
            prop_assert_eq!(strip_to_v1(&newer), strip_to_v1(&taken_over));
        }
    }
}
