//! Runs rule unit tests in promtool's format, on the production evaluator over series in memory.

mod input;
#[cfg(test)]
mod tests;

use crate::{
    backend::{self, Failure, Sink, Source},
    files,
    group::{Context, Group, Options},
    metadata::Features,
    spec::{self, GroupSpec, duration, labels_of, pairs},
};
use anyhow::{Context as _, bail, ensure};
use config::Node;
use futures::future::BoxFuture;
use input::Input;
use model::{
    env::Env,
    label::Labels,
    metadata::Metadata,
    rules::AlertState,
    sample::{HistogramSample, SampleBuffer},
    tenant::Tenant,
    time::Timestamp,
    verdict::Reason,
};
use promql::{
    engine::{Cancel, Engine, EngineOptions},
    parse::parse_metric,
    script::{LoadedSeries, Memory},
    series::{Item, parse_series},
    value::{Point, Value, VectorSample},
};
use std::{collections::HashSet, io::ErrorKind, path::Path, sync::Arc};
use tokio::sync::RwLock;

const FILE_KEYS: &[&str] = &[
    "rule_files",
    "evaluation_interval",
    "group_eval_order",
    "tests",
    "fuzzy_compare",
];
const TEST_KEYS: &[&str] = &[
    "name",
    "interval",
    "start_timestamp",
    "input_series",
    "alert_rule_test",
    "promql_expr_test",
    "external_labels",
    "external_url",
];
const EVALUATIONS_MAX: i64 = 1_000_000;

/// Series in memory, as both the source and the sink of rules.
pub(crate) struct Storage {
    engine: Engine,
    series: RwLock<Memory>,
}

impl Storage {
    pub(crate) fn new(options: EngineOptions) -> Arc<Self> {
        Arc::new(Self {
            engine: Engine::new(options),
            series: RwLock::default(),
        })
    }

    /// Loads a series in the notation of test scripts.
    #[cfg(test)]
    pub(crate) async fn load(&self, description: &str, start: Timestamp, step_ms: i64) -> anyhow::Result<()> {
        let list = Node::parse(&serde_json::json!([{"series": description}]).to_string())?;
        let end = start + EVALUATIONS_MAX * step_ms - 1;
        self.load_until(&mut Input::parse(&list, start, step_ms, end - start)?, end)
            .await
    }

    async fn load_until(&self, input: &mut Input, until: Timestamp) -> anyhow::Result<()> {
        for (labels, samples) in input.take(until) {
            self.store(labels, samples.into_iter())
                .await
                .map_err(anyhow::Error::msg)?;
        }
        Ok(())
    }

    async fn store(&self, labels: Labels, points: impl Iterator<Item = (Timestamp, Point)>) -> Result<(), String> {
        let mut samples = SampleBuffer::default();
        for (at, point) in points {
            match point {
                Point::Float(value) => samples.push_float(at, value),
                Point::Histogram(histogram) => samples.histograms.push(HistogramSample {
                    at,
                    start: 0,
                    histogram,
                }),
            }
        }
        self.series.write().await.load(LoadedSeries { labels, samples })
    }
}

impl Source for Storage {
    fn query<'a>(
        &'a self,
        _: &'a Tenant,
        expr: &'a str,
        at: Timestamp,
        _: bool,
    ) -> BoxFuture<'a, Result<Value, Failure>> {
        Box::pin(async move {
            let loaded = self
                .engine
                .prepare(&backend::instant(expr, at))?
                .load(&*self.series.read().await)
                .await?;
            Ok(loaded.evaluate(&Cancel::never())?.value)
        })
    }
}

impl Sink for Storage {
    fn write<'a>(
        &'a self,
        _: &'a Tenant,
        samples: &'a [VectorSample],
        _: Option<&'a Metadata>,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let mut outcome = Ok(());
            for sample in samples {
                let point = [(sample.at, sample.value.clone())];
                if let Err(error) = self.store(sample.labels.clone(), point.into_iter()).await {
                    outcome = Err(Failure::permanent(format!("{}: {error}", Reason::DuplicateTimestamp)));
                }
            }
            outcome
        })
    }
}

/// The rule groups and settings that all tests of one test file share.
struct Suite<'a> {
    groups: Vec<Arc<GroupSpec>>,
    evaluation_interval: i64,
    fuzzy: bool,
    options: EngineOptions,
    metadata: Features,
    env: &'a Env,
}

/// Runs the tests in `path` whose names `selected` accepts, and describes each failure. An invalid file is an error.
pub async fn run(
    path: &Path,
    selected: &dyn Fn(&str) -> bool,
    options: &EngineOptions,
    metadata: Features,
    env: &Env,
) -> anyhow::Result<Vec<String>> {
    let (root, ignored) = Node::parse_lenient(&config::read(&*env.fs, path)?)?;
    ignored
        .iter()
        .for_each(|warning| tracing::warn!(file = %path.display(), "{warning}"));
    root.check_keys(FILE_KEYS)?;
    let (mut groups, mut seen) = (Vec::new(), HashSet::new());
    for pattern in root.get("rule_files").decode::<Vec<String>>()? {
        let mut paths = files::expand(&*env.fs, &path.parent().unwrap_or(path).join(&pattern))?;
        paths.retain(|path| {
            !env.fs
                .size(path)
                .is_err_and(|error| error.kind() == ErrorKind::NotFound)
        });
        if paths.is_empty() {
            tracing::warn!("no rule file matches {pattern:?}");
        }
        for path in paths.into_iter().filter(|path| seen.insert(path.clone())) {
            let file = path.display().to_string();
            groups.extend(
                spec::parse_file(&file, &config::read(&*env.fs, &path)?, options.parser_options()).context(file)?,
            );
        }
    }
    let order: Vec<String> = root.get("group_eval_order").decode()?;
    if let Some((_, name)) = order
        .iter()
        .enumerate()
        .find(|(index, name)| order[..*index].contains(name))
    {
        bail!("group {name:?} is repeated in group_eval_order");
    }
    groups.sort_by_key(|group| order.iter().position(|name| *name == group.name).unwrap_or(0));
    let evaluation_interval = duration(&root.get("evaluation_interval"))?
        .filter(|ms| *ms > 0)
        .unwrap_or(60_000);
    let suite = Suite {
        groups: groups.into_iter().map(Arc::new).collect(),
        evaluation_interval,
        fuzzy: root.get("fuzzy_compare").decode()?,
        options: EngineOptions {
            subquery_step_ms: evaluation_interval,
            ..options.clone()
        },
        metadata,
        env,
    };
    let mut failures = Vec::new();
    for test in root.get("tests").items()? {
        test.check_keys(TEST_KEYS)?;
        let name: String = test.get("name").decode()?;
        if selected(&name) {
            let prefix = if name.is_empty() {
                name
            } else {
                format!("test {name:?}, ")
            };
            failures.extend(
                suite
                    .run(test)
                    .await?
                    .into_iter()
                    .map(|failure| format!("{prefix}{failure}")),
            );
        }
    }
    Ok(failures)
}

fn start_time(node: &Node) -> anyhow::Result<Timestamp> {
    let text = node.text()?;
    let seconds = || {
        text.parse::<f64>()
            .ok()
            .filter(|seconds| seconds.abs() < 1e12)
            .map(|seconds| (seconds * 1000.0) as i64)
    };
    let time = text
        .parse::<jiff::Timestamp>()
        .ok()
        .map(|time| time.as_millisecond())
        .or_else(seconds);
    Ok(time
        .or(text.is_empty().then_some(0))
        .ok_or_else(|| node.error("start_timestamp must be RFC 3339 or Unix seconds"))?)
}

fn eval_time(case: &Node) -> Result<i64, config::Error> {
    Ok(duration(&case.get("eval_time"))?.unwrap_or(0))
}

fn mismatch(case: &Node, what: &str, expected: &[String], found: &[String]) -> String {
    let list = |items: &[String]| items.iter().map(|item| format!("\n    {item}")).collect::<String>();
    let time = promql::format::duration(eval_time(case).unwrap_or(0));
    case.error(format_args!(
        "{what} at {time}\n  expected {}:{}\n  found {}:{}",
        expected.len(),
        list(expected),
        found.len(),
        list(found)
    ))
    .to_string()
}

impl Suite<'_> {
    async fn run(&self, test: &Node) -> anyhow::Result<Vec<String>> {
        let start = start_time(&test.get("start_timestamp"))?;
        let step = duration(&test.get("interval"))?
            .filter(|ms| *ms > 0)
            .unwrap_or(self.evaluation_interval);
        let storage = Storage::new(self.options.clone());
        let options = Options {
            external_labels: labels_of(&pairs(&test.get("external_labels"), false)?),
            external_url: test.get("external_url").text()?.into(),
            interval: std::time::Duration::from_millis(self.evaluation_interval as u64),
            catch_up: std::time::Duration::ZERO,
            metadata: self.metadata,
            ..Options::default()
        };
        let context = Arc::new(Context {
            source: storage.clone(),
            sink: storage.clone(),
            notify: Arc::new(|_, _| {}),
            clock: self.env.clock.clone(),
            options,
        });
        let mut groups: Vec<_> = self
            .groups
            .iter()
            .map(|spec| Group::new(Tenant::default(), spec.clone(), context.clone()))
            .collect();
        let (alert_cases, query_cases) = (test.get("alert_rule_test"), test.get("promql_expr_test"));
        let (alert_cases, query_cases) = (alert_cases.items()?, query_cases.items()?);
        let times = alert_cases
            .iter()
            .chain(query_cases)
            .map(eval_time)
            .collect::<Result<Vec<_>, _>>()?;
        let steps = times.iter().max().unwrap_or(&0) / self.evaluation_interval;
        let mut input = Input::parse(&test.get("input_series"), start, step, steps * self.evaluation_interval)?;
        // Without rules, only the last step matters.
        let first = if groups.is_empty() && alert_cases.is_empty() {
            steps
        } else {
            0
        };
        ensure!(
            steps - first <= EVALUATIONS_MAX,
            test.error(format_args!("the test needs more than {EVALUATIONS_MAX} evaluations"))
        );
        let mut failures = Vec::new();
        for step in first..=steps {
            let loaded = storage
                .load_until(&mut input, start + step * self.evaluation_interval)
                .await;
            loaded.map_err(|error| test.get("input_series").error(error))?;
            for group in &mut groups {
                if group.evaluate(start + step * self.evaluation_interval).await.failures > 0 {
                    let time = promql::format::duration(step * self.evaluation_interval);
                    let errors = group
                        .status()
                        .rules
                        .into_iter()
                        .filter_map(|rule| Some((rule.name, rule.failure.or(rule.caveat)?)));
                    failures.extend(errors.map(|(name, error)| format!("rule {name:?} at {time}: {error}")));
                    return Ok(failures);
                }
            }
            for (case, _) in alert_cases
                .iter()
                .zip(&times)
                .filter(|(_, time)| **time / self.evaluation_interval == step)
            {
                failures.extend(check_alerts(case, &groups)?);
            }
        }
        for case in query_cases {
            failures.extend(self.check_query(case, &storage, start).await?);
        }
        Ok(failures)
    }

    async fn check_query(&self, case: &Node, storage: &Storage, start: Timestamp) -> anyhow::Result<Option<String>> {
        case.check_keys(&["expr", "eval_time", "exp_samples"])?;
        let expr: String = case.get("expr").decode()?;
        let found = storage
            .query(&Tenant::default(), &expr, start + eval_time(case)?, false)
            .await
            .and_then(backend::vector);
        let mut found: Vec<_> = match found {
            Ok(samples) => samples
                .into_iter()
                .map(|sample| (sample.labels, sample.value))
                .collect(),
            Err(error) => return Ok(Some(case.error(format_args!("{expr}: {error}")).to_string())),
        };
        let mut expected = case
            .get("exp_samples")
            .items()?
            .iter()
            .map(expected_sample)
            .collect::<anyhow::Result<Vec<_>>>()?;
        expected.sort_by(|a, b| a.0.cmp(&b.0));
        found.sort_by(|a, b| a.0.cmp(&b.0));
        let text = |(labels, point): &(Labels, Point)| match point {
            Point::Float(value) => format!("{labels} {value}"),
            Point::Histogram(histogram) => format!("{labels} {histogram}"),
        };
        let agree = |(a, b): (&(Labels, Point), &(Labels, Point))| match (&a.1, &b.1) {
            (Point::Float(x), Point::Float(y)) => {
                a.0 == b.0 && (x == y || (self.fuzzy && (x.next_up() == *y || x.next_down() == *y)))
            }
            _ => text(a) == text(b),
        };
        let is_equal = expected.len() == found.len() && expected.iter().zip(&found).all(agree);
        let [expected, found] = [expected, found].map(|samples| samples.iter().map(text).collect::<Vec<_>>());
        Ok((!is_equal).then(|| mismatch(case, expr.trim(), &expected, &found)))
    }
}

/// Parses a number in any YAML 1.1 notation, such as `.inf`, `1_000`, `0x10` or the octal `010`.
fn float(node: &Node) -> Result<f64, config::Error> {
    let text = node.text()?.replace('_', "").to_ascii_lowercase();
    let (sign, unsigned) = text
        .strip_prefix('-')
        .map_or((1.0, text.trim_start_matches('+')), |rest| (-1.0, rest));
    let octal = unsigned
        .strip_prefix('0')
        .and_then(|digits| u64::from_str_radix(digits, 8).ok());
    let value = match (unsigned, octal) {
        ("", _) => Some(0.0),
        (".inf", _) => Some(f64::INFINITY),
        (".nan", _) => Some(f64::NAN),
        (_, Some(octal)) => Some(octal as f64),
        _ => (unsigned.parse().ok()).or_else(|| config::parse_integer(unsigned).ok().map(|int| int as f64)),
    };
    value
        .map(|value| sign * value)
        .ok_or_else(|| node.error("expected a number"))
}

fn expected_sample(node: &Node) -> anyhow::Result<(Labels, Point)> {
    node.check_keys(&["labels", "value", "histogram"])?;
    let labels = match node.get("labels").text()? {
        "" => Labels::empty(),
        text => parse_metric(text).map_err(|error| node.error(error))?,
    };
    let value = match node.get("histogram").text()? {
        "" => Point::Float(float(&node.get("value"))?),
        text => {
            let items = parse_series(&format!("{{}} {text}"))
                .map_err(|error| node.error(error))?
                .items;
            match <[Item; 1]>::try_from(items) {
                Ok([Item::Histogram { histogram, .. }]) => Point::Histogram(histogram),
                _ => bail!(node.error("expected exactly one histogram")),
            }
        }
    };
    Ok((labels, value))
}

fn check_alerts(case: &Node, groups: &[Group]) -> anyhow::Result<Option<String>> {
    case.check_keys(&["eval_time", "alertname", "exp_alerts"])?;
    let name: String = case.get("alertname").decode()?;
    ensure!(!name.is_empty(), case.error("alertname is required"));
    let text = |labels: &Labels, annotations: &Labels| format!("labels {labels}, annotations {annotations}");
    let mut expected = Vec::new();
    for alert in case.get("exp_alerts").items()? {
        alert.check_keys(&["exp_labels", "exp_annotations"])?;
        let labels = labels_of(&pairs(&alert.get("exp_labels"), false)?).with("alertname", &name);
        expected.push(text(&labels, &labels_of(&pairs(&alert.get("exp_annotations"), false)?)));
    }
    let rules = groups
        .iter()
        .flat_map(|group| group.status().rules)
        .filter(|rule| rule.name == name);
    let firing = rules
        .filter_map(|rule| rule.alerting)
        .flat_map(|rule| rule.alerts)
        .filter(|alert| alert.state == AlertState::Firing);
    let mut found: Vec<_> = firing.map(|alert| text(&alert.labels, &alert.annotations)).collect();
    expected.sort();
    found.sort();
    Ok((expected != found).then(|| mismatch(case, &format!("alert {name:?}"), &expected, &found)))
}
