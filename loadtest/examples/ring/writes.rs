//! Measures what a sample costs in a ring of full members behind a round-robin balancer.

use crate::members::{COPIES, Product, TIMEOUT, cpu_of, idle_cpu, metric};
use anyhow::{Result, ensure};
use loadtest::{
    harness::{clock::now_ms, http::Client, probe::compress, process::Server, wait::eventually},
    workload::wire::{AnySeries, Protocol, encode_v1},
};
use std::{
    ops::Range,
    thread,
    time::{Duration, Instant},
};

/// Three quarters of what the sizing guide plans for a member's memory.
const STORED_SERIES: usize = 48_000;

/// The least samples of one measurement.
const MEASURED_SAMPLES: usize = 1_500_000;

pub(crate) const FIGURES: [&str; 7] = [
    "Prometheus: CPU per sample, µs",
    "Prometheus: p99 latency, ms",
    "Agents: CPU per sample, µs",
    "Agents: p99 latency, ms",
    "Lone sender: p99 latency, ms",
    "Bytes per sample between zones",
    "Charged bytes per stored series",
];

/// Senders that each wait for a response before their next request.
#[derive(Clone, Copy)]
struct Senders {
    count: usize,
    /// The least and the most samples of a request.
    samples: (usize, usize),
}

const PROMETHEUS: Senders = Senders {
    count: 24,
    samples: (2000, 2000),
};
const AGENTS: Senders = Senders {
    count: 192,
    samples: (50, 500),
};

/// Encodes one sample of each of these series. A pod has 200, and a third of the values are not whole numbers.
pub(crate) fn request(numbers: Range<usize>, at: i64) -> Vec<u8> {
    let series = |number: usize| {
        let (name, pod) = (format!("metric_{}", number % 200), format!("web-{}", number / 200));
        let labels = [
            ("__name__", &*name),
            ("cluster", "prod"),
            ("container", "app"),
            ("instance", &pod),
            ("job", "web"),
            ("namespace", "shop"),
            ("pod", &pod),
        ];
        let count = (at / 100 % 1_000_000) as f64 + number as f64;
        let value = if number.is_multiple_of(3) { count / 1e3 } else { count };
        AnySeries::new(&labels, &[(at, value)])
    };
    compress(&encode_v1(&Vec::from_iter(numbers.map(series))))
}

/// Sends a request, and repeats it as a sender would. Returns the time that took.
pub(crate) fn write(client: &mut Client, path: &str, body: &[u8]) -> Result<Duration> {
    let began = Instant::now();
    let response = eventually(|| {
        let response = client.post(path, Protocol::V1.headers(), body)?;
        ensure!(response.status < 500, "{}", response.text());
        Ok(response)
    })?;
    ensure!(response.status < 300, "{}", response.text());
    Ok(began.elapsed())
}

struct Load<'a> {
    ring: &'a [Server],
    series: usize,
    /// The number of scrapes so far, which decides the member of each request.
    turn: usize,
}

impl Load<'_> {
    /// Writes one sample of every series, and returns the latencies.
    fn scrape(&mut self, senders: Senders, clients: &mut [Client]) -> Result<Vec<Duration>> {
        let ((least, most), at) = (senders.samples, now_ms());
        let (mut queues, mut next) = (vec![Vec::new(); clients.len()], 0);
        self.turn += 1;
        for number in 0.. {
            let end = self.series.min(next + least + number * 137 % (most - least + 1));
            queues[(number + self.turn) % clients.len()].push(request(next..end, at));
            next = end;
            if next == self.series {
                break;
            }
        }
        let path = self.ring[0].launch().write_path;
        thread::scope(|scope| {
            let sender = |(client, queue): (&mut Client, Vec<Vec<u8>>)| -> Result<Vec<Duration>> {
                queue.iter().map(|body| write(client, path, body)).collect()
            };
            let running =
                Vec::from_iter((clients.iter_mut().zip(queues)).map(|work| scope.spawn(move || sender(work))));
            let latencies = running
                .into_iter()
                .map(|thread| thread.join().expect("no sender panics"));
            Ok(latencies.collect::<Result<Vec<_>>>()?.concat())
        })
    }

    /// Returns the balancer's connections, equally many to each member.
    fn connect(&self, count: usize) -> Vec<Client> {
        let connect = |member: &Server| Client::new(&member.launch().write_url(), &[], TIMEOUT);
        let count = count.next_multiple_of(self.ring.len());
        self.ring.iter().cycle().take(count).map(connect).collect()
    }

    /// Returns the CPU microseconds per sample, and the p99 latency in milliseconds.
    fn measure(&mut self, senders: Senders, scrapes: usize, idle: f64) -> Result<[f64; 2]> {
        let (mut clients, mut latencies) = (self.connect(senders.count), Vec::new());
        let cpu = cpu_of(self.ring, idle, || {
            (0..scrapes).try_for_each(|_| self.scrape(senders, &mut clients).map(|more| latencies.extend(more)))
        })?;
        Ok([1e6 * cpu / (self.series * scrapes) as f64, p99(latencies)])
    }

    fn lone_latency(&self) -> Result<f64> {
        thread::sleep(Duration::from_secs(3));
        let (mut clients, path) = (self.connect(1), self.ring[0].launch().write_path);
        let send = |number: usize| {
            let body = request(number * 200..(number + 1) * 200, now_ms());
            write(&mut clients[number % self.ring.len()], path, &body)
        };
        Ok(p99((0..200).map(send).collect::<Result<_>>()?))
    }

    /// Returns the sum of the metrics that `series` names for each member.
    fn total(&self, series: impl Fn(usize) -> Vec<String>) -> Result<f64> {
        let members = self.ring.iter().enumerate();
        members.map(|(number, member)| metric(member, &series(number))).sum()
    }

    fn bytes_between_zones(&self) -> Result<f64> {
        let name = |peer: &Server| {
            let address = peer.launch().grpc_address();
            format!("narthex_receiver_peer_sent_bytes_total{{peer=\"{address}\"}}")
        };
        self.total(|own| {
            let peers = self.ring.iter().enumerate();
            Vec::from_iter(
                peers
                    .filter(|(peer, _)| peer % COPIES != own % COPIES)
                    .map(|(_, peer)| name(peer)),
            )
        })
    }
}

fn p99(mut latencies: Vec<Duration>) -> f64 {
    latencies.sort_unstable();
    1e3 * latencies[latencies.len() * 99 / 100].as_secs_f64()
}

/// Measures the [`FIGURES`] of one ring. Those that a product does not report are NaN.
pub(crate) fn round(product: &Product, size: usize) -> Result<Vec<f64>> {
    let dir = tempfile::tempdir()?;
    let ring = &product.start(dir.path(), size)?;
    let series = STORED_SERIES * size.div_ceil(COPIES);
    let mut load = Load { ring, series, turn: 0 };
    // After `size` scrapes, each member has received every series. Thanos caches nothing, and is far slower.
    let (warm_up, scrapes) = match product {
        Product::Thanos(_) => (1, 1),
        Product::Current | Product::Released(_) => (size, MEASURED_SAMPLES.div_ceil(series)),
    };
    thread::sleep(Duration::from_secs(5));
    load.measure(PROMETHEUS, warm_up, 0.0)?;
    thread::sleep(Duration::from_secs(3));
    let (idle, sent) = (idle_cpu(ring, Duration::from_secs(4))?, load.bytes_between_zones()?);
    let large = load.measure(PROMETHEUS, scrapes, idle)?;
    let sent = (load.bytes_between_zones()? - sent) / (series * scrapes) as f64;
    let small = load.measure(AGENTS, scrapes, idle)?;
    let total = |name: &str| load.total(|_| vec![name.to_owned()]);
    let charged = total(r#"narthex_memory_charged_bytes{consumer="series"}"#)? / total("narthex_ingest_series")?;
    let sent = if charged.is_nan() { charged } else { sent };
    Ok([&large[..], &small, &[load.lone_latency()?, sent, charged]].concat())
}
