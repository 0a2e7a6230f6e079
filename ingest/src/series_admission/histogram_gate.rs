//! Charges series for native histograms that are larger than their earlier ones.

use super::{Decision, Limit, SeriesAdmission, gate::MAKING_ROOM, ledger::Ledger};
use crate::{head::Head, lock::MutexGuard, settings::IngestSettings};
use model::{
    error::ErrorKind,
    memory::{Consumer, Demand},
    push::RefusalNote,
    tenant::Tenant,
};

/// Decides on the histograms of one batch. Holds the ledger's lock while it exists.
pub(crate) struct HistogramGate<'a> {
    admission: &'a SeriesAdmission,
    ledger: MutexGuard<'a, Ledger>,
    tenant: &'a Tenant,
    has_share: bool,
    /// The number of series in the head, and their bytes.
    head: (u64, usize),
}

impl<'a> HistogramGate<'a> {
    pub(crate) fn open(
        admission: &'a SeriesAdmission,
        head: &Head,
        settings: &IngestSettings,
        tenant: &'a Tenant,
    ) -> Self {
        let has_share = settings.series_max().is_none();
        let ledger = admission.ledger.lock();
        let index = head.index.read();
        Self {
            head: (index.len() as u64, ledger.footprint.series_bytes(&index)),
            has_share,
            ledger,
            admission,
            tenant,
        }
    }

    /// Decides whether a series may store a histogram that needs `bytes` of memory. `is_histogram` says whether the
    /// series' last sample was a histogram.
    #[inline]
    pub(crate) fn admit(&mut self, (slot, number): (u32, u64), is_histogram: bool, bytes: usize) -> Decision {
        match self.ledger.footprint.histogram(slot, number) {
            Some(charged) if bytes <= charged => Decision::Admit,
            charged => self.grow(
                (slot, number),
                charged.or(is_histogram.then_some(bytes)),
                charged,
                bytes,
            ),
        }
    }

    /// Raises the memory charge for a series' histograms to `bytes` if that fits. A charge that at most doubles is
    /// treated as growth of an existing series. A larger jump, or a change from floats to histograms, is limited like a
    /// new series.
    #[cold]
    fn grow(&mut self, series: (u32, u64), held: Option<usize>, charged: Option<usize>, bytes: usize) -> Decision {
        let (budget, more) = (self.admission.budget(), bytes - charged.unwrap_or(0));
        let (fits, fits_now) = match held {
            Some(held) if bytes <= held => (true, true),
            Some(held) if bytes <= 2 * held => {
                let room = budget.threshold(Demand::NewSeries);
                (budget.charged(Consumer::Series) + more <= room, true)
            }
            _ => {
                let active = self.ledger.active_bytes(self.head.0, self.head.1);
                let fits_share = !self.has_share || active + more <= budget.share(Consumer::Series);
                let fits = fits_share && self.admission.lasting_bytes() + more <= budget.threshold(Demand::Write);
                (fits, more <= budget.available(Demand::Write))
            }
        };
        if fits && fits_now {
            self.ledger.footprint.set_histogram(series.0, series.1, Some(bytes));
            self.admission.charge.grow(more);
            self.head.1 += more;
            return Decision::Admit;
        }
        budget.count_refusal(Demand::NewSeries);
        if fits || (self.ledger.is_reclaimable(self.head.0) && self.admission.needs_room(self.has_share)) {
            return Decision::Retry(MAKING_ROOM);
        }
        let note = "the node's memory limit for active series is reached (--memory.limit): a histogram has too many new buckets";
        self.admission
            .notes
            .set(self.tenant, Some(RefusalNote::new(ErrorKind::MemoryLimit, note, None)));
        self.admission.refusals.count(Limit::Memory, 1);
        Decision::Refuse
    }
}
