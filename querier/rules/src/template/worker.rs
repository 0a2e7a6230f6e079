//! Expands a rule's templates for one sample after another, in short time slices.

use super::{
    Templates, abbreviated,
    evaluate::evaluate,
    functions::{Dialect, Environment},
    is_literal,
    meter::{Meter, Outcome, STEPS_MAX, Stop, fail},
    parse::{parse, tree_bytes},
    syntax::Tree,
};
use model::{
    env::Clock,
    label::{Labels, METRIC_NAME},
    metadata::{TYPE_LABEL, UNIT_LABEL},
    quota::{Hold, Refusal},
};
use promql::value::VectorSample;
use std::{
    collections::{BTreeMap, VecDeque},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

/// Maximum number of execution steps that one template may take in total over all alerts of an evaluation.
const TEMPLATE_STEPS_MAX: u64 = 25 * STEPS_MAX;

/// Maximum time that a rule's templates may spend computing in one evaluation, excluding their queries.
const RULE_TIME_MAX: Duration = Duration::from_secs(10);

/// Cap on the duration counted for one time slice, so that a paused process does not use up [`RULE_TIME_MAX`].
const SLICE_TIME_COUNTED_MAX: Duration = Duration::from_secs(3);

/// Step budget of one time slice. Once it is reached, the slice ends as soon as the current template finishes.
const SLICE_STEPS: u64 = 100_000;

const ERROR_BYTES_MAX: usize = 1024;

/// Why a time slice ended.
pub(super) enum Pause {
    /// The time slice is used up, or no sample is pending.
    Yield,
    /// A template needs the result of this query before it can continue.
    Query(String),
    /// A label's template was temporarily refused memory, or there is no memory to keep an expanded text.
    Refused(Refusal),
    /// A label's template needs a query that is failing temporarily.
    Unavailable(String),
}

/// The labels and annotations of an alert.
pub(super) struct Expanded {
    pub(super) labels: Labels,
    pub(super) annotations: Labels,
    _hold: Hold,
}

/// The state of one template during one evaluation: its syntax tree, once parsed, and the steps it has used.
#[derive(Default)]
struct Progress {
    tree: Option<(Tree, Hold)>,
    steps: u64,
}

/// Expands a rule's templates during one evaluation. Its memory is charged to the lease that is current while a time
/// slice runs.
pub(super) struct Worker {
    templates: Arc<Templates>,
    pub(super) environment: Environment,
    pub(super) pending: VecDeque<VectorSample>,
    pub(super) done: VecDeque<Expanded>,
    /// Number of failed expansions that have not been added to the failure metric yet.
    pub(super) failures: u64,
    /// The index of the first template that failed, and its error.
    pub(super) first_failure: Option<(usize, String)>,
    progress: Vec<Progress>,
    /// The texts of the templates already expanded for the first sample in `pending`.
    texts: Vec<String>,
    texts_hold: Option<Hold>,
    time: Duration,
}

impl Worker {
    pub(super) fn new(templates: Arc<Templates>, environment: Environment) -> Self {
        Self {
            progress: templates.pairs.iter().map(|_| Progress::default()).collect(),
            templates,
            environment,
            pending: VecDeque::new(),
            done: VecDeque::new(),
            failures: 0,
            first_failure: None,
            texts: Vec::new(),
            texts_hold: None,
            time: Duration::ZERO,
        }
    }

    /// Runs one time slice, expanding samples from `pending` into `done`. A slice lasts a few milliseconds, or longer
    /// if a single template does.
    pub(super) fn run_slice(&mut self, clock: Option<&dyn Clock>) -> Pause {
        let begun = clock.map(Clock::monotonic);
        let pause = self.work(clock);
        let time = clock
            .zip(begun)
            .map(|(clock, begun)| clock.monotonic().saturating_sub(begun));
        self.time += time.unwrap_or_default().min(SLICE_TIME_COUNTED_MAX);
        pause
    }

    fn work(&mut self, clock: Option<&dyn Clock>) -> Pause {
        let mut steps = 0;
        while let Some(sample) = self.pending.front().cloned().filter(|_| steps < SLICE_STEPS) {
            let index = self.texts.len();
            if index == self.progress.len() {
                self.finish(&sample);
                continue;
            }
            self.environment.is_label = index < self.templates.label_count;
            let mut meter = Meter::new(clock);
            let expanded = catch_unwind(AssertUnwindSafe(|| self.expand(index, &sample, &mut meter)));
            let expanded = expanded.unwrap_or_else(|_| fail("internal error"));
            self.progress[index].steps += meter.steps();
            steps += 1 + meter.steps();
            drop(meter);
            let text = match expanded {
                Ok(text) => text,
                Err(Stop::Query(expr)) => return Pause::Query(expr),
                // Fail the evaluation in these two cases: an error text in a label would temporarily change the alert's
                // identity.
                Err(Stop::Unavailable(error)) => return Pause::Unavailable(error),
                Err(Stop::Refused(refusal)) if refusal.is_temporary() && self.environment.is_label => {
                    return Pause::Refused(refusal);
                }
                Err(Stop::Refused(refusal)) => self.failed(index, refusal.to_string()),
                Err(Stop::Error(error)) => self.failed(index, error),
            };
            if let Err(refusal) = self
                .texts_hold
                .get_or_insert_with(Hold::current)
                .grow(2 * text.capacity())
            {
                return Pause::Refused(refusal);
            }
            steps += text.len() as u64 / 4;
            self.texts.push(text);
        }
        Pause::Yield
    }

    fn expand(&mut self, index: usize, sample: &VectorSample, meter: &mut Meter) -> Outcome<String> {
        let (text, progress) = (&self.templates.pairs[index].1, &mut self.progress[index]);
        if is_literal(text) {
            return Ok(text.clone());
        }
        if progress.steps > TEMPLATE_STEPS_MAX {
            return fail(format!(
                "the template exceeds the limit of {TEMPLATE_STEPS_MAX} steps for all alerts"
            ));
        }
        // Labels get twice the time limit, so that a slow annotation does not change the identity of alerts.
        let is_exempt = index < self.templates.label_count && self.time <= 2 * RULE_TIME_MAX;
        if self.time > RULE_TIME_MAX && !is_exempt {
            return fail(format!(
                "the rule's templates exceed the time limit of {RULE_TIME_MAX:?}"
            ));
        }
        let (tree, _) = match &mut progress.tree {
            Some(parsed) => parsed,
            unparsed => {
                meter.step(text.len())?;
                let hold = Hold::of(tree_bytes(text))?;
                unparsed.insert((parse(text, Dialect::Alert).map_err(Stop::Error)?, hold))
            }
        };
        evaluate(tree, &self.templates.name, sample, &mut self.environment, meter)
    }

    /// Records a failure, and returns the error text that replaces the template's output.
    fn failed(&mut self, index: usize, error: String) -> String {
        let (name, error) = (&self.templates.name, abbreviated(error, ERROR_BYTES_MAX));
        let text = format!("<error expanding template: error executing template {name}: {error}>");
        self.failures += 1;
        self.first_failure.get_or_insert((index, error));
        text
    }

    fn finish(&mut self, sample: &VectorSample) {
        let names = self.templates.pairs.iter().map(|(name, _)| name.as_str());
        let mut expanded = names.zip(self.texts.iter().map(String::as_str));
        let is_kept = |(name, _): &(&str, &str)| ![METRIC_NAME, TYPE_LABEL, UNIT_LABEL].contains(name);
        let mut labels: BTreeMap<_, _> = sample.labels.iter().filter(is_kept).collect();
        labels.extend(expanded.by_ref().take(self.templates.label_count));
        // `Labels::new` cannot fail here, because the names are distinct and not empty.
        self.done.push_back(Expanded {
            labels: Labels::new(labels).unwrap_or_default(),
            annotations: Labels::new(expanded).unwrap_or_default(),
            _hold: self.texts_hold.take().unwrap_or_default(),
        });
        self.texts.clear();
        self.pending.pop_front();
    }
}
