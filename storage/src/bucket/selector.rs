//! Selects blocks by relabelling rules over their external labels and `__block_id`, so that processes can shard a bucket.

use crate::block::BlockInfo;
use model::{
    label::Labels,
    relabel::{Relabel, RuleConfig},
    select::BLOCK_ID,
};
use serde::Deserialize;
use std::sync::Arc;

/// A selector rule as configured in YAML.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SelectorRule {
    /// Labels whose values are joined.
    #[serde(default)]
    pub source_labels: Vec<String>,
    /// The separator between the values; `;` by default.
    #[serde(default = "semicolon")]
    pub separator: String,
    /// An anchored expression; by default it matches everything.
    #[serde(default = "anything")]
    pub regex: String,
    /// The modulus for `hashmod`.
    #[serde(default)]
    pub modulus: u64,
    /// The label that `hashmod` sets, or that `keepequal` and `dropequal` compare with.
    #[serde(default)]
    pub target_label: String,
    /// The rule's action.
    pub action: SelectorAction,
}

/// The action of a selector rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SelectorAction {
    /// Keeps only the blocks that match.
    Keep,
    /// Drops the blocks that match.
    Drop,
    /// Keeps only blocks whose joined value equals the target label's value.
    KeepEqual,
    /// Drops blocks whose joined value equals the target label's value.
    DropEqual,
    /// Sets the target label to the hash of the joined value, modulo the modulus.
    HashMod,
}

fn semicolon() -> String {
    ";".to_owned()
}

fn anything() -> String {
    ".*".to_owned()
}

/// Validated rules. Without any, every block is selected.
#[derive(Debug, Clone, Default)]
pub struct Selector(Arc<Relabel>);

impl From<Relabel> for Selector {
    fn from(rules: Relabel) -> Self {
        Self(Arc::new(rules))
    }
}

impl Selector {
    /// Validates the rules. The error names the invalid one, counted from 1.
    pub fn new(rules: Vec<SelectorRule>) -> Result<Self, String> {
        let config = |rule: SelectorRule| RuleConfig {
            source_labels: rule.source_labels,
            separator: rule.separator,
            regex: rule.regex,
            modulus: rule.modulus,
            target_label: rule.target_label,
            replacement: String::new(),
            action: format!("{:?}", rule.action).to_lowercase(),
        };
        Relabel::new(rules.into_iter().map(config).collect()).map(Self::from)
    }

    /// Whether there are no rules, so that every block is selected.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the rules keep the block.
    pub fn selects(&self, meta: &BlockInfo) -> bool {
        let external = meta.thanos.iter().flat_map(|thanos| &thanos.labels);
        // A block with invalid labels is selected, so that its reader reports it.
        let Ok(labels) = Labels::new(external.filter(|(_, value)| !value.is_empty())) else {
            return true;
        };
        self.0.apply(labels.with(BLOCK_ID, &meta.ulid.to_string())).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::BlockMeta;
    use std::collections::BTreeMap;
    use ulid::Ulid;

    fn rules(json: &str) -> Result<Selector, String> {
        Selector::new(serde_json::from_str(json).map_err(|error| error.to_string())?)
    }

    fn block(number: u128, zone: &str) -> BlockMeta {
        let labels = BTreeMap::from([("zone".to_owned(), zone.to_owned())]);
        BlockMeta::new(Ulid::from_parts(1, number), 0, 1).with_thanos(labels, "receive")
    }

    #[test]
    fn rules_select_blocks_by_external_labels() {
        for (json, chosen) in [
            ("[]", [true, true]),
            (
                r#"[{"source_labels": ["zone"], "regex": "a|c", "action": "keep"}]"#,
                [true, false],
            ),
            (
                r#"[{"source_labels": ["zone"], "regex": "a", "action": "drop"}]"#,
                [false, true],
            ),
            (
                r#"[{"source_labels": ["zone", "none"], "regex": "b;", "action": "keep"}]"#,
                [false, true],
            ),
            (
                r#"[{"source_labels": ["zone"], "target_label": "zone", "action": "dropequal"}]"#,
                [false, false],
            ),
        ] {
            let selector = rules(json).unwrap();
            assert_eq!(
                [selector.selects(&block(1, "a")), selector.selects(&block(1, "b"))],
                chosen,
                "{json}"
            );
        }
    }

    #[test]
    fn hashmod_shards_partition_the_blocks() {
        let shard = |number: u32| {
            rules(&format!(
                r#"[{{"source_labels": ["__block_id"], "modulus": 3, "target_label": "shard", "action": "hashmod"}},
                    {{"source_labels": ["shard"], "regex": "{number}", "action": "keep"}}]"#
            ))
            .unwrap()
        };
        let shards = [shard(0), shard(1), shard(2)];
        let mut sizes = [0; 3];
        for number in 0..300 {
            let owners: Vec<usize> = (0..3)
                .filter(|shard| shards[*shard].selects(&block(number, "z")))
                .collect();
            assert_eq!(owners.len(), 1);
            sizes[owners[0]] += 1;
        }
        assert!(sizes.iter().all(|size| *size > 60), "{sizes:?}");
    }

    #[test]
    fn invalid_rule_errors_name_the_problem() {
        for (json, part) in [
            (r#"[{"action": "hashmod", "target_label": "x"}]"#, "modulus"),
            (r#"[{"action": "hashmod", "modulus": 2}]"#, "target_label"),
            (r#"[{"action": "keep", "regex": "("}]"#, "rule 1"),
            (r#"[{"action": "replace"}]"#, "replace"),
            (r#"[{"action": "keep", "regexx": "a"}]"#, "regexx"),
        ] {
            let error = rules(json).unwrap_err();
            assert!(error.contains(part), "{json}: {error}");
        }
    }
}
