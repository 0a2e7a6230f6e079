//! Tests that a process does not start beside a ring member of 0.4.
#![expect(clippy::disallowed_methods, reason = "a test that starts processes and mock servers")]

use anyhow::{Result, ensure};
use hyper::server::conn::http2;
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    service::TowerToHyperService,
};
use loadtest::harness::{process::Launch, wait::eventually};
use proto::grpc::{inspect, release::TooOld};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{net::TcpListener, runtime::Runtime};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Reports the health of `version` at `address`, until the runtime is dropped.
fn mock(address: &str, version: &str) -> Result<Runtime> {
    let reports = format!(r#"[{{"node":"{address}","outcome":{{"Reply":{{"version":"{version}"}}}},"process":1}}]"#);
    let routes = inspect::routes(Arc::new(move |_| {
        Box::pin(std::future::ready(Ok(reports.clone().into())))
    }));
    let runtime = Runtime::new()?;
    let listener = runtime.block_on(TcpListener::bind(address))?;
    runtime.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = TowerToHyperService::new(routes.clone());
            tokio::spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service));
        }
    });
    Ok(runtime)
}

/// The files and directories below `dir`, with the content of the files.
fn contents(dir: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut all = BTreeMap::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            all.extend(contents(&path)?);
            all.insert(path, Vec::new());
        } else {
            all.insert(path.clone(), std::fs::read(path)?);
        }
    }
    Ok(all)
}

fn receiver(dir: &Path) -> Result<Launch> {
    let mut launch = Launch::narthex(dir)?;
    launch.arguments.insert(0, "receive".to_owned());
    Ok(launch)
}

#[test]
fn a_running_member_of_an_old_release_stops_the_start_and_the_directory_stays_unchanged() -> Result<()> {
    let (dirs, file) = (
        [tempfile::tempdir()?, tempfile::tempdir()?],
        tempfile::NamedTempFile::new()?,
    );
    let first = receiver(dirs[0].path())?;
    let second = receiver(dirs[1].path())?.with(&format!("--cluster.join={}", first.grpc_address()));
    let (founder, joiner, address) = (first.start()?, second.start()?, second.grpc_address());
    eventually(|| {
        let ring = founder.api().get("/api/v1/cluster/ring")?.text();
        ensure!(ring.contains(address), "{ring}");
        Ok(())
    })?;
    founder.terminate(TIMEOUT)?;
    joiner.terminate(TIMEOUT)?;

    let (old, before) = (mock(address, "0.4.0-dev")?, contents(&first.data)?);
    std::fs::write(&file, format!(r#"[{{"endpoints": ["{address}"]}}]"#))?;
    let new_dirs = [tempfile::tempdir()?, tempfile::tempdir()?];
    let joining = receiver(new_dirs[0].path())?.with(&format!("--cluster.join={address}"));
    let listed = receiver(new_dirs[1].path())?.with(&format!("--ring.file={}", file.path().display()));
    for launch in [&first, &joining, &listed] {
        let mut refused = launch.spawn()?;
        assert!(!refused.wait_end(TIMEOUT)?.success());
        let log = refused.log();
        assert!(log.contains(address) && log.contains(&TooOld.to_string()), "{log}");
    }
    assert!(contents(&first.data)? == before);
    for launch in [&joining, &listed] {
        assert!(!launch.data.exists() || contents(&launch.data)?.is_empty());
    }
    drop(old);

    // Neither a member of 0.5 nor one that hangs keeps the process from listening.
    let starts = || {
        let server = first.spawn()?;
        eventually(|| server.api().get("/-/healthy").map(drop))?;
        server.kill()
    };
    let previous = mock(address, "0.5.0-dev")?;
    starts()?;
    drop(previous);
    let _hanging = std::net::TcpListener::bind(address)?;
    starts()
}
