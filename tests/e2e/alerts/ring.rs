//! Faults of a ring.

use super::{
    faults::{Bucket, Disk, run},
    rig::{Rig, eventually, grpc_flag, post, write},
};
use anyhow::{Result, ensure};
use loadtest::harness::process::{Launch, Server, narthex_binary};
use std::process::Command;

/// Starts the first member of a ring with replication factor `copies`.
pub(super) fn founder(rig: &Rig, bucket: &Bucket, copies: usize) -> Result<Server> {
    let factor = format!("--cluster.replication-factor={copies}");
    let flags = [
        &bucket.flag,
        &factor,
        "--web.enable-admin-api",
        "--store.sync-interval=1s",
    ];
    rig.node("receive", &flags)
}

pub(super) fn joiner(rig: &Rig, bucket: &Bucket, founder: &Server) -> Result<Launch> {
    let join = grpc_flag("cluster.join", founder);
    let flags = [
        &bucket.flag,
        &join,
        "--web.enable-admin-api",
        "--store.sync-interval=1s",
    ];
    rig.launch("receive", &flags)
}

pub(super) fn wait_for_three_voters(rig: &Rig) -> Result<()> {
    eventually(|| {
        ensure!(rig.values("narthex_cluster_voters == 3")?.len() == 3, "too few voters");
        Ok(())
    })
}

pub(super) fn lost_members(rig: &Rig) -> Result<()> {
    let bucket = Bucket::new(rig)?;
    let first = founder(rig, &bucket, 3)?;
    let second = rig.watch(joiner(rig, &bucket, &first)?.start()?)?;
    let third = rig.watch(joiner(rig, &bucket, &first)?.start()?)?;
    wait_for_three_voters(rig)?;
    rig.keep_writing(&first);
    let alerts = "NarthexPeerUnreachable NarthexUnderReplicated ThanosReceiveHighForwardRequestFailures";
    rig.fires(alerts, || third.kill())?;
    ensure!(post(&first.launch().url, "/metrics/job/batch", "pushed 1\n")?.status == 200);
    let alerts = "NarthexNoWriteQuorum NarthexRingHasNoLeader NarthexPushgatewayOutOfSync";
    rig.fires(alerts, || second.kill())
}

pub(super) fn member_with_full_disk(rig: &Rig) -> Result<()> {
    let bucket = Bucket::new(rig)?;
    let first = founder(rig, &bucket, 3)?;
    let _second = rig.watch(joiner(rig, &bucket, &first)?.start()?)?;
    let third = joiner(rig, &bucket, &first)?;
    let disk = Disk::mount(&third.data)?;
    let _third = rig.watch(third.start()?)?;
    wait_for_three_voters(rig)?;
    let Launch { url, .. } = first.launch();
    ensure!(write(&first.launch().write_url(), "m", 0..10)?.status == 204);
    rig.fires("ThanosReceiveHighForwardRequestFailures", || {
        let url = first.launch().write_url();
        disk.fill()
            .inspect(|()| rig.repeat(move || write(&url, "large", 0..500)))
    })?;
    rig.fires("NarthexConsensusStopped", || {
        // Make many ring changes, because the first few still fit into the last disk page of the consensus log.
        (101..140).try_for_each(|weight| {
            disk.fill()?;
            run(Command::new(narthex_binary()?)
                .args(["tools", "ring", "weight", first.launch().grpc_address()])
                .args([weight.to_string(), format!("--server=http://{}", url.authority)]))
        })
    })?;
    rig.fires("NarthexDeletionFailing", || {
        disk.fill()?;
        let response = post(url, "/api/v1/admin/tsdb/delete_series?match[]=m", "")?.text();
        ensure!(response.contains("did not delete its copies"), "{response}");
        Ok(())
    })
}

pub(super) fn wrong_processes(rig: &Rig) -> Result<()> {
    let bucket = Bucket::new(rig)?;
    let first = founder(rig, &bucket, 1)?;
    let (second, copy) = (joiner(rig, &bucket, &first)?, joiner(rig, &bucket, &first)?);
    second.start()?.kill()?;
    run(Command::new("cp").arg("-r").args([&second.data, &copy.data]))?;
    let second = rig.watch(second.start()?)?;
    rig.keep_writing(&first);
    drop(rig.fires("NarthexDuplicateMember", || rig.watch(copy.spawn()?))?);
    rig.fires("NarthexWrongNodeAtAddress", || {
        let mut stranger = Launch::narthex(&rig.home()?)?;
        stranger.arguments.retain(|flag| !flag.starts_with("--grpc.address"));
        let stranger = stranger.with(&grpc_flag("grpc.address", &second));
        second.kill()?;
        stranger.start()
    })
    .map(drop)
}

pub(super) fn wrong_buckets(rig: &Rig) -> Result<()> {
    let bucket = Bucket::new(rig)?;
    let first = founder(rig, &bucket, 1)?;
    rig.keep_writing(&first);
    let other_ring = rig.fires("NarthexForeignWriter", || {
        founder(rig, &bucket, 1).inspect(|other| rig.keep_writing(other))
    })?;
    drop(other_ring);
    rig.fires("NarthexBucketNotShared", || {
        joiner(rig, &Bucket::new(rig)?, &first)?.start()
    })
    .map(drop)
}
