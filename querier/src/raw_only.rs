//! Reads of raw samples where only downsampled data is left: they fail or report it, instead of returning a silent gap.

mod omissions;

pub(crate) use omissions::Reporting;
pub use omissions::omitted;

use model::{
    error::ErrorKind::OnlyDownsampled,
    select::{Layer, Resolution, Select, SelectError, SelectRequest, SelectResult, Series, SeriesSet, map_batches},
    time::{Moment, TimeRange},
};
use omissions::downsampled_span;
use std::sync::Arc;

/// The parameter of remote read that turns the check on or off. By default it is on, unless partial responses are allowed.
pub const PARAMETER: &str = "require_raw";

/// The response header that confirms the check. Servers that do not know [`PARAMETER`] ignore it.
pub const HEADER: &str = "x-narthex-require-raw";

/// A request header of remote read that asks for the result of [`omitted`]. The response has it as `MIN,MAX`, in
/// milliseconds, if anything is omitted.
pub const OMITTED_HEADER: &str = "x-narthex-omitted";

/// Wraps the source that `open` returns for a resolution, so that a read fails if it needs data that exists only in
/// downsampled form. If it `needs_every_replica`, no HA replica may stand in for another.
pub fn require_raw(open: impl FnOnce(Resolution) -> Arc<dyn Select>, needs_every_replica: bool) -> Arc<dyn Select> {
    Arc::new(RawOnly {
        finest: open(Resolution::RAW.with_fallback(i64::MAX)),
        needs_every_replica,
    })
}

struct RawOnly {
    finest: Arc<dyn Select>,
    needs_every_replica: bool,
}

impl Layer for RawOnly {
    const PERMITS_PUSH_DOWN: bool = false;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(self.finest.clone())
    }

    async fn on_select(&self, request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
        let range = request.needed();
        let select = self.finest.select(request);
        let set = match self.needs_every_replica {
            true => model::select::replicas::scope(Arc::default(), select).await?,
            false => select.await?,
        };
        Ok(map_batches(set, move |batch| {
            batch.iter().try_for_each(|series| check(series, range))?;
            Ok(batch)
        }))
    }
}

/// Fails if a query over `range` would use a downsampled window of `series`.
fn check(series: &Series, range: TimeRange) -> Result<(), SelectError> {
    match downsampled_span(series, range)?.map(|span| Moment(span.max)) {
        Some(end) => Err(SelectError::Limit(OnlyDownsampled.because(format!(
            "only downsampled data is left of {} up to {end}; choose a later start, or pass partial_response=true to read \
             only the raw samples",
            series.labels
        )))),
        None => Ok(()),
    }
}
