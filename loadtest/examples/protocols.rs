//! CPU and memory of OTLP and text ingestion, beside VictoriaMetrics on the same bodies (`make protocols`).
//!
//! Arguments select formats by name, or `deltas` for the cost of OTLP deltas; the default is all.
#![expect(clippy::disallowed_methods, reason = "a benchmark uses real time and files")]

use anyhow::{Result, ensure};
use flate2::{Compression, write::GzEncoder};
use formats::otlp::{
    Message,
    messages::{
        collector::metrics::v1::ExportMetricsServiceRequest,
        common::v1::{AnyValue, KeyValue, any_value},
        metrics::v1::{
            AggregationTemporality, Gauge, Metric, NumberDataPoint, ResourceMetrics, ScopeMetrics, Sum, metric::Data,
            number_data_point::Value,
        },
        resource::v1::Resource,
    },
};
use loadtest::harness::{
    clock::now_ms,
    http::Client,
    meter::cpu_time,
    process::{Launch, Server, newer_peer},
};
use std::{io::Write, time::Duration};

/// Number of scrape targets. Each request is one scrape of one target.
const TARGETS: usize = 100;
const SCRAPES: usize = 60;
const INTERVAL_MS: i64 = 15_000;

/// A target has a series for each combination of a metric and a label set. Every second metric is a counter.
const METRICS: usize = 20;
const LABEL_SETS: usize = 50;

const SAMPLES: usize = TARGETS * SCRAPES * METRICS * LABEL_SETS;

struct Format {
    name: &'static str,
    /// The ingestion URL paths of Narthex and of VictoriaMetrics.
    paths: [&'static str; 2],
    headers: &'static str,
    body: fn(&Scrape) -> Result<Vec<u8>>,
}

const OTLP_PATHS: [&str; 2] = ["/v1/metrics", "/opentelemetry/v1/metrics"];

const FORMATS: [Format; 4] = [
    Format {
        name: "otlp",
        paths: OTLP_PATHS,
        headers: "Content-Type: application/x-protobuf\r\n",
        body: otlp,
    },
    Format {
        name: "otlp-gzip",
        paths: OTLP_PATHS,
        headers: "Content-Type: application/x-protobuf\r\nContent-Encoding: gzip\r\n",
        body: otlp_gzip,
    },
    Format {
        name: "prometheus",
        paths: ["/api/v1/import/prometheus"; 2],
        headers: "",
        body: prometheus,
    },
    Format {
        name: "influx",
        paths: ["/write"; 2],
        headers: "",
        body: influx,
    },
];

struct Scrape<'a> {
    instance: String,
    label_sets: &'a [LabelSet],
    target: usize,
    number: usize,
    at: i64,
}

impl Scrape<'_> {
    /// Counters are whole numbers that grow, and gauges have three decimals.
    fn value(&self, metric: usize, set: usize) -> f64 {
        let series = (self.target * METRICS + metric) * LABEL_SETS + set;
        let noise = (series * SCRAPES + self.number).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 50;
        match metric % 2 {
            0 => (series + self.number * 20_000 + noise) as f64,
            _ => noise as f64 / 1000.0,
        }
    }
}

fn field(metric: usize) -> String {
    format!("operation_{metric}_{}", ["total", "level"][metric % 2])
}

fn prometheus(scrape: &Scrape) -> Result<Vec<u8>> {
    let (mut body, Scrape { instance, at, .. }) = (Vec::new(), scrape);
    for metric in 0..METRICS {
        let (field, kind) = (field(metric), ["counter", "gauge"][metric % 2]);
        writeln!(
            body,
            "# HELP app_{field} What the operation does.\n# TYPE app_{field} {kind}"
        )?;
        for (set, labels) in scrape.label_sets.iter().enumerate() {
            write!(body, "app_{field}{{job=\"app\",instance=\"{instance}\"")?;
            labels
                .iter()
                .try_for_each(|(name, value)| write!(body, ",{name}=\"{value}\""))?;
            writeln!(body, "}} {} {at}", scrape.value(metric, set))?;
        }
    }
    Ok(body)
}

/// Encodes a scrape in the InfluxDB line protocol, with five fields per line.
fn influx(scrape: &Scrape) -> Result<Vec<u8>> {
    let (mut body, fields) = (Vec::new(), (0..METRICS).map(field).collect::<Vec<_>>());
    for (set, labels) in scrape.label_sets.iter().enumerate() {
        for first in (0..METRICS).step_by(5) {
            write!(body, "app,job=app,instance={}", scrape.instance)?;
            labels
                .iter()
                .try_for_each(|(name, value)| write!(body, ",{name}={value}"))?;
            for (metric, separator) in (first..).zip(" ,,,,".chars()) {
                let (value, suffix) = (scrape.value(metric, set), ["i", ""][metric % 2]);
                write!(body, "{separator}{}={value}{suffix}", fields[metric])?;
            }
            writeln!(body, " {}000000", scrape.at)?;
        }
    }
    Ok(body)
}

fn otlp(scrape: &Scrape) -> Result<Vec<u8>> {
    Ok(export(scrape, None))
}

/// Encodes a scrape as an OTLP request. If `temporality` is set, every metric is a sum with that temporality.
fn export(scrape: &Scrape, temporality: Option<AggregationTemporality>) -> Vec<u8> {
    let is_delta = temporality == Some(AggregationTemporality::Delta);
    let start = scrape.at - if is_delta { 1 } else { scrape.number as i64 + 1 } * INTERVAL_MS;
    let value = |metric, set| match temporality {
        None => scrape.value(metric, set),
        Some(_) => ((metric + set) * if is_delta { 1 } else { scrape.number + 1 }) as f64,
    };
    let attribute = |key: &str, text: &str| KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue {
            value: Some(any_value::Value::StringValue(text.to_owned())),
        }),
        ..KeyValue::default()
    };
    let metrics = (0..METRICS).map(|metric| {
        let points = scrape
            .label_sets
            .iter()
            .enumerate()
            .map(|(set, labels)| NumberDataPoint {
                attributes: labels.iter().map(|(name, value)| attribute(name, value)).collect(),
                start_time_unix_nano: start as u64 * 1_000_000,
                time_unix_nano: scrape.at as u64 * 1_000_000,
                value: Some(Value::AsDouble(value(metric, set))),
                ..NumberDataPoint::default()
            });
        let data_points = points.collect();
        let data = match temporality.or((metric % 2 == 0).then_some(AggregationTemporality::Cumulative)) {
            Some(temporality) => Data::Sum(Sum {
                data_points,
                aggregation_temporality: temporality.into(),
                is_monotonic: true,
            }),
            None => Data::Gauge(Gauge { data_points }),
        };
        Metric {
            name: format!("app_{}", field(metric)),
            description: "What the operation does.".to_owned(),
            data: Some(data),
            ..Metric::default()
        }
    });
    let resource_metrics = vec![ResourceMetrics {
        // VictoriaMetrics copies every resource attribute to every series. With only these two attributes, it stores as
        // many labels as Narthex.
        resource: Some(Resource {
            attributes: vec![
                attribute("service.name", "app"),
                attribute("service.instance.id", &scrape.instance),
            ],
            ..Resource::default()
        }),
        scope_metrics: vec![ScopeMetrics {
            metrics: metrics.collect(),
            ..ScopeMetrics::default()
        }],
        ..ResourceMetrics::default()
    }];
    ExportMetricsServiceRequest { resource_metrics }.encode_to_vec()
}

fn otlp_gzip(scrape: &Scrape) -> Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::new(3));
    encoder.write_all(&otlp(scrape)?)?;
    Ok(encoder.finish()?)
}

type LabelSet = [(&'static str, String); 4];

fn label_sets() -> Vec<LabelSet> {
    (0..LABEL_SETS)
        .map(|set| {
            [
                ("method", ["GET", "POST"][set % 2].to_owned()),
                ("route", format!("/api/v1/resource/{}", set / 10)),
                ("status", (200 + set / 2 % 5).to_string()),
                ("region", "eu-central-1".to_owned()),
            ]
        })
        .collect()
}

fn scrapes(label_sets: &[LabelSet], end: i64) -> impl Iterator<Item = Scrape<'_>> {
    let pairs = (0..SCRAPES).flat_map(|number| (0..TARGETS).map(move |target| (number, target)));
    pairs.map(move |(number, target)| Scrape {
        instance: format!("host-{target}.example.org:8080"),
        at: end - (SCRAPES - number) as i64 * INTERVAL_MS,
        label_sets,
        target,
        number,
    })
}

/// Sends the same counters to three nodes and returns each one's CPU seconds: as deltas, as cumulative points, and as
/// cumulative points with delta conversion disabled.
fn delta_round() -> Result<[f64; 3]> {
    use AggregationTemporality::{Cumulative, Delta};
    let (label_sets, end, mut nodes) = (label_sets(), now_ms(), Vec::new());
    for (temporality, has_feature) in [(Delta, true), (Cumulative, true), (Cumulative, false)] {
        let dir = tempfile::tempdir()?;
        let mut launch = Launch::narthex(dir.path())?;
        if has_feature {
            launch = launch.with("--enable-feature=otlp-deltatocumulative");
        }
        let server = launch.start()?;
        let client = Client::new(&server.launch().url, &[], Duration::from_secs(60));
        nodes.push((cpu_time(server.pid())?, server, client, temporality, dir));
    }
    for scrape in scrapes(&label_sets, end) {
        for (_, _, client, temporality, _) in &mut nodes {
            let response = client.post(OTLP_PATHS[0], FORMATS[0].headers, &export(&scrape, Some(*temporality)))?;
            ensure!(
                response.status == 200 && response.body.is_empty(),
                "{}",
                response.text()
            );
        }
    }
    let mut costs = [0.0; 3];
    for ((before, server, ..), cost) in nodes.iter().zip(&mut costs) {
        *cost = (cpu_time(server.pid())? - *before).as_secs_f64();
        let total = server.api().instant("min(app_operation_2_total)", end)?;
        let total = total.series.first().map(|series| series.samples[0].1);
        ensure!(total == Some(2.0 * SCRAPES as f64), "the total is {total:?}");
    }
    Ok(costs)
}

fn median(mut values: [f64; 3]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[1]
}

/// Sends every body to both servers, and returns the CPU seconds and the peak MiB of each.
fn round(format: &Format) -> Result<[[f64; 2]; 2]> {
    let dirs = [tempfile::tempdir()?, tempfile::tempdir()?];
    let mut peer = Launch::victoria_metrics(dirs[1].path())?.with("-search.latencyOffset=1ms");
    peer.binary = newer_peer("victoria-metrics").unwrap_or(peer.binary);
    let servers = [Launch::narthex(dirs[0].path())?.start()?, peer.start()?];
    let connect = |server: &Server| Client::new(&server.launch().url, &[], Duration::from_secs(60));
    let mut clients = servers.each_ref().map(connect);
    let label_sets = label_sets();
    let before = [cpu_time(servers[0].pid())?, cpu_time(servers[1].pid())?];
    let end = now_ms();
    for scrape in scrapes(&label_sets, end) {
        let body = (format.body)(&scrape)?;
        for (client, path) in clients.iter_mut().zip(format.paths) {
            let response = client.post(path, format.headers, &body)?;
            ensure!(response.status < 300, "{path}: {}", response.text());
        }
    }
    // VictoriaMetrics acknowledges before it has parsed, indexed and written everything.
    std::thread::sleep(Duration::from_secs(1));
    clients[1].get("/internal/force_flush")?;
    let mut costs = [[0.0; 2]; 2];
    for ((server, before), cost) in servers.iter().zip(before).zip(&mut costs) {
        let peak = server.usage()?.resident_peak as f64 / f64::from(1 << 20);
        *cost = [(cpu_time(server.pid())? - before).as_secs_f64(), peak];
    }
    for server in &servers {
        let stored = server
            .api()
            .instant("sum(count_over_time(app_operation_7_level[1h]))", end)?;
        let stored = stored
            .series
            .first()
            .map(|series| series.samples[0].1 as usize * METRICS);
        ensure!(
            stored == Some(SAMPLES),
            "{} has {stored:?} samples",
            server.launch().name
        );
    }
    Ok(costs)
}

fn main() -> Result<()> {
    let chosen: Vec<String> = std::env::args().skip(1).collect();
    let is_chosen = |format: &&Format| chosen.is_empty() || chosen.iter().any(|name| name == format.name);
    println!("{SAMPLES} samples; Narthex / VictoriaMetrics, medians of three rounds; the target is 0.5");
    for format in FORMATS.iter().filter(is_chosen) {
        let rounds = [round(format)?, round(format)?, round(format)?];
        print!("{:<12}", format.name);
        for (cost, unit) in ["CPU-s", "MiB"].into_iter().enumerate() {
            let [ours, theirs] = [0, 1].map(|server| median(rounds.map(|round| round[server][cost])));
            print!("{ours:>10.2} / {theirs:.2} {unit} = {:.2}", ours / theirs);
        }
        println!();
    }
    if chosen.is_empty() || chosen.iter().any(|name| name == "deltas") {
        let rounds = [delta_round()?, delta_round()?, delta_round()?];
        let [delta, cumulative, default] = [0, 1, 2].map(|node| median(rounds.map(|round| round[node])));
        println!(
            "deltas / cumulative points: {delta:.2} / {cumulative:.2} CPU-s = {:.2}",
            delta / cumulative
        );
        println!(
            "the same, against a default node: {delta:.2} / {default:.2} CPU-s = {:.2}",
            delta / default
        );
    }
    Ok(())
}
