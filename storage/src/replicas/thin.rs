//! Finds the samples of substitutes that the merge never reads, so that the compactor can drop them.

use super::{
    MARGIN_MS,
    choice::{Choice, Run},
    replica::Replica,
};
use crate::{
    block::{add_interval, outside},
    chunk::{aggregate::RESOLUTION_1H, windows::whole_windows},
};
use model::{sample::SampleBuffer, time::TimeRange};

/// Returns the times of a `block` at which only the first of `replicas` is read, also after downsampling.
pub(crate) fn unread(replicas: Vec<SampleBuffer>, block: TimeRange) -> Vec<TimeRange> {
    let mut replicas = Vec::from_iter(replicas.into_iter().map(Replica::new));
    let choice = Choice::of(&replicas, block, None);
    let hours = |span: TimeRange| whole_windows(span, RESOLUTION_1H);
    let (mut read, mut previous) = (Vec::new(), None);
    for Run { span, .. } in choice.runs.iter().filter(|run| run.replica > 0) {
        // A window of the first replica that lacks several samples is replaced, and the handover reads those beside it.
        let lacks_several = previous.replace(hours(*span)) == Some(hours(*span)) || span.min < span.max;
        add_interval(
            &mut read,
            if lacks_several {
                hours(*span).widened(RESOLUTION_1H)
            } else {
                span.widened(MARGIN_MS)
            },
        );
    }
    // Other blocks may have gaps next to the ends of this one, or of its first replica.
    let times = replicas[0].markers.iter().chain([&block.min, &block.max]);
    let times = times
        .chain(replicas[0].times().first())
        .chain(replicas[0].times().last());
    let times = times.chain(choice.tails.iter().map(|tail| &tail.span.min));
    times.for_each(|at| add_interval(&mut read, TimeRange::new(*at, *at).widened(MARGIN_MS)));
    let is_unread = |at| {
        let next = read.get(read.partition_point(|span| span.max < at));
        next.is_none_or(|span| span.min > at)
    };
    for replica in &mut replicas[1..] {
        *replica = Replica::new(replica.samples.without(is_unread));
    }
    // A sample at the edge of what is kept has lost neighbours, which can change the interval that is found for it.
    match Choice::of(&replicas, block, None) == choice {
        true => outside(block, &read),
        false => Vec::new(),
    }
}
