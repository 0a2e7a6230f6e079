//! Recovers the bucket layout of native histograms from a server that does not report it, so that they can be recorded.
//! Fails if that is impossible.
//!
//! Prometheus's JSON lists only the populated buckets. These reveal an exponential schema, unless there are none, as in
//! the rate of an idle histogram. They never reveal the custom bounds of empty buckets. Additional queries supply what
//! they can of the missing information.

use super::histogram::{Certainty, Decoded};
use crate::backend::Failure;
use model::{
    error::ErrorKind,
    histogram::{Histogram, ResetHint},
    label::{Labels, METRIC_NAME},
};
use promql::{
    ast::{Expr, ParserOptions},
    value::{Point, VectorSample},
};
use std::{collections::HashMap, sync::Arc};

/// The highest-resolution exponential schema. It is a safe default for an empty histogram, because adding such a
/// histogram to another does not lower that one's resolution.
const FINEST_SCHEMA: i32 = 8;

/// Functions that compute differences between samples. For a histogram that does not change, they return one without
/// buckets.
const DIFFERENCES: [&str; 5] = ["rate", "irate", "increase", "delta", "idelta"];

/// Rewrites `expr` with `last_over_time` in place of `rate` and similar functions, so that it returns the original
/// histograms. Returns `None` if it calls none of them.
fn without_differences(expr: &str) -> Option<String> {
    let mut calls = Vec::new();
    promql::parse::parse(expr, ParserOptions::ALL).ok()?.walk(&mut |node| {
        if let Expr::Call(call) = node
            && DIFFERENCES.contains(&call.function.as_str())
        {
            calls.push(call.span.start as usize..call.span.start as usize + call.function.as_str().len());
        }
    });
    calls.sort_by_key(|name| std::cmp::Reverse(name.start));
    let mut text = Some(expr.to_owned()).filter(|_| !calls.is_empty())?;
    calls
        .into_iter()
        .for_each(|name| text.replace_range(name, "last_over_time"));
    Some(text)
}

fn key(labels: &Labels) -> Labels {
    labels.without(|name| name == METRIC_NAME)
}

fn refusal(labels: &Labels) -> Failure {
    Failure::permanent(format!(
        "cannot record the native histogram {labels}: the query API does not report all its custom bucket bounds; \
         use a Narthex querier"
    ))
}

/// Returns the samples of `result`, the result of `expr`, with the bucket layouts of its histograms recovered. `query`
/// must evaluate another expression at the same timestamp.
pub(super) async fn complete<F: Future<Output = Result<Vec<Decoded>, Failure>>>(
    expr: &str,
    mut result: Vec<Decoded>,
    query: impl Fn(String) -> F,
) -> Result<Vec<VectorSample>, Failure> {
    if result.iter().any(|decoded| decoded.certainty != Certainty::Reported) {
        resolve_ambiguous(expr, &mut result, &query).await?;
        let (original, mut originals) = (without_differences(expr), Vec::new());
        if let Some(original) = &original
            && result.iter().any(|decoded| decoded.certainty == Certainty::NoBuckets)
        {
            originals = query(original.clone()).await?;
            resolve_ambiguous(original, &mut originals, &query).await?;
        }
        fill_in(&mut result, &originals, original.is_some())?;
    }
    Ok(result.into_iter().map(|decoded| decoded.sample).collect())
}

/// Decides whether bounds that are powers of two are exponential or custom, by querying the variance: it uses the
/// arithmetic middle of custom buckets and the geometric middle of exponential ones.
async fn resolve_ambiguous<F: Future<Output = Result<Vec<Decoded>, Failure>>>(
    expr: &str,
    result: &mut [Decoded],
    query: impl Fn(String) -> F,
) -> Result<(), Failure> {
    if !result
        .iter()
        .any(|decoded| matches!(decoded.certainty, Certainty::OrCustom(_)))
    {
        return Ok(());
    }
    // A server that lacks `histogram_stdvar` has no custom buckets either. The line break in the query ends any
    // trailing comment in `expr`.
    let variances = match query(format!("histogram_stdvar({expr}\n)")).await {
        Err(failure) if failure.is(ErrorKind::UnknownFunction) => Vec::new(),
        variances => variances?,
    };
    let variances: HashMap<_, _> = variances
        .iter()
        .map(|d| (key(&d.sample.labels), &d.sample.value))
        .collect();
    for decoded in result {
        let (Certainty::OrCustom(custom), Some(exponential)) = (&decoded.certainty, decoded.histogram()) else {
            continue;
        };
        let is_custom = matches!(variances.get(&key(&decoded.sample.labels)), Some(Point::Float(variance))
            if (custom.variance() - variance).abs() < (exponential.variance() - variance).abs());
        // A complete set of custom buckets ends at +Inf. An ambiguous histogram has no such bucket, so if its buckets
        // are custom, some bounds are missing.
        decoded.certainty = if is_custom {
            Certainty::MissingBounds
        } else {
            Certainty::Evident
        };
    }
    Ok(())
}

/// Gives each histogram without buckets the layout of the same series in `originals`, the histograms before `rate` or a
/// similar function. If that series has no buckets either, uses the finest layout among the other histograms.
fn fill_in(result: &mut [Decoded], originals: &[Decoded], are_gauges: bool) -> Result<(), Failure> {
    if let Some(partial) = result
        .iter()
        .find(|decoded| decoded.certainty == Certainty::MissingBounds)
    {
        return Err(refusal(&partial.sample.labels));
    }
    let has_buckets = |decoded: &&Decoded| decoded.histogram().is_some() && decoded.certainty != Certainty::NoBuckets;
    let by_labels: HashMap<_, _> = originals
        .iter()
        .filter(has_buckets)
        .map(|d| (key(&d.sample.labels), d))
        .collect();
    let others = result.iter().chain(originals).filter(has_buckets);
    let finest = others
        .max_by_key(|decoded| decoded.histogram().map(|histogram| histogram.schema))
        .cloned();
    for decoded in result
        .iter_mut()
        .filter(|decoded| decoded.certainty != Certainty::Reported)
    {
        let Point::Histogram(histogram) = &mut decoded.sample.value else {
            continue;
        };
        let histogram: &mut Histogram = Arc::make_mut(histogram);
        if are_gauges {
            histogram.reset_hint = ResetHint::Gauge;
        }
        if decoded.certainty != Certainty::NoBuckets {
            continue;
        }
        let is_empty = histogram.zero_count == 0.0
            && histogram.positive_buckets.is_empty()
            && histogram.negative_buckets.is_empty();
        let model = by_labels.get(&key(&decoded.sample.labels)).copied().or(finest.as_ref());
        match model.and_then(|model| Some((&model.certainty, model.histogram()?))) {
            Some((Certainty::MissingBounds, _)) if is_empty => return Err(refusal(&decoded.sample.labels)),
            Some((_, model)) if is_empty => {
                (histogram.schema, histogram.zero_threshold) = (model.schema, model.zero_threshold);
                histogram.custom_values = model.custom_values.clone();
            }
            Some((_, model)) if !model.uses_custom_buckets() => histogram.schema = model.schema,
            _ => histogram.schema = FINEST_SCHEMA,
        }
    }
    Ok(())
}
