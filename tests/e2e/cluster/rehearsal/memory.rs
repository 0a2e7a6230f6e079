//! Reports each member's memory before and after the rolling restart.

use crate::cluster::rehearsal::{observe::Metrics, site::Site};
use anyhow::Result;
use loadtest::harness::{meter::anonymous_memory, process::Server};

const MIB: f64 = (1 << 20) as f64;

const COLUMNS: [&str; 4] = ["used MiB", "charged for series MiB", "anonymous RSS MiB", "head series"];

type Row = [f64; COLUMNS.len()];

pub(super) fn measure(site: &Site) -> Result<Vec<Row>> {
    let row = |server: &Server| {
        let metrics = Metrics::of(server)?;
        Ok([
            metrics.sum("narthex_memory_used_bytes")? / MIB,
            metrics.sum(r#"narthex_memory_charged_bytes{consumer="series"}"#)? / MIB,
            anonymous_memory(server.pid())? as f64 / MIB,
            metrics.sum("narthex_ingest_series")?,
        ])
    };
    site.members().map(row).collect()
}

pub(super) fn report(before: &[Row], after: &[Row]) {
    let line = |name: &str, cells: [String; COLUMNS.len()]| {
        println!("{name:12}{}", cells.map(|cell| format!("{cell:>24}")).concat());
    };
    line("", COLUMNS.map(str::to_owned));
    let mut worst = Row::default();
    for (number, (before, after)) in before.iter().zip(after).enumerate() {
        let cells = std::array::from_fn(|column| format!("{:.0} -> {:.0}", before[column], after[column]));
        line(&format!("member{number}"), cells);
        worst = std::array::from_fn(|column| worst[column].max(after[column] / before[column]));
    }
    line("worst ratio", worst.map(|ratio| format!("{ratio:.2}")));
}
