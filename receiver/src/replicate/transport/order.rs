//! Keeps concurrent requests that share a series in order.
//!
//! A sender's next request can arrive before the last copy of its previous one is stored. Thanos handles requests
//! concurrently, and drops a sample that a later one has overtaken.

use std::collections::HashMap;
use tokio::sync::watch;
use tracing_mutex::parkinglot::Mutex;

/// For each series hash in flight, a channel that closes when its latest request ends.
#[derive(Default)]
pub(super) struct SeriesOrder(Mutex<HashMap<u64, watch::Receiver<()>>>);

/// A request's place in the order. Dropping it lets the next requests proceed.
pub(super) struct Turn<'a> {
    order: &'a SeriesOrder,
    series: Vec<u64>,
    earlier: Vec<watch::Receiver<()>>,
    own: watch::Sender<()>,
}

impl SeriesOrder {
    pub(super) fn enqueue(&self, series: Vec<u64>) -> Turn<'_> {
        let ((own, ended), mut latest) = (watch::channel(()), self.0.lock());
        let earlier = series.iter().filter_map(|hash| latest.insert(*hash, ended.clone()));
        let earlier = earlier.filter(|other| !other.same_channel(&ended)).collect();
        Turn {
            order: self,
            series,
            earlier,
            own,
        }
    }
}

impl Turn<'_> {
    /// Waits until the previous request of each series has ended.
    pub(super) async fn wait(&mut self) {
        for earlier in &mut self.earlier {
            let _ = earlier.changed().await;
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let (own, mut latest) = (self.own.subscribe(), self.order.0.lock());
        for hash in &self.series {
            if latest.get(hash).is_some_and(|last| last.same_channel(&own)) {
                latest.remove(hash);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[test]
    fn request_waits_only_for_earlier_ones_with_a_common_series() {
        let order = SeriesOrder::default();
        let mut turns = Vec::from([[1, 1], [1, 2], [2, 3], [4, 5]].map(|series| order.enqueue(series.into())));
        let ready =
            |turns: &mut [Turn<'_>]| Vec::from_iter(turns.iter_mut().map(|turn| turn.wait().now_or_never().is_some()));
        assert_eq!(ready(&mut turns), [true, false, false, true]);
        turns.remove(0);
        assert_eq!(ready(&mut turns), [true, false, true]);
        turns.clear();
        assert!(order.0.lock().is_empty());
    }
}
