//! Awaits all sources concurrently and abandons redundant ones after a grace period.

use futures::{
    future::BoxFuture,
    stream::{FuturesUnordered, StreamExt as _},
};
use model::env::unless;
use std::future::Future;

/// Awaits the numbered futures in `requests` concurrently and returns their outputs. Before each wait, `grace_period`
/// is called with the numbers of those that are pending or have failed. If the future it returns completes before the
/// next response, the pending requests are abandoned and yield `None`.
pub async fn await_responses<F: Future>(
    requests: impl IntoIterator<Item = (usize, F)>,
    is_failure: impl Fn(&F::Output) -> bool,
    grace_period: impl Fn(&[usize]) -> Option<BoxFuture<'static, ()>>,
) -> Vec<(usize, Option<F::Output>)> {
    let mut responses = Vec::new();
    let mut waiting = FuturesUnordered::new();
    for (index, (number, response)) in requests.into_iter().enumerate() {
        responses.push((number, None));
        waiting.push(async move { (index, response.await) });
    }
    while !waiting.is_empty() {
        let missing = responses
            .iter()
            .filter(|(_, response)| response.as_ref().is_none_or(&is_failure));
        let missing: Vec<usize> = missing.map(|(number, _)| *number).collect();
        let next = match grace_period(&missing) {
            None => waiting.next().await,
            Some(timeout) => unless(waiting.next(), timeout).await.flatten(),
        };
        let Some((index, response)) = next else { break };
        responses[index].1 = Some(response);
    }
    responses
}
