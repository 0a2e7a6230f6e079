//! Six members in three zones lose the bucket and then a zone, between a real Prometheus and a real Alertmanager.

use crate::{
    cluster::{balancer::Balancer, ring::tools_ring},
    rules::{alertmanager, call, file, firing, home},
};
use anyhow::{Context as _, ensure};
use loadtest::harness::{
    process::{Launch, Server},
    s3,
    wait::until,
};
use std::{
    collections::BTreeSet,
    net::SocketAddr,
    path::Path,
    thread,
    time::{Duration, Instant},
};

const RULES: &str = "groups: [{name: targets, interval: 2s, rules: [{alert: Down, expr: up == 0, for: 2s}]}]";

const TARGETS: [&str; 3] = ["before", "without-bucket", "without-zone"];

/// The jobs for which the Alertmanager has a firing alert.
fn down(alertmanager: &Server) -> BTreeSet<String> {
    let job = |alert: &serde_json::Value| alert[0]["job"].as_str().map(str::to_owned);
    firing(alertmanager).iter().filter_map(job).collect()
}

fn address(launch: &Launch) -> anyhow::Result<SocketAddr> {
    Ok(launch.url.authority.parse()?)
}

fn start_ring(dir: &Path, flags: &[String]) -> anyhow::Result<Vec<Server>> {
    let mut members: Vec<Server> = Vec::new();
    for (number, zone) in "abcabc".chars().enumerate() {
        let mut launch = Launch::narthex(&home(dir, &format!("member{number}")))?;
        launch.arguments.insert(0, "receive".to_owned());
        launch.arguments.extend(flags.iter().cloned());
        let join = members
            .first()
            .map(|first| format!("--cluster.join={}", first.launch().grpc_address()));
        launch
            .arguments
            .extend(join.into_iter().chain([format!("--cluster.zone={zone}")]));
        members.push(launch.start()?);
    }
    let (is_whole, output) = tools_ring(&["wait", "--server", &format!("http://{}", address(members[0].launch())?)])?;
    ensure!(is_whole, "{output}");
    Ok(members)
}

/// Checks that alerts arrive during a bucket outage and then a zone outage. The bucket is down for `outage` before a
/// target fails, and each alert must keep firing for `hold`.
fn alerts_keep_firing(outage: Duration, hold: Duration, sync_interval: &str) -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let bucket = s3::seaweedfs(&home(dir, "s3"))?.context("SeaweedFS is not installed")?;
    let alertmanager = alertmanager(&home(dir, "alertmanager"))?.start()?;
    let flags = [
        "--cluster.replication-factor=3".to_owned(),
        "--web.enable-admin-api".to_owned(),
        format!("--store.sync-interval={sync_interval}"),
        format!("--objstore.config={}", bucket.document),
        format!("--rule-file={}", file(dir, "rules.yml", RULES)),
        format!("--alertmanagers.url={}", alertmanager.launch().url.authority),
    ];
    let mut members = start_ring(dir, &flags)?;
    let addresses: Vec<_> = members
        .iter()
        .map(|member| address(member.launch()))
        .collect::<Result<_, _>>()?;
    let balancer = Balancer::start(addresses.clone())?;
    let exporter = |job| {
        let launch = Launch::node_exporter(&home(dir, job))?;
        launch
            .with("--collector.disable-defaults")
            .with("--web.disable-exporter-metrics")
            .start()
    };
    let targets: Vec<_> = TARGETS.into_iter().map(exporter).collect::<Result<_, _>>()?;
    let scrape = |(job, target): (&&str, &Server)| {
        format!(
            "{{job_name: {job}, static_configs: [{{targets: ['{}']}}]}}",
            target.launch().url.authority
        )
    };
    let configuration = format!(
        "global: {{scrape_interval: 1s}}\nscrape_configs: [{}]\n\
         remote_write: [{{url: 'http://{}/api/v1/write', queue_config: {{batch_send_deadline: 1s}}}}]\n",
        Vec::from_iter(TARGETS.iter().zip(&targets).map(scrape)).join(", "),
        balancer.address
    );
    let _prometheus = Launch::prometheus(&home(dir, "prometheus"), &configuration)?.start()?;

    let (mut targets, mut expected) = (TARGETS.into_iter().zip(targets), BTreeSet::new());
    let mut fail_a_target = |before: Duration, after: Duration| -> anyhow::Result<()> {
        let stay = |expected: &BTreeSet<String>, time: Duration| {
            let end = Instant::now() + time;
            while Instant::now() < end {
                assert_eq!(down(&alertmanager), *expected, "an alert resolved or fired falsely");
                thread::sleep(Duration::from_millis(250));
            }
        };
        stay(&expected, before);
        let (job, target) = targets.next().context("no target is left")?;
        let (killed, earlier) = (Instant::now(), expected.clone());
        target.kill()?;
        expected.insert(job.to_owned());
        until(&format!("the alert on {job} arrives"), || {
            let found = down(&alertmanager);
            assert!(found.is_superset(&earlier), "an alert resolved falsely: {found:?}");
            found == expected
        })?;
        println!("the alert on {job} arrived after {:.1?}", killed.elapsed());
        stay(&expected, after);
        Ok(())
    };
    fail_a_target(Duration::ZERO, Duration::ZERO)?;
    // Cut blocks, so that the rule's lookback window reaches into the bucket.
    for member in &members {
        assert!(call(member, "POST", "/api/v1/admin/cut", "", "").status < 300);
    }
    drop(bucket);
    fail_a_target(outage, hold).with_context(|| members[0].log_tail())?;
    for number in [5, 2] {
        balancer.set(addresses[number], false);
        members.remove(number).kill()?;
    }
    fail_a_target(hold, hold).with_context(|| members[0].log_tail())
}

#[test]
#[ignore = "needs prometheus, prometheus-alertmanager, prometheus-node-exporter, weed"]
fn alerts_reach_alertmanager_during_a_bucket_outage_and_a_zone_outage() -> anyhow::Result<()> {
    alerts_keep_firing(Duration::from_secs(9), Duration::from_secs(2), "1s")
}

#[test]
#[ignore = "takes a quarter of an hour: make outages"]
fn alerts_arrive_after_ten_minutes_without_the_bucket() -> anyhow::Result<()> {
    alerts_keep_firing(Duration::from_secs(600), Duration::from_secs(100), "1m")
}
