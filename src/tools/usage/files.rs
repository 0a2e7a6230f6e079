//! Finds the queries in rule files and Grafana dashboards.

use anyhow::{Context as _, ensure};
use model::env::Fs as _;
use promql::ast::ParserOptions;
use querier::usage::{
    mentions::{self, ANY_TEXT, Variables},
    template_queries,
};
use serde_json::Value;
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};
use storage::disk::Disk;

/// Returns selectors for all that the files may read. A file that cannot be understood is an error, since its metrics
/// would go unprotected.
pub(super) fn selectors(rules: &[PathBuf], dashboards: &[PathBuf]) -> anyhow::Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    let mut read = |patterns: &[PathBuf], extensions: &[&str], parse: fn(&str) -> anyhow::Result<Queries>| {
        for pattern in patterns {
            let files = files(pattern, extensions)?;
            ensure!(!files.is_empty(), "{}: no file matches", pattern.display());
            for file in files {
                let shown = file.display();
                let parsed = config::read(&Disk, &file).and_then(|text| parse(&text));
                let (selectors, warnings) = parsed.with_context(|| shown.to_string())?.selectors();
                warnings
                    .iter()
                    .for_each(|warning| eprintln!("warning: {shown}: {warning}"));
                found.extend(selectors);
            }
        }
        Ok(())
    };
    read(rules, &["yml", "yaml", "rules", "json"], Queries::of_rules)?;
    read(dashboards, &["json"], Queries::of_dashboard)?;
    Ok(found)
}

fn files(pattern: &Path, extensions: &[&str]) -> anyhow::Result<Vec<PathBuf>> {
    if pattern.is_file() {
        return Ok(vec![pattern.to_owned()]);
    }
    if !pattern.is_dir() {
        return rules::files::expand(&Disk, pattern).with_context(|| pattern.display().to_string());
    }
    let mut found = Vec::new();
    for entry in Disk.list(pattern).with_context(|| pattern.display().to_string())? {
        let path = pattern.join(&entry.name);
        if path.is_dir()
            || path
                .extension()
                .is_some_and(|own| extensions.iter().any(|known| own.eq_ignore_ascii_case(known)))
        {
            found.extend(files(&path, extensions)?);
        }
    }
    Ok(found)
}

#[derive(Default)]
struct Queries {
    texts: BTreeSet<String>,
    /// The metrics that rules write.
    recorded: BTreeSet<String>,
    variables: Variables,
    warnings: Vec<String>,
}

impl Queries {
    fn of_rules(text: &str) -> anyhow::Result<Self> {
        let mut queries = Self::default();
        for group in rules::spec::parse_file("", text, ParserOptions::ALL)? {
            queries.texts.extend(group.expressions().map(str::to_owned));
            queries.texts.extend(group.templates().flat_map(template_queries));
            queries.recorded.extend(group.recorded_names().map(str::to_owned));
        }
        Ok(queries)
    }

    fn of_dashboard(text: &str) -> anyhow::Result<Self> {
        let (mut queries, json) = (Self::default(), serde_json::from_str(text).context("invalid JSON")?);
        queries.visit(&json);
        let has_panels = [&json, &json["dashboard"], &json["spec"]]
            .iter()
            .any(|root| ["panels", "rows", "elements"].iter().any(|key| !root[key].is_null()));
        ensure!(has_panels || !queries.texts.is_empty(), "it is not a Grafana dashboard");
        Ok(queries)
    }

    /// Looks at every object, since panels nest differently in each version of the format.
    fn visit(&mut self, value: &Value) {
        let members = match value {
            Value::Array(items) => return items.iter().for_each(|item| self.visit(item)),
            Value::Object(members) => members,
            _ => return,
        };
        let source = value["datasource"]["type"].as_str().unwrap_or_default();
        if ["loki", "tempo", "sql", "postgres", "elasticsearch"]
            .iter()
            .any(|other| source.contains(other))
        {
            return ["panels", "targets"]
                .iter()
                .filter_map(|key| value[key].as_array())
                .flatten()
                .filter(|child| !child["datasource"].is_null() || child["expr"].is_null())
                .for_each(|child| self.visit(child));
        }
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
                ("expr" | "query" | "definition" | "__legacyStringValue", Some(text)) => {
                    _ = self.texts.insert(text.to_owned())
                }
                _ => self.visit(member),
            }
        }
    }

    /// Returns the selectors, and warnings.
    fn selectors(mut self) -> (BTreeSet<String>, Vec<String>) {
        let mut found = BTreeSet::from_iter(self.recorded.iter().map(|name| mentions::of_name(name)));
        for text in &self.texts {
            let selectors = mentions::selectors(text, &self.variables);
            if selectors.iter().any(|selector| !selector.contains("__name__=")) {
                self.warnings.push(format!(
                    "all metrics are protected, because this query may read any: {text:?}"
                ));
            }
            found.extend(selectors);
        }
        (found, self.warnings)
    }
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
                {"libraryPanel": {"name": "shared"}},
            ],
            "templating": {"list": [
                {"type": "query", "name": "job", "query": {"query": "label_values(c{x=\"$x\"}, job)"}},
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
        let (found, _) = Queries::of_rules(rules).unwrap().selectors();
        assert_eq!(found, ["a", "b", "d"].map(mentions::of_name).into());
        assert!(Queries::of_rules("group: []").is_err());
    }
}
