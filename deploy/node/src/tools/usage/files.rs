//! Finds the queries in rule files and Grafana dashboards.

use super::mentions::{self, EVERYTHING, Variables};
use anyhow::{Context as _, ensure};
use model::env::Fs as _;
use promql::ast::ParserOptions;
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
    /// Words that may be metric names.
    words: BTreeSet<String>,
    variables: Variables,
    warnings: Vec<String>,
}

impl Queries {
    fn of_rules(text: &str) -> anyhow::Result<Self> {
        let mut queries = Self::default();
        for group in rules::spec::parse_file("", text, ParserOptions::ALL)? {
            queries.texts.extend(group.expressions().map(str::to_owned));
            queries.words.extend(
                group
                    .templates()
                    .flat_map(querier::usage::template_words)
                    .map(str::to_owned),
            );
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
            let values = [list].into_iter().chain(value["current"]["value"].as_str());
            self.variables
                .entry(name.to_owned())
                .or_default()
                .extend(values.map(str::to_owned));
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
        let mut found = BTreeSet::from_iter(self.words.iter().map(|word| mentions::of_name(word)));
        for text in &self.texts {
            let selectors = mentions::selectors(text, &self.variables);
            if selectors.contains(EVERYTHING) {
                self.warnings.push(format!(
                    "all metrics are protected, because this query may read any: {text:?}"
                ));
            }
            found.extend(selectors);
        }
        (found, self.warnings)
    }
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
    fn queries_are_found_in_rules_and_their_templates() {
        let rules =
            r#"groups: [{name: g, rules: [{alert: A, expr: a > 1, annotations: {x: '{{ query "b" }}', y: c}}]}]"#;
        let (found, _) = Queries::of_rules(rules).unwrap().selectors();
        assert_eq!(found, ["a", "b", "query"].map(mentions::of_name).into());
        assert!(Queries::of_rules("group: []").is_err());
    }
}
