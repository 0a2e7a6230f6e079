//! Awaits all sources concurrently and abandons redundant ones after a grace period.

use futures::{
    future::{BoxFuture, Either, select},
    stream::{FuturesUnordered, StreamExt as _},
};
use std::{future::Future, pin::pin};

/// What the futures of `asked` give, with their numbers. Whenever one has answered, `patience` is asked about all that are missing: silent
/// still, or answered with a failure. When the future that it gives ends before the next answer, the silent ones are given up, and `None`
/// stands for them.
pub async fn answers<F: Future>(
    asked: impl IntoIterator<Item = (usize, F)>,
    is_failure: impl Fn(&F::Output) -> bool,
    patience: impl Fn(&[usize]) -> Option<BoxFuture<'static, ()>>,
) -> Vec<(usize, Option<F::Output>)> {
    let mut answers = Vec::new();
    let mut waiting = FuturesUnordered::new();
    for (place, (number, answer)) in asked.into_iter().enumerate() {
        answers.push((number, None));
        waiting.push(async move { (place, answer.await) });
    }
    while !waiting.is_empty() {
        let missing = answers
            .iter()
            .filter(|(_, answer)| answer.as_ref().is_none_or(&is_failure));
        let missing: Vec<usize> = missing.map(|(number, _)| *number).collect();
        let next = match patience(&missing) {
            None => waiting.next().await,
            Some(enough) => match select(pin!(waiting.next()), enough).await {
                Either::Left((next, _)) => next,
                Either::Right(_) => None,
            },
        };
        let Some((place, answer)) = next else { break };
        answers[place].1 = Some(answer);
    }
    answers
}
