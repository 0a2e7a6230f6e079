//! Finds the queries in rule groups and Grafana dashboards.

use anyhow::{Context as _, ensure};
use config::Node;
use querier::usage::{
    mentions::{self, ANY_TEXT, Variables},
    template_queries,
};
use regex::Regex;
use serde_json::Value;
use std::{collections::BTreeSet, sync::LazyLock};

#[derive(Default)]
pub(super) struct Queries {
    texts: BTreeSet<String>,
    /// The queries of a data source without metrics. Copied panels can name the wrong source, so the metric names in
    /// these queries count too.
    other_texts: BTreeSet<String>,
    /// The metrics that are named outside queries.
    names: BTreeSet<String>,
    variables: Variables,
    /// The variables that stand for a data source without metrics.
    other_sources: BTreeSet<String>,
    warnings: Vec<String>,
}

impl Queries {
    /// Reads rule groups without validating them, since they may be meant for another ruler.
    pub(super) fn of_rules(groups: &Node) -> anyhow::Result<Self> {
        let mut queries = Self::default();
        for group in groups.items()? {
            ensure!(
                !group.get("rules").is_blank() || !group.to_yaml().contains("expr"),
                "{}",
                group.error("expected the key rules")
            );
            for rule in group.get("rules").items()? {
                let (expr, record) = (rule.get("expr"), rule.get("record"));
                ensure!(!expr.is_blank(), "{}", rule.error("the rule has no expr"));
                queries.texts.insert(expr.text()?.to_owned());
                queries
                    .names
                    .extend(Some(record.text()?.to_owned()).filter(|name| !name.is_empty()));
                for templates in [group.get("labels"), rule.get("labels"), rule.get("annotations")] {
                    for (_, template) in templates.entries()? {
                        queries.texts.extend(template_queries(template.text()?));
                    }
                }
            }
        }
        Ok(queries)
    }

    /// Treats each word with an underscore, and each matcher on `__name__`, as a metric that is in use, for example by
    /// an autoscaler.
    pub(super) fn of_words(text: &str) -> Self {
        static MATCHER: LazyLock<Regex> =
            LazyLock::new(|| Regex::new(r#"__name__\s*=~?\s*(?:"[^"]+"|'[^']+')"#).expect("it is valid"));
        // The text may hold quoted strings.
        let text = text.replace("\\n", " ").replace("\\t", " ").replace("\\\"", "\"");
        let matchers = MATCHER
            .find_iter(&text)
            .map(|matcher| format!("{{{}}}", matcher.as_str()));
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        Self {
            texts: matchers
                .flat_map(|matcher| [matcher.replace(r"\\\\", r"\\"), matcher])
                .collect(),
            names: words.filter(|word| word.contains('_')).map(str::to_owned).collect(),
            ..Self::default()
        }
    }

    pub(super) fn of_dashboard(text: &str) -> anyhow::Result<Self> {
        let (mut queries, json) = (Self::default(), serde_json::from_str(text).context("invalid JSON")?);
        queries.find_sources(&json);
        queries.visit(&json, false);
        let has_panels = [&json, &json["dashboard"], &json["spec"]]
            .iter()
            .any(|root| ["panels", "rows", "elements"].iter().any(|key| !root[key].is_null()));
        ensure!(has_panels || !queries.texts.is_empty(), "it is not a Grafana dashboard");
        Ok(queries)
    }

    fn find_sources(&mut self, json: &Value) {
        let lists = [
            &json["__inputs"],
            &json["templating"]["list"],
            &json["dashboard"]["templating"]["list"],
        ];
        for variable in lists.into_iter().filter_map(Value::as_array).flatten() {
            if variable["type"] == "datasource"
                && (is_other_kind(&variable["query"]) || is_other_kind(&variable["pluginId"]))
            {
                self.other_sources.extend(variable["name"].as_str().map(str::to_owned));
            }
        }
    }

    /// Whether the queries in `value` go to a data source without metrics; `None` if its parent decides.
    fn has_other_source(&self, value: &Value) -> Option<bool> {
        let source = &value["datasource"];
        let Some(name) = source.as_str().or(source["uid"].as_str()).or(source["type"].as_str()) else {
            return (value["type"] == "logs").then_some(true);
        };
        let variable = name.strip_prefix('$').map(|name| name.trim_matches(['{', '}']));
        Some(
            value["type"] == "logs"
                || is_other_kind(&source["type"])
                || name.eq_ignore_ascii_case("loki")
                || variable.is_some_and(|name| self.other_sources.contains(name)),
        )
    }

    /// Looks at every object, since panels nest differently in each version of the format.
    fn visit(&mut self, value: &Value, is_other: bool) {
        let members = match value {
            Value::Array(items) => return items.iter().for_each(|item| self.visit(item, is_other)),
            Value::Object(members) => members,
            _ => return,
        };
        let is_other = value["type"] == "datasource" || self.has_other_source(value).unwrap_or(is_other);
        if let Some(name) = value["libraryPanel"]["name"]
            .as_str()
            .filter(|_| value["targets"].is_null())
        {
            self.warnings.push(format!(
                "the library panel {name:?} is protected only if its JSON is given too"
            ));
        }
        if let (Some("custom" | "constant" | "interval" | "textbox"), Some(name), Some(list)) =
            (value["type"].as_str(), value["name"].as_str(), value["query"].as_str())
        {
            self.variables
                .entry(name.to_owned())
                .or_default()
                .extend(values_of(value, list));
            return;
        }
        for (key, member) in members {
            match (&**key, member.as_str()) {
                ("expr" | "query" | "definition" | "__legacyStringValue", Some(text)) if !is_other => {
                    _ = self.texts.insert(text.to_owned())
                }
                ("expr", Some(text)) => _ = self.other_texts.insert(text.to_owned()),
                // The panels of a row do not inherit its data source.
                _ => self.visit(member, is_other && key != "panels"),
            }
        }
    }

    /// Returns the selectors, and warnings.
    pub(super) fn selectors(mut self) -> (BTreeSet<String>, Vec<String>) {
        let mut found = BTreeSet::from_iter(self.names.iter().map(|name| mentions::of_name(name)));
        for text in &self.texts {
            let selectors = mentions::selectors(text, &self.variables);
            if selectors.iter().any(|selector| !selector.contains("__name__=")) {
                self.warnings.push(format!(
                    "all metrics are protected, because this query may read any: {text:?}"
                ));
            }
            found.extend(selectors);
        }
        let others = self
            .other_texts
            .iter()
            .flat_map(|text| mentions::selectors(text, &self.variables));
        found.extend(others.filter(|selector| selector.starts_with("{__name__=\"")));
        (found, self.warnings)
    }
}

fn is_other_kind(kind: &Value) -> bool {
    let kind = kind.as_str().unwrap_or_default();
    ["loki", "logs", "tempo", "sql", "postgres", "elasticsearch"]
        .iter()
        .any(|other| kind.contains(other))
}

/// The values that a variable with the definition `list` may have.
fn values_of(variable: &Value, list: &str) -> Vec<String> {
    let mut values = vec![list.to_owned()];
    if variable["type"] == "custom" {
        // Items are `value` or `text : value`, and a backslash escapes the comma between them.
        let value = |item: &str| item.rsplit(" : ").next().unwrap_or(item).trim().replace('\0', ",");
        values = list.replace("\\,", "\0").split(',').map(value).collect();
    }
    let options = variable["options"].as_array().into_iter().flatten();
    let saved = options.chain([&variable["current"]]).map(|option| &option["value"]);
    for value in saved.chain([&variable["allValue"]]) {
        let items = value.as_array().into_iter().flatten().chain([value]);
        let texts = items
            .filter_map(Value::as_str)
            .filter(|text| !["", "$__all"].contains(text));
        values.extend(texts.map(str::to_owned));
    }
    // A text box that holds a number is a threshold. Any other may be given any metric.
    let is_free = variable["type"] == "textbox" && values.iter().any(|value| value.parse::<f64>().is_err());
    if is_free || variable["valuesFormat"] == "json" {
        values.push(ANY_TEXT.to_owned());
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn queries_are_found_in_nested_panels_variables_and_annotations() {
        let dashboard = json!({"dashboard": {
            "annotations": {"list": [{"expr": "a"}]},
            "panels": [
                {"panels": [{"targets": [{"expr": "b > $limit"}]}]},
                {"datasource": {"type": "loki"}, "targets": [{"expr": "{app=\"$app\"}"}]},
                {"datasource": {"uid": "${logs}"}, "targets": [{"expr": "rate({app='a'}[1m])"}]},
                {"targets": [{"expr": "{app='a'} |= 'error'"}]},
                {"libraryPanel": {"name": "shared"}},
            ],
            "templating": {"list": [
                {"type": "query", "name": "job", "query": {"query": "label_values(c{x=\"$x\"}, job)"}},
                {"type": "datasource", "name": "logs", "query": "loki"},
                {"type": "custom", "name": "limit", "query": "1,2"},
            ]},
        }});
        let (found, warnings) = Queries::of_dashboard(&dashboard.to_string()).unwrap().selectors();
        assert_eq!(found, ["a", "b", "c", "job"].map(mentions::of_name).into());
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        for wrong in ["", "[]", "{\"title\": 1}", "groups: []"] {
            assert!(Queries::of_dashboard(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_variable_protects_every_metric_that_it_can_name() {
        for (expr, kind, list, expected) in [
            ("$v", "custom", r"Disk #1 : a, It's #2\, too : b,c", Some("a b c")),
            ("a > $v", "textbox", "0.5", Some("a")),
            ("$v", "textbox", "", None),
            ("$v", "textbox", "a", None),
            ("a $v {job='a'}", "custom", "Union : or", None),
            ("$v{job='a'}", "custom", "a,", None),
        ] {
            let variable = json!({"type": kind, "name": "v", "query": list});
            let dashboard = json!({"panels": [{"expr": expr}], "templating": {"list": [variable]}});
            let (found, warnings) = Queries::of_dashboard(&dashboard.to_string()).unwrap().selectors();
            let expected = expected.map(|names| names.split(' ').map(mentions::of_name).collect());
            assert_eq!(warnings.is_empty().then_some(found), expected, "{expr} with {list}");
        }
    }

    #[test]
    fn queries_are_found_in_rules_and_their_templates() {
        let rules = r#"groups: [{name: g, rules: [{alert: A, expr: a > 1, annotations: {x: '{{ query "b" }}', y: c}}, {record: d, expr: a}]}]"#;
        let (found, _) = Queries::of_rules(&Node::parse(rules).unwrap().get("groups"))
            .unwrap()
            .selectors();
        assert_eq!(found, ["a", "b", "d"].map(mentions::of_name).into());
    }
}
