//! The limits on a process's reads: its memory quota, and the query limits of each tenant.

mod counted;

use counted::{Counted, Measure};
use http::{HeaderMap, HeaderValue};
use model::{
    error::{ErrorKind, Fault, Warning, WarningKind},
    limits::{QueryLimitSource, QueryLimits},
    matcher::compiles_quickly,
    quota::Quota,
    select::Select,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};
use promql::ast::ParserOptions;
use std::{sync::Arc, time::Duration};
use tracing_mutex::parkinglot::Mutex;

/// Carries a frontend's limits downstream: `RANGE_MS,SERIES,BYTES`, with 0 for none. It can only lower limits.
pub(crate) const LIMITS_HEADER: &str = "x-narthex-query-limits";

const RANGE: &str = "query_range_max_ms";
const SERIES: &str = "query_series_max";
const BYTES: &str = "query_bytes_max";
const TIMEOUT: &str = "query_timeout_ms";
const BLOCKED: &str = "blocked_queries";

type Refusals = Family<[(&'static str, &'static str); 1], Counter>;

/// Which of a tenant's limits apply to a read. Access control adds it to the extensions of a ruler's request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Purpose {
    /// The read is for a dashboard or another client.
    #[default]
    Query,
    /// The read evaluates a rule.
    Rule,
}

/// The memory quota and the tenants' limits, for a querier or a query frontend.
#[derive(Clone)]
pub struct ReadLimits {
    pub(crate) quota: Arc<Quota>,
    source: Option<Arc<dyn QueryLimitSource>>,
    refusals: Refusals,
}

impl ReadLimits {
    /// Reads are charged to `quota` and limited by `source`.
    pub fn new(quota: Arc<Quota>, source: Arc<dyn QueryLimitSource>, registry: &mut Registry) -> Self {
        let refusals = Refusals::default();
        for key in [RANGE, SERIES, BYTES, TIMEOUT, BLOCKED] {
            refusals.get_or_create_owned(&[("limit", key)]);
        }
        let help = "Reads refused by a query limit of their tenant";
        registry.register("narthex_querier_limited", help, refusals.clone());
        Self {
            quota,
            source: Some(source),
            refusals,
        }
    }

    pub(crate) fn of_memory(quota: Arc<Quota>) -> Self {
        Self {
            quota,
            source: None,
            refusals: Refusals::default(),
        }
    }

    /// The strictest limits of the tenants and of [`LIMITS_HEADER`], for a read that starts `now`.
    pub(crate) fn of(&self, tenants: &[Tenant], purpose: Purpose, headers: &HeaderMap, now: Timestamp) -> Limits {
        let header = headers.get(LIMITS_HEADER).and_then(|value| value.to_str().ok());
        let mut numbers = header.unwrap_or_default().split(',');
        let mut number = || numbers.next()?.parse::<u64>().ok().filter(|number| *number > 0);
        let mut values = QueryLimits::default();
        (values.range_max, values.series_max, values.bytes_max) =
            (number().map(Duration::from_millis), number(), number());
        let of_tenant = |tenant| match purpose {
            Purpose::Query => Some(self.source.as_ref()?.query_limits(tenant)),
            Purpose::Rule => Some(self.source.as_ref()?.rule_limits(tenant)),
        };
        for own in tenants.iter().filter_map(of_tenant) {
            values.range_max = lower(values.range_max, own.range_max);
            values.series_max = lower(values.series_max, own.series_max);
            values.bytes_max = lower(values.bytes_max, own.bytes_max);
            values.timeout = lower(values.timeout, own.timeout);
            values.blocked = match values.blocked.is_empty() {
                true => own.blocked,
                false => values.blocked.iter().chain(&*own.blocked).cloned().collect(),
            };
        }
        let refusals = Some(self.refusals.clone());
        Limits {
            values,
            purpose,
            now,
            refusals,
            counts_repeats: false,
            share: None,
        }
    }
}

fn lower<T: Ord>(a: Option<T>, b: Option<T>) -> Option<T> {
    a.into_iter().chain(b).min()
}

/// The error of a read that exceeds a limit of its tenant.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Exceeded(pub(crate) Fault);

/// The limits of one read.
#[derive(Clone, Default)]
pub(crate) struct Limits {
    pub(crate) values: QueryLimits,
    pub(crate) purpose: Purpose,
    now: Timestamp,
    refusals: Option<Refusals>,
    /// Whether a repeated identical selection counts against the limits again. Otherwise it is treated as a retry and
    /// counts once.
    counts_repeats: bool,
    /// Records the largest fraction of a series or byte limit that the read has used.
    share: Option<Arc<Mutex<f64>>>,
}

impl Limits {
    fn refuse(&self, key: &'static str, what: std::fmt::Arguments<'_>) -> Exceeded {
        if let Some(refusals) = &self.refusals {
            refusals.get_or_create(&[("limit", key)]).inc();
        }
        let kind = if key == RANGE {
            ErrorKind::RangeLimit
        } else {
            ErrorKind::Other
        };
        Exceeded(kind.because(match self.purpose {
            Purpose::Rule if key != BLOCKED => format!("tenant limit {key}: {what} (for rules, set rule_{key})"),
            _ => format!("tenant limit {key}: {what}"),
        }))
    }

    /// Returns these limits with repeated selections counted each time, for reads that never retry a selection.
    pub(crate) fn counting_repeats(&self) -> Self {
        Self {
            counts_repeats: true,
            ..self.clone()
        }
    }

    /// Returns these limits with a fresh record of their [use](Self::share).
    pub(crate) fn metered(&self) -> Self {
        Self {
            share: self.counts_data().then(Arc::default),
            ..self.clone()
        }
    }

    pub(crate) fn share(&self) -> f64 {
        self.share.as_ref().map_or(0.0, |share| *share.lock())
    }

    /// Returns these limits as a value of [`LIMITS_HEADER`], or `None` if no range, series or byte limit is set.
    pub(crate) fn header(&self) -> Option<HeaderValue> {
        let range_ms = self.values.range_max.map(|max| max.as_millis() as u64);
        let numbers = [range_ms, self.values.series_max, self.values.bytes_max];
        numbers.iter().flatten().next()?;
        let numbers = numbers.map(|number| number.unwrap_or(0).to_string());
        numbers.join(",").try_into().ok()
    }

    /// Fails if an expression or a selector is blocked, as written or, if it parses quickly, as formatted.
    pub(crate) fn check_text(&self, text: &str) -> Result<(), Exceeded> {
        let matching = |text: &str| self.values.blocked.iter().find(|one| one.pattern.is_match(text));
        if self.values.blocked.is_empty() {
            return Ok(());
        }
        let formatted = || {
            let expr = compiles_quickly(text).then(|| promql::parse::parse(text, ParserOptions::ALL));
            matching(&expr?.ok()?.to_string())
        };
        let Some(blocked) = matching(text).or_else(formatted) else {
            return Ok(());
        };
        let (colon, reason) = (if blocked.reason.is_empty() { "" } else { ": " }, &blocked.reason);
        Err(self.refuse(BLOCKED, format_args!("the query is blocked{colon}{reason}")))
    }

    pub(crate) fn allows_span(&self, span_ms: i64) -> bool {
        (self.values.range_max).is_none_or(|max| i128::from(span_ms) <= max.as_millis() as i128)
    }

    pub(crate) fn check_span(&self, span_ms: i64) -> Result<(), Exceeded> {
        if self.allows_span(span_ms) {
            return Ok(());
        }
        let max = self.values.range_max.unwrap_or_default().as_millis();
        let advice = "set start and end closer together, or shorten its range selectors";
        Err(self.refuse(RANGE, format_args!("the query covers more than {max} ms; {advice}")))
    }

    /// Fails if `range` is longer than the tenant may read. Without `has_end`, it is measured up to now.
    pub(crate) fn check_range(&self, range: TimeRange, has_end: bool) -> Result<(), Exceeded> {
        self.check_span(if has_end { range.max } else { self.now }.saturating_sub(range.min))
    }

    /// If `range` would fail [`Self::check_range`], returns its newest part that does not, and a warning.
    pub(crate) fn narrow(&self, range: TimeRange, has_end: bool) -> Option<(TimeRange, Warning)> {
        let max = i64::try_from(self.values.range_max?.as_millis()).ok()?;
        let end = if has_end { range.max } else { self.now };
        (end.saturating_sub(range.min) > max).then(|| {
            let shown = promql::format::duration(max);
            (
                TimeRange::new(end - max, end),
                WarningKind::Remark.because(format!(
                    "the lookup has no start, so it covers only the last {shown} (tenant limit {RANGE})"
                )),
            )
        })
    }

    /// The error of a read that has reached its timeout.
    pub(crate) fn timed_out(&self) -> Exceeded {
        let max = self.values.timeout.unwrap_or_default().as_millis();
        self.refuse(TIMEOUT, format_args!("the query ran longer than {max} ms"))
    }

    /// Returns whether series or bytes are limited.
    pub(crate) fn counts_data(&self) -> bool {
        self.values.series_max.or(self.values.bytes_max).is_some()
    }

    /// Applies `deduplicate` to `source` and enforces the data limits. Bytes are counted before deduplication, and
    /// series after it.
    pub(crate) fn source(
        &self,
        source: Arc<dyn Select>,
        deduplicate: impl FnOnce(Arc<dyn Select>) -> Arc<dyn Select>,
    ) -> Arc<dyn Select> {
        let count = |source, measure, max: Option<u64>| match max {
            Some(max) => Counted::wrap(source, measure, max, self.clone()),
            None => source,
        };
        let source = deduplicate(count(source, Measure::Bytes, self.values.bytes_max));
        count(source, Measure::Series, self.values.series_max)
    }
}
