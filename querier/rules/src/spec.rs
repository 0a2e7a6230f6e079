//! Parses and validates rule files.

use crate::{metadata::Description, template};
use config::{Error, Node};
use model::{
    label::{Labels, METRIC_NAME},
    metadata::{Metadata, MetricType, TYPE_LABEL, UNIT_LABEL},
    time::parse_duration,
};
use promql::ast::ParserOptions;
use serde_json::{Value, json};
use std::{collections::HashSet, sync::Arc};

const GROUP_KEYS: &[&str] = &[
    "name",
    "interval",
    "query_offset",
    "evaluation_delay",
    "source_tenants",
    "align_evaluation_time_on_interval",
    "limit",
    "labels",
    "rules",
    "partial_response_strategy",
];
const RULE_KEYS: &[&str] = &[
    "record",
    "alert",
    "expr",
    "for",
    "keep_firing_for",
    "labels",
    "annotations",
    "metadata",
];

/// The size limits of a file's rules and of a stored group, after expansion. Aliases and group labels can make the
/// rules far larger than the text.
const FILE_BYTES_MAX: usize = 64 << 20;
const STORED_GROUP_BYTES_MAX: usize = 4 << 20;

/// Fixed overhead that each rule, label and annotation counts towards `FILE_BYTES_MAX` and `STORED_GROUP_BYTES_MAX`, in
/// addition to its text.
const ENTRY_BYTES: usize = 32;

/// Estimated memory of a loaded group apart from its text, including its task, state and status. The next three
/// constants are the same for each rule, label and matcher.
const LOADED_GROUP_BYTES: usize = 8192;
const LOADED_RULE_BYTES: usize = 2048;
const LOADED_LABEL_BYTES: usize = 128;
const LOADED_MATCHER_BYTES: usize = 384;

/// What is wrong with a rule file or a stored group.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub(crate) struct Problem {
    /// Names the file or the group.
    pub(crate) subject: String,
    /// The whole message.
    pub(crate) text: String,
}

/// A validated rule group.
#[derive(Debug, Clone, PartialEq)]
pub struct GroupSpec {
    /// The rule file or API namespace that defines the group.
    pub file: String,
    /// The group's name, unique within `file`.
    pub name: String,
    pub(crate) interval_ms: Option<i64>,
    pub(crate) query_offset_ms: Option<i64>,
    pub(crate) limit: usize,
    pub(crate) partial_response: bool,
    pub(crate) rules: Vec<Arc<RuleSpec>>,
    /// The memory of the loaded group, without its alerts and output.
    pub(crate) bytes: usize,
}

#[derive(Debug, PartialEq)]
pub(crate) struct RuleSpec {
    pub(crate) name: String,
    /// The expression as written in the rule. This text is what gets evaluated.
    pub(crate) expr: String,
    /// The expression in canonical form, for the API and for links.
    pub(crate) formatted: String,
    /// The group's labels, overridden by the rule's own. An empty value removes the label from the output.
    pub(crate) labels: Pairs,
    pub(crate) alerting: Option<AlertingSpec>,
    pub(crate) description: Description,
    matcher_count: usize,
}

impl RuleSpec {
    /// Yields the length in bytes of each label and annotation, name and value together, and that of any metadata.
    fn pair_lengths(&self) -> impl Iterator<Item = usize> {
        let annotations = self.alerting.iter().flat_map(|alerting| &alerting.annotations);
        let Metadata { unit, help, .. } = &self.description.declared;
        let metadata = Some(unit.len() + help.len()).filter(|length| *length > 0);
        (self.labels.iter().chain(annotations))
            .map(|(name, value)| name.len() + value.len())
            .chain(metadata)
    }

    /// Returns the memory of the loaded rule. Texts count several times, because the status and the selectors hold
    /// copies.
    fn loaded_bytes(&self) -> usize {
        let pairs: usize = self.pair_lengths().map(|length| LOADED_LABEL_BYTES + 2 * length).sum();
        let texts = self.name.len() + self.expr.len() + self.formatted.len();
        LOADED_RULE_BYTES + pairs + 3 * texts + self.matcher_count * LOADED_MATCHER_BYTES
    }
}

#[derive(Debug, PartialEq)]
pub(crate) struct AlertingSpec {
    pub(crate) hold_ms: i64,
    pub(crate) keep_firing_ms: i64,
    pub(crate) annotations: Pairs,
}

pub(crate) type Pairs = std::collections::BTreeMap<String, String>;

/// Converts `pairs` to labels, omitting those with an empty value.
pub(crate) fn labels_of(pairs: &Pairs) -> Labels {
    // This cannot fail, because the names are distinct and not empty.
    Labels::new(pairs).unwrap_or_default()
}

impl GroupSpec {
    /// The number of rules.
    pub fn rule_count(&self) -> usize {
        self.rules.len()
    }

    /// Returns the group as the rules API shows it.
    pub(crate) fn to_json(&self) -> Value {
        let duration = |ms: i64| (ms > 0).then(|| format_duration(ms));
        let without_nulls = |mut object: Value| {
            object
                .as_object_mut()
                .into_iter()
                .for_each(|keys| keys.retain(|_, value| !value.is_null()));
            object
        };
        let metadata = |Metadata { kind, unit, help, .. }: &Metadata| {
            let kind = if *kind == MetricType::Unknown {
                ""
            } else {
                kind.as_str()
            };
            let given = [("type", kind), ("unit", unit), ("help", help)]
                .into_iter()
                .filter(|(_, text)| !text.is_empty());
            Some(Value::from_iter(given)).filter(|metadata| *metadata != json!({}))
        };
        let rule = |rule: &Arc<RuleSpec>| match &rule.alerting {
            None => without_nulls(json!({
                "record": rule.name, "expr": rule.expr, "labels": rule.labels,
                "metadata": metadata(&rule.description.declared),
            })),
            Some(alerting) => without_nulls(json!({
                "alert": rule.name, "expr": rule.expr, "labels": rule.labels, "annotations": alerting.annotations,
                "for": duration(alerting.hold_ms), "keep_firing_for": duration(alerting.keep_firing_ms),
            })),
        };
        without_nulls(json!({
            "name": self.name, "rules": Vec::from_iter(self.rules.iter().map(rule)), "limit": (self.limit > 0).then_some(self.limit),
            "interval": self.interval_ms.and_then(duration), "query_offset": self.query_offset_ms.and_then(duration),
        }))
    }

    /// The templates in the labels and annotations of the alerting rules.
    pub fn templates(&self) -> impl Iterator<Item = &str> {
        let alerts = self
            .rules
            .iter()
            .filter_map(|rule| Some([&rule.labels, &rule.alerting.as_ref()?.annotations]));
        alerts.flatten().flat_map(Pairs::values).map(String::as_str)
    }
}

/// Parses and validates the groups of a rule file. An error names the line and the cause.
pub fn parse_file(file: &str, text: &str, options: ParserOptions) -> Result<Vec<GroupSpec>, Error> {
    parse_groups(file, text, options, &mut Room::new(FILE_BYTES_MAX))
}

/// Returns the valid rules of an invalid file, and says which are left out.
pub(crate) fn salvage_file(file: &str, text: &str, options: ParserOptions) -> (Vec<GroupSpec>, Vec<String>) {
    let mut room = Room::new(FILE_BYTES_MAX);
    room.skipped = Some(Vec::new());
    let groups = parse_groups(file, text, options, &mut room).unwrap_or_default();
    (groups, room.skipped.unwrap_or_default())
}

fn parse_groups(file: &str, text: &str, options: ParserOptions, room: &mut Room) -> Result<Vec<GroupSpec>, Error> {
    let (root, ignored) = Node::parse_lenient(text)?;
    ignored.iter().for_each(|warning| tracing::warn!(file, "{warning}"));
    room.skip_invalid(root.check_keys(&["groups", "namespace"]), || {
        "an unknown key".to_owned()
    })?;
    if !root.get("namespace").is_blank() {
        tracing::warn!(file, "namespace has no effect: groups are listed under their file");
    }
    let (mut groups, mut names) = (Vec::new(), HashSet::new());
    for node in root.get("groups").items()?.iter().filter(|node| !node.is_blank()) {
        let group =
            parse_group_within(file, node, options, room).and_then(|group| match names.insert(group.name.clone()) {
                true => Ok(group),
                false => Err(node.error(format_args!("group name {:?} is repeated in the same file", group.name))),
            });
        groups.extend(room.skip_invalid(group, || format!("group {}", name_in(node, &["name"])))?);
    }
    Ok(groups)
}

/// Returns the name of a group or rule that may be invalid, from the first of `keys` that it has.
fn name_in(node: &Node, keys: &[&str]) -> String {
    let mut names = keys
        .iter()
        .filter_map(|key| node.get(key).text().ok().map(str::to_owned));
    names
        .find(|name| !name.is_empty())
        .unwrap_or_else(|| "without a name".to_owned())
}

/// Tracks the total size of the parsed rules against a limit.
struct Room {
    bytes: usize,
    bytes_max: usize,
    /// The invalid groups and rules found so far; `None` if an invalid one is an error instead of being skipped.
    skipped: Option<Vec<String>>,
}

impl Room {
    fn new(bytes_max: usize) -> Self {
        Self {
            bytes: 0,
            bytes_max,
            skipped: None,
        }
    }

    fn skip_invalid<T>(&mut self, parsed: Result<T, Error>, name: impl FnOnce() -> String) -> Result<Option<T>, Error> {
        match (parsed, &mut self.skipped) {
            (Err(_), Some(skipped)) if self.bytes <= self.bytes_max => {
                skipped.push(name());
                Ok(None)
            }
            (parsed, _) => parsed.map(Some),
        }
    }

    fn take(&mut self, rule: &RuleSpec, node: &Node) -> Result<(), Error> {
        let lengths = rule.pair_lengths().chain([rule.name.len() + rule.expr.len()]);
        self.bytes += lengths.map(|length| ENTRY_BYTES + length).sum::<usize>();
        match self.bytes <= self.bytes_max {
            true => Ok(()),
            false => Err(node.error(format_args!(
                "the rules exceed the limit of {} bytes once aliases and group labels are expanded",
                self.bytes_max
            ))),
        }
    }
}

/// Parses and validates a single group submitted through the rules API.
pub(crate) fn parse_group(file: &str, node: &Node, options: ParserOptions) -> Result<GroupSpec, Error> {
    if expanded_bytes(node) > STORED_GROUP_BYTES_MAX {
        return Err(node.error(format_args!(
            "the group exceeds the limit of {STORED_GROUP_BYTES_MAX} bytes once aliases are expanded"
        )));
    }
    parse_group_within(file, node, options, &mut Room::new(STORED_GROUP_BYTES_MAX))
}

/// Estimates the length of a YAML value as text, with all aliases expanded.
pub(crate) fn expanded_bytes(node: &Node) -> usize {
    let entry = |(key, value): &(Node, Node)| expanded_bytes(key) + expanded_bytes(value);
    let bytes = (node.text().map(str::len))
        .or_else(|_| node.items().map(|items| items.iter().map(expanded_bytes).sum()))
        .or_else(|_| node.entries().map(|entries| entries.iter().map(entry).sum()));
    4 + bytes.unwrap_or(0)
}

fn parse_group_within(file: &str, node: &Node, options: ParserOptions, room: &mut Room) -> Result<GroupSpec, Error> {
    node.check_keys(GROUP_KEYS)?;
    let name = node.get("name").text()?.to_owned();
    if name.is_empty() {
        return Err(node.error("a group needs a name"));
    }
    check_mimir_keys(file, node)?;
    let strategy = node.get("partial_response_strategy");
    let partial_response = match strategy.text()?.to_ascii_lowercase().as_str() {
        "" | "abort" => false,
        "warn" => true,
        _ => return Err(strategy.error("partial_response_strategy must be abort or warn")),
    };
    let labels = pairs(&node.get("labels"), false)?;
    // Only warn about invalid templates in group labels. Prometheus accepts them too, and the error becomes the label's
    // value.
    for (label, error) in labels
        .iter()
        .filter_map(|(label, text)| Some((label, template::check(text).err()?)))
    {
        tracing::warn!(
            file,
            group = name,
            label,
            error,
            "a group label is not a valid template"
        );
    }
    let mut rules = Vec::new();
    for node in node.get("rules").items()?.iter().filter(|node| !node.is_blank()) {
        let rule = parse_rule(node, &labels, options).and_then(|rule| room.take(&rule, node).map(|()| Arc::new(rule)));
        rules.extend(room.skip_invalid(rule, || format!("rule {}", name_in(node, &["alert", "record"])))?);
    }
    Ok(GroupSpec {
        bytes: LOADED_GROUP_BYTES + rules.iter().map(|rule| rule.loaded_bytes()).sum::<usize>(),
        file: file.to_owned(),
        name,
        interval_ms: duration(&node.get("interval"))?.filter(|interval| *interval > 0),
        query_offset_ms: query_offset(node)?,
        limit: node.get("limit").decode::<i64>()?.max(0) as usize,
        partial_response,
        rules,
    })
}

fn check_mimir_keys(file: &str, group: &Node) -> Result<(), Error> {
    let tenants = group.get("source_tenants");
    if !tenants.items()?.is_empty() {
        return Err(tenants.error("source_tenants is not supported: a rule reads only its own tenant"));
    }
    if group.get("align_evaluation_time_on_interval").decode::<bool>()? {
        tracing::warn!(
            file,
            "align_evaluation_time_on_interval has no effect: groups are spread over their interval"
        );
    }
    Ok(())
}

/// Mimir and Cortex call the offset `evaluation_delay`, and write a zero for the key that is not used.
fn query_offset(group: &Node) -> Result<Option<i64>, Error> {
    let delay = group.get("evaluation_delay");
    match (duration(&group.get("query_offset"))?, duration(&delay)?) {
        (Some(offset @ 1..), Some(other @ 1..)) if offset != other => {
            Err(delay.error("evaluation_delay is another name for query_offset; give only one"))
        }
        (offset, other) => Ok(offset.max(other)),
    }
}

fn parse_rule(node: &Node, group_labels: &Pairs, options: ParserOptions) -> Result<RuleSpec, Error> {
    node.check_keys(RULE_KEYS)?;
    let [record, alert, expr] = ["record", "alert", "expr"].map(|key| node.get(key));
    let (name, is_alert) = match (record.text()?, alert.text()?) {
        (name, "") if name.contains(['{', '}']) => {
            return Err(record.error("the name of a recording rule has braces; do they belong in expr?"));
        }
        (name, "") if !name.is_empty() => (name, false),
        ("", name) if !name.is_empty() => (name, true),
        _ => return Err(node.error("a rule needs exactly one of record and alert")),
    };
    if expr.text()?.is_empty() {
        return Err(node.error(format_args!("rule {name:?} needs an expr")));
    }
    let parsed = promql::parse::parse(expr.text()?, options);
    let parsed = parsed.map_err(|error| expr.error(format_args!("rule {name:?}: {error}")))?;
    let mut labels = group_labels.clone();
    labels.extend(pairs(&node.get("labels"), is_alert)?);
    if labels.contains_key(METRIC_NAME) {
        return Err(node.error(format_args!("rule {name:?}: invalid label name {METRIC_NAME}")));
    }
    for label in [TYPE_LABEL, UNIT_LABEL] {
        if labels.remove(label).is_some() {
            tracing::warn!(
                rule = name,
                "the label {label} has no effect: only the metadata of a recording rule sets it"
            );
        }
    }
    let metadata = node.get("metadata");
    if is_alert && !metadata.is_blank() {
        return Err(metadata.error(format_args!("alerting rule {name:?} cannot have metadata")));
    }
    let alerting = AlertingSpec {
        hold_ms: duration(&node.get("for"))?.unwrap_or(0),
        keep_firing_ms: duration(&node.get("keep_firing_for"))?.unwrap_or(0),
        annotations: pairs(&node.get("annotations"), is_alert)?,
    };
    if !is_alert && (alerting.hold_ms > 0 || alerting.keep_firing_ms > 0 || !alerting.annotations.is_empty()) {
        return Err(node.error(format_args!(
            "recording rule {name:?} cannot have for, keep_firing_for or annotations"
        )));
    }
    Ok(RuleSpec {
        name: name.to_owned(),
        expr: expr.text()?.to_owned(),
        formatted: parsed.to_string(),
        matcher_count: parsed.selectors().iter().map(Vec::len).sum(),
        labels,
        alerting: is_alert.then_some(alerting),
        description: Description::parse(&metadata, &parsed)?,
    })
}

pub(crate) fn pairs(node: &Node, are_templates: bool) -> Result<Pairs, Error> {
    let pair = |(key, value): &(Node, Node)| {
        let (name, text) = (key.text()?, value.text()?);
        if name.is_empty() {
            return Err(key.error("a label or annotation needs a name"));
        }
        if are_templates {
            template::check(text).map_err(|error| value.error(format_args!("template of {name:?}: {error}")))?;
        }
        Ok((name.to_owned(), text.to_owned()))
    };
    node.entries()?.iter().map(pair).collect()
}

fn format_duration(ms: i64) -> String {
    let mut units = [(3_600_000, "h"), (60_000, "m"), (1000, "s")].into_iter();
    let (size, unit) = units.find(|(size, _)| ms % size == 0).unwrap_or((1, "ms"));
    format!("{}{unit}", ms / size)
}

/// Parses a Prometheus duration to milliseconds. Returns `None` if the node is blank.
pub(crate) fn duration(node: &Node) -> Result<Option<i64>, Error> {
    match node.text()? {
        "" => Ok(None),
        "0" => Ok(Some(0)),
        text => parse_duration(text)
            .map(Some)
            .map_err(|_| node.error("invalid duration; examples: 30s, 5m, 1h30m")),
    }
}
