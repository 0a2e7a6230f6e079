//! The reasons that a query's explanation gives for sending series instead of aggregating them where they are stored.

use model::select::PushDown;

pub(super) const FAILED: &str = "the push-down failed, so the read was repeated";
pub(super) const DIFFERING: &str = "no single source has most samples of some series, HA pairs or histograms";
pub(super) const DECLINED: &str = "a source sent its series, because they are smaller than the result";
pub(super) const FOREIGN: &str = "a source cannot aggregate, such as a Thanos component or a sidecar";
pub(super) const NO_SOURCE: &str = "no source that can aggregate has data for this selector";

/// Returns why other processes will aggregate nothing, if that is known before the read.
pub(super) fn before_read(work: Option<&PushDown>, is_enabled: bool) -> Option<&'static str> {
    match work {
        _ if !is_enabled => Some("storeMatch[] or --query.distributed=false turns push-down off"),
        None => Some("the querier must see each series, as with several tenants or several access selectors"),
        Some(work) => work.obstacle,
    }
}
