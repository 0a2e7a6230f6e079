//! `tools migrate`, from real stores.

use super::{narthex, run};
use crate::{
    interop::fleet::{TIMEOUT, bucket},
    operations::grpc_tls,
    setup::{file, start},
};
use anyhow::{Context, Result, ensure};
use loadtest::{
    harness::{
        api::Api,
        clock::now_ms,
        http::Client,
        probe::compress,
        process::{Launch, Process, Server, narthex_binary},
        wait::{eventually, until},
    },
    workload::wire::{AnySeries, Protocol, encode_v1},
};
use model::{
    histogram::{Histogram, Span},
    label::Labels,
    sample::{HistogramSample, STALE_NAN, SampleBuffer},
};
use proto::remote_read::SamplesEncoder;
use std::{
    io::{Read as _, Write as _},
    net::TcpListener,
    ops::Range,
    path::Path,
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

const DAY: i64 = 86_400_000;
const STEP: i64 = 60_000;

/// Midnight, a week ago.
fn begin() -> i64 {
    (now_ms() / DAY - 7) * DAY
}

fn series(begin: i64, number: usize, steps: Range<i64>) -> AnySeries {
    let samples = Vec::from_iter(steps.map(|step| (begin + step * STEP, (step + number as i64) as f64 / 8.0)));
    let (name, id) = (format!("m{}", number % 10), number.to_string());
    AnySeries::new(&[("__name__", &name), ("id", &id)], &samples)
}

fn write(server: &Server, headers: &str, message: &[u8]) -> Result<()> {
    let headers = format!("{}{headers}", Protocol::V1.headers());
    eventually(|| {
        let response = server.probe().send(&headers, &compress(message))?;
        ensure!(response.status == 204, "{}", response.text());
        Ok(())
    })
}

fn command(dir: &Path, (from, to): (&Server, &Server), flags: &[&str]) -> Result<Command> {
    let mut command = Command::new(narthex_binary()?);
    let [from, to] = [from, to].map(|server| &server.launch().url.authority);
    command.args(["tools", "migrate", "--from", from, "--server", to]);
    command.args(flags).current_dir(dir);
    Ok(command)
}

fn failure(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.code() == Some(1), "{text}");
    Ok(text)
}

fn histograms(begin: i64, count: i64) -> Vec<HistogramSample> {
    let sample = |step: i64| {
        let buckets = vec![step as f64; 1 + step as usize % 3];
        let histogram = Histogram {
            integer: true,
            count: buckets.iter().sum(),
            sum: step as f64,
            positive_spans: vec![Span {
                offset: 0,
                length: buckets.len() as u32,
            }],
            positive_buckets: buckets,
            ..Histogram::default()
        };
        HistogramSample {
            at: begin + step * STEP,
            start: 0,
            histogram: histogram.into(),
        }
    };
    (0..count).map(sample).collect()
}

fn write_histograms(server: &Server, headers: &str, histograms: &[HistogramSample]) -> Result<()> {
    let mut encoder = proto::remote_write::encode::V1Encoder::default();
    let points = proto::remote_write::encode::Points {
        histograms,
        ..Default::default()
    };
    encoder.series([("__name__", "latency")], points);
    write(server, headers, &encoder.finish())
}

#[test]
fn tenant_of_another_narthex_arrives_within_the_limits_of_the_target() -> Result<()> {
    let (home, begin) = (tempfile::tempdir()?, begin());
    let limits = "default: {samples_per_second_max: 4000, samples_burst_max: 4000, request_series_max: 3}";
    let limits = format!("--limits.file={}", file(home.path(), "limits.yml", limits)?);
    let (from, to) = (
        start(home.path(), "receive", &[])?,
        start(home.path(), "receive", &[&limits])?,
    );
    let mut all = Vec::from_iter((0..4).map(|number| series(begin, number, 1000..2500)));
    all[0].samples[7].1 = STALE_NAN;
    write(&from, "THANOS-TENANT: old\r\n", &encode_v1(&all))?;
    write_histograms(&from, "THANOS-TENANT: old\r\n", &histograms(begin, 200))?;
    let migrate = |flags: &[&str]| command(home.path(), (&from, &to), flags);
    assert!(failure(&mut migrate(&[])?)?.contains("the source has no samples"));
    assert!(failure(&mut migrate(&["--verify-only", "--start=-1d"])?)?.contains("no sample was compared"));
    assert!(run(&mut migrate(&["--tenant=old=new", "--dry-run"])?)?.contains("would copy 6200 samples"));
    assert!(failure(&mut migrate(&["--tenant=old=new", "--verify-only"])?)?.contains("6200 missing"));

    // The live writer stays below the limit, and never retries.
    let is_over = AtomicBool::new(false);
    let printed = thread::scope(|scope| {
        let live = scope.spawn(|| {
            let headers = format!("{}THANOS-TENANT: new\r\n", Protocol::V1.headers());
            while !is_over.load(Ordering::Relaxed) {
                let live = AnySeries::new(&[("__name__", "live")], &[(now_ms(), 1.0)]);
                let response = to.probe().send(&headers, &compress(&encode_v1(&[live]))).unwrap();
                assert_eq!(response.status, 204, "{}", response.text());
                thread::sleep(Duration::from_millis(10));
            }
        });
        let printed = migrate(&["--tenant=old=new", "--end=-1h"]).and_then(|mut command| run(&mut command));
        is_over.store(true, Ordering::Relaxed);
        live.join().unwrap();
        printed
    })?;
    assert!(printed.contains("verified: 6200 samples"), "{printed}");
    let mut api = Api::new(&to.launch().url, &[("THANOS-TENANT".into(), "new".into())], TIMEOUT);
    assert_eq!(api.instant("latency[30d]", now_ms())?.series[0].histograms.len(), 200);
    Ok(())
}

#[test]
fn target_that_is_over_its_rate_limit_at_the_start_is_awaited() -> Result<()> {
    let (home, begin) = (tempfile::tempdir()?, begin());
    let limits = "default: {samples_per_second_max: 1000, samples_burst_max: 3000}";
    let limits = format!("--limits.file={}", file(home.path(), "limits.yml", limits)?);
    let (from, to) = (
        start(home.path(), "receive", &[])?,
        start(home.path(), "receive", &[&limits])?,
    );
    write(&from, "", &encode_v1(&[series(begin, 0, 0..10)]))?;
    write(&to, "", &encode_v1(&[series(begin, 1, 0..3000)]))?;
    let printed = run(&mut command(home.path(), (&from, &to), &["--match=m0"])?)?;
    assert!(printed.contains("verified: 10 samples"), "{printed}");
    Ok(())
}

/// Writes `count` series to both nodes, with three faults in the second, and checks that exactly these are reported.
fn finds_each_kind_of_difference(count: usize, steps: i64) -> Result<()> {
    let (home, begin) = (tempfile::tempdir()?, begin());
    let (from, to) = (start(home.path(), "receive", &[])?, start(home.path(), "receive", &[])?);
    for number in 0..count {
        let mut one = [series(begin, number, 0..steps)];
        write(&from, "", &encode_v1(&one))?;
        match number {
            1 => drop(one[0].samples.remove(1500)),
            2 => one[0].samples[3].1 += 1e-9,
            // Series 13 is merged into series 3, whose samples are at other times.
            13 => one[0].labels[1].1 = b"3".to_vec(),
            3 => {
                one[0].samples.iter_mut().for_each(|sample| sample.0 += 1);
                write(&from, "", &encode_v1(&one))?;
            }
            _ => {}
        }
        write(&to, "", &encode_v1(&one))?;
    }
    let printed = failure(&mut command(home.path(), (&from, &to), &["--verify-only"])?)?;
    let day = |number: i64| model::time::Moment(begin + number * DAY).to_string()[..10].to_owned();
    for line in [
        format!("{} m1: 1 missing;", day(1)),
        format!("{} m2: 1 with another value;", day(0)),
        format!("{} m3: 1440 missing, 1440 with another value;", day(0)),
        format!("{} missing, {} with another value\n", steps + 1, steps + 1),
    ] {
        assert!(printed.contains(&line), "{line} in {printed}");
    }
    assert!(!printed.contains(" m4: "), "{printed}");
    Ok(())
}

#[test]
fn verification_lists_differences_by_metric_and_day() -> Result<()> {
    finds_each_kind_of_difference(20, 2000)
}

#[test]
#[ignore = "slow: make test-release"]
fn verification_finds_single_faults_among_ten_million_samples() -> Result<()> {
    finds_each_kind_of_difference(2000, 5000)
}

#[test]
fn rejected_samples_fail_the_copy_and_expired_ones_are_not_compared() -> Result<()> {
    let (home, begin, (_dir, bucket)) = (tempfile::tempdir()?, begin() - 40 * DAY, bucket()?);
    let from = start(home.path(), "receive", &[])?;
    write(&from, "", &encode_v1(&[series(begin, 0, 0..600)]))?;
    let short = start(home.path(), "receive", &["--retention=30d"])?;
    let printed = failure(&mut command(home.path(), (&from, &short), &["--no-verify"])?)?;
    assert!(printed.contains("has rejected samples"), "{printed}");

    let to = start(home.path(), "receive", &[&bucket, "--web.enable-admin-api"])?;
    run(&mut command(home.path(), (&from, &to), &[])?)?;
    narthex(&["tools", "cut", "--server", &to.launch().url.authority])?;
    to.kill()?;
    let work = format!("--data.dir={}/compactor", home.path().display());
    let flags = [
        "--consistency-delay=0s",
        "--delete-delay=0s",
        "--retention.resolution-raw=14d",
    ];
    (0..2).try_for_each(|_| narthex(&[&["compact", &bucket, &work], &flags[..]].concat()).map(drop))?;
    let aged = start(home.path(), "receive", &[&bucket])?;
    let printed = failure(&mut command(home.path(), (&from, &aged), &["--verify-only"])?)?;
    assert!(
        printed.contains("600 samples whose raw form has expired in Narthex"),
        "{printed}"
    );
    assert!(printed.contains("no sample was compared"), "{printed}");
    write(&from, "", &encode_v1(&[series(begin, 1, 0..600)]))?;
    let printed = failure(&mut command(home.path(), (&from, &aged), &["--verify-only"])?)?;
    assert!(printed.contains("m1: 600 missing"), "{printed}");
    Ok(())
}

#[test]
fn source_that_cannot_stream_is_read_as_samples() -> Result<()> {
    let (home, begin, listener) = (tempfile::tempdir()?, begin(), TcpListener::bind("127.0.0.1:0")?);
    let mut samples = SampleBuffer::default();
    samples.push_float(begin - 1, 7.0);
    samples.histograms = histograms(begin, 10);
    let mut encoder = SamplesEncoder::default();
    encoder.series(&Labels::new([("__name__", "m")])?, &samples);
    encoder.finish_result();
    let (body, from) = (encoder.finish(), format!("--from={}", listener.local_addr()?));
    // Like Cortex, it answers with one message. It also ignores the time range.
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let head = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: application/x-protobuf";
            let _ = stream.read(&mut [0; 4096]);
            let _ = write!(stream, "{head}\r\nContent-Length: {}\r\n\r\n", body.len());
            let _ = stream
                .write_all(&body)
                .and_then(|()| stream.read_to_end(&mut Vec::new()));
        }
    });
    let to = start(home.path(), "receive", &[])?;
    let dir = format!("--checkpoint-dir={}", home.path().display());
    let printed = narthex(&["tools", "migrate", &from, "--server", &to.launch().url.authority, &dir])?;
    assert!(printed.contains("verified: 11 samples"), "{printed}");
    let server = format!("--server={}", to.launch().url.authority);
    let dry_run = |selector| narthex(&["tools", "migrate", &from, &server, "--dry-run", "--match", selector]);
    assert!(dry_run(r#"m{site="eu"}"#)?.contains("can miss series") && !dry_run("m")?.contains("can miss series"));
    Ok(())
}

#[test]
#[ignore = "needs prometheus"]
fn selectors_see_the_external_labels_of_prometheus() -> Result<()> {
    let (home, at) = (tempfile::tempdir()?, now_ms() - 600_000);
    let from = Launch::prometheus(home.path(), "{global: {external_labels: {site: eu}}}")?.start()?;
    let all = [("m", ""), ("own", "eu"), ("own", "us")];
    let all = all.map(|(name, site)| {
        AnySeries::new(
            &[("__name__", name), ("site", site)][..1 + site.len() / 2],
            &[(at, 1.0)],
        )
    });
    write(&from, "", &encode_v1(&all))?;
    for (selector, count) in [
        (r#"{site="eu"}"#, 2),
        (r#"{site=~"eu|us"}"#, 3),
        (r#"{site!="eu",__name__!=""}"#, 1),
    ] {
        let to = start(home.path(), "receive", &[])?;
        let printed = run(&mut command(home.path(), (&from, &to), &["--match", selector])?)?;
        assert!(
            printed.contains(&format!("verified: {count} samples")),
            "{selector}: {printed}"
        );
        assert!(
            failure(&mut command(home.path(), (&from, &to), &["--tenant=a", "--tenant=b"])?)?.contains("same data")
        );
        assert!(failure(&mut command(home.path(), (&to, &to), &["--verify-only"])?)?.contains("same data"));
    }
    Ok(())
}

#[test]
#[ignore = "needs victoria-metrics"]
fn series_of_victoria_metrics_that_cannot_be_stored_are_named() -> Result<()> {
    let (home, begin) = (tempfile::tempdir()?, begin());
    let (from, to) = (
        Launch::victoria_metrics(home.path())?.start()?,
        start(home.path(), "receive", &[])?,
    );
    let mut all = [0, 1, 2].map(|number| series(begin, number, 0..10));
    all[1].labels[1].1 = b"caf\xe9".to_vec();
    all[2].labels.remove(0);
    write(&from, "", &encode_v1(&all))?;
    eventually(|| {
        from.api().get("/internal/force_flush")?;
        let printed = failure(&mut command(home.path(), (&from, &to), &[])?)?;
        let parts = ["sent 10 samples", r"caf\xe9", "without a metric name"];
        ensure!(parts.iter().all(|part| printed.contains(part)), "{printed}");
        Ok(())
    })
}

/// Copies `samples` from `from` into a ring with TLS and tokens, while the tool and a member are killed.
fn arrives_despite_kills(home: &Path, from: &Server, samples: usize) -> Result<()> {
    let (_dir, bucket) = bucket()?;
    let tokens = "bearer_tokens: [{name: mover, token: secret, roles: [read, write, admin]}]";
    let web = format!("--web.config.file={}", file(home, "web.yml", tokens)?);
    // The limit makes the copy last long enough to be interrupted.
    let limits = format!(
        "default: {{samples_per_second_max: {0}, samples_burst_max: {0}}}",
        samples / 8
    );
    let limits = format!("--limits.file={}", file(home, "limits.yml", &limits)?);
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=node -keyout key.pem -out node.pem \
        -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE";
    let tls = grpc_tls(home, 30)?;
    run(Command::new("openssl").args(request.split(' ')).current_dir(home))?;
    let common = [&*bucket, &web, &limits, &tls];
    let first = start(
        home,
        "receive",
        &[&common[..], &["--cluster.replication-factor=3"]].concat(),
    )?;
    let join = format!("--cluster.join={}", first.launch().grpc_address());
    let member = || start(home, "receive", &[&common[..], &[&join]].concat());
    let (second, third) = (member()?, member()?);
    narthex(&[
        "tools",
        "ring",
        "wait",
        "--token=secret",
        "--server",
        &first.launch().url.authority,
    ])?;

    let (is_over, authorization) = (AtomicBool::new(false), "Authorization: Bearer secret\r\n");
    let migrate = || command(home, (from, &first), &["--token=secret", "--end=-1h"]);
    let printed = thread::scope(|scope| {
        let live = scope.spawn(|| {
            let mut client = Client::new(&first.launch().url, &[], TIMEOUT);
            while !is_over.load(Ordering::Relaxed) {
                let body = format!("live 1 {}", now_ms());
                let response = (client.post("/api/v1/import/prometheus", authorization, body.as_bytes())).unwrap();
                assert_eq!(response.status, 204, "{}", response.text());
                thread::sleep(Duration::from_millis(50));
            }
        });
        let interrupted = || {
            let tool = Process::spawn(migrate()?.stdout(Stdio::null()))?;
            let is_checkpoint = |entry: std::fs::DirEntry| entry.path().extension().is_some_and(|end| end == "json");
            until("a window is copied", || {
                home.read_dir().unwrap().flatten().any(is_checkpoint)
            })?;
            let launch = third.launch().clone();
            third.kill()?;
            drop(tool);
            let tool = thread::scope(|scope| {
                let tool = scope.spawn(|| run(&mut migrate()?));
                thread::sleep(Duration::from_secs(2));
                launch.start().map(|third| (tool.join().unwrap(), third))
            });
            tool.and_then(|(printed, third)| Ok((printed?, third)))
        };
        let printed = interrupted();
        is_over.store(true, Ordering::Relaxed);
        live.join().unwrap();
        printed
    });
    let (printed, _third) = printed?;
    ensure!(printed.starts_with("resuming"), "{printed}");
    ensure!(printed.contains(&format!("verified: {samples} samples")), "{printed}");
    let mut api = Api::new(
        &second.launch().url,
        &[("Authorization".into(), "Bearer secret".into())],
        TIMEOUT,
    );
    let counted = api
        .instant(r#"sum(count_over_time({id=~".+"}[30d]))"#, now_ms())?
        .series;
    assert_eq!(counted.first().context("no series")?.samples[0].1, 120_000.0);
    Ok(())
}

#[test]
#[ignore = "needs prometheus, openssl"]
fn history_of_prometheus_arrives_in_a_secured_ring() -> Result<()> {
    let (home, begin) = (tempfile::tempdir()?, begin());
    let config = "{global: {external_labels: {site: eu}}, storage: {tsdb: {out_of_order_time_window: 30d}}}";
    let launch = Launch::prometheus(home.path(), config)?;
    let from = launch.with("--enable-feature=native-histograms").start()?;
    write_histograms(&from, "", &histograms(begin, 100))?;
    for hour in 0..50 {
        let all = (0..40).map(|number| series(begin, number, hour * 60..hour * 60 + 60));
        write(&from, "", &encode_v1(&Vec::from_iter(all)))?;
    }
    arrives_despite_kills(home.path(), &from, 120_100)
}

#[test]
#[ignore = "needs victoria-metrics, openssl"]
fn history_of_victoria_metrics_arrives_in_a_secured_ring() -> Result<()> {
    let (home, begin) = (tempfile::tempdir()?, begin());
    let from = Launch::victoria_metrics(home.path())?.start()?;
    write(
        &from,
        "",
        &encode_v1(&Vec::from_iter((0..40).map(|number| series(begin, number, 0..3000)))),
    )?;
    eventually(|| {
        from.api().get("/internal/force_flush")?;
        let counted = from
            .api()
            .instant(r#"sum(count_over_time({id=~".+"}[30d]))"#, now_ms())?;
        ensure!(counted.series.first().context("no series")?.samples[0].1 == 120_000.0);
        Ok(())
    })?;
    arrives_despite_kills(home.path(), &from, 120_000)
}
