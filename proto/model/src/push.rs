//! The write interface: push a batch of samples and get a verdict for each.
//!
//! The first push of a series carries its labels, and the outcome returns a [`SeriesRef`] to use afterwards. If the
//! sink no longer knows a ref, because it restarted or dropped an idle series, it reports the series in
//! [`WriteOutcome::unknown`] and the caller pushes it again with labels. No sample of an unknown series is stored, so
//! this retry is safe.

use crate::{
    label::Labels,
    metadata::Metadata,
    sample::{Exemplar, FloatSample, HistogramSample},
    tenant::Tenant,
    time::Timestamp,
    verdict::{Reason, Verdict},
};
use futures::future::BoxFuture;
use std::{sync::Arc, time::Duration};

#[cfg(feature = "testing")]
pub mod conformance;
#[cfg(feature = "testing")]
pub mod memory;
mod part;
mod refusals;

pub use refusals::{Explosion, RefusalNote, RefusalNotes};

/// A sink's reference to a series. It is valid only for that sink, until the sink restarts or drops the series.
///
/// Sinks that store samples leave bit 31 clear; a sink that routes to several others sets it in its own refs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SeriesRef(pub u64);

/// How a batch identifies a series.
#[derive(Debug, Clone, PartialEq)]
pub enum SeriesId {
    /// The series is identified by the ref that an earlier push returned for it.
    Known(SeriesRef),
    /// The series is identified by its labels, which must be valid, sorted and distinct.
    New(Labels),
}

const _: () = assert!(
    size_of::<BatchSeries>() == 32,
    "two series of a batch share a cache line"
);

/// One series of a batch. In each column, its samples start where those of the previous series end, or at 0.
#[derive(Debug, Clone, PartialEq)]
pub struct BatchSeries {
    /// The ref or labels of the series.
    pub id: SeriesId,
    /// The end offset of this series' samples in [`WriteBatch::floats`].
    pub floats_end: u32,
    /// The end offset of this series' samples in [`WriteBatch::histograms`].
    pub histograms_end: u32,
    /// The end offset of this series' exemplars in [`WriteBatch::exemplars`].
    pub exemplars_end: u32,
}

/// Samples of one tenant for one sink, stored in columns in the order they were sent.
#[derive(Debug, Clone, Default)]
pub struct WriteBatch {
    /// The tenant that owns the samples.
    pub tenant: Tenant,
    /// The series, each with a slice of the columns below.
    pub series: Vec<BatchSeries>,
    /// Float samples of all series.
    pub floats: Vec<FloatSample>,
    /// Histograms of all series.
    pub histograms: Vec<HistogramSample>,
    /// Exemplars of all series.
    pub exemplars: Vec<Exemplar>,
    /// Metadata of metric families. A problem with the metadata never fails the batch.
    pub metadata: Vec<Metadata>,
}

impl WriteBatch {
    /// Appends a series that owns the samples added to the columns since the previous call.
    #[inline]
    pub fn finish_series(&mut self, id: SeriesId) {
        self.series.push(BatchSeries {
            id,
            floats_end: self.floats.len() as u32,
            histograms_end: self.histograms.len() as u32,
            exemplars_end: self.exemplars.len() as u32,
        });
    }

    /// Empties the batch but keeps its allocations.
    pub fn clear(&mut self) {
        self.series.clear();
        self.floats.clear();
        self.histograms.clear();
        self.exemplars.clear();
        self.metadata.clear();
    }
}

/// A sample that was a duplicate or was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Exception {
    /// Index in the batch of the series that the sample belongs to.
    pub series: u32,
    /// Index of the sample in the batch column that `kind` selects.
    pub sample: u32,
    /// The column that contains the sample.
    pub kind: SampleKind,
    /// [`Verdict::Duplicate`] or [`Verdict::Rejected`].
    pub verdict: Verdict,
}

/// The columns of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum SampleKind {
    /// The float column, [`WriteBatch::floats`].
    Float,
    /// The histogram column, [`WriteBatch::histograms`].
    Histogram,
    /// The exemplar column, [`WriteBatch::exemplars`].
    Exemplar,
}

/// The result of a push. Every sample was written unless it has an exception or its series is unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WriteOutcome {
    /// Samples that were duplicates or rejected, in no particular order.
    pub exceptions: Vec<Exception>,
    /// The refs of the series that were pushed with labels, as (index in the batch, ref).
    pub refs: Vec<(u32, SeriesRef)>,
    /// Indexes of the series whose ref is no longer known. Push them again with labels.
    pub unknown: Vec<u32>,
}

impl WriteOutcome {
    /// Whether a series limit refused any sample.
    pub fn has_refused_series(&self) -> bool {
        let refused = Verdict::Rejected(Reason::SeriesLimit);
        self.exceptions.iter().any(|exception| exception.verdict == refused)
    }

    /// The first rejection, if any.
    pub fn first_rejection(&self) -> Option<(&Exception, Reason)> {
        self.exceptions.iter().find_map(|exception| match exception.verdict {
            Verdict::Rejected(reason) => Some((exception, reason)),
            Verdict::Written | Verdict::Duplicate => None,
        })
    }
}

/// A failure of the whole batch. Retrying is safe, because samples that were already stored count as duplicates.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PushError {
    /// A temporary failure, such as startup, overload, a full disk or a lost quorum.
    #[error("{reason}")]
    Unavailable {
        /// The cause of the failure, as a message for operators.
        reason: String,
        /// The suggested delay before a retry.
        retry_after: Duration,
    },
}

/// The age at which a series is established, and an ingester at a limit no longer closes it in favour of others.
pub const ESTABLISHED_MS: i64 = 60 * 60_000;

/// What the ring knows about the series of a batch, which the recipient cannot tell from the batch itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Origin {
    /// The batch is part of one request. Nothing is known about the series that the recipient lacks.
    #[default]
    New,
    /// Another member has admitted the series.
    Admitted,
    /// Other members owned the series before the ring changed.
    Moved,
    /// Like [`Self::New`], but the batch combines several requests.
    Merged,
}

/// A sink for samples. Implemented by the ingester, the replicator and the client of a remote node.
pub trait Push: Send + Sync {
    /// Pushes a batch. After `Ok`, every written or duplicate sample is as durable as the sink's sync policy
    /// guarantees. A caller may push several batches concurrently.
    fn push<'a>(&'a self, batch: &'a WriteBatch, received: Timestamp)
    -> BoxFuture<'a, Result<WriteOutcome, PushError>>;

    /// Like [`Self::push`], for series of this `origin`.
    fn push_from<'a>(
        &'a self,
        _origin: Origin,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        self.push(batch, received)
    }

    /// Like [`Self::push_from`], with a fencing token. It identifies the replica groups that the sender assumes for the
    /// recipient, and is 0 if the write quorum may include any members.
    fn push_fenced<'a>(
        &'a self,
        _token: u64,
        origin: Origin,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        self.push_from(origin, batch, received)
    }

    /// Returns an explanation of the tenant's latest [`Reason::SeriesLimit`] rejection, which names the limit and the
    /// fastest-growing metric and label.
    fn explain_refusal(&self, _tenant: &Tenant) -> Option<Arc<RefusalNote>> {
        None
    }

    /// Whether the sink relays series to other members. It returns no refs for relayed series, so every push must carry
    /// their labels.
    fn is_relaying(&self) -> bool {
        false
    }
}
