//! Faults of a single receiver.

use super::{
    faults::{Bucket, Delay, Disk, erase},
    rig::{Rig, post, write},
};
use anyhow::{Result, ensure};

pub(super) fn full_disk(rig: &Rig) -> Result<()> {
    let launch = rig.launch("receive", &["--web.enable-admin-api", &Bucket::new(rig)?.flag])?;
    let disk = Disk::mount(&launch.data)?;
    let node = rig.watch(launch.start()?)?;
    rig.keep_writing(&node);
    let alerts = "NarthexDiskFilling NarthexWalUnwritable NarthexWritesFailing ThanosReceiveHttpRequestErrorRateHigh";
    rig.fires(alerts, || {
        let url = launch.write_url();
        rig.repeat(move || write(&url, "large", 0..2000));
        disk.fill()
    })?;
    rig.fires("NarthexBlockCutFailing", || {
        Ok(post(&launch.url, "/api/v1/admin/cut", "").map(drop)?)
    })
}

pub(super) fn slow_disk(rig: &Rig) -> Result<()> {
    let node = rig.node("receive", &[])?;
    let url = node.launch().url.clone();
    rig.repeat(move || post(&url, "/api/v1/import/prometheus", "m 1\n"));
    let alerts = "NarthexDiskHanging NarthexWritesSlow ThanosReceiveHttpRequestLatencyHigh";
    rig.fires(alerts, || Delay::start(&node, "fsync,fdatasync", 15, &[]))
        .map(drop)
}

pub(super) fn exploding_label(rig: &Rig) -> Result<()> {
    let limits = rig.file("limits.yml", "default: {active_series_max: 1000}")?;
    let node = rig.node("receive", &[&format!("--limits.file={limits}")])?;
    rig.keep_writing(&node);
    let alerts = "NarthexSamplesRejected NarthexSeriesExplosion ThanosReceiveTenantLimitedByHeadSeries";
    rig.fires(alerts, || {
        let (url, mut first) = (node.launch().write_url(), 0);
        rig.repeat(move || {
            first += 300;
            write(&url, "requests", first..first + 300)
        });
        Ok(())
    })
}

pub(super) fn too_many_exemplars(rig: &Rig) -> Result<()> {
    let node = rig.node("receive", &["--write.exemplars-max=1"])?;
    rig.fires("NarthexExemplarsDropped", || {
        let url = node.launch().url.clone();
        rig.repeat(move || {
            post(
                &url,
                "/api/v1/import/prometheus",
                "a 1 # {id=\"a\"} 1\nb 1 # {id=\"b\"} 1\n",
            )
        });
        Ok(())
    })
}

pub(super) fn wrong_url(rig: &Rig) -> Result<()> {
    let node = rig.node("receive", &[])?;
    rig.keep_writing(&node);
    // A single lost request must be enough.
    rig.fires("NarthexWritesRefused", || {
        let response = post(&node.launch().url, "/mistyped/api/v1/import/prometheus", "m 1\n")?;
        ensure!(response.status == 404, "{}", response.text());
        Ok(())
    })
}

pub(super) fn too_little_memory(rig: &Rig) -> Result<()> {
    let limits = rig.file("limits.yml", "process: {active_series_max: 0}")?;
    let node = rig.node(
        "receive",
        &[&format!("--limits.file={limits}"), "--memory.limit=128MiB"],
    )?;
    rig.fires("NarthexMemoryPressure NarthexMemoryExhausted", || {
        let (url, mut first) = (node.launch().write_url(), 0);
        rig.repeat(move || {
            first += 5000;
            write(&url, "requests", first..first + 5000)
        });
        Ok(())
    })
}

pub(super) fn invalid_files(rig: &Rig) -> Result<()> {
    let launch = rig.launch("receive", &[])?;
    let limits = rig.file("limits.yml", "default: {active_series_max: 1000}")?;
    let ring = format!(r#"[{{"endpoints": ["{}"]}}]"#, launch.grpc_address());
    let launch = launch.with(&format!("--ring.file={}", rig.file("ring.json", &ring)?));
    let _node = rig.watch(launch.with(&format!("--limits.file={limits}")).start()?)?;
    rig.fires("NarthexReloadFailed ThanosReceiveLimitsConfigReloadFailure", || {
        rig.file("limits.yml", "default: [")
    })?;
    let alerts = "ThanosReceiveConfigReloadFailure ThanosReceiveHighHashringFileRefreshFailures";
    rig.fires(alerts, || rig.file("ring.json", "[{")).map(drop)
}

pub(super) fn failing_uploads(rig: &Rig) -> Result<()> {
    let bucket = Bucket::new(rig)?;
    let node = rig.node("receive", &["--web.enable-admin-api", &bucket.flag])?;
    rig.fires("NarthexBlocksNotUploaded ThanosReceiveNoUpload", || {
        bucket.fail()?;
        ensure!(write(&node.launch().write_url(), "m", 0..10)?.status == 204);
        Ok(post(&node.launch().url, "/api/v1/admin/cut", "").map(drop)?)
    })
}

pub(super) fn damaged_wal(rig: &Rig) -> Result<()> {
    let launch = rig.launch("receive", &[])?;
    let receiver = rig.watch(launch.start()?)?;
    write(&launch.write_url(), "m", 0..10)?;
    rig.fires("NarthexLocalSamplesLost", || {
        receiver.kill()?;
        erase(&launch.data.join("wal/00000001.wal"))?;
        launch.start()
    })
    .map(drop)
}

pub(super) fn damaged_local_block(rig: &Rig) -> Result<()> {
    let launch = rig.launch("receive", &["--web.enable-admin-api"])?;
    let receiver = rig.watch(launch.start()?)?;
    write(&launch.write_url(), "m", 0..10)?;
    post(&launch.url, "/api/v1/admin/cut", "")?;
    rig.fires("NarthexLocalBlocksQuarantined", || {
        receiver.kill()?;
        let blocks = Bucket {
            dir: launch.data.join("blocks"),
            flag: String::new(),
        };
        erase(&blocks.blocks()?[0].join("index"))?;
        launch.start()
    })
    .map(drop)
}

pub(super) fn lost_pushgateway_series(rig: &Rig) -> Result<()> {
    let limits = rig.file("limits.yml", "default: {active_series_max: 3}")?;
    let launch = rig.launch(
        "receive",
        &[&format!("--limits.file={limits}"), "--pushgateway.interval=1s"],
    )?;
    let receiver = rig.watch(launch.start()?)?;
    rig.fires("NarthexPushgatewayWritesFailing", || {
        ensure!(post(&launch.url, "/metrics/job/batch", "a 1\nb 1\n")?.status == 400);
        Ok(())
    })?;
    rig.fires("NarthexPushgatewayFilesDamaged", || {
        receiver.kill()?;
        for file in std::fs::read_dir(launch.data.join("pushgateway"))? {
            erase(&file?.path())?;
        }
        launch.start()
    })
    .map(drop)
}
