//! The samples of an aged bucket, as formulas, and the query results that follow from them.

use loadtest::harness::api::Labels;
use std::ops::{Range, RangeInclusive};

pub(crate) const MINUTE: i64 = 60_000;
pub(crate) const HOUR: i64 = 60 * MINUTE;
pub(crate) const DAY: i64 = 24 * HOUR;

/// The time range of one upload.
pub(super) const WINDOW: i64 = 2 * HOUR;

/// The time range of the longest blocks.
pub(super) const FORTNIGHT: i64 = 14 * DAY;

/// Sample number `n` has the time `n * INTERVAL + PHASE`, so a window of 5m has two samples.
const INTERVAL: i64 = 150_000;
pub(super) const PHASE: i64 = 5_000;

/// The counter is reset after this many samples, which is about nine days.
const RESET_PERIOD: i64 = 5_003;

/// The size of an aged bucket.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Age {
    /// The least length of the history. The deletions need 40 days.
    pub(crate) days: i64,
    pub(crate) tenants: usize,
    /// The members of the ring. Each uploaded one block for every tenant and two hours.
    pub(crate) members: usize,
}

/// A metric of every tenant.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Metric {
    Gauge,
    Counter,
}

impl Metric {
    pub(super) const ALL: [Self; 2] = [Self::Gauge, Self::Counter];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Gauge => "aged_level",
            Self::Counter => "aged_requests_total",
        }
    }

    /// The values of the label `instance`, in order. The deletions apply to the gauge's first two instances.
    pub(super) fn instances(self) -> &'static [&'static str] {
        match self {
            Self::Gauge => &["applied", "pending", "whole"],
            Self::Counter => &["whole"],
        }
    }

    /// An expression to which every sample within `range` contributes.
    pub(super) fn expression(self, range: &str) -> String {
        match self {
            Self::Gauge => format!("sum_over_time({}[{range}])", self.name()),
            Self::Counter => format!("increase({}[{range}])", self.name()),
        }
    }
}

/// A deletion of one instance of the first tenant's gauge.
pub(super) struct Deletion {
    /// The instance, which is named after the deletion's state.
    pub(super) instance: &'static str,
    pub(super) times: Range<i64>,
}

/// What an aged bucket holds.
#[derive(Debug)]
pub(crate) struct Past {
    pub(super) age: Age,
    /// The first tenant has the deletions.
    pub(crate) tenants: Vec<String>,
    pub(super) times: Range<i64>,
}

impl Past {
    /// A history whose last upload ends at most two hours before `end`.
    pub(crate) fn new(age: Age, first_tenant: &str, end: i64) -> Self {
        assert!(age.days >= 40 && age.tenants > 0 && age.members > 0, "{age:?}");
        let others = (1..age.tenants).map(|number| format!("team-{number}"));
        let end = end / WINDOW * WINDOW;
        Self {
            age,
            tenants: [first_tenant.to_owned()].into_iter().chain(others).collect(),
            times: (end - age.days * DAY) / FORTNIGHT * FORTNIGHT..end,
        }
    }

    /// The applied and the pending deletion. Each reaches from raw samples into the time where those have expired.
    pub(super) fn deletions(&self) -> [Deletion; 2] {
        let deletion = |instance, from: i64, until: i64| Deletion {
            instance,
            times: self.times.end - from * DAY - HOUR..self.times.end - until * DAY - HOUR,
        };
        [deletion("applied", 35, 10), deletion("pending", 38, 5)]
    }

    /// The series of a metric of the tenant with this number, in the order of their labels.
    pub(super) fn series(&self, tenant: usize, metric: Metric) -> impl Iterator<Item = Series<'_>> {
        (0..metric.instances().len()).map(move |instance| Series {
            past: self,
            tenant,
            metric,
            instance,
        })
    }
}

/// One series. No two have the same values.
pub(super) struct Series<'a> {
    past: &'a Past,
    tenant: usize,
    metric: Metric,
    instance: usize,
}

impl Series<'_> {
    /// The labels, without the metric's name.
    pub(super) fn labels(&self) -> Labels {
        let (instance, owner) = (self.metric.instances()[self.instance], &self.past.tenants[self.tenant]);
        [("instance".into(), instance.into()), ("owner".into(), owner.clone())].into()
    }

    /// What each sample adds to the counter, and the least value of the gauge.
    fn scale(&self) -> i64 {
        (1000 * (self.tenant + 1) + 100 * self.instance) as i64
    }

    /// The samples that were written in `times`, including those that were deleted later.
    pub(super) fn written(&self, times: Range<i64>) -> impl Iterator<Item = (i64, f64)> {
        let first_from = |at: i64| (at - PHASE + INTERVAL - 1) / INTERVAL;
        let (start, end) = (
            times.start.max(self.past.times.start),
            times.end.min(self.past.times.end),
        );
        (first_from(start)..first_from(end)).map(|number| {
            let value = match self.metric {
                Metric::Gauge => self.scale() + number % 97,
                Metric::Counter => self.scale() * (number % RESET_PERIOD + 1),
            };
            (number * INTERVAL + PHASE, value as f64)
        })
    }

    /// The results that [`Metric::expression`] may have at the time `at`, or `None` if it has none. The range must
    /// begin less than [`PHASE`] after a full hour, unless it is read at 5m or finer.
    pub(super) fn expected(&self, at: i64, range: i64) -> Option<RangeInclusive<f64>> {
        let is_own = |deletion: &Deletion| {
            (self.tenant, self.metric) == (0, Metric::Gauge)
                && deletion.instance == self.metric.instances()[self.instance]
        };
        let deleted = self.past.deletions().into_iter().find(is_own);
        let deleted = deleted.map_or(0..0, |deletion| deletion.times);
        let values = |times| {
            let kept = self.written(times).filter(|(at, _)| !deleted.contains(at));
            kept.map(|(_, value)| value)
        };
        let start = at - range + 1;
        values(start..at + 1).next()?;
        Some(match self.metric {
            // A window that ends in the range counts as a whole.
            Metric::Gauge => {
                let sum: f64 = values(start..at + 1).sum();
                sum..=sum + values(start - start % (5 * MINUTE)..start).sum::<f64>()
            }
            // Extrapolation can add or omit one sample's increase. A downsampled window's total is dated at the
            // window's end, which can add the increase of its two samples at the start of the range.
            Metric::Counter => {
                let (count, scale) = (values(start..at + 1).count() as f64, self.scale() as f64);
                (count - 1.0) * scale..=(count + 3.0) * scale
            }
        })
    }
}
