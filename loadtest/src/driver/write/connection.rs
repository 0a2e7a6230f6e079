//! One write connection: builds the requests for its share of the series and sends them sequentially.

use super::{Ending, Observer, Order, Part, Plan, Snappy, bodies::Bodies, tenant_name};
use crate::{
    driver::outcome::Tally,
    harness::http::Client,
    workload::{
        late::Late,
        population::{Workload, mix},
        template::Template,
        wire::{Body, LabelTable},
    },
};
use model::backoff::Backoff;
use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

/// One connection with its share of the series.
pub(super) struct Connection<'a, W> {
    plan: &'a Plan,
    workload: &'a W,
    observer: &'a dyn Observer,
    stop: &'a AtomicBool,
    progress: &'a (dyn Fn(u64) + Sync),
    number: usize,
    /// The connection's series numbers in the workload, and their initial labels in the same order.
    series: Vec<usize>,
    labels: LabelTable,
    /// The start of the run, and this connection's rate in samples per second.
    started: Instant,
    rate: Option<f64>,
    sent: u64,
    client: Client,
    encoder: snap::raw::Encoder,
    compressed: Vec<u8>,
    /// The prebuilt requests, if any.
    built: Option<(Vec<Request>, Bodies)>,
    tally: Tally,
}

/// The metadata of a request that is ready to send.
struct Request {
    /// The body's byte range in `Bodies`, if prebuilt.
    body: Range<usize>,
    message_bytes: u64,
    samples: u64,
    series: Arc<[usize]>,
    first_scrape: u64,
    scrapes: u64,
    /// True for scraped samples, which are reported to the observer; false for out-of-order samples between scrapes.
    regular: bool,
}

impl Request {
    fn part(&self) -> Part<'_> {
        Part {
            series: &self.series,
            first_scrape: self.first_scrape,
            scrapes: self.scrapes,
        }
    }
}

/// A reusable request body, with its series and the sum of their generations (how often churn has replaced each) when
/// it was built.
struct CachedBody {
    series: Arc<[usize]>,
    body: Body,
    template: Option<Template>,
    generations: u64,
}

/// The source of a request's values and timestamps.
struct Samples<'a, W> {
    workload: &'a W,
    part: &'a Part<'a>,
    /// Timestamp of scrape 0.
    start: i64,
    step: i64,
}

impl<W: Workload> Samples<'_, W> {
    /// Calls `set` with the index, value and timestamp of each sample.
    #[inline]
    fn each(&self, mut set: impl FnMut(usize, f64, i64)) {
        let mut sample = 0;
        for &series in self.part.series {
            let start = self.start + self.workload.delay(series);
            for scrape in self.part.first_scrape..self.part.first_scrape + self.part.scrapes {
                let timestamp = start + scrape as i64 * self.step + self.workload.jitter(series, scrape);
                set(sample, self.workload.value(series, scrape, timestamp), timestamp);
                sample += 1;
            }
        }
    }
}

impl<'a, W: Workload> Connection<'a, W> {
    pub(super) fn new(
        plan: &'a Plan,
        workload: &'a W,
        number: usize,
        observer: &'a dyn Observer,
        stop: &'a AtomicBool,
        progress: &'a (dyn Fn(u64) + Sync),
    ) -> Self {
        // Assign whole batches, or tenants, to connections round-robin, so that batches stay full.
        let per_batch = plan.batch / plan.samples_each;
        let unit = |series: usize| workload.tenant(series).unwrap_or(series / per_batch);
        let series: Vec<usize> = (0..workload.series())
            .filter(|&series| unit(series) % plan.connections == number)
            .collect();
        let first = series
            .iter()
            .map(|&series| workload.labels(series, workload.generation(series, 0)));
        let share = series.len() as f64 / workload.series().max(1) as f64;
        Self {
            plan,
            workload,
            observer,
            stop,
            progress,
            number,
            labels: LabelTable::new(plan.protocol, first),
            series,
            started: Instant::now(),
            rate: plan.rate.map(|rate| rate * share),
            sent: 0,
            client: Client::new(&plan.url, &plan.headers, plan.timeout),
            encoder: snap::raw::Encoder::new(),
            compressed: Vec::new(),
            built: None,
            tally: Tally::new(),
        }
    }

    /// Returns the number of samples that this connection sends, excluding out-of-order ones.
    pub(super) fn samples(&self) -> u64 {
        self.series.len() as u64 * self.plan.scrapes
    }

    pub(super) fn make_ahead(&mut self) {
        self.built = Some((Vec::new(), Bodies::new()));
        self.build_requests();
    }

    pub(super) fn run(mut self, started: Instant) -> Tally {
        self.started = started;
        let Some((built, bodies)) = self.built.take() else {
            self.build_requests();
            return self.tally;
        };
        for request in built {
            if !self.send(bodies.get(request.body.clone()), &request) {
                break;
            }
        }
        self.tally
    }

    /// Builds all requests in order, and sends or stores each.
    fn build_requests(&mut self) {
        let mut members: Vec<u32> = (0..self.series.len() as u32).collect();
        let mut ready: Vec<CachedBody> = Vec::new();
        let mut batches = self.batches(&members);
        for first_scrape in (0..self.plan.scrapes).step_by(self.plan.samples_each) {
            let scrapes = (self.plan.samples_each as u64).min(self.plan.scrapes - first_scrape);
            if self.plan.order == Order::Shuffled {
                shuffle(&mut members, mix(first_scrape ^ (self.number as u64) << 48));
                // Group by tenant, since a request cannot mix tenants.
                members.sort_by_key(|&member| self.tenant(member));
                batches = self.batches(&members);
            }
            if self.plan.order == Order::Shuffled || scrapes != self.plan.samples_each as u64 {
                ready.clear();
            }
            for (number, range) in batches.iter().enumerate() {
                if !self.send_batch(&members[range.clone()], number, first_scrape, scrapes, &mut ready) {
                    return;
                }
            }
            if !self.send_late(first_scrape) {
                return;
            }
        }
    }

    /// Splits `members` into batches that are as full as possible and have one tenant each.
    fn batches(&self, members: &[u32]) -> Vec<Range<usize>> {
        let per_batch = self.plan.batch / self.plan.samples_each;
        let (mut batches, mut start) = (Vec::new(), 0);
        for end in 1..=members.len() {
            let full = end - start == per_batch || end == members.len();
            if full || self.tenant(members[end]) != self.tenant(members[start]) {
                batches.push(start..end);
                start = end;
            }
        }
        batches
    }

    fn tenant(&self, member: u32) -> Option<usize> {
        self.workload.tenant(self.series[member as usize])
    }

    /// Sends one batch of a scrape, rebuilding its body only if its series changed. Returns `false` if the run is
    /// stopped.
    fn send_batch(
        &mut self,
        members: &[u32],
        number: usize,
        first_scrape: u64,
        scrapes: u64,
        ready: &mut Vec<CachedBody>,
    ) -> bool {
        let generations = self.generations(members, first_scrape);
        if ready.get(number).is_none_or(|ready| ready.generations != generations) {
            let body = self.body(members, first_scrape, scrapes as usize, generations);
            let patched = self.plan.snappy == Snappy::Patched;
            let template = patched.then(|| Template::new(&body));
            let built = CachedBody {
                series: self.numbers(members),
                body,
                template,
                generations,
            };
            match ready.get_mut(number) {
                Some(old) => *old = built,
                None => ready.push(built),
            }
        }
        self.deliver(&mut ready[number], first_scrape, scrapes, true)
    }

    /// Maps this connection's series indexes to series numbers in the workload.
    fn numbers(&self, members: &[u32]) -> Arc<[usize]> {
        members.iter().map(|&member| self.series[member as usize]).collect()
    }

    /// Sends the out-of-order samples that accompany a scrape. Returns `false` if the run is stopped.
    fn send_late(&mut self, scrape: u64) -> bool {
        let Some(late) = self.plan.late else { return true };
        // Send each age class separately, so that each request holds samples of one scrape.
        for age in 0..Late::AGES {
            let Some(old) = scrape.checked_sub(late.lag(age, self.plan.step)) else {
                continue;
            };
            let members: Vec<u32> = (0..self.series.len() as u32)
                .filter(|&member| late.scrape(self.series[member as usize], scrape, self.plan.step) == Some(old))
                .collect();
            for range in self.batches(&members) {
                let members = &members[range];
                let generations = self.generations(members, old);
                let mut ready = CachedBody {
                    series: self.numbers(members),
                    body: self.body(members, old, 1, generations),
                    template: None,
                    generations,
                };
                if !self.deliver(&mut ready, old, 1, false) {
                    return false;
                }
            }
        }
        true
    }

    /// Returns the sum of the series' generations, which changes when any series is replaced.
    fn generations(&self, members: &[u32], scrape: u64) -> u64 {
        members
            .iter()
            .map(|&member| self.workload.generation(self.series[member as usize], scrape))
            .sum()
    }

    fn body(&self, members: &[u32], scrape: u64, scrapes: usize, generations: u64) -> Body {
        if generations == self.generations(members, 0) {
            return self.labels.body(members, scrapes);
        }
        let labels = members.iter().map(|&member| {
            let series = self.series[member as usize];
            self.workload.labels(series, self.workload.generation(series, scrape))
        });
        let all: Vec<u32> = (0..members.len() as u32).collect();
        LabelTable::new(self.plan.protocol, labels).body(&all, scrapes)
    }

    /// Fills in a request's samples, then sends or stores it. Returns `false` if the run is stopped.
    fn deliver(&mut self, ready: &mut CachedBody, first_scrape: u64, scrapes: u64, regular: bool) -> bool {
        // Unless prebuilding, do not build the request before it is due.
        if self.built.is_none() && !self.wait_until(self.due()) {
            return false;
        }
        let mut request = Request {
            body: 0..0,
            message_bytes: ready.body.bytes().len() as u64,
            samples: ready.body.samples() as u64,
            series: Arc::clone(&ready.series),
            first_scrape,
            scrapes,
            regular,
        };
        self.fill(ready, &request.part(), if regular { 0 } else { -self.plan.step / 2 });
        let compressed = std::mem::take(&mut self.compressed);
        let body = ready.template.as_ref().map_or(&compressed[..], Template::bytes);
        let keep_going = match &mut self.built {
            Some((built, bodies)) => {
                request.body = bodies.add(body);
                built.push(request);
                !self.stop.load(Ordering::Relaxed)
            }
            None => self.send(body, &request),
        };
        self.compressed = compressed;
        keep_going
    }

    /// Returns when the next request is due.
    fn due(&self) -> Instant {
        let passed = self.rate.map(|rate| Duration::from_secs_f64(self.sent as f64 / rate));
        passed.map_or_else(Instant::now, |passed| self.started + passed)
    }

    /// Sends a request when it is due and retries until it is acknowledged, rejected or abandoned. Returns `false` if
    /// the run is stopped.
    fn send(&mut self, body: &[u8], request: &Request) -> bool {
        let due = self.due();
        if !self.wait_until(due) {
            return false;
        }
        self.sent += request.samples;
        self.tally.message_bytes += request.message_bytes;
        self.tally.body_bytes += body.len() as u64;
        if request.regular {
            self.observer.sending(&request.part());
        }
        let tenant = request.series.first().and_then(|&series| self.workload.tenant(series));
        let ending = self.post_with_retries(body, tenant);
        if request.regular {
            self.observer.ended(&request.part(), ending);
        }
        self.tally_ending(ending, request, due);
        true
    }

    /// Writes values and timestamps into the body and compresses it, or patches its template. `shift` is added to all
    /// timestamps.
    fn fill(&mut self, ready: &mut CachedBody, part: &Part<'_>, shift: i64) {
        let samples = Samples {
            workload: self.workload,
            part,
            start: self.plan.start + shift,
            step: self.plan.step,
        };
        if let Some(template) = &mut ready.template {
            return samples.each(|sample, value, timestamp| template.set(sample, value, timestamp));
        }
        samples.each(|sample, value, timestamp| ready.body.set(sample, value, timestamp));
        let message = ready.body.bytes();
        self.compressed.resize(snap::raw::max_compress_len(message.len()), 0);
        let length = self
            .encoder
            .compress(message, &mut self.compressed)
            .expect("the buffer is large enough");
        self.compressed.truncate(length);
    }

    fn tally_ending(&mut self, ending: Ending, request: &Request, due: Instant) {
        let samples = request.samples;
        match ending {
            Ending::Acknowledged => {
                self.tally.samples += samples;
                let waited = due.elapsed().as_micros() as u64;
                self.tally.acks.record(waited).expect("the histogram grows as needed");
                if request.first_scrape > 0 {
                    self.tally
                        .later_acks
                        .record(waited)
                        .expect("the histogram grows as needed");
                }
            }
            Ending::Refused => self.tally.refused += samples,
            Ending::Unknown => self.tally.unknown += samples,
        }
        (self.progress)(samples);
    }

    fn post_with_retries(&mut self, body: &[u8], tenant: Option<usize>) -> Ending {
        let backoff = Backoff::new(Duration::from_millis(30), self.plan.backoff_max);
        let mut always = self.plan.protocol.headers().to_owned();
        if let Some(tenant) = tenant {
            always.push_str(&format!("{}: {}\r\n", self.plan.tenant_header, tenant_name(tenant)));
        }
        for attempt in 0..=self.plan.retries {
            let mut headers = always.clone();
            if attempt > 0 {
                headers.push_str(&format!("Retry-Attempt: {attempt}\r\n"));
            }
            let response = self.client.post(&self.plan.url.path, &headers, body);
            let mut wait = backoff.delay(attempt);
            match response {
                Ok(response) if (200..300).contains(&response.status) => return Ending::Acknowledged,
                Ok(response) if response.status >= 500 || response.status == 429 => {
                    self.tally.count_error(response.status.to_string());
                    let retry_after = response.header("retry-after").and_then(|value| value.parse().ok());
                    wait = retry_after.map_or(wait, Duration::from_secs).min(self.plan.backoff_max);
                }
                Ok(response) => {
                    self.tally.count_error(response.status.to_string());
                    self.tally.first_refusal.get_or_insert_with(|| response.text());
                    return Ending::Refused;
                }
                Err(error) => self.tally.count_error(format!("connection: {}", error.kind())),
            }
            if attempt == self.plan.retries || !self.wait_until(Instant::now() + wait) {
                break;
            }
        }
        Ending::Unknown
    }

    /// Sleeps until `due`. Returns `false` if the run is stopped.
    fn wait_until(&self, due: Instant) -> bool {
        loop {
            if self.stop.load(Ordering::Relaxed) {
                return false;
            }
            let left = due.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return true;
            }
            thread::sleep(left.min(Duration::from_millis(50)));
        }
    }
}

/// Shuffles `members` deterministically from `seed` (Fisher-Yates).
fn shuffle(members: &mut [u32], seed: u64) {
    for last in (1..members.len()).rev() {
        let other = mix(seed.wrapping_add(last as u64)) % (last as u64 + 1);
        members.swap(last, other as usize);
    }
}
