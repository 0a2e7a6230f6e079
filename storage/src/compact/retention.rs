//! Retention policy: how long blocks and series are kept.

use crate::chunk::aggregate::{RESOLUTION_1H, RESOLUTION_5M};
use model::{matcher::Matcher, time::Timestamp};
use std::{collections::BTreeMap, time::Duration};

/// Retention periods by resolution. Zero keeps data forever.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Periods {
    /// Retention period of raw samples.
    pub raw: Duration,
    /// Retention period of the 5m resolution.
    pub five_minutes: Duration,
    /// Retention period of the 1h resolution.
    pub one_hour: Duration,
}

impl Periods {
    /// The period of blocks with this resolution. Unknown resolutions are kept forever.
    pub fn of(&self, resolution: i64) -> Duration {
        match resolution {
            0 => self.raw,
            RESOLUTION_5M => self.five_minutes,
            RESOLUTION_1H => self.one_hour,
            _ => Duration::ZERO,
        }
    }

    /// Shortens each period to at most `limit`.
    pub(super) fn at_most(self, limit: Duration) -> Self {
        let shorten = |period: Duration| if period.is_zero() { limit } else { period.min(limit) };
        Self {
            raw: shorten(self.raw),
            five_minutes: shorten(self.five_minutes),
            one_hour: shorten(self.one_hour),
        }
    }

    /// The longest of the periods; `None` if some resolution is kept forever.
    pub fn longest(&self) -> Option<Duration> {
        let all = [self.raw, self.five_minutes, self.one_hour];
        all.into_iter().max().filter(|_| !all.contains(&Duration::ZERO))
    }
}

/// Removes matching series from every resolution after a period.
///
/// A rule can only shorten retention. Readers choose a resolution per block, so a series must not outlive its block or
/// exist at one resolution only.
#[derive(Debug, Clone)]
pub struct SeriesRule {
    /// The tenant that the rule applies to; `None` for all tenants.
    pub tenant: Option<String>,
    /// The matchers that select the series. They see the labels that queries show.
    pub selector: Vec<Matcher>,
    /// How long matching series are kept. Must be positive.
    pub period: Duration,
}

impl SeriesRule {
    /// Returns a hash of the selector. It identifies the rule in the `meta.json` of the blocks that the rule was
    /// applied to.
    pub fn fingerprint(&self) -> String {
        let matchers = self.selector.iter();
        let matchers = matchers.map(|matcher| (&*matcher.name, matcher.op.as_str(), &*matcher.value));
        digest(&serde_json::json!(matchers.collect::<Vec<_>>()).to_string())
    }
}

/// The retention policy of a bucket. The default keeps everything.
#[derive(Debug, Clone, Default)]
pub struct Retention {
    /// The retention periods of tenants without an entry in `tenants`.
    pub default: Periods,
    /// Retention period overrides by tenant ID.
    pub tenants: BTreeMap<String, Periods>,
    /// Shorter periods for some series.
    pub series: Vec<SeriesRule>,
    /// How long exemplars are kept. With zero they stay as long as the samples of any resolution.
    pub exemplars: Duration,
    /// Exemplar retention overrides by tenant ID.
    pub tenant_exemplars: BTreeMap<String, Duration>,
    /// The size of the blocks of all tenants beyond which the oldest expire; zero for no limit.
    pub bytes_max: u64,
}

impl Retention {
    /// The periods of a tenant.
    pub fn periods(&self, tenant: &str) -> Periods {
        self.tenants.get(tenant).copied().unwrap_or(self.default)
    }

    /// How long the exemplars of a tenant are kept; zero if as long as the samples.
    pub fn exemplar_period(&self, tenant: &str) -> Duration {
        self.tenant_exemplars.get(tenant).copied().unwrap_or(self.exemplars)
    }

    /// The series rules whose period has passed for a block that ends at `max_time`.
    pub(super) fn due_rules(&self, tenant: &str, max_time: Timestamp, now: Timestamp) -> Vec<&SeriesRule> {
        let applies = |rule: &&SeriesRule| rule.tenant.as_ref().is_none_or(|only| only == tenant);
        let rules = self.series.iter().filter(applies);
        rules.filter(|rule| has_expired(rule.period, max_time, now)).collect()
    }
}

/// Whether everything before `max_time` is older than a non-zero `period`.
pub(super) fn has_expired(period: Duration, max_time: Timestamp, now: Timestamp) -> bool {
    !period.is_zero() && max_time.saturating_add(millis(period)) <= now
}

pub(super) fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// Returns a short hexadecimal hash of `text` that is the same in every process.
pub(super) fn digest(text: &str) -> String {
    use md5::{Digest as _, Md5};
    let digest = Md5::digest(text.as_bytes());
    digest[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}
