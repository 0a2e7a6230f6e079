//! The details of a rejected write. Nodes exchange only its reason and an example message.

use super::says;
use std::fmt;

/// Narrows down the reason of a rejection. It is displayed as its marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteCause {
    /// The series has another value at that time.
    Conflict,
    /// A timestamp has the wrong unit.
    InSeconds,
    /// The limit of active series for a selector is reached.
    SelectorLimit,
    /// The memory limit has no room for the series or the request.
    MemoryFlag,
    /// The request is too large for the tenant.
    ExceedsTenantLimit,
    /// The request is too large for the server.
    ExceedsLimit,
    /// The tenant ID is invalid.
    TenantId,
    /// The request names different tenants.
    TwoTenants,
    /// A web page of another site sent the request.
    AnotherSite,
    /// The limit on the rate of samples is reached.
    SampleRate,
}

impl WriteCause {
    pub(crate) const fn marker(self) -> &'static str {
        match self {
            Self::Conflict => "duplicate sample for timestamp",
            Self::InSeconds => "in seconds",
            Self::SelectorLimit => "series_limits",
            Self::MemoryFlag => "--memory.limit",
            Self::ExceedsTenantLimit => "exceeds the tenant's limit",
            Self::ExceedsLimit => "exceeds the limit",
            Self::TenantId => "tenant id",
            Self::TwoTenants => "two tenants",
            Self::AnotherSite => "another site",
            Self::SampleRate => "samples per second",
        }
    }

    /// Whether the message of a rejection has this cause.
    pub fn is_in(self, message: &str) -> bool {
        says(message, self.marker())
    }
}

impl fmt::Display for WriteCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.marker())
    }
}

/// Whether a write was stored except for samples whose series already had a value at that time. The first line of a
/// rejection ends with the count for each reason.
pub fn has_only_conflicts(message: &str) -> bool {
    let line = message.lines().next();
    let counts = line.and_then(|line| line.rsplit(": ").next()?.split_once(' '));
    counts.is_some_and(|(_, reasons)| reasons == "duplicate_timestamp")
}

/// Which series grow fastest when a series limit is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Explosion {
    /// Those of one metric.
    Metric,
    /// Those with one label, in this metric and others.
    Label,
    /// Those of the metrics with one prefix.
    Names,
}

impl Explosion {
    /// The words before and after the metric.
    const fn phrases(self) -> (&'static str, &'static str) {
        match self {
            Self::Metric => ("metric ", " grows fastest, by label "),
            Self::Label => ("metric ", " and others grow fastest, by label "),
            Self::Names => ("metrics ", " grow fastest, by label "),
        }
    }

    /// Describes the explosion for a rejection message. No quoted text may precede the description in that message.
    pub fn describe(self, metric: &str, label: &str) -> String {
        let (before, after) = self.phrases();
        format!("{before}{metric:?}{after}{label:?}")
    }

    /// Returns the explosion that a rejection describes, with its metric and label.
    pub fn find(message: &str) -> Option<(Self, String, String)> {
        let (before, metric, rest) = split_at_quoted(message)?;
        let (after, label, _) = split_at_quoted(rest)?;
        let fits = |kind: &Self| before.ends_with(kind.phrases().0) && after == kind.phrases().1;
        Some((
            [Self::Metric, Self::Label, Self::Names].into_iter().find(fits)?,
            metric,
            label,
        ))
    }
}

/// Decodes the first string that `{:?}` has written into `text`. Also returns the text before and after it.
fn split_at_quoted(text: &str) -> Option<(&str, String, &str)> {
    let (before, rest) = text.split_once('"')?;
    let (mut chars, mut value) = (rest.chars(), String::new());
    loop {
        let decoded = match chars.next()? {
            '"' => return Some((before, value, chars.as_str())),
            '\\' => match chars.next()? {
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                '0' => '\0',
                'u' => {
                    let digits: String = chars.by_ref().skip(1).take_while(|c| *c != '}').collect();
                    char::from_u32(u32::from_str_radix(&digits, 16).ok()?)?
                }
                escaped => escaped,
            },
            plain => plain,
        };
        value.push(decoded);
    }
}
