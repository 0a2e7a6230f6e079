//! Checks that any text is either rejected as a template or expands within the limits.
#![no_main]
#[path = "../seeds.rs"]
mod seeds;

use futures::future::BoxFuture;
use model::{env::testing::TestClock, label::Labels, metadata::Metadata, tenant::Tenant, time::Timestamp};
use promql::{
    ast::ParserOptions,
    value::{Point, Value, VectorSample},
};
use rules::{
    backend::{Failure, Sink, Source},
    group::{Context, Group, Options},
};
use std::sync::Arc;

/// A backend that returns one sample for every query and discards writes.
struct Backend;

impl Source for Backend {
    fn query<'a>(&'a self, _: &'a Tenant, _: &'a str, at: Timestamp, _: bool) -> BoxFuture<'a, Result<Value, Failure>> {
        let (labels, value) = (Labels::empty().with("job", "db.example.org:9100"), Point::Float(1234.5));
        Box::pin(async move { Ok(Value::Vector(vec![VectorSample { labels, at, value }])) })
    }
}

impl Sink for Backend {
    fn write<'a>(
        &'a self,
        _: &'a Tenant,
        _: &'a [VectorSample],
        _: Option<&'a Metadata>,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async { Ok(()) })
    }
}

fn expand(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let escaped: String = text.chars().map(|c| format!("\\U{:08x}", u32::from(c))).collect();
    let file = format!("groups: [{{name: g, rules: [{{alert: A, expr: up, annotations: {{text: \"{escaped}\"}}}}]}}]");
    let Ok(mut groups) = rules::spec::parse_file("", &file, ParserOptions::ALL) else {
        return;
    };
    let context = Context {
        source: Arc::new(Backend),
        sink: Arc::new(Backend),
        notify: Arc::new(|_, _| {}),
        clock: TestClock::new(0),
        options: Options::default(),
    };
    let mut group = Group::new(Tenant::default(), Arc::new(groups.remove(0)), Arc::new(context));
    assert_eq!(futures::executor::block_on(group.evaluate(0)).failures, 0);
    let alerts = group.status().rules.remove(0).alerting.unwrap().alerts;
    let output = alerts[0].annotations.get("text").unwrap_or_default();
    assert!(output.len() <= text.len().max(64 << 10));
}

const SEEDS: [&str; 5] = [
    r#"{{ $labels.job | stripPort | title }} {{ printf "%-8.2f %[1]*[2]d %q %#x" $value 3 "é" 'a' | html }}"#,
    r#"{{ range $i, $s := query "up" | sortByLabel "job" }}{{ label "job" $s }}{{ break }}{{ else }}-{{ end }}"#,
    r#"{{ define "t" }}{{ if lt .arg0 3 -}} {{ slice .arg1 1 }}{{ end }}{{ end }}{{ template "t" (args 0x1 `ab`) }}"#,
    r#"{{ with toTime now }}{{ ((.AddDate 0 1 -2).Round (toDuration 1e3)).Format "Jan _2 15:04:05.999" }}{{ end }}"#,
    r#"{{/* c */}}{{ reReplaceAll "(?P<a>\\w{1,3})\\." "${a}$1" .Labels.job }}{{ parseDuration "1h" | humanize }}"#,
];

libfuzzer_sys::fuzz_target!(init: seeds::write(SEEDS.map(Vec::from)), |bytes: &[u8]| expand(bytes));
