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
/// Precedes the ID of a default compactor, which a parenthesis follows.
const BY_DEFAULT: &str = " (default compactor ";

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

/// Who applied a retention to a block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Author {
    /// A compactor that an operator has asked for.
    Compactor,
    /// The default compactor with this ID.
    DefaultCompactor(String),
    /// Thanos or the retention tool. A compactor without a retention must not conclude that the block should be restored.
    Tool,
}

/// The parsed `details` of a deletion mark.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Reason {
    pub(super) cause: Cause,
    /// Fingerprints of the series retention rules that were due for the block when it was marked. The block still has
    /// the samples that they remove.
    pub(super) rules: Vec<String>,
    pub(super) author: Author,
}

impl Reason {
    pub(super) fn parse(details: &str) -> Self {
        let (details, author) = match (details.strip_suffix(BY_TOOL), details.split_once(BY_DEFAULT)) {
            (Some(details), _) => (details, Author::Tool),
            (_, Some((details, id))) => (details, Author::DefaultCompactor(id.trim_end_matches(')').to_owned())),
            _ if details.starts_with(THANOS_EXPIRED) => (details, Author::Tool),
            _ => (details, Author::Compactor),
        };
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
        Self { cause, rules, author }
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
pub(super) fn details(text: &str, rules: &[String], author: &Author) -> String {
    let is_retention = text == EXPIRED || !rules.is_empty();
    let separator = if rules.is_empty() { "" } else { RULES };
    let author = match author {
        Author::Tool if is_retention => BY_TOOL.to_owned(),
        Author::DefaultCompactor(id) if is_retention => format!("{BY_DEFAULT}{id})"),
        _ => String::new(),
    };
    format!("{text}{separator}{}{author}", rules.join(" "))
}
