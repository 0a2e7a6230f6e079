//! Serves the targets that Prometheus scrapes, and replaces them.

use crate::cluster::rehearsal::{plan::Plan, shapes::SHAPES};
use anyhow::Result;
use axum::{Router, extract::Path, routing::get};
use loadtest::{harness::clock::now_ms, workload::population::mix};
use serde_json::{Value, json};
use std::{
    fmt::Write as _,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};
use tokio::{net::TcpListener, runtime::Runtime};

/// The series that Prometheus adds to each target, such as `up`.
pub(super) const REPORT_SERIES: usize = 5;

/// The number of rollouts that each exporter has had.
type Generations = [AtomicU64; SHAPES.len()];

pub(super) struct Targets {
    /// The targets of each exporter.
    count: usize,
    address: SocketAddr,
    generations: Arc<Generations>,
    _runtime: Runtime,
}

fn rollout_id(exporter: usize, generation: u64) -> String {
    format!("{:08x}", mix(generation << 8 | exporter as u64) as u32)
}

fn is_replaced_as_a_whole(exporter: usize) -> bool {
    SHAPES[exporter].instance.contains("$id")
}

/// Returns the page of a target. All targets of an exporter together have about `series` series.
fn page(exporter: usize, generation: u64, (target, targets): (usize, usize), series: usize) -> String {
    let (templates, id) = (SHAPES[exporter].series(), rollout_id(exporter, generation));
    let items = (series - targets * REPORT_SERIES + templates.len() / 2) / templates.len();
    let (ticks, mut page) = (now_ms() as u64 / 100 % (1 << 32), String::new());
    for item in (target..items).step_by(targets) {
        let (hash, mut lines) = (mix(generation << 32 | item as u64), String::new());
        for (series, factor) in &templates {
            let _ = writeln!(lines, "{series} {}", ticks * factor * (1 + hash % 97));
        }
        let uid = format!("{hash:016x}{:016x}", mix(hash));
        let lines = lines.replace("$n", &item.to_string());
        page.push_str(&lines.replace("$id", &id).replace("$uid", &uid));
    }
    page
}

impl Targets {
    pub(super) fn serve(plan: &Plan) -> Result<Self> {
        let (count, series) = (plan.targets, plan.scraped_series() / SHAPES.len());
        let generations = Arc::<Generations>::default();
        let current = Arc::clone(&generations);
        let scrape = move |Path((exporter, generation, target)): Path<(usize, u64, usize)>| {
            let generation = match is_replaced_as_a_whole(exporter) {
                true => generation,
                false => current[exporter].load(Ordering::Relaxed),
            };
            std::future::ready(page(exporter, generation, (target, count), series))
        };
        let router = Router::new().route("/{exporter}/{generation}/{target}", get(scrape));
        let runtime = Runtime::new()?;
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
        let address = listener.local_addr()?;
        runtime.spawn(axum::serve(listener, router).into_future());
        Ok(Self {
            count,
            address,
            generations,
            _runtime: runtime,
        })
    }

    /// The current targets, for Prometheus's file-based discovery.
    pub(super) fn discovery(&self) -> Value {
        let group = |exporter: usize, target: usize| {
            let (shape, current) = (&SHAPES[exporter], self.generations[exporter].load(Ordering::Relaxed));
            let generation = if is_replaced_as_a_whole(exporter) { current } else { 0 };
            let instance = shape.instance.replace("$id", &rollout_id(exporter, generation));
            json!({"targets": [self.address], "labels": {
                "__metrics_path__": format!("/{exporter}/{generation}/{target}"),
                "job": shape.job,
                "instance": instance.replace("$n", &target.to_string()),
            }})
        };
        let groups = |exporter| (0..self.count).map(move |target| group(exporter, target));
        (0..SHAPES.len()).flat_map(groups).collect()
    }

    /// Replaces the series of an exporter, and returns a selector for the old ones.
    pub(super) fn replace(&self, exporter: usize) -> String {
        let old = rollout_id(exporter, self.generations[exporter].fetch_add(1, Ordering::Relaxed));
        let label = if is_replaced_as_a_whole(exporter) {
            "instance"
        } else {
            "pod"
        };
        format!(r#"{{job="{}",{label}=~".*{old}.*"}}"#, SHAPES[exporter].job)
    }
}
