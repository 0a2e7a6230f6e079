//! Tests that a member that is repeatedly killed keeps every change that it reported as committed.

#[path = "../src/testing.rs"]
mod testing;

use bytes::Bytes;
use cluster::{
    document::Command,
    group::{Group, GroupEnv, GroupError, GroupSettings},
    peers::{Destination, Peers},
};
use futures::future::BoxFuture;
use proto::peer::{Error, Method};
use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::Stdio,
    sync::Arc,
    time::Duration,
};
use testing::{TestClock, TestRng, TestSpawn, now};

/// The environment variable that passes the database directory to the child process.
const WRITER_DIR: &str = "NARTHEX_TEST_WRITER_DIR";

const ROUNDS: u64 = 3;

/// Number of commits to wait for in each round.
const CHANGES: u64 = 100;

struct NoPeers;

impl Peers for NoPeers {
    fn call(&self, to: Destination, _: Method, _: Bytes) -> BoxFuture<'static, Result<Bytes, Error>> {
        Box::pin(async move { Err(Error::Unreachable(to.address)) })
    }
}

async fn open(dir: &Path) -> Group {
    let env = GroupEnv {
        spawn: Arc::new(TestSpawn::Tokio),
        clock: TestClock::new(0),
        rng: Arc::new(TestRng::new(1)),
        peers: Arc::new(NoPeers),
    };
    let settings = GroupSettings {
        heartbeat: Duration::from_millis(50),
        election: Duration::from_millis(150),
        ..GroupSettings::new(dir.to_owned())
    };
    let deadline = now() + Duration::from_secs(60);
    loop {
        match Group::open(settings.clone(), env.clone(), &mut Default::default()).await {
            Ok(group) => return group,
            // The other process still holds the database lock.
            Err(GroupError::Disk(_)) if now() < deadline => tokio::time::sleep(Duration::from_millis(50)).await,
            Err(error) => panic!("{error}"),
        }
    }
}

#[tokio::test]
#[ignore = "is the process that the other test kills"]
async fn writer() {
    let Some(dir) = std::env::var_os(WRITER_DIR) else {
        return;
    };
    let group = open(Path::new(&dir)).await;
    if group.document().epoch == 0 {
        group.bootstrap("a:1", "", 100, None, 1).await.unwrap();
    }
    for number in 0..1_000_000 {
        let weight = 1 + (number + group.document().epoch as u32) % 999;
        let epoch = group
            .propose(Command::SetWeight { id: group.id(), weight })
            .await
            .unwrap();
        println!("agreed on {epoch} with {weight}");
    }
}

// The test blocks its thread while reading the child's output. Other threads must be free to finish the previous
// group's tasks, which releases the database lock.
#[tokio::test(flavor = "multi_thread")]
async fn committed_changes_survive_sigkill() {
    let dir = tempfile::tempdir().unwrap();
    let mut committed = (0, 0);
    for round in 1..=ROUNDS {
        let mut child = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "writer", "--ignored", "--nocapture"])
            .env(WRITER_DIR, dir.path())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        for line in BufReader::new(child.stdout.take().unwrap()).lines() {
            let line = line.unwrap();
            let Some((epoch, weight)) = line
                .strip_prefix("agreed on ")
                .and_then(|rest| rest.split_once(" with "))
            else {
                continue;
            };
            committed = (epoch.parse::<u64>().unwrap(), weight.parse::<u32>().unwrap());
            if committed.0 >= round * CHANGES {
                break;
            }
        }
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(
            committed.0 >= round * CHANGES,
            "the writer ended by itself at epoch {}",
            committed.0
        );
        let group = open(dir.path()).await;
        let document = group.document();
        assert!(
            document.epoch >= committed.0,
            "epoch {} was agreed on, {} is remembered",
            committed.0,
            document.epoch
        );
        if document.epoch == committed.0 {
            assert_eq!(document.member(group.id()).unwrap().weight, committed.1);
        }
        group.shutdown().await;
    }
}
