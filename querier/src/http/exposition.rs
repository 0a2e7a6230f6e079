//! Parses the process's own OpenMetrics text and writes it as JSON, family by family.

use super::json::Json;

/// A metric family with its metrics.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Family<'a> {
    name: &'a str,
    kind: &'a str,
    help: &'a str,
    unit: &'a str,
    metrics: Vec<Metric<'a>>,
}

/// One sample line.
#[derive(Debug, PartialEq, Eq)]
struct Metric<'a> {
    name: &'a str,
    labels: Vec<(&'a str, String)>,
    value: &'a str,
}

/// Parses the families of an OpenMetrics text, skipping malformed lines.
pub(super) fn families(text: &str) -> Vec<Family<'_>> {
    let mut families: Vec<Family<'_>> = Vec::new();
    for line in text.lines() {
        let Some(about) = line.strip_prefix("# ") else {
            if let (Some(family), Some(metric)) = (families.last_mut(), metric(line)) {
                family.metrics.push(metric);
            }
            continue;
        };
        let mut words = about.splitn(3, ' ');
        let (Some(what), Some(name)) = (words.next(), words.next()) else {
            continue;
        };
        if families.last().is_none_or(|family| family.name != name) {
            families.push(Family {
                name,
                ..Family::default()
            });
        }
        let (Some(family), content) = (families.last_mut(), words.next().unwrap_or("")) else {
            continue;
        };
        match what {
            "HELP" => family.help = content,
            "TYPE" => family.kind = content,
            "UNIT" => family.unit = content,
            _ => {}
        }
    }
    families
}

/// Parses a sample line, ignoring its timestamp and exemplar.
fn metric(line: &str) -> Option<Metric<'_>> {
    let end = line.find(['{', ' '])?;
    let (name, mut rest) = line.split_at(end);
    let mut labels = Vec::new();
    if let Some(inside) = rest.strip_prefix('{') {
        rest = inside;
        while !rest.starts_with('}') {
            let (label, quoted) = rest.trim_start_matches(',').split_once("=\"")?;
            let (value, behind) = unquoted(quoted)?;
            labels.push((label, value));
            rest = behind;
        }
        rest = &rest[1..];
    }
    let value = rest.split_ascii_whitespace().next()?;
    Some(Metric { name, labels, value })
}

/// Unescapes `text` up to the closing quote, and returns it with the remainder.
fn unquoted(text: &str) -> Option<(String, &str)> {
    let mut plain = String::new();
    let mut letters = text.char_indices();
    while let Some((at, letter)) = letters.next() {
        match letter {
            '"' => return Some((plain, &text[at + 1..])),
            '\\' => match letters.next()?.1 {
                'n' => plain.push('\n'),
                other => plain.push(other),
            },
            other => plain.push(other),
        }
    }
    None
}

/// Appends the families as a JSON array.
pub(super) fn write_families(json: &mut Json, families: &[Family<'_>]) {
    json.raw("[");
    for family in families {
        json.comma().raw("{").text_member("name", family.name);
        json.text_member("type", family.kind)
            .text_member("help", family.help)
            .text_member("unit", family.unit);
        json.key("metrics").raw("[");
        for metric in &family.metrics {
            json.comma().raw("{").text_member("name", metric.name);
            json.key("labels").raw("{");
            for (name, value) in &metric.labels {
                json.comma().label_string(name).raw(":").label_string(value);
            }
            json.raw("}").text_member("value", metric.value).raw("}");
        }
        json.raw("]}");
    }
    json.raw("]");
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus_client::{
        metrics::{counter::Counter, family::Family as Labelled, gauge::Gauge, histogram::Histogram},
        registry::{Registry, Unit},
    };

    fn written(text: &str) -> serde_json::Value {
        let mut json = Json::new();
        write_families(&mut json, &families(text));
        serde_json::from_slice(&json.out).unwrap()
    }

    #[test]
    fn own_openmetrics_output_is_converted_to_json_without_loss() {
        let mut registry = Registry::default();
        let requests = Labelled::<Vec<(String, String)>, Counter>::default();
        let labels = vec![
            ("path".to_owned(), "a \"b\"\\n,{}=\"\n".to_owned()),
            ("code".to_owned(), "200".to_owned()),
        ];
        requests.get_or_create(&labels).inc_by(3);
        registry.register("requests", "Requests so far", requests);
        registry.register("idle", "Nothing to do", Gauge::<i64>::default());
        let took = Histogram::new([0.5]);
        took.observe(0.25);
        registry.register_with_unit("took", "Time", Unit::Seconds, took);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();

        let one = |name: &str, labels, value: &str| serde_json::json!({"name": name, "labels": labels, "value": value});
        let none = || serde_json::json!({});
        let expected = serde_json::json!([
            {"name": "requests", "type": "counter", "help": "Requests so far.", "unit": "", "metrics": [
                one("requests_total", serde_json::json!({"path": "a \"b\"\\n,{}=\"\n", "code": "200"}), "3"),
            ]},
            {"name": "idle", "type": "gauge", "help": "Nothing to do.", "unit": "", "metrics": [one("idle", none(), "0")]},
            {"name": "took_seconds", "type": "histogram", "help": "Time.", "unit": "seconds", "metrics": [
                one("took_seconds_sum", none(), "0.25"),
                one("took_seconds_count", none(), "1"),
                one("took_seconds_bucket", serde_json::json!({"le": "0.5"}), "1"),
                one("took_seconds_bucket", serde_json::json!({"le": "+Inf"}), "1"),
            ]},
        ]);
        assert_eq!(written(&text), expected, "{text}");
    }

    #[test]
    fn malformed_lines_are_skipped() {
        let text = "x 1\n# TYPE\n# TYPE a gauge\na{b=\"c\na{b\na\n\na{} \na{b=\"\\\na 1 2 # {} 3\n# EOF\n";
        let metrics = serde_json::json!([{"name": "a", "labels": {}, "value": "1"}]);
        let expected = serde_json::json!([{"name": "a", "type": "gauge", "help": "", "unit": "", "metrics": metrics}]);
        assert_eq!(written(text), expected);
    }
}
