//! `tools export`.

use super::{
    downsampled::write_stream,
    site::{Site, damage, get, output_of, post, server_flag},
};
use crate::equivalence::deployment::{client, cut};
use anyhow::{Result, ensure};
use loadtest::harness::wait::eventually;
use loadtest::{
    harness::{
        clock::now_ms,
        probe::compress,
        process::{Server, narthex_binary},
    },
    workload::wire::Protocol,
};
use model::{
    histogram::{Histogram, Span},
    sample::{FloatSample, HistogramSample, STALE_NAN},
};
use proto::remote_write::encode::{Points, V1Encoder};
use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
    sync::Arc,
};

const ALL: &str = "--match={__name__!=\"\"}";
const ODD_VALUES: [f64; 8] = [
    -0.0,
    5e-324,
    f64::MAX,
    0.1 + 0.2,
    f64::INFINITY,
    f64::NEG_INFINITY,
    f64::from_bits(0x7ff8_0000_0000_1234),
    STALE_NAN,
];

/// Exports all series from `source` with `dir` as the working directory, and returns the messages.
fn export(dir: &Path, source: &str, flags: &str) -> Result<String> {
    let mut command = Command::new(narthex_binary()?);
    command.args(["tools", "export", ALL, source]).args(flags.split(' '));
    output_of(command.current_dir(dir).stderr(Stdio::piped()).spawn()?)
}

/// Writes unevenly spaced samples around the time at which the first two requests of an export meet.
fn write_samples(node: &Server) -> Result<()> {
    let first = now_ms() - 86_400_000 - 150_000;
    let mut encoder = V1Encoder::default();
    let mut add = |labels: &[(&str, &str)], values: &[f64]| {
        let sample = |(n, &value): (i64, &f64)| FloatSample {
            at: first + n * 1000 + n * n % 700,
            value,
            start: 0,
        };
        let floats = Vec::from_iter((0..).zip(values).map(sample));
        encoder.series(
            labels.iter().copied(),
            Points {
                floats: &floats,
                ..Points::default()
            },
        );
    };
    for host in 0..300 {
        let values = Vec::from_iter((0..if host < 2 { 400 } else { 1 }).map(|n| f64::from(n + host) / 4.0));
        add(&[("__name__", "load"), ("host.name", &format!("h{host}"))], &values);
    }
    add(&[("__name__", "deleted")], &[1.0]);
    add(
        &[("__name__", "odd.é"), ("host.name", "a\"b\\n,\n# }"), ("value", "=1+1")],
        &ODD_VALUES,
    );
    let histogram = Arc::new(Histogram {
        count: 3.0,
        sum: 2.5,
        positive_spans: vec![Span { offset: 0, length: 1 }],
        positive_buckets: vec![3.0],
        ..Histogram::default()
    });
    let histograms = &[HistogramSample {
        at: first,
        start: 0,
        histogram,
    }];
    encoder.series(
        [("__name__", "latency")],
        Points {
            histograms,
            ..Points::default()
        },
    );
    let response = client(node, "acme").post("/api/v1/write", Protocol::V1.headers(), &compress(&encoder.finish()))?;
    ensure!(response.status == 204, "{}", response.text());
    Ok(())
}

#[test]
#[ignore = "needs python-with-clients"]
fn exports_agree_with_promql_and_can_be_pushed_back() -> Result<()> {
    let temporary = tempfile::tempdir()?;
    let (dir, site) = (temporary.path(), Site::new(temporary.path(), "a")?);
    let node = site.launch()?.start()?;
    write_samples(&node)?;
    cut(&node)?;
    post(
        &node,
        "acme",
        "/api/v1/admin/tsdb/delete_series?match[]=deleted",
        "text/plain",
        "",
    )?;
    for (file, flags, message) in [
        ("csv", "", "without their sign and payload (Parquet keeps them): 1"),
        ("parquet", " --stale-markers", "exported 1107 samples of 302 series"),
        ("openmetrics", " --omit=histograms", "histogram samples omitted: 1"),
    ] {
        let flags = format!("--tenant=acme --match=load --format={file} -o {file}{flags}");
        export(dir, &site.flag("objstore"), &flags)?;
        let from_bucket = fs::read(dir.join(file))?;
        let report = export(dir, &server_flag(&node), &flags)?;
        assert!(report.contains(message), "{report}");
        assert_eq!(report.contains("stale markers omitted"), file != "parquet");
        assert!(from_bucket == fs::read(dir.join(file))?, "{file} differs by source");
    }

    let text = fs::read_to_string(dir.join("openmetrics"))?;
    post(
        &node,
        "copy",
        "/api/v1/import/prometheus",
        "application/openmetrics-text",
        &text,
    )?;
    let floats = "query?query=%7B__name__=~%22load%7Codd.*%22%7D[2d]";
    assert_eq!(get(&node, "copy", floats)?, get(&node, "acme", floats)?);

    let sum = get(&node, "acme", "query?query=sum(sum_over_time(load[2d]))")?;
    let mut python = Command::new("python-with-clients");
    python.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/long_term/export.py"));
    python
        .args([dir.join("parquet"), dir.join("csv")])
        .args(sum["result"][0]["value"][1].as_str());
    let child = python.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    assert_eq!(
        output_of(child?)?,
        ODD_VALUES.map(|value| format!("{:016x}\n", value.to_bits())).concat()
    );
    Ok(())
}

#[test]
fn incomplete_exports_fail_and_leave_no_file() -> Result<()> {
    let (data, out) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let (dir, site) = (out.path(), Site::new(data.path(), "a")?);
    write_stream(&site.bucket, 1, &[("tenant_id", "acme"), ("replica", "a")], 3000..3100)?;
    write_stream(&site.bucket, 2, &[("tenant_id", "acme"), ("replica", "b")], 4000..4100)?;
    write_stream(&site.bucket, 3, &[("tenant_id", "damaged")], 0..0)?;
    for (block, meta) in site.live_blocks()? {
        if meta["thanos"]["labels"]["tenant_id"] == "damaged" {
            damage(&block)?;
        }
    }
    // The limit makes the tool divide its requests.
    let node = site.launch()?.with("--store.chunks-max=100").start()?;
    eventually(|| get(&node, "acme", "labels").map(drop))?;
    // The raw samples begin at 1700179200.
    for source in [site.flag("objstore"), server_flag(&node)] {
        for (flags, message) in [
            ("--end=1700179300", "--omit=downsampled"),
            (
                "--start=1700179200 --end=1700179300 --format=openmetrics",
                "--omit=histograms",
            ),
            (
                "--start=1700179200 --end=1700179300 --output=/dev/full",
                "No space left",
            ),
            ("--start=1700179200 --end=1700179300 --tenant=damaged", "incomplete"),
        ] {
            let error = export(dir, &source, &format!("--tenant=acme --format=csv -o file {flags}")).unwrap_err();
            assert!(error.to_string().contains(message), "{source} {flags}: {error}");
            assert_eq!(fs::read_dir(dir)?.count(), 0);
        }
        for flag in ["--omit=downsampled", "--start=1700179200"] {
            let report = export(
                data.path(),
                &source,
                &format!("--tenant=acme --format=csv -o file {flag}"),
            )?;
            assert!(report.contains("exported 8640 samples of 3 series"), "{report}");
            let is_named =
                report.contains("omits samples from 2023-11-15T00:00:0") && report.contains("to 2023-11-16T23:59");
            assert_eq!(is_named, flag.contains("omit"), "{report}");
        }
    }
    Ok(())
}
