//! The health of a process. The shipped alerts, the runbook and the problems on the Overview page all come from one
//! list of [`conditions`]. For the Overview page, the process evaluates the alerts' expressions on a short [`history`]
//! of its own metrics.

mod condition;
pub(super) mod conditions;
mod history;
pub(super) mod trends;
#[cfg(test)]
pub(super) mod reference;
#[cfg(test)]
mod tests;

use super::metrics::{MetricsHandle, disk, exposition};
pub(super) use condition::Problem;
use condition::{Condition, Overview};
use conditions::CONDITIONS;
use history::History;
use model::{env::Env, time::Timestamp};
use std::{sync::Arc, time::Duration};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use trends::{Minute, Readings};

/// The time between two samples of the history.
const INTERVAL: Duration = Duration::from_secs(60);

/// How long a computed status is cached, which bounds the CPU time that status requests can use.
const REUSE: Duration = Duration::from_millis(200);

/// How long a process must have run before its metrics are used to evaluate the cluster-wide conditions.
const WARM_UP: Duration = Duration::from_secs(180);

/// The health of one process, as evaluated on its own metrics.
pub(super) struct Status {
    pub(super) problems: Vec<Problem>,
    /// The number of series in the head; `None` if the process has no head.
    pub(super) series: Option<u64>,
    /// The free bytes of the head's disk, and the days until it is full.
    pub(super) disk: Option<(f64, f64)>,
    /// The samples that [`cluster_problems`] needs, in the text exposition format; `None` during `WARM_UP`.
    pub(super) shared: Option<String>,
    /// The minutes of the last hour in which the process ran, newest first.
    pub(super) minutes: Vec<Minute>,
}

/// Samples the metrics of this process periodically, and evaluates the health conditions on them.
pub(super) struct Monitor {
    metrics: MetricsHandle,
    env: Env,
    /// When the monitor started, by the monotonic clock.
    started: Duration,
    history: Mutex<History>,
    readings: Mutex<Readings>,
    last: Mutex<Option<(Duration, Arc<Status>)>>,
}

impl Monitor {
    /// Samples `metrics` until `stop` is cancelled.
    pub(super) fn start(metrics: MetricsHandle, env: &Env, stop: &CancellationToken) -> Arc<Self> {
        let monitor = Arc::new(Self {
            metrics,
            env: env.clone(),
            started: env.clock.monotonic(),
            history: History::new(env.clock.now()).into(),
            readings: Readings::new(env.clock.monotonic()).into(),
            last: Mutex::default(),
        });
        let (this, stop) = (monitor.clone(), stop.clone());
        let sample = async move {
            while stop.run_until_cancelled(this.env.clock.sleep(INTERVAL)).await.is_some() {
                if let Ok(text) = this.metrics.native_text() {
                    this.history.lock().await.record(this.env.clock.now(), &text);
                    this.readings.lock().await.record(this.env.clock.monotonic(), &text);
                }
            }
        };
        env.spawn.service("health", Box::pin(sample));
        monitor
    }

    pub(super) async fn status(&self) -> Result<Arc<Status>, String> {
        let (mut last, clock) = (self.last.lock().await, &self.env.clock);
        if let Some((_, status)) = last.as_ref().filter(|(at, _)| clock.monotonic() < *at + REUSE) {
            return Ok(status.clone());
        }
        let text = self.metrics.native_text().map_err(|_| "cannot encode the metrics")?;
        let history = self.history.lock().await.clone();
        let is_shared = |name: &str| of_cluster().any(|condition| condition.metrics().any(|metric| metric == name));
        let shared = exposition::parse(&text, is_shared);
        let shared = shared
            .iter()
            .map(|(labels, value)| exposition::line(labels.metric_name(), labels, *value));
        let gauge = |wanted: &str| Some(exposition::parse(&text, |name| name == wanted).first()?.1);
        let minutes = self.readings.lock().await.minutes(clock.monotonic(), &text);
        let status = Arc::new(Status {
            minutes,
            problems: problems(history, clock.now(), &text).await?,
            series: gauge("narthex_ingest_series").map(|count| count as u64),
            disk: gauge(disk::FREE_BYTES).zip(gauge(disk::DAYS_LEFT)),
            shared: (clock.monotonic() >= self.started + WARM_UP).then(|| shared.collect()),
        });
        *last = Some((clock.monotonic(), status.clone()));
        Ok(status)
    }
}

fn of_cluster() -> impl Iterator<Item = &'static Condition> {
    CONDITIONS
        .iter()
        .filter(|condition| condition.overview == Overview::Cluster)
}

/// Evaluates the health conditions on `history` and the current metrics `text`. Returns the problems, critical ones
/// first.
async fn problems(mut history: History, now: Timestamp, text: &str) -> Result<Vec<Problem>, String> {
    let earlier = history.last_time_before(now - INTERVAL.as_millis() as i64);
    history.record(now, text);
    let (series, mut problems) = (history.into_series()?, Vec::new());
    for condition in CONDITIONS {
        let applies = match (condition.overview, earlier) {
            (Overview::AtOnce | Overview::By(_), _) => true,
            (Overview::Lasting, Some(earlier)) => !condition.evaluate(&series, earlier).await?.is_empty(),
            _ => false,
        };
        if applies {
            problems.extend(condition.evaluate(&series, now).await?);
        }
    }
    problems.sort_by_key(|problem| problem.severity);
    Ok(problems)
}

/// Evaluates the cluster-wide conditions on the [shared samples](Status::shared) of all processes.
pub(super) async fn cluster_problems(shared: &[String], now: Timestamp) -> Result<Vec<Problem>, String> {
    let (mut history, mut problems) = (History::new(now), Vec::new());
    let of_process = |(number, text): (usize, &String)| {
        let samples = exposition::parse(text, |_| true).into_iter();
        samples.map(move |(labels, value)| {
            (
                labels.with("instance", &number.to_string()).with("job", "this cluster"),
                value,
            )
        })
    };
    history.add(now, shared.iter().enumerate().flat_map(of_process));
    let series = history.into_series()?;
    for condition in of_cluster() {
        problems.extend(condition.evaluate(&series, now).await?);
    }
    Ok(problems)
}
