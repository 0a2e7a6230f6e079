//! Writes and parses the `details` of a deletion mark, which record why the block was marked.

/// The deletion mark's details for a block whose samples are all in other blocks.
pub(super) const SUPERSEDED: &str = "superseded";
/// The deletion mark's details for a block that is past its retention.
pub(super) const EXPIRED: &str = "retention";
/// The start of the deletion mark's details for a block that was replaced. The ID of the new block follows.
pub(super) const REPLACED_BY: &str = "replaced by ";
pub(super) const EMPTIED: &str = "no sample is left";
/// The deletion mark's details if a manual rewrite removed all of the block's samples. Removing a retention rule does
/// not restore such a block.
pub(super) const EMPTIED_BY_REWRITE: &str = "no sample is left after a rewrite";
pub(super) const PARENTS_RESTORED: &str = "damaged; restored from its parents";

/// The text in a deletion mark's details that precedes the fingerprints of the series retention rules applied to the
/// block.
const RULES: &str = "; series retention ";
const BY_TOOL: &str = " (tools bucket retention)";

const THANOS_EXPIRED: &str = "block exceeding retention of";
const THANOS_REPLACED: [&str; 5] = [
    "outdated block",
    "source of compacted block",
    "source of repaired block",
    "block rewritten",
    "manual verify-repair",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// The block was replaced: another block is supposed to contain its samples.
    Replaced,
    Expired,
    /// A job removed all of the block's samples, so no replacement was written.
    Emptied,
    /// Anything else, such as an operator's decision.
    Manual,
}

/// The parsed `details` of a deletion mark.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Reason {
    pub(super) cause: Cause,
    /// Fingerprints of the series retention rules that were due for the block when it was marked. The block still has
    /// the samples that they remove.
    pub(super) rules: Vec<String>,
    /// Whether the deletion mark was made by Thanos's retention or by a separate retention tool. If so, a compactor
    /// that has no retention configured must not conclude that the block should be restored.
    pub(super) by_tool: bool,
}

impl Reason {
    pub(super) fn parse(details: &str) -> Self {
        let by_tool = details.ends_with(BY_TOOL) || details.starts_with(THANOS_EXPIRED);
        let details = details.strip_suffix(BY_TOOL).unwrap_or(details);
        let (text, rules) = details.split_once(RULES).unwrap_or((details, ""));
        let names_successor = text
            .strip_prefix(REPLACED_BY)
            .is_some_and(|id| ulid::Ulid::from_string(id).is_ok());
        let cause = match text {
            SUPERSEDED | PARENTS_RESTORED => Cause::Replaced,
            _ if names_successor || THANOS_REPLACED.contains(&text) => Cause::Replaced,
            _ if text == EXPIRED || text.starts_with(THANOS_EXPIRED) => Cause::Expired,
            EMPTIED => Cause::Emptied,
            _ => Cause::Manual,
        };
        let rules = rules.split_whitespace().map(str::to_owned).collect();
        Self { cause, rules, by_tool }
    }
}

impl crate::bucket::DeletionMark {
    /// Whether the mark says that another block has the samples of the marked one.
    pub fn is_replacement(&self) -> bool {
        Reason::parse(&self.details).cause == Cause::Replaced
    }
}

/// Builds the `details` of a deletion mark. `text` is one of this module's constants, and `rules` are fingerprints of
/// series retention rules.
pub(super) fn details(text: &str, rules: &[String], by_tool: bool) -> String {
    let is_retention = text == EXPIRED || !rules.is_empty();
    let separator = if rules.is_empty() { "" } else { RULES };
    let tool = if by_tool && is_retention { BY_TOOL } else { "" };
    format!("{text}{separator}{}{tool}", rules.join(" "))
}
