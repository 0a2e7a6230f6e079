//! Prometheus's `relabel_configs`, used for incoming series and for selecting blocks.

use crate::{
    label::Labels,
    matcher::anchored,
    metadata::{MetricType, TYPE_LABEL},
};
use regex::Regex;
use std::collections::BTreeMap;

/// Maximum number of rules in a list.
const RULES_MAX: usize = 1_000;

/// One rule before validation.
#[derive(Debug)]
#[expect(missing_docs, reason = "the fields of Prometheus's `relabel_config`")]
pub struct RuleConfig {
    pub source_labels: Vec<String>,
    pub separator: String,
    pub regex: String,
    pub modulus: u64,
    pub target_label: String,
    pub replacement: String,
    pub action: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Replace,
    Keep,
    Drop,
    KeepEqual,
    DropEqual,
    HashMod,
    LabelMap,
    LabelDrop,
    LabelKeep,
    Lowercase,
    Uppercase,
}

#[derive(Debug)]
struct Rule {
    config: RuleConfig,
    action: Action,
    regex: Regex,
}

/// A validated list of relabelling rules.
#[derive(Debug, Default)]
pub struct Relabel(Vec<Rule>);

type Set = BTreeMap<String, String>;

impl Relabel {
    /// Validates the rules. The error names the first invalid rule, counting from 1.
    pub fn new(rules: Vec<RuleConfig>) -> Result<Self, String> {
        if rules.len() > RULES_MAX {
            return Err(format!("{} rules exceed the limit of {RULES_MAX}", rules.len()));
        }
        let numbered = rules.into_iter().enumerate();
        let checked = numbered.map(|(index, rule)| Rule::new(rule).map_err(|why| format!("rule {}: {why}", index + 1)));
        checked.collect::<Result<_, _>>().map(Relabel)
    }

    /// Whether there is no rule.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether any rule can drop a series.
    pub fn can_drop(&self) -> bool {
        self.0.iter().any(|rule| {
            matches!(
                rule.action,
                Action::Keep | Action::Drop | Action::KeepEqual | Action::DropEqual
            )
        })
    }

    /// Applies all rules. Returns `None` if a rule drops the series.
    pub fn apply(&self, labels: Labels) -> Option<Labels> {
        if self.0.is_empty() {
            return Some(labels);
        }
        let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        let mut set: Set = labels.iter().map(owned).collect();
        for rule in &self.0 {
            if !rule.apply(&mut set) {
                return None;
            }
        }
        // This cannot fail: the names are distinct because they are map keys, and `put` never inserts an empty value.
        Labels::new(set).ok()
    }
}

impl Rule {
    fn new(config: RuleConfig) -> Result<Self, String> {
        let action = match config.action.to_lowercase().as_str() {
            "replace" => Action::Replace,
            "keep" => Action::Keep,
            "drop" => Action::Drop,
            "keepequal" => Action::KeepEqual,
            "dropequal" => Action::DropEqual,
            "hashmod" => Action::HashMod,
            "labelmap" => Action::LabelMap,
            "labeldrop" => Action::LabelDrop,
            "labelkeep" => Action::LabelKeep,
            "lowercase" => Action::Lowercase,
            "uppercase" => Action::Uppercase,
            other => return Err(format!("unknown action {other:?}")),
        };
        let regex = anchored(&config.regex).map_err(|error| format!("regex {:?}: {error}", config.regex))?;
        let wants_target = !matches!(
            action,
            Action::Keep | Action::Drop | Action::LabelMap | Action::LabelDrop | Action::LabelKeep
        );
        if wants_target && config.target_label.is_empty() {
            return Err(format!("the action {} needs a target_label", config.action));
        }
        if action == Action::HashMod && config.modulus == 0 {
            return Err("the action hashmod needs a modulus above 0".to_owned());
        }
        let only_regex = matches!(action, Action::LabelDrop | Action::LabelKeep);
        if only_regex && !(config.source_labels.is_empty() && config.target_label.is_empty() && config.modulus == 0) {
            return Err(format!("the action {} takes only a regex", config.action));
        }
        let sets_type = action == Action::Replace && config.target_label == TYPE_LABEL;
        if sets_type && !config.replacement.contains('$') && MetricType::from_name(&config.replacement).is_none() {
            return Err(format!(
                "the replacement for {TYPE_LABEL} must be one of {}",
                MetricType::names()
            ));
        }
        Ok(Self { config, action, regex })
    }

    /// Applies the rule to `set`. Returns false if the series is dropped.
    fn apply(&self, set: &mut Set) -> bool {
        let config = &self.config;
        let value = || {
            let values = config
                .source_labels
                .iter()
                .map(|name| set.get(name).map_or("", String::as_str));
            values.collect::<Vec<_>>().join(&config.separator)
        };
        let target = || set.get(&config.target_label).map_or("", String::as_str);
        match self.action {
            Action::Keep => return self.regex.is_match(&value()),
            Action::Drop => return !self.regex.is_match(&value()),
            Action::KeepEqual => return target() == value(),
            Action::DropEqual => return target() != value(),
            Action::Replace => {
                let value = value();
                self.replace(&value, set);
            }
            Action::HashMod => {
                let number = hash(&value()) % config.modulus;
                put(set, config.target_label.clone(), number.to_string());
            }
            Action::Lowercase => {
                let value = value().to_lowercase();
                put(set, config.target_label.clone(), value);
            }
            Action::Uppercase => {
                let value = value().to_uppercase();
                put(set, config.target_label.clone(), value);
            }
            Action::LabelMap => self.map(set),
            Action::LabelDrop => set.retain(|name, _| !self.regex.is_match(name)),
            Action::LabelKeep => set.retain(|name, _| self.regex.is_match(name)),
        }
        true
    }

    fn replace(&self, value: &str, set: &mut Set) {
        let Some(captures) = self.regex.captures(value) else {
            return;
        };
        let mut name = String::new();
        captures.expand(&self.config.target_label, &mut name);
        if name.is_empty() {
            return;
        }
        let mut replaced = String::new();
        captures.expand(&self.config.replacement, &mut replaced);
        put(set, name, replaced);
    }

    fn map(&self, set: &mut Set) {
        let mut mapped = Vec::new();
        for (name, value) in set.iter() {
            let Some(captures) = self.regex.captures(name) else {
                continue;
            };
            let mut to = String::new();
            captures.expand(&self.config.replacement, &mut to);
            mapped.push((to, value.clone()));
        }
        for (name, value) in mapped {
            if !name.is_empty() {
                put(set, name, value);
            }
        }
    }
}

/// Sets a label, or removes it if `value` is empty.
fn put(set: &mut Set, name: String, value: String) {
    match value.is_empty() {
        true => set.remove(&name),
        false => set.insert(name, value),
    };
}

/// The hash of Prometheus's `hashmod`: the last eight bytes of the MD5 sum.
fn hash(text: &str) -> u64 {
    use md5::{Digest, Md5};
    let sum: [u8; 16] = Md5::digest(text.as_bytes()).into();
    u64::from_be_bytes(std::array::from_fn(|index| sum[8 + index]))
}

#[cfg(test)]
mod tests {
    #[test]
    fn hashmod_hash_is_the_second_half_of_the_md5_sum() {
        assert_eq!(
            ["", "foo"].map(super::hash),
            [0xe980_0998_ecf8_427e, 0xedef_654f_ccc4_a4d8]
        );
    }
}
