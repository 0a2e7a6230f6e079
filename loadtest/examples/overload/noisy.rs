//! The noisy tenant: a label explosion, a backlog and heavy reads, each from several clients that ignore `Retry-After`.

use loadtest::{
    harness::{
        clock::now_ms,
        http::{Client, Response, Url, form},
        probe::compress,
    },
    workload::wire::{LabelTable, Protocol},
};
use std::{
    collections::BTreeMap,
    io,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

/// A client pauses this long after each response.
const PAUSE: Duration = Duration::from_millis(100);

const EXPLOSION_SERIES: usize = 10_000;
const BACKLOG_SERIES: usize = 2_000;
const BACKLOG_SAMPLES: usize = 60;
const BACKLOG_STEP_MS: i64 = 15_000;
const BACKLOG_AGE_MS: i64 = 400 * 86_400_000;

/// Sends the next request of a client.
type Sender = Box<dyn FnMut(&mut Client) -> io::Result<Response> + Send>;

fn labels(name: &str, label: &str, value: String) -> Vec<(String, String)> {
    let fixed = [("__name__", name), ("instance", "10.0.0.1:80"), ("job", "shop")];
    let fixed = fixed.map(|(name, value)| (name.to_owned(), value.to_owned()));
    fixed.into_iter().chain([(label.to_owned(), value)]).collect()
}

fn write(client: &mut Client, message: &[u8]) -> io::Result<Response> {
    client.post("/api/v1/write", Protocol::V1.headers(), &compress(message))
}

/// Returns a sender whose every request has only new values of the label `user`.
fn explosion(sender: usize) -> Sender {
    const ROUND: &str = "##########";
    let series = (0..EXPLOSION_SERIES).map(|user| labels("requests_total", "user", format!("{ROUND}-{sender}-{user}")));
    let members: Vec<u32> = (0..EXPLOSION_SERIES as u32).collect();
    let mut body = LabelTable::new(Protocol::V1, series).body(&members, 1);
    let windows = body.bytes().windows(ROUND.len()).enumerate();
    let indexes: Vec<usize> = windows
        .filter(|(_, bytes)| *bytes == ROUND.as_bytes())
        .map(|(index, _)| index)
        .collect();
    let mut round = 0;
    Box::new(move |client| {
        let now = now_ms();
        (0..body.samples()).for_each(|sample| body.set(sample, 1.0, now));
        round += 1;
        let (mut message, text) = (body.bytes().to_vec(), format!("{round:010}"));
        for index in &indexes {
            message[*index..][..ROUND.len()].copy_from_slice(text.as_bytes());
        }
        write(client, &message)
    })
}

/// Returns a sender of old samples in time order. It repeats a request as long as the response is 503.
fn backlog(sender: usize) -> Sender {
    let series = (0..BACKLOG_SERIES).map(|sensor| labels("temperature", "sensor", format!("{sender}-{sensor}")));
    let members: Vec<u32> = (0..BACKLOG_SERIES as u32).collect();
    let mut body = LabelTable::new(Protocol::V1, series).body(&members, BACKLOG_SAMPLES);
    let mut start = now_ms() - BACKLOG_AGE_MS;
    Box::new(move |client| {
        for sample in 0..body.samples() {
            let at = start + (sample % BACKLOG_SAMPLES) as i64 * BACKLOG_STEP_MS;
            body.set(sample, ((at + sample as i64) % 1009) as f64 / 7.0, at);
        }
        let response = write(client, body.bytes())?;
        if response.status != 503 {
            start += BACKLOG_SAMPLES as i64 * BACKLOG_STEP_MS;
        }
        Ok(response)
    })
}

fn reads(mut next: usize) -> Sender {
    let all = r#"{__name__=~".+"}"#;
    let query = |query| format!("/api/v1/query?{}", form(&[("query", query)]));
    let paths = [
        format!("/api/v1/series?{}", form(&[("match[]", all)])),
        query("count by (user) (last_over_time(requests_total[1h]))"),
        "/api/v1/label/user/values".to_owned(),
        query("temperature[2y]"),
        format!("/federate?{}", form(&[("match[]", all)])),
        query(r#"count({user=~".*1.*2.*3.*"})"#),
        query("max_over_time(sum by (user) (requests_total)[10m:1s])"),
    ];
    Box::new(move |client| {
        next += 1;
        client.get(&paths[next % paths.len()])
    })
}

/// Sends to all nodes in turn until `stop` is set, and counts the responses by kind and status.
pub(crate) fn run(nodes: &[Url], stop: &AtomicBool) -> BTreeMap<String, u64> {
    let clients = (0..2).map(|sender| ("backlog", backlog(sender)));
    let clients = clients.chain((0..2).map(|sender| ("explosion", explosion(sender))));
    let clients = clients.chain((0..4).map(|reader| ("read", reads(reader))));
    let (counts, header) = (
        Mutex::new(BTreeMap::new()),
        [("X-Scope-OrgID".to_owned(), "noisy".to_owned())],
    );
    let run_client = |kind: &str, mut send: Sender| {
        for node in nodes.iter().cycle().take_while(|_| !stop.load(Relaxed)) {
            let response = send(&mut Client::new(node, &header, Duration::from_secs(150)));
            let outcome = response.map_or_else(|error| error.to_string(), |response| response.status.to_string());
            let mut counts = counts.lock().expect("no client panics");
            *counts.entry(format!("{kind} {outcome}")).or_default() += 1;
            drop(counts);
            thread::sleep(PAUSE);
        }
    };
    thread::scope(|scope| {
        for (kind, send) in clients {
            scope.spawn(move || run_client(kind, send));
        }
    });
    counts.into_inner().expect("no client panics")
}
