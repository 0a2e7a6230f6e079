//! Alert scenarios for bucket faults that affect store gateways and compactors.

use super::{
    faults::{Bucket, Delay, Disk, erase, history, run, signal},
    rig::{Rig, eventually, grpc_flag},
};
use crate::history::History;
use anyhow::{Result, ensure};
use loadtest::harness::process::{Launch, Server};
use std::{fs, path::Path, process::Command, time::Duration};

pub(super) const NO_CACHES: [&str; 3] = [
    "--store.cache-memory-bytes=0",
    "--store.cache-disk-bytes=0",
    "--query-range.cache-bytes=0",
];

fn store(rig: &Rig, bucket: &Bucket, flag: &str) -> Result<Server> {
    rig.node("store", &[&bucket.flag, NO_CACHES[0], NO_CACHES[1], flag])
}

/// Keeps sending instant and range queries for one hour of [`history`], which begins `shift` seconds after its start.
pub(super) fn keep_querying(rig: &Rig, querier: &Server, shift: i64) {
    let start = history(2).start / 1000 + shift;
    let (query, end) = ("query=temperature&partial_response=false", start + 3600);
    rig.keep_getting(querier, &format!("/api/v1/query?{query}&time={end}"));
    let range = format!("/api/v1/query_range?{query}&start={start}&end={end}&step=60");
    rig.keep_getting(querier, &range);
}

pub(super) fn bucket_outage(rig: &Rig) -> Result<()> {
    let bucket = Bucket::with_blocks(rig, 2)?;
    let store = store(rig, &bucket, "--store.sync-interval=1s")?;
    let lower = rig.node(
        "query",
        &[&grpc_flag("endpoint", &store), "--query.partial-response=false"],
    )?;
    let upper = rig.node("query", &[&grpc_flag("endpoint", &lower), NO_CACHES[2]])?;
    keep_querying(rig, &upper, 0);
    rig.fires(
        "NarthexBucketSyncFailing NarthexBucketFailing NarthexStoreApiFailing NarthexQueriesFailing
        ThanosStoreBucketHighOperationFailures ThanosStoreGrpcErrorRate ThanosQueryGrpcServerErrorRate
        ThanosQueryHttpRequestQueryErrorRateHigh ThanosQueryHttpRequestQueryRangeErrorRateHigh",
        || bucket.fail(),
    )
}

pub(super) fn read_only_bucket(rig: &Rig) -> Result<()> {
    let bucket = Bucket::new(rig)?;
    let _disk = Disk::mount(&bucket.dir)?;
    history(2).write(&bucket.dir)?;
    run(Command::new("mount").args(["-o", "remount,bind,ro"]).arg(&bucket.dir))?;
    let start = || store(rig, &bucket, "--store.sync-interval=1s");
    rig.fires("NarthexBucketPermissionMissing", start).map(drop)
}

pub(super) fn slow_bucket(rig: &Rig) -> Result<()> {
    let bucket = Bucket::with_blocks(rig, 2)?;
    let store = store(rig, &bucket, "--store.concurrency=1")?;
    let endpoint = grpc_flag("endpoint", &store);
    let flags = [&endpoint, NO_CACHES[2], "--query.concurrency=4", "--query.timeout=10m"];
    let querier = rig.node("query", &flags)?;
    let _delay = rig.fires(
        "NarthexBucketSlow NarthexStoreApiSlow NarthexQueriesSlow ThanosStoreSeriesGateLatencyHigh
        ThanosStoreObjstoreOperationLatencyHigh ThanosQueryOverload",
        || {
            let delay = Delay::start(&store, "openat", 3, &[bucket.blocks()?[0].join("chunks/000001")])?;
            (0..4).for_each(|number| keep_querying(rig, &querier, number * 600));
            Ok(delay)
        },
    )?;
    // Pause the querier with queries in flight, for longer than the latency thresholds.
    rig.fires("ThanosQueryInstantLatencyHigh ThanosQueryRangeLatencyHigh", || {
        signal(&querier, "STOP")?;
        std::thread::sleep(Duration::from_secs(91));
        signal(&querier, "CONT")
    })
}

pub(super) fn unusable_indexes(rig: &Rig) -> Result<()> {
    let bucket = Bucket::new(rig)?;
    let flags = [&bucket.flag, "--store.header-disk-bytes=1", "--store.sync-interval=1s"];
    let store = rig.node("store", &flags)?;
    let querier = rig.node("query", &[&grpc_flag("endpoint", &store), NO_CACHES[2]])?;
    rig.keep_getting(&querier, "/api/v1/series?match[]=temperature&start=0");
    let source = Bucket::with_blocks(rig, 4)?;
    let blocks = source.blocks()?;
    let upload = |block: &Path| Ok(fs::rename(block, bucket.dir.join(block.file_name().unwrap()))?);
    rig.fires("NarthexHeaderCacheOverflowing", || upload(&blocks[0]))?;
    rig.fires("NarthexBlocksUnreadable", || {
        erase(&blocks[1].join("index"))?;
        upload(&blocks[1])
    })
}

pub(super) fn compactor(rig: &Rig, bucket: &Bucket) -> Result<Launch> {
    let flags = [&bucket.flag, "--wait", "--wait-interval=1s", "--consistency-delay=0s"];
    rig.launch("compact", &flags)
}

pub(super) fn damaged_blocks(rig: &Rig) -> Result<()> {
    let bucket = Bucket::with_blocks(rig, 10)?;
    let inputs = bucket.blocks()?;
    let _compactor = rig.watch(compactor(rig, &bucket)?.start()?)?;
    eventually(|| {
        ensure!(inputs[3].join("deletion-mark.json").exists(), "nothing is compacted");
        Ok(())
    })?;
    rig.fires("NarthexCompactedBlockLost", || {
        let mut outputs = bucket.blocks()?.into_iter().filter(|block| !inputs.contains(block));
        outputs.try_for_each(|block| Ok(fs::remove_dir_all(block)?))
    })?;
    let alerts =
        "NarthexBlocksQuarantined NarthexCompactionBlocked ThanosCompactHalted ThanosCompactHighCompactionFailures";
    rig.fires(alerts, || {
        let (source, start) = (Bucket::new(rig)?, history(16).end());
        History { start, ..history(10) }.write(&source.dir)?;
        let blocks = source.blocks()?;
        erase(&blocks[0].join("chunks/000001"))?;
        let mut blocks = blocks.iter();
        blocks.try_for_each(|block| Ok(fs::rename(block, bucket.dir.join(block.file_name().unwrap()))?))
    })
}

/// Starts a compactor with its clock set back 25 hours, calls `then` after its first pass, and then resets the clock to
/// the present.
fn since_yesterday(rig: &Rig, bucket: &Bucket, then: impl FnOnce() -> Result<()>) -> Result<Server> {
    let library = format!(
        "/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1",
        std::env::consts::ARCH
    );
    ensure!(Path::new(&library).exists(), "install Debian's libfaketime");
    let mut launch = compactor(rig, bucket)?;
    let clock = format!("clock-{}", launch.url.authority);
    let variables = [
        ("LD_PRELOAD", &*library),
        ("FAKETIME_TIMESTAMP_FILE", &rig.file(&clock, "-25h\n")?),
        ("FAKETIME_CACHE_DURATION", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ("NO_FAKE_STAT", "1"),
    ];
    launch.environment = variables.map(|(name, value)| (name.into(), value.into())).into();
    let server = launch.start()?;
    eventually(|| {
        let metrics = server.api().get("/metrics")?.text();
        ensure!(!metrics.contains("last_success_timestamp_seconds 0"), "no pass yet");
        Ok(())
    })?;
    then()?;
    rig.file(&clock, "+0\n")?;
    Ok(server)
}

pub(super) fn compactor_without_bucket(rig: &Rig) -> Result<()> {
    let (working, failing) = (Bucket::with_blocks(rig, 2)?, Bucket::with_blocks(rig, 2)?);
    let _healthy = rig.watch(since_yesterday(rig, &working, || Ok(()))?)?;
    let _second = rig.fires("ThanosCompactMultipleRunning", || {
        rig.watch(compactor(rig, &working)?.start()?)
    })?;
    rig.fires(
        "NarthexCompactionFailing NarthexCompactorStalled ThanosCompactHasNotRun
        ThanosCompactBucketHighOperationFailures",
        || rig.watch_as("compact-other", since_yesterday(rig, &failing, || failing.fail())?),
    )
    .map(drop)
}

pub(super) fn scrubbed_blocks(rig: &Rig) -> Result<()> {
    let bucket = Bucket::with_blocks(rig, 10)?;
    let inputs = bucket.blocks()?;
    let launch = compactor(rig, &bucket)?.with("--compact.scrub-interval=10s");
    let _compactor = rig.watch(launch.start()?)?;
    eventually(|| {
        ensure!(inputs[3].join("deletion-mark.json").exists(), "nothing is compacted");
        Ok(())
    })?;
    let flip_bit = |block: &Path| {
        let file = block.join("chunks/000001");
        let mut bytes = fs::read(&file)?;
        bytes[20] ^= 1;
        anyhow::Ok(fs::write(file, bytes)?)
    };
    rig.fires("NarthexBlockHealed", || {
        let mut outputs = bucket.blocks()?.into_iter().filter(|block| !inputs.contains(block));
        outputs.try_for_each(|block| flip_bit(&block))
    })?;
    // A block that is already damaged when it reaches the bucket has no intact copy to repair it from.
    rig.fires("NarthexStoredSamplesLost", || {
        let (source, start) = (Bucket::new(rig)?, history(16).end());
        History { start, ..history(2) }.write(&source.dir)?;
        let block = &source.blocks()?[0];
        flip_bit(block)?;
        fs::rename(block, bucket.dir.join(block.file_name().unwrap()))?;
        let mut repair = Command::new(&launch.binary);
        repair
            .args(["tools", "bucket", "verify", "--repair", &bucket.flag])
            .current_dir(&launch.data);
        Ok(repair.output().map(drop)?)
    })
}

pub(super) fn failing_replication(rig: &Rig) -> Result<()> {
    let (from, to) = (Bucket::with_blocks(rig, 2)?, Bucket::new(rig)?);
    let mut launch = rig.launch("bucket-replicate", &[])?;
    launch.arguments = ["tools", "bucket", "replicate", &from.flag].map(str::to_owned).into();
    let launch = launch.with(&to.flag.replace("--objstore", "--objstore-to"));
    let address = format!("--http-address={}", launch.url.authority);
    let _tool = rig.watch(launch.with(&address).start()?)?;
    rig.fires("ThanosBucketReplicateErrorRate", || to.fail())
}
