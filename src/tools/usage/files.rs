//! Reads rule files and Grafana dashboards, also from within Kubernetes manifests.

use super::queries::Queries;
use anyhow::{Context as _, ensure};
use config::Node;
use model::env::Fs as _;
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};
use storage::disk::Disk;

/// The extensions of the files that are read from a directory, besides those without one.
const EXTENSIONS: [&str; 4] = ["yml", "yaml", "rules", "json"];

/// Returns selectors for all that the files may read. A file that cannot be understood is an error, since its metrics
/// would go unprotected. It is a warning for a file in a directory whose name suggests that it is something else.
pub(super) fn selectors(rules: &[PathBuf], dashboards: &[PathBuf]) -> anyhow::Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    let rules = rules.iter().map(|pattern| (pattern, &EXTENSIONS[..]));
    for (pattern, expected) in rules.chain(dashboards.iter().map(|pattern| (pattern, &["json"][..]))) {
        let mut is_read = false;
        for file in files(pattern)? {
            let shown = file.display();
            let all = match config::read(&Disk, &file).and_then(|text| of_text(&text)) {
                Err(error) if pattern.is_dir() && !has_extension(&file, expected) => {
                    eprintln!("warning: {shown} is skipped: {error:#}");
                    continue;
                }
                all => all.with_context(|| shown.to_string())?,
            };
            is_read = true;
            for (selectors, warnings) in all.into_iter().map(Queries::selectors) {
                warnings
                    .iter()
                    .for_each(|warning| eprintln!("warning: {shown}: {warning}"));
                found.extend(selectors);
            }
        }
        ensure!(is_read, "{}: no file matches", pattern.display());
    }
    Ok(found)
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension()
        .is_some_and(|own| extensions.iter().any(|known| own.eq_ignore_ascii_case(known)))
}

fn files(pattern: &Path) -> anyhow::Result<Vec<PathBuf>> {
    if pattern.is_file() {
        return Ok(vec![pattern.to_owned()]);
    }
    if !pattern.is_dir() {
        return rules::files::expand(&Disk, pattern).with_context(|| pattern.display().to_string());
    }
    let mut found = Vec::new();
    for entry in Disk.list(pattern).with_context(|| pattern.display().to_string())? {
        let path = pattern.join(&entry.name);
        if !path.ends_with(".git") && (path.is_dir() || path.extension().is_none() || has_extension(&path, &EXTENSIONS))
        {
            found.extend(files(&path)?);
        }
    }
    Ok(found)
}

fn of_text(text: &str) -> anyhow::Result<Vec<Queries>> {
    if let Ok(json) = text.parse::<serde_json::Value>()
        && !(json.is_null()
            || json
                .as_object()
                .is_some_and(|keys| keys.is_empty() || keys.contains_key("groups")))
        && (json["apiVersion"].is_null() || json["kind"] == "Dashboard")
    {
        return Ok(vec![Queries::of_dashboard(text)?]);
    }
    let mut found = Vec::new();
    for document in text.split("\n---") {
        of_object(&Node::parse_lenient(document)?.0, &mut found)?;
    }
    Ok(found)
}

fn of_object(object: &Node, found: &mut Vec<Queries>) -> anyhow::Result<()> {
    let (name, spec) = (object.get("metadata").get("name"), object.get("spec"));
    let name = name.text()?;
    match object.get("kind").text()? {
        "" => {
            let keys = object.entries()?;
            ensure!(
                keys.is_empty() || keys.iter().any(|(key, _)| key.text() == Ok("groups")),
                "it is not a rule file, a Grafana dashboard or a Kubernetes object"
            );
            found.push(Queries::of_rules(&object.get("groups"))?);
        }
        "PrometheusRule" | "VMRule" => found.push(Queries::of_rules(&spec.get("groups"))?),
        "GrafanaDashboard" => {
            let dashboard = Queries::of_dashboard(spec.get("json").text()?);
            found.push(dashboard.with_context(|| format!("spec.json of {name}"))?);
        }
        "ConfigMap" => {
            if !object.get("binaryData").is_blank() {
                eprintln!("warning: the binaryData of the ConfigMap {name} is not read");
            }
            for (key, value) in object.get("data").entries()? {
                let (key, text) = (key.text()?, value.text()?);
                match of_text(text) {
                    Err(_) if !text.contains("\"expr\"") => found.push(Queries::of_words(text)),
                    all => found.extend(all.with_context(|| format!("{key} in the ConfigMap {name}"))?),
                }
            }
        }
        kind if kind.ends_with("List") => {
            for item in object.get("items").items()? {
                of_object(item, found)?;
            }
        }
        "Template" if !object.get("objects").is_blank() => {
            for item in object.get("objects").items()? {
                of_object(item, found)?;
            }
        }
        // These name metrics only to drop or rename them.
        "ServiceMonitor" | "PodMonitor" | "CustomResourceDefinition" => {}
        _ => {
            found.extend(Queries::of_rules(&spec.get("groups")));
            found.push(Queries::of_words(&spec.to_yaml()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use querier::usage::mentions::of_name;

    #[test]
    fn queries_in_less_common_places_are_protected() {
        let rules = "{kind: Rules, spec: {groups: [{rules: [{expr: a}]}]}}";
        for (text, expected) in [
            (&*format!("{{kind: Template, objects: [{rules}]}}"), "a"),
            (r#"{kind: ScaledObject, spec: {query: "1 +\na_b"}}"#, "a_b"),
            (r#"{kind: ScaledObject, spec: {query: '{__name__=~"a.*"}'}}"#, "a$any"),
            (r#"{"panels": [{"datasource": {"type": "loki"}, "expr": "a"}]}"#, "a"),
        ] {
            let mut found = of_text(text).unwrap().into_iter();
            assert!(
                found.any(|queries| queries.selectors().0.contains(&of_name(expected))),
                "{text}"
            );
        }
    }

    #[test]
    fn rules_and_dashboards_are_found_among_other_manifests() {
        let text = r#"---
{kind: Service, spec: {type: ClusterIP}}
--- # Rules.
{kind: PrometheusRule, spec: {groups: [{name: g, rules: [{alert: A, expr: a > 1}]}]}}
---
kind: ConfigMapList
items:
- kind: ConfigMap
  data:
    d.json: '{"panels": [{"targets": [{"expr": "b"}]}]}'
    adapter.yaml: 'query: sum(c_total{<<.LabelMatchers>>})'
"#;
        let found = of_text(text)
            .unwrap()
            .into_iter()
            .flat_map(|queries| queries.selectors().0);
        assert_eq!(Vec::from_iter(found), ["a", "b", "c_total"].map(of_name));
        for wrong in [
            "group: []",
            "groups: [{rule: [{expr: a}]}]",
            "[]",
            &text.replace("}]}]}'", "'"),
        ] {
            assert!(of_text(wrong).is_err(), "{wrong}");
        }
    }
}
