//! Upgrades from the previous release, and the refusal to open data of a newer one.

use crate::cluster::{
    holes::total,
    ring::{Cluster, Load, TIMEOUT, tools_ring, under_load},
};
use anyhow::{Context, Result, ensure};
use loadtest::{
    harness::{
        api::Api,
        clock::{ShiftedClock, now_ms},
        http::{Client, Url},
        probe::Probe,
        process::{Launch, narthex_binary},
        wait::eventually,
    },
    workload::wire::AnySeries,
};
use std::{
    sync::{Mutex, mpsc},
    thread,
    time::Duration,
};

const SAMPLES: u64 = 10_000;

/// More members than copies, so that no member can answer a query alone.
const MEMBERS: usize = 6;
const CANARY_SERIES: usize = 120;

/// Writes a scrape through one member and reads all scrapes through the next, until `stop` is closed. Returns how many
/// results had no warning, and how many had one. `members` stays locked during the requests.
fn write_and_query(members: &Mutex<Vec<Url>>, stop: &mpsc::Receiver<()>) -> Result<[usize; 2]> {
    let (start, mut scrapes, mut results) = (now_ms(), 0, [0; 2]);
    while stop.recv_timeout(Duration::from_millis(100)) == Err(mpsc::RecvTimeoutError::Timeout) {
        scrapes += 1;
        let (members, at) = (members.lock().unwrap(), start + scrapes as i64);
        let series = |number: usize| {
            let (pod, le) = ((number / 4).to_string(), (number % 4).to_string());
            AnySeries::new(&[("__name__", "canary"), ("le", &le), ("pod", &pod)], &[(at, 1.0)])
        };
        let [writer, reader] = [scrapes, scrapes + 1].map(|turn| &members[turn % members.len()]);
        let response =
            Probe::new(&writer.join("/api/v1/write")).push(&Vec::from_iter((0..CANARY_SERIES).map(series)))?;
        ensure!(response.status == 204, "{}", response.text());
        for query in [
            "canary[1h]",
            "sum by (le) (sum_over_time(canary[1h]))",
            "sum(sum_over_time(canary[1h]) * on (pod) group_left canary{le='0'})",
            "sum(count_over_time(canary[1h])) or vector(0)",
        ] {
            let result = Api::new(reader, &[], TIMEOUT).instant(query, at)?;
            let samples = result.series.iter().flat_map(|series| &series.samples);
            let (total, warns) = (samples.map(|sample| sample.1).sum::<f64>(), !result.warnings.is_empty());
            ensure!(
                warns || total == (scrapes * CANARY_SERIES) as f64,
                "{query} on {} sums to {total} after {scrapes} scrapes",
                reader.authority
            );
            results[usize::from(warns)] += 1;
        }
    }
    Ok(results)
}

fn upgrade_each(cluster: &mut Cluster, queried: &Mutex<Vec<Url>>) -> Result<()> {
    let mut phases = Vec::new();
    for number in 0..MEMBERS {
        phases.push(under_load(cluster, &Load::default(), |cluster, progress| {
            progress.wait(SAMPLES)?;
            let (node, url) = (&mut cluster.nodes[number], queried.lock().unwrap().remove(0));
            cluster.balancer.set(node.http(), false);
            node.server.take().context("the node runs")?.terminate(TIMEOUT)?;
            node.launch.binary = narthex_binary()?;
            progress.wait(SAMPLES)?;
            cluster.restart(number)?;
            queried.lock().unwrap().push(url);
            progress.wait(SAMPLES)
        })?);
        cluster.check(&format!("{} of {MEMBERS} upgraded", number + 1), &phases[number], 2)?;
        // Old and new nodes each read the whole ring.
        for written in &phases {
            let findings = cluster.verify_whole(&written.ledger)?;
            assert!(findings.is_clean(), "{findings}\n{}", cluster.logs());
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs the released binary: make upgrade"]
fn rolling_upgrade_under_load_loses_no_write_and_gives_no_wrong_result() -> Result<()> {
    let released = std::env::var_os("NARTHEX_RELEASED_BIN").context("run `make upgrade`")?;
    let mut cluster = Cluster::start(0, 3)?;
    (0..MEMBERS).try_for_each(|_| cluster.join_with((&released).into(), 3))?;
    cluster.wait_active(MEMBERS)?;
    let queried = &Mutex::new(Vec::from_iter(cluster.nodes.iter().map(|node| node.launch.url.clone())));
    let [complete, warned] = thread::scope(|scope| {
        let (running, stop) = mpsc::channel();
        let client = scope.spawn(move || write_and_query(queried, &stop));
        upgrade_each(&mut cluster, queried)?;
        drop(running);
        client.join().expect("the client does not panic")
    })?;
    println!("{complete} complete results, {warned} with a warning");
    assert!(complete > 10 * warned);
    Ok(())
}

/// Scrapes of a tenant at three quarters of its limit, on a clock that advances by minutes between them.
struct Scrapes {
    clock: ShiftedClock,
    start: i64,
    count: usize,
    /// How many results had a warning.
    warned: usize,
}

impl Scrapes {
    const SERIES: usize = 9000;
    const INTERVAL_MS: i64 = 4 * 60_000;

    /// Writes the next scrape through all running members at once, and checks the sum of all so far.
    fn next(&mut self, cluster: &Cluster) -> Result<()> {
        self.count += 1;
        let at = self.start + self.count as i64 * Self::INTERVAL_MS;
        self.clock.set(at)?;
        thread::sleep(Duration::from_millis(1100));
        let running = cluster.nodes.iter().filter(|node| node.server.is_some());
        let members = Vec::from_iter(running.map(|node| &node.launch.url));
        let series = |number: usize| {
            let (pod, le) = ((number / 4).to_string(), (number % 4).to_string());
            AnySeries::new(&[("__name__", "m"), ("le", &le), ("pod", &pod)], &[(at, 1.0)])
        };
        let all = Vec::from_iter((0..Self::SERIES).map(series));
        thread::scope(|scope| {
            for (request, member) in all.chunks(1000).zip(members.iter().cycle().skip(self.count)) {
                scope.spawn(move || {
                    let response = Probe::new(&member.join("/api/v1/write")).push(request).unwrap();
                    assert_eq!(response.status, 204, "{}", response.text());
                });
            }
        });
        let mut reader = Api::new(members[self.count % members.len()], &[], TIMEOUT);
        let result = reader.instant("sum(count_over_time(m[1d]))", at)?;
        let sum = result.series.first().map(|series| series.samples[0].1);
        self.warned += usize::from(!result.warnings.is_empty());
        ensure!(
            !result.warnings.is_empty() || sum == Some((self.count * Self::SERIES) as f64),
            "the sum is {sum:?} after {} scrapes",
            self.count
        );
        Ok(())
    }
}

#[test]
#[ignore = "needs the released binary: make upgrade"]
fn ring_with_replica_groups_near_its_limit_refuses_no_write_during_an_upgrade() -> Result<()> {
    let released = std::env::var_os("NARTHEX_RELEASED_BIN").context("run `make upgrade`")?;
    let (mut cluster, members) = (Cluster::start(0, 3)?, 9);
    let mut scrapes = Scrapes {
        clock: ShiftedClock::new(cluster.dir.path().join("clock")),
        start: now_ms(),
        count: 0,
        warned: 0,
    };
    scrapes.clock.set(scrapes.start)?;
    cluster.environment = scrapes.clock.environment()?;
    let zones: [&[&str]; 3] = [&["--cluster.zone=a"], &["--cluster.zone=b"], &["--cluster.zone=c"]];
    for zone in zones.into_iter().cycle().take(members) {
        cluster.flags = zone;
        cluster.join_with((&released).into(), 3)?;
    }
    cluster.wait_active(members)?;
    let limits = serde_json::json!({"limits": {"active_series_max": Scrapes::SERIES * 4 / 3}}).to_string();
    eventually(|| {
        let mut client = Client::new(&cluster.nodes[0].launch.url, &[], TIMEOUT);
        let json = "Content-Type: application/json\r\n";
        let response = client.post("/api/v1/cluster/ring/limits", json, limits.as_bytes())?;
        ensure!(response.status == 200, "{}", response.text());
        Ok(())
    })?;
    for number in 0..members {
        scrapes.next(&cluster)?;
        let node = &mut cluster.nodes[number];
        node.server.take().context("the node runs")?.terminate(TIMEOUT)?;
        node.launch.binary = narthex_binary()?;
        scrapes.next(&cluster)?;
        cluster.restart(number)?;
    }
    (0..10).try_for_each(|_| scrapes.next(&cluster))?;
    assert!(total(&cluster.nodes, "narthex_receiver_replication_relays_total")? > 0.0);
    println!("{} scrapes, {} results with a warning", scrapes.count, scrapes.warned);
    assert!(scrapes.count > 10 * scrapes.warned);
    Ok(())
}

#[test]
fn a_directory_of_a_newer_format_is_refused_and_left_intact() -> Result<()> {
    let (dir, now) = (tempfile::tempdir()?, now_ms());
    let launch = Launch::narthex(dir.path())?;
    let server = launch.start()?;
    assert_eq!(server.probe().push_one("kept", now, 1.0)?.status, 204);
    server.kill()?;
    let file = launch.data.join("format-version");
    assert_eq!(std::fs::read_to_string(&file)?, "3\n");
    for (content, expected) in [("4\n", "has format version 4"), ("\0\0", "is damaged")] {
        std::fs::write(&file, content)?;
        let mut refused = launch.spawn()?;
        assert!(!refused.wait_end(TIMEOUT)?.success());
        assert!(refused.log().contains(expected), "{}", refused.log());
        let (recovered, output) = tools_ring(&["recover", &format!("--data.dir={}", launch.data.display())])?;
        assert!(!recovered && output.contains(expected), "{output}");
    }
    std::fs::remove_file(&file)?;
    assert_eq!(launch.start()?.api().instant("kept", now)?.series.len(), 1);
    Ok(())
}
