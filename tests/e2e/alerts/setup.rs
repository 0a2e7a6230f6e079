//! Mistakes in a set-up.

use super::{
    faults::Bucket,
    rig::{Rig, eventually, grpc_flag},
};
use crate::operations;
use anyhow::{Result, ensure};
use axum::{Router, extract::Request};
use loadtest::harness::{
    http::Client,
    process::{Launch, free_address, free_port},
};
use std::time::Duration;

pub(super) fn mistakes(rig: &Rig) -> Result<()> {
    let bucket = Bucket::new(rig)?;
    let _receiver = rig.node("receive", &[&bucket.flag, "--retention=90d"])?;
    let _compactor = rig.fires("NarthexSettingsDiffer", || {
        rig.node("compact", &[&bucket.flag, "--wait", "--retention=9d"])
    })?;
    let _store = rig.fires("NarthexMimirBlocksNotServed", || {
        crate::peers::mimir::write_shard(&bucket.dir.join("team"), 1)?;
        rig.node("store", &[&bucket.flag])
    })?;
    rig.fires("NarthexGrpcUnprotected", || {
        let web = rig.file(
            "web.yml",
            "bearer_tokens: [{name: monitor, token: secret, roles: [read]}]",
        )?;
        let flags = [
            format!("--web.config.file={web}"),
            format!("--grpc.address=:{}", free_port()?),
        ];
        let mut launch = rig.launch("receive", &[&flags[0], &flags[1], "--grpc.allow-unauthenticated"])?;
        let proxy = add_token(&mut launch)?;
        Ok((rig.watch(launch.start()?)?, proxy))
    })
    .map(drop)
}

/// Puts a proxy that authenticates in front of `launch`, for as long as the returned runtime lives.
fn add_token(launch: &mut Launch) -> Result<tokio::runtime::Runtime> {
    let (runtime, inner, address) = (tokio::runtime::Runtime::new()?, launch.url.clone(), free_address());
    let forward = move |request: Request| {
        let token = [("Authorization".to_owned(), "Bearer secret".to_owned())];
        let response = Client::new(&inner, &token, Duration::from_secs(30)).get(request.uri().path());
        std::future::ready(
            response
                .map(|response| response.text())
                .map_err(|_| http::StatusCode::BAD_GATEWAY),
        )
    };
    let listener = runtime.block_on(tokio::net::TcpListener::bind(address))?;
    runtime.spawn(axum::serve(listener, Router::new().fallback(forward)).into_future());
    launch.url.authority = address.to_string();
    Ok(runtime)
}

pub(super) fn neglect(rig: &Rig) -> Result<()> {
    let bucket = Bucket::new(rig)?;
    let node = rig.fires("NarthexCertificateExpiring", || {
        let tls = operations::grpc_tls(&rig.home()?, 3)?;
        rig.node("receive", &[&tls, &bucket.flag, "--query.replica-label=replica"])
    })?;
    rig.fires("NarthexTlsHandshakesFailing", || {
        operations::fail_handshakes(node.launch().grpc_address())
    })?;
    rig.fires("NarthexBackupOverdue NarthexReplicaLabelConflict", || {
        let backup = [
            "tools",
            "backup",
            &bucket.flag,
            "--objstore-backup.config={",
            "--bucket-only",
            "--max-age=1s",
        ];
        ensure!(crate::peers::narthex(&backup).is_err());
        operations::write_own_replica_label(&node)
    })?;
    rig.fires("NarthexRulesNotLoaded", || {
        let group = "{name: g, rules: [{alert: Good, expr: up}, {alert: Typo, expr: 'sum('}]}";
        rig.node("receive", &[&super::rules::rule_file(rig, group)?])
    })
    .map(drop)
}

pub(super) fn wrong_clock(rig: &Rig) -> Result<()> {
    let bucket = Bucket::new(rig)?;
    let first = rig.node("receive", &[&bucket.flag])?;
    rig.fires("NarthexClockWrong", || {
        let mut launch = rig.launch("receive", &[&bucket.flag, &grpc_flag("cluster.join", &first)])?;
        let library = format!(
            "/usr/lib/{}-linux-gnu/faketime/libfaketime.so.1",
            std::env::consts::ARCH
        );
        let variables = [
            ("LD_PRELOAD", &*library),
            ("FAKETIME", "+60"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ];
        launch
            .environment
            .extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
        rig.watch(launch.start()?)
    })
    .map(drop)
}

pub(super) fn no_compactor(rig: &Rig) -> Result<()> {
    let bucket = Bucket::new(rig)?;
    std::fs::write(
        bucket.dir.join("notes.txt"),
        "The bucket is not empty, so nobody founds it.",
    )?;
    let receiver = rig.fires("NarthexRetentionNotApplied", || {
        rig.watch(
            Launch::narthex(&rig.home()?)?
                .with(&bucket.flag)
                .with("--retention=90d")
                .start()?,
        )
    })?;
    let await_problem = |is_listed: bool| {
        eventually(|| {
            ensure!(rig.problems().contains("NarthexNoCompactor") == is_listed);
            Ok(())
        })
    };
    await_problem(true)?;
    ensure!(receiver.log().contains("no compactor works on the bucket"));
    let _compactor = rig.node("compact", &[&bucket.flag, "--wait", "--retention=90d"])?;
    await_problem(false)
}

pub(super) fn single_copy(rig: &Rig) -> Result<()> {
    let bucket = Bucket::new(rig)?;
    let first = rig.node("receive", &[&bucket.flag])?;
    let join = || rig.node("receive", &[&bucket.flag, &grpc_flag("cluster.join", &first)]);
    let _second = join()?;
    rig.fires("NarthexRingKeepsOneCopy", join).map(drop)
}
