//! Tests that a ring member's identity is tied to its data directory, and that a node whose directory was lost or
//! copied reports it.
#![expect(
    clippy::disallowed_methods,
    reason = "a test that starts processes and waits for them"
)]

use loadtest::harness::{
    clock::now_ms,
    http::Url,
    probe::Probe,
    process::{Process, free_address, narthex_command},
    wait::until,
};
use std::{
    fs::File,
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    path::Path,
    process::Command,
};

/// A receiver process that is killed when dropped.
struct Node {
    _child: Process,
    http: SocketAddr,
}

impl Node {
    fn is_ready(&self) -> bool {
        get(self.http, "/-/ready").starts_with("HTTP/1.1 200")
    }

    /// Writes one sample at the current time and returns the response status.
    fn write(&self) -> u16 {
        let url = Url::parse(&format!("http://{}/api/v1/write", self.http)).unwrap();
        Probe::new(&url).push_one("up", now_ms(), 1.0).unwrap().status
    }
}

/// Starts a receiver with data and log in `dir`, and waits until it is ready.
fn start(dir: &Path, name: &str, grpc: SocketAddr, join: Option<SocketAddr>) -> Node {
    let node = launch(dir, name, grpc, join.as_slice());
    until("it is ready", || node.is_ready()).unwrap();
    node
}

fn launch(dir: &Path, name: &str, grpc: SocketAddr, join: &[SocketAddr]) -> Node {
    let http = free_address();
    let mut command = narthex_command(&["receive"], &dir.join(name), http, grpc);
    command
        .args(join.iter().map(|member| format!("--cluster.join={member}")))
        .stderr(File::create(dir.join(format!("{name}.log"))).unwrap());
    Node {
        _child: Process::spawn(&mut command).unwrap(),
        http,
    }
}

fn get(address: SocketAddr, path: &str) -> String {
    let mut response = String::new();
    if let Ok(mut stream) = TcpStream::connect(address) {
        let sent = write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        let _ = sent.and_then(|()| stream.read_to_string(&mut response));
    }
    response
}

fn until_log_says(dir: &Path, name: &str, phrase: &str) {
    let log = dir.join(format!("{name}.log"));
    until(phrase, || {
        std::fs::read_to_string(&log).is_ok_and(|log| log.contains(phrase))
    })
    .unwrap();
}

/// Counts the occurrences of `text` in the node's ring JSON.
fn count_in_ring(node: &Node, text: &str) -> usize {
    get(node.http, "/api/v1/cluster/ring").matches(text).count()
}

#[test]
fn bootstrap_node_that_lost_its_disk_detects_the_surviving_ring() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let (founder_grpc, other_grpc) = (free_address(), free_address());
    let founder = start(dir, "founder", founder_grpc, None);
    let other = start(dir, "other", other_grpc, Some(founder_grpc));
    let _third = start(dir, "third", free_address(), Some(founder_grpc));
    until("all decide on the ring", || {
        count_in_ring(&other, "\"voter\":true") == 3
    })
    .unwrap();
    drop(founder);
    std::fs::remove_dir_all(dir.join("founder")).unwrap();
    let founder = launch(dir, "founder", founder_grpc, &[]);
    until_log_says(dir, "founder", "bootstrapped a ring of its own");
    until("it is not ready any more", || !founder.is_ready()).unwrap();
    assert_eq!(
        founder.write(),
        503,
        "readers of the ring that lives on would not find it"
    );
    until("an answer says what it lacks", || {
        get(founder.http, "/api/v1/query?query=up").contains("the address of another ring's member")
    })
    .unwrap();
    assert_eq!(other.write(), 204);
}

#[test]
fn bootstrap_node_that_lost_its_disk_rejoins_given_the_full_join_list() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let list = [free_address(), free_address(), free_address()];
    let names = ["first", "second", "third"];
    let start = |number: usize| launch(dir, names[number], list[number], &list);
    let first = start(0);
    until_log_says(dir, "first", "will bootstrap the ring once");
    let others = [start(1), start(2)];
    until("all decide on one ring", || {
        others.iter().all(|node| count_in_ring(node, "\"voter\":true") == 3) && first.is_ready()
    })
    .unwrap();

    drop(first);
    std::fs::remove_dir_all(dir.join("first")).unwrap();
    let first = start(0);
    let taken = format!("address {} belongs to member", list[0]);
    until_log_says(dir, "first", &taken);
    assert!(!first.is_ready());
    let removed = Command::new(env!("CARGO_BIN_EXE_narthex"))
        .args(["tools", "ring", "remove", &list[0].to_string(), "--force", "--server"])
        .arg(format!("http://{}", others[0].http))
        .output();
    assert!(removed.unwrap().status.success());
    until("it is back", || {
        count_in_ring(&others[1], "\"ACTIVE\"") == 3 && first.is_ready()
    })
    .unwrap();
}

#[test]
fn a_copy_of_a_data_directory_does_not_displace_the_running_original() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let (first_grpc, second_grpc) = (free_address(), free_address());
    let first = start(dir, "first", first_grpc, None);
    let second = start(dir, "second", second_grpc, Some(first_grpc));
    until("both are there", || count_in_ring(&first, "\"ACTIVE\"") == 2).unwrap();
    drop(second);
    let copied = Command::new("cp")
        .arg("-r")
        .args([dir.join("second"), dir.join("copy")])
        .status();
    assert!(copied.unwrap().success());
    let second = start(dir, "second", second_grpc, None);
    let copy = launch(dir, "copy", free_address(), &[]);
    until_log_says(dir, "copy", "runs as this ring member");
    assert_eq!((second.is_ready(), copy.is_ready()), (true, false));
    assert_eq!(count_in_ring(&first, &format!("\"{second_grpc}\"")), 1);
}
