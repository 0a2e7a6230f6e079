//! The file format of relabelling rules. [`model::relabel`] applies them, once per new series.

use model::{label::Labels, relabel};
use serde::Deserialize;

/// One relabelling rule as written in a file. Omitted fields have Prometheus's defaults.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RelabelRule {
    /// The labels whose values are concatenated and matched.
    pub source_labels: Vec<String>,
    /// The separator between the concatenated values.
    pub separator: String,
    /// The regular expression, which must match the whole concatenated value.
    pub regex: String,
    /// The modulus for `hashmod`.
    pub modulus: u64,
    /// The label to write.
    pub target_label: String,
    /// The value to write. `$1` and the like expand to capture groups.
    pub replacement: String,
    /// The action, such as `replace`, `keep` or `drop`.
    pub action: String,
}

impl Default for RelabelRule {
    fn default() -> Self {
        Self {
            source_labels: Vec::new(),
            separator: ";".to_owned(),
            regex: "(.*)".to_owned(),
            modulus: 0,
            target_label: String::new(),
            replacement: "$1".to_owned(),
            action: "replace".to_owned(),
        }
    }
}

/// A validated list of rules.
#[derive(Debug, Default)]
pub struct Relabel(relabel::Relabel);

impl Relabel {
    /// Validates the rules. The error names the invalid one, counted from 1.
    pub fn new(rules: Vec<RelabelRule>) -> Result<Self, String> {
        let config = |rule: RelabelRule| relabel::RuleConfig {
            source_labels: rule.source_labels,
            separator: rule.separator,
            regex: rule.regex,
            modulus: rule.modulus,
            target_label: rule.target_label,
            replacement: rule.replacement,
            action: rule.action,
        };
        relabel::Relabel::new(rules.into_iter().map(config).collect()).map(Self)
    }

    /// Returns whether there are no rules.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The labels after all rules; `None` if a rule drops the series.
    pub fn apply(&self, labels: Labels) -> Option<Labels> {
        self.0.apply(labels)
    }
}

impl From<Relabel> for relabel::Relabel {
    fn from(rules: Relabel) -> Self {
        rules.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(json: &str) -> RelabelRule {
        serde_json::from_str(json).unwrap()
    }

    /// Applies `rules` to `before` and expects `after`. Labels are written as `a=1 b=2`, and `-` means dropped.
    #[track_caller]
    fn check(rules: &[&str], before: &str, after: &str) {
        let relabel = Relabel::new(rules.iter().map(|json| rule(json)).collect()).unwrap();
        let labels = Labels::new(before.split(' ').map(|pair| pair.split_once('=').unwrap())).unwrap();
        let shown = relabel.apply(labels).map_or("-".to_owned(), |labels| {
            let pairs: Vec<_> = labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
            pairs.join(" ")
        });
        assert_eq!(shown, after, "{rules:?}");
    }

    #[test]
    fn replace_and_case_actions_write_the_target_label() {
        let join = r#"{"source_labels":["a","b"],"regex":"(.+);(.*)","target_label":"c","replacement":"$2-${1}x"}"#;
        check(&[join], "a=1 b=2", "a=1 b=2 c=2-1x");
        check(&[join], "b=2", "b=2");
        check(&[r#"{"target_label":"a","replacement":"fixed"}"#], "b=2", "a=fixed b=2");
        check(&[r#"{"target_label":"b","replacement":""}"#], "a=1 b=2", "a=1");
        let named = r#"{"source_labels":["a"],"regex":"(.*)","target_label":"x_$1"}"#;
        check(&[named], "a=y", "a=y x_y=y");
        check(&[named], "a=-", "a=- x_-=-");
        check(
            &[r#"{"source_labels":["a"],"target_label":"A","action":"uppercase"}"#],
            "a=xÿ",
            "A=XŸ a=xÿ",
        );
        check(
            &[r#"{"source_labels":["a"],"target_label":"a","action":"lowercase"}"#],
            "a=XY",
            "a=xy",
        );
    }

    #[test]
    fn keep_and_drop_actions_filter_series() {
        check(
            &[r#"{"source_labels":["a"],"regex":"1|2","action":"keep"}"#],
            "a=2",
            "a=2",
        );
        // The regex is anchored at both ends.
        check(
            &[r#"{"source_labels":["a"],"regex":"1|2","action":"keep"}"#],
            "a=22",
            "-",
        );
        check(
            &[r#"{"source_labels":["none"],"regex":"","action":"drop"}"#],
            "a=2",
            "-",
        );
        check(
            &[r#"{"source_labels":["a"],"target_label":"b","action":"dropequal"}"#],
            "a=1 b=1",
            "-",
        );
        check(
            &[r#"{"source_labels":["a"],"target_label":"b","action":"keepequal"}"#],
            "a=1 b=1",
            "a=1 b=1",
        );
        check(
            &[r#"{"source_labels":["a"],"target_label":"b","action":"keepequal"}"#],
            "a=1 b=2",
            "-",
        );
    }

    #[test]
    fn labeldrop_labelkeep_and_labelmap_match_label_names() {
        check(&[r#"{"regex":"tmp_.*","action":"labeldrop"}"#], "a=1 tmp_x=2", "a=1");
        check(&[r#"{"regex":"a","action":"labelkeep"}"#], "a=1 tmp_x=2", "a=1");
        check(
            &[r#"{"regex":"k8s_(.+)","action":"labelmap"}"#],
            "a=1 k8s_a=2 k8s_b=3",
            "a=2 b=3 k8s_a=2 k8s_b=3",
        );
    }

    #[test]
    fn target_label_may_contain_any_characters() {
        let named = r#"{"source_labels":["a"],"target_label":"k8s.$1"}"#;
        check(&[named], "a=b-c", "a=b-c k8s.b-c=b-c");
        let lower = r#"{"source_labels":["a"],"target_label":"k8s.low","action":"lowercase"}"#;
        check(&[lower], "a=B", "a=B k8s.low=b");
    }

    #[test]
    fn hashmod_matches_prometheus() {
        let shard = r#"{"source_labels":["a"],"target_label":"shard","modulus":1000,"action":"hashmod"}"#;
        check(&[shard], "a=foo", "a=foo shard=696");
    }

    #[test]
    fn invalid_rules_are_rejected_with_their_position() {
        for (json, phrase) in [
            (r#"{"action":"burn"}"#, "unknown action"),
            (r#"{"action":"keep","regex":"("}"#, "regex"),
            (r#"{"action":"replace"}"#, "target_label"),
            (r#"{"action":"hashmod","target_label":"a"}"#, "modulus"),
            (r#"{"action":"labeldrop","source_labels":["a"]}"#, "only a regex"),
        ] {
            let error = Relabel::new(vec![RelabelRule::default_target(), rule(json)]).unwrap_err();
            assert!(error.starts_with("rule 2: ") && error.contains(phrase), "{error}");
        }
    }

    impl RelabelRule {
        fn default_target() -> Self {
            Self {
                target_label: "x".to_owned(),
                ..Self::default()
            }
        }
    }
}
