//! Reads both sides, and reports their differences by day and metric.

use super::{
    compare::{Allowances, Finding, Point, compare, points},
    download::{Api, DAY_MS},
    reader::Reader,
    spool::Spool,
    windows::{Progress, Windows},
};
use crate::ops::banner::say;
use anyhow::{Context as _, Result};
use model::{
    label::Labels,
    select::Chunk,
    time::{Moment, TimeRange, Timestamp},
};
use std::collections::BTreeMap;

const DIFFERENCES: [(Finding, &str); 3] = [
    (Finding::Missing, "missing"),
    (Finding::Changed, "with another value"),
    (Finding::Extra, "only in Narthex"),
];

const NOT_COMPARED: [(Finding, &str); 5] = [
    (
        Finding::Rounded,
        "values beyond the digits that the source keeps; the other digits are equal",
    ),
    (Finding::Expired, "samples whose raw form has expired in Narthex"),
    (
        Finding::ExpiredInSource,
        "samples whose raw form has expired in the source",
    ),
    (
        Finding::Unsupported,
        "NaN values and native histograms, which the source does not store",
    ),
    (
        Finding::Surplus,
        "values at a time for which their series has a greater one in the source",
    ),
];

type Counts = BTreeMap<Finding, u64>;

struct Report {
    ignores_extra: bool,
    totals: Counts,
    /// The differences of each metric on the current day, with an example.
    day: BTreeMap<String, (Counts, String)>,
}

/// Compares `range` on both sides. Returns whether something was compared, and nothing differs.
pub(super) async fn verify(
    (source, target): (&Reader<'_>, &Reader<'_>),
    range: TimeRange,
    ignores_extra: bool,
) -> Result<bool> {
    let (mut windows, mut unreadable) = (Windows::new(range), None);
    let mut progress = Progress::new(source.endpoint.env, "verifying", range, range.min);
    let mut report = Report {
        ignores_extra,
        totals: Counts::new(),
        day: BTreeMap::new(),
    };
    let read = async |window| {
        let (wanted, stored) = futures::try_join!(source.read(window), target.read(window))?;
        let bytes = wanted.bytes.max(stored.bytes);
        Ok(((wanted, stored), bytes))
    };
    while let Some((wanted, stored)) = windows.next(&source.endpoint, &read).await? {
        report.add_window(&wanted, &stored, source.api)?;
        unreadable = unreadable.or(wanted.unreadable);
        let end = wanted.range.max;
        if end == range.max || (end + 1) % DAY_MS == 0 {
            report.end_day(end);
        }
        progress.show(end, report.totals.values().sum());
    }
    Ok(report.conclude(unreadable.as_deref()))
}

impl Report {
    fn is_difference(&self, finding: Finding) -> bool {
        DIFFERENCES.iter().any(|(listed, _)| *listed == finding) && !(self.ignores_extra && finding == Finding::Extra)
    }

    fn add_window(&mut self, wanted: &Spool, stored: &Spool, api: Api) -> Result<()> {
        *self.totals.entry(Finding::Surplus).or_default() += wanted.surplus;
        let (mut one, mut other) = (wanted.hashes().peekable(), stored.hashes().peekable());
        while let Some(hash) = one.peek().into_iter().chain(other.peek()).min().copied() {
            one.next_if_eq(&hash);
            other.next_if_eq(&hash);
            let allowances = Allowances {
                is_lossy: api == Api::Export,
                expired: stored.expired(hash),
                expired_in_source: wanted.expired(hash),
            };
            let mut extra = stored.group(hash)?;
            for (labels, chunks) in wanted.group(hash)? {
                let stored = extra.remove(&labels).unwrap_or_default();
                self.add_series(&labels, [&chunks, &stored], wanted.range, &allowances)?;
            }
            for (labels, chunks) in extra {
                self.add_series(&labels, [&[], &chunks], wanted.range, &allowances)?;
            }
        }
        Ok(())
    }

    fn add_series(
        &mut self,
        labels: &Labels,
        sides: [&[Chunk]; 2],
        range: TimeRange,
        allowances: &Allowances<'_>,
    ) -> Result<()> {
        let [wanted, stored] =
            sides.map(|chunks| points(chunks, range).with_context(|| format!("a chunk of {labels}")));
        let (wanted, stored, mut equal) = (wanted?, stored?, 0);
        let (mut counts, mut example) = (Counts::new(), None);
        compare((&wanted, &stored), allowances, |finding, one, other| {
            if finding == Finding::Equal {
                equal += 1;
                return;
            }
            *counts.entry(finding).or_default() += 1;
            if example.is_none() && self.is_difference(finding) {
                let value = |point: Option<&Point>, all: &[Point]| match point {
                    Some((_, value)) => value.to_string(),
                    None if all.is_empty() => "no such series".to_owned(),
                    None => "no sample".to_owned(),
                };
                let at = Moment(one.or(other).map_or(0, |(at, _)| *at));
                let (one, other) = (value(one, &wanted), value(other, &stored));
                example = Some(format!("{labels} at {at}: {one} in the source, {other} in Narthex"));
            }
        });
        counts.insert(Finding::Equal, equal);
        let of_metric = example.map(|example| {
            let entry = self.day.entry(labels.metric_name().to_owned());
            &mut entry.or_insert((Counts::new(), example)).0
        });
        for sums in of_metric.into_iter().chain([&mut self.totals]) {
            (counts.iter()).for_each(|(finding, count)| *sums.entry(*finding).or_default() += count);
        }
        Ok(())
    }

    /// Lists the differences in `counts`.
    fn describe(&self, counts: &Counts) -> String {
        let differences = DIFFERENCES.iter().filter(|(finding, _)| self.is_difference(*finding));
        let parts = differences.filter_map(|(finding, text)| Some(format!("{} {text}", counts.get(finding)?)));
        Vec::from_iter(parts).join(", ")
    }

    fn end_day(&mut self, at: Timestamp) {
        let moment = Moment(at).to_string();
        let date = moment.split('T').next().unwrap_or_default();
        for (metric, (counts, example)) in std::mem::take(&mut self.day) {
            let (metric, differences) = (metric.escape_debug(), self.describe(&counts));
            say(format_args!("{date} {metric}: {differences}; for example {example}"));
        }
    }

    /// Prints the result. `unreadable` is the start of a line of the source that was skipped.
    fn conclude(&self, unreadable: Option<&str>) -> bool {
        let count = |finding| self.totals.get(&finding).copied().unwrap_or(0);
        let ignored = self
            .ignores_extra
            .then_some((Finding::Extra, "samples that only Narthex has"));
        for (finding, text) in NOT_COMPARED.into_iter().chain(ignored) {
            if count(finding) > 0 {
                say(format_args!("not compared: {} {text}", count(finding)));
            }
        }
        let (equal, differences) = (
            count(Finding::Equal) + count(Finding::Rounded),
            self.describe(&self.totals),
        );
        if let Some(line) = unreadable {
            say(format_args!(
                "failed: some series of the source cannot be read, such as {line}"
            ));
        }
        if !differences.is_empty() {
            say(format_args!("failed: {equal} samples are equal, {differences}"));
            if count(Finding::Extra) > 0 && !self.ignores_extra {
                say("if Narthex has other senders or adds labels, see --match, --ignore-extra and --ignore-label");
            }
        } else if equal == 0 {
            say("failed: no sample was compared; check --from, --tenant, --match and the time range");
        } else if unreadable.is_none() {
            say(format_args!("verified: {equal} samples are equal"));
        }
        differences.is_empty() && equal > 0 && unreadable.is_none()
    }
}
