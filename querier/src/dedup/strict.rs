//! Turns the warnings that make a result wrong into errors, for a request that allows no partial response.

use model::{
    error::{ErrorKind, Fault, Warning, WarningKind},
    select::{Hints, SelectError, SelectResult, Series, SeriesSet, SetLayer},
};

const ADVICE: &str = "to accept an incomplete result, pass partial_response=true";

/// Returns the error of a read that must be complete, but has this warning.
pub(crate) fn incomplete(warning: Warning) -> Fault {
    let mut fault = warning.into_fault();
    fault.text = format!("{}; {ADVICE}", fault.text);
    if fault.kind == ErrorKind::Other {
        fault.kind = ErrorKind::Incomplete;
    }
    fault
}

/// The check of one read.
#[derive(Default)]
pub(super) struct Strict {
    needs_all_buckets: bool,
}

impl Strict {
    /// Makes `set`, which was selected with `hints`, fail as soon as it is known to lack data. A gap that is known at
    /// the start fails at once, so that no streamed response begins and no limit can end the read before the check.
    pub(super) fn of(set: Box<dyn SeriesSet>, hints: &Hints) -> SelectResult<Box<dyn SeriesSet>> {
        let strict = Self {
            needs_all_buckets: hints.needs_all_buckets,
        };
        strict.check(&set.warnings())?;
        Ok(strict.around(set))
    }

    pub(super) fn check(&self, warnings: &[Warning]) -> SelectResult<()> {
        if let Some(gap) = warnings.iter().find(|warning| warning.is_gap()) {
            return Err(SelectError::Unavailable(incomplete(gap.clone())));
        }
        // The refused buckets never arrive, so a retry would not help.
        let is_cut = |warning: &&Warning| self.needs_all_buckets && warning.kind == WarningKind::PartialHistogram;
        let cut = warnings.iter().find(is_cut);
        cut.map_or(Ok(()), |cut| Err(SelectError::Limit(incomplete(cut.clone()))))
    }
}

impl SetLayer for Strict {
    const PERMITS_DEFERRING: bool = true;

    async fn on_next(&mut self, inner: &mut Box<dyn SeriesSet>) -> Option<SelectResult<Vec<Series>>> {
        match inner.next().await {
            None => self.check(&inner.warnings()).err().map(Err),
            batch => batch,
        }
    }
}
