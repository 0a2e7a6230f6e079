//! Compares a server's query results with the ledger. Detects acknowledged samples that are missing, samples that were
//! never sent, wrong values and duplicate timestamps.

use crate::{
    driver::ledger::{Fate, GROUP_SERIES, Ledger, METRIC, Run},
    harness::api::{Api, Series},
};
use anyhow::Context;
use serde::Serialize;
use std::{
    collections::{HashMap, hash_map::Entry},
    fmt,
};

/// Samples read per query: a few megabytes of JSON.
const SAMPLES_PER_QUERY: u64 = 100_000;

/// Maximum number of violations that are described; the rest are only counted.
const EXAMPLES_MAX: usize = 10;

/// How many scrapes before the first and after the last to search for samples that were never sent.
const MARGIN: u64 = 20;

/// The result of a verification.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Findings {
    /// Samples that the server acknowledged.
    pub acknowledged: u64,
    /// Distinct samples that the server returned.
    pub found: u64,
    /// Samples that were acknowledged but are missing.
    pub lost: u64,
    /// Under-replicated samples: acknowledged and present, but on fewer nodes than required.
    pub thin: u64,
    /// Samples that are present but were never sent.
    pub invented: u64,
    /// Samples whose value differs from the one sent.
    pub wrong: u64,
    /// Repeated timestamps within a series.
    pub duplicated: u64,
    /// Descriptions of the first violations.
    pub examples: Vec<String>,
    /// Warnings in the server's responses.
    pub warnings: Vec<String>,
}

impl Findings {
    /// Returns whether no violation was found.
    pub fn is_clean(&self) -> bool {
        self.lost == 0 && self.thin == 0 && self.invented == 0 && self.wrong == 0 && self.duplicated == 0
    }

    fn example(&mut self, text: impl FnOnce() -> String) {
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(text());
        }
    }
}

impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            acknowledged,
            found,
            lost,
            thin,
            invented,
            wrong,
            duplicated,
            examples,
            warnings,
        } = self;
        write!(
            f,
            "{acknowledged} samples acknowledged, {found} found: {lost} lost, {thin} on too few nodes, {invented} invented, {wrong} wrong, \
             {duplicated} duplicated"
        )?;
        for line in examples.iter().chain(warnings) {
            write!(f, "\n  {line}")?;
        }
        Ok(())
    }
}

/// Reads back every sample of the ledger's run and compares it with the ledger.
pub fn verify(api: &mut Api, ledger: &Ledger, progress: &dyn Fn(u64)) -> anyhow::Result<Findings> {
    verify_nodes(std::slice::from_mut(api), 1, ledger, progress)
}

/// Like [`verify`], for several nodes that each return only their local data. Every acknowledged sample must be on at
/// least `copies_min` nodes.
pub fn verify_nodes(
    nodes: &mut [Api],
    copies_min: usize,
    ledger: &Ledger,
    progress: &dyn Fn(u64),
) -> anyhow::Result<Findings> {
    let run = ledger.run();
    let mut findings = Findings {
        acknowledged: ledger.acknowledged(),
        ..Findings::default()
    };
    let scrapes_per_query = (SAMPLES_PER_QUERY / GROUP_SERIES as u64).max(1) as i64;
    let end = (ledger.scrapes() + MARGIN) as i64;
    for group in 0..run.series.div_ceil(GROUP_SERIES) {
        let members = group * GROUP_SERIES..((group + 1) * GROUP_SERIES).min(run.series);
        let mut check = GroupCheck::new(ledger, members, &mut findings);
        let mut first = -(MARGIN as i64);
        check.copies_min = copies_min;
        while first < end {
            let scrapes = scrapes_per_query.min(end - first);
            // Put range boundaries between scrapes, since Prometheus versions differ on whether a boundary is
            // inclusive.
            let edge = run.start + (first + scrapes - 1) * run.step + run.step / 2;
            let query = format!(
                "{METRIC}{{run={:?},group={:?}}}[{}ms]",
                run.name,
                Run::group_label(group),
                scrapes * run.step
            );
            for (node, api) in nodes.iter_mut().enumerate() {
                let result = api.instant(&query, edge).context("read samples back")?;
                check.node = node;
                for series in &result.series {
                    check.series(series);
                }
                check.findings.warnings.extend(result.warnings);
                check.findings.warnings.dedup();
            }
            first += scrapes;
            progress(scrapes as u64 * check.members.len() as u64);
        }
        check.finish();
    }
    Ok(findings)
}

/// The verification state of one group of series.
struct GroupCheck<'a> {
    run: &'a Run,
    members: std::ops::Range<usize>,
    /// The delivery state of each sample, indexed by series within the group, then by scrape.
    fates: Vec<Vec<Fate>>,
    /// For each (series, timestamp) seen: the number of nodes that returned it, and the last of them.
    seen: HashMap<(usize, i64), (usize, usize)>,
    /// Index of the node whose response is being checked.
    node: usize,
    /// Minimum number of nodes that must hold an acknowledged sample.
    copies_min: usize,
    findings: &'a mut Findings,
}

impl<'a> GroupCheck<'a> {
    fn new(ledger: &'a Ledger, members: std::ops::Range<usize>, findings: &'a mut Findings) -> Self {
        let fates = members.clone().map(|series| ledger.fates(series)).collect();
        Self {
            run: ledger.run(),
            members,
            fates,
            seen: HashMap::new(),
            node: 0,
            copies_min: 1,
            findings,
        }
    }

    fn series(&mut self, series: &Series) {
        let number = series.labels.get("series").and_then(|label| label.parse().ok());
        let Some(number) = number.filter(|number| self.members.contains(number)) else {
            self.findings.invented += series.samples.len() as u64;
            self.findings
                .example(|| format!("a series that nobody wrote: {:?}", series.labels));
            return;
        };
        for &(timestamp, value) in &series.samples {
            self.sample(number, timestamp, value);
        }
    }

    fn sample(&mut self, series: usize, timestamp: i64, value: f64) {
        match self.seen.entry((series, timestamp)) {
            Entry::Vacant(entry) => {
                entry.insert((1, self.node));
                self.findings.found += 1;
            }
            Entry::Occupied(mut entry) if entry.get().1 != self.node => {
                let copies = entry.get().0 + 1;
                entry.insert((copies, self.node));
            }
            Entry::Occupied(_) => {
                self.findings.duplicated += 1;
                self.findings
                    .example(|| format!("series {series} has {timestamp} twice"));
                return;
            }
        }
        let fates = &self.fates[series - self.members.start];
        let scrape = self
            .run
            .scrape(timestamp)
            .filter(|&scrape| (scrape as usize) < fates.len());
        if scrape.is_none_or(|scrape| fates[scrape as usize] == Fate::NeverSent) {
            self.findings.invented += 1;
            self.findings
                .example(|| format!("series {series} has {value} at {timestamp}, which nobody wrote"));
            return;
        }
        let expected = self.run.value(series, timestamp);
        if value.to_bits() != expected.to_bits() {
            self.findings.wrong += 1;
            self.findings
                .example(|| format!("series {series} has {value} at {timestamp} instead of {expected}"));
        }
    }

    /// Counts lost and under-replicated samples. Call after all responses have been checked.
    fn finish(self) {
        for (member, fates) in self.fates.iter().enumerate() {
            let series = self.members.start + member;
            for (scrape, fate) in fates.iter().enumerate() {
                let timestamp = self.run.timestamp(scrape as u64);
                if *fate != Fate::Acknowledged {
                    continue;
                }
                let copies = self.seen.get(&(series, timestamp)).map_or(0, |(copies, _)| *copies);
                if copies == 0 {
                    self.findings.lost += 1;
                    self.findings
                        .example(|| format!("series {series} lost its sample at {timestamp} (scrape {scrape})"));
                } else if copies < self.copies_min {
                    self.findings.thin += 1;
                    self.findings
                        .example(|| format!("series {series} has its sample at {timestamp} on {copies} nodes only"));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        driver::write::{Ending, Observer, Part},
        harness::api::Labels,
    };

    /// Unacknowledged samples may be present or absent, so they count as no violation.
    #[test]
    fn verification_counts_lost_invented_wrong_and_duplicated_samples() {
        let run = Run {
            name: "t".to_owned(),
            series: 3,
            start: 1_000_000,
            step: 1_000,
        };
        let ledger = Ledger::new(run.clone(), None).unwrap();
        let all = Part {
            series: &[0, 1, 2],
            first_scrape: 0,
            scrapes: 4,
        };
        ledger.sending(&all);
        ledger.ended(&Part { series: &[0, 1], ..all }, Ending::Acknowledged);
        let mut findings = Findings::default();
        let mut check = GroupCheck::new(&ledger, 0..3, &mut findings);
        let right = |series, scrape| (run.timestamp(scrape), run.value(series, run.timestamp(scrape)));
        let result = |series: usize, samples: Vec<(i64, f64)>| Series {
            labels: Labels::from([("series".to_owned(), Run::series_label(series))]),
            samples,
            histograms: Vec::new(),
        };
        // Series 0 is complete. Series 1 lacks scrape 2 and has a wrong value and a duplicate. Series 2 is
        // unacknowledged and partly present.
        check.series(&result(0, (0..4).map(|scrape| right(0, scrape)).collect()));
        check.series(&result(
            1,
            vec![right(1, 0), (run.timestamp(1), 5.0), right(1, 3), right(1, 3)],
        ));
        check.series(&result(2, vec![right(2, 1)]));
        // Never sent: between scrapes, after the last scrape, and in an unknown series.
        check.series(&result(2, vec![(run.timestamp(1) + 1, 1.0), right(2, 9)]));
        check.series(&result(7, vec![right(7, 0)]));
        check.finish();
        assert_eq!(
            (findings.lost, findings.invented, findings.wrong, findings.duplicated),
            (1, 3, 1, 1)
        );
        assert_eq!(findings.examples.len(), 6);
        assert!(!findings.is_clean());
    }
}
