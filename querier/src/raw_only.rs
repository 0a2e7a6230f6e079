//! Reads of raw samples that fail where only downsampled data is left, instead of returning a gap.

use crate::downsampled::resolve;
use futures::future::BoxFuture;
use model::{
    error::ErrorKind::OnlyDownsampled,
    matcher::Matcher,
    select::{LabelList, Resolution, Select, SelectError, SelectRequest, Series, SeriesSet},
    time::{Moment, TimeRange},
};
use std::sync::Arc;

/// The parameter of remote read that asks for the check.
pub const PARAMETER: &str = "require_raw";

/// The response header that confirms the check. Servers that do not know [`PARAMETER`] ignore it.
pub const HEADER: &str = "x-narthex-require-raw";

/// The marker of [`OnlyDownsampled`].
pub const ONLY_DOWNSAMPLED: &str = OnlyDownsampled.marker();

/// Adds the check to the source that `open` returns for a resolution. The result has no exemplars or metadata.
pub fn require_raw(open: impl FnOnce(Resolution) -> Arc<dyn Select>) -> Arc<dyn Select> {
    Arc::new(RawOnly(open(Resolution::RAW.with_fallback(i64::MAX))))
}

struct RawOnly(Arc<dyn Select>);

impl Select for RawOnly {
    fn select(&self, request: SelectRequest) -> BoxFuture<'_, Result<Box<dyn SeriesSet>, SelectError>> {
        Box::pin(async move {
            let range = request.range;
            let set = self.0.select(request).await?;
            Ok(Box::new(CheckedSet { set, range }) as Box<dyn SeriesSet>)
        })
    }

    fn label_names(
        &self,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        self.0.label_names(matchers, range, limit)
    }

    fn label_values(
        &self,
        name: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        self.0.label_values(name, matchers, range, limit)
    }
}

struct CheckedSet {
    set: Box<dyn SeriesSet>,
    range: TimeRange,
}

impl SeriesSet for CheckedSet {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async move {
            let batch = self.set.next().await?;
            Some(batch.and_then(|batch| {
                batch.iter().try_for_each(|series| check(series, self.range))?;
                Ok(batch)
            }))
        })
    }

    fn warnings(&self) -> Vec<String> {
        self.set.warnings()
    }

    fn blocks(&self) -> Vec<String> {
        self.set.blocks()
    }
}

/// Fails if a query over `range` would use a downsampled window of `series`.
fn check(series: &Series, range: TimeRange) -> Result<(), SelectError> {
    if series.samples.resolution() == 0 {
        return Ok(());
    }
    let resolved = resolve(&[series.samples.chunks()?], range)?;
    let used = resolved.spans().filter(|(span, _)| span.overlaps(range));
    match used.map(|(span, _)| Moment(span.max)).max_by_key(|end| end.0) {
        Some(end) => Err(SelectError::Limit(format!(
            "{OnlyDownsampled} of {} up to {end}",
            series.labels
        ))),
        None => Ok(()),
    }
}
