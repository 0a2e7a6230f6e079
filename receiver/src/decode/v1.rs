//! The walk over a request of remote write 1.0.

use super::{Broken, Request, Slice};
use crate::{
    rejections::Rejections,
    series::{
        cache::{FETCHED_MAX, Key, KeyHasher, RouteReader, Routes},
        validate::{Refusal, admit, admit_exemplar, show},
    },
};
use model::{cpu::on_this, label::Labels};
use proto::protobuf::WireError;
use proto::remote_write::{
    plain::PlainSamples,
    v1::{self, Entries, Entry, Point, Series},
};

/// Fills a slice; answers whether the request goes on.
pub(crate) fn fill<'a>(
    entries: &mut Entries<'a>,
    request: &Request<'a>,
    routes: &Routes,
    slice: &mut Slice,
    rejections: &mut Rejections,
) -> Result<bool, Broken> {
    let mut routes = routes.reader();
    let mut samples = PlainSamples::default();
    let mut more = true;
    // So many series are to be looked at one by one.
    let mut alone = 0;
    while more && !slice.is_full() {
        on_this(
            #[inline(always)]
            || take_expected(entries, request, &mut samples, &mut routes, slice),
        );
        if alone > 0 {
            alone -= 1;
        } else if routes.is_lost() {
            alone = on_this(
                #[inline(always)]
                || take_scattered(entries, request, &mut samples, &mut routes, slice),
            );
        }
        match entries.next_with(Ok)? {
            None => more = false,
            Some(Entry::Series(bytes)) => add_series(bytes, request, &mut samples, &mut routes, slice, rejections)?,
            Some(Entry::Metadata(bytes)) => {
                slice.counts.own_fields += 1;
                slice.add_metadata(v1::metadata(bytes)?);
            }
            Some(Entry::Version2) => slice.counts.foreign_fields += 1,
        }
    }
    Ok(more)
}

/// Takes series as long as they have one float and come as expected. Of a steady sender that is nearly all there is.
#[inline(always)]
fn take_expected<'a>(
    entries: &mut Entries<'a>,
    request: &Request<'a>,
    samples: &mut PlainSamples,
    routes: &mut RouteReader<'_>,
    slice: &mut Slice,
) {
    if routes.expected_labels_end().is_none() {
        return;
    }
    let (room, mut taken) = (slice.room_for_known(), 0);
    // Copies, which stay in registers.
    let (mut rest, mut plain_samples, mut steps) = (entries.clone(), *samples, routes.steps());
    while taken < room
        && let Some(labels_end) = steps.expected_labels_end()
        && let Some((series, behind)) = rest.leading_series()
        && let Some((labels, points)) = series.split_at_checked(labels_end)
        && let Some((sample, [])) = plain_samples.read(points)
        && let key = request.hasher.key(labels)
        && let Some(reference) = steps.go_on(key)
    {
        slice.push_known(reference, sample, request.origin(series, key));
        rest = behind;
        taken += 1;
    }
    if taken > 0 {
        let place = steps.place();
        routes.went_on(place);
        (*entries, *samples) = (rest, plain_samples);
        slice.note_known(taken);
    }
}

/// Takes series in whatever order they come, as long as they have one float. Where their labels end is guessed from how the float looks that
/// they end with, which is right when the key is known: no other bytes have it. Many are looked up together. Gives how many of the next ones
/// are better looked at one by one.
#[inline(always)]
fn take_scattered<'a>(
    entries: &mut Entries<'a>,
    request: &Request<'a>,
    samples: &mut PlainSamples,
    routes: &mut RouteReader<'_>,
    slice: &mut Slice,
) -> usize {
    while routes.is_lost() && !slice.is_full() {
        let (begin, mut rest) = (slice.origins.len(), entries.clone());
        while slice.origins.len() < begin + FETCHED_MAX
            && let Some((series, behind)) = rest.leading_series()
            && let Some((labels, sample)) = samples.read_last(series)
        {
            slice.batch.floats.push(sample);
            slice.origins.push(request.origin(series, request.hasher.key(labels)));
            rest = behind;
        }
        let read = slice.origins.len() - begin;
        if read == 0 {
            break;
        }
        let taken = slice.close_scattered(begin, routes, |origin| {
            ends_with_lone_float(&request.body[origin.range()])
        });
        slice.note_known(taken);
        if taken < read {
            for _ in 0..taken {
                *entries = entries
                    .leading_series()
                    .map_or_else(|| entries.clone(), |(_, behind)| behind);
            }
            return FETCHED_MAX;
        }
        *entries = rest;
    }
    0
}

/// Whether a series has the float that it seems to end with, and nothing else behind its labels.
fn ends_with_lone_float(series: &[u8]) -> bool {
    let guess = PlainSamples::default()
        .read_last(series)
        .map(|(labels, _)| labels.len());
    Series::new(series).is_ok_and(|series| Some(series.leading_labels().len()) == guess)
}

/// One series: its samples into the columns, then its number by its label bytes. One without samples is no error.
#[inline]
fn add_series<'a>(
    bytes: &'a [u8],
    request: &Request<'a>,
    samples: &mut PlainSamples,
    routes: &mut RouteReader<'_>,
    slice: &mut Slice,
    rejections: &mut Rejections,
) -> Result<(), Broken> {
    slice.counts.own_fields += 1;
    slice.weight += 1;
    let mark = slice.mark();
    let (series, recognised) = match recognise(bytes, request.hasher, routes) {
        Some((series, key)) => (series, Some(key)),
        None => (Series::new(bytes)?, None),
    };
    let mut scattered = false;
    let lone = series.lone_sample(samples);
    if let Some(sample) = lone {
        slice.counts.seen += 1;
        slice.weight += 1;
        slice.batch.floats.push(sample);
    }
    let mut points = series.points();
    while lone.is_none()
        && let Some(point) = points.next_point()?
    {
        match point {
            Point::Sample(sample) => {
                slice.counts.seen += 1;
                slice.weight += 1;
                slice.batch.floats.push(sample);
            }
            Point::Histogram(bytes) => slice.add_histogram(bytes, rejections, || describe(request, series))?,
            Point::Exemplar(bytes) => add_exemplar(bytes, request, slice)?,
            Point::Label(_) => scattered = true,
        }
        slice.check_weight(mark)?;
    }
    if !slice.has_samples_since(mark) && slice.batch.exemplars.len() == mark.exemplars {
        return Ok(());
    }
    let key = match recognised {
        _ if scattered => {
            slice.scratch.clear();
            series.gather_labels(&mut slice.scratch)?;
            request.hasher.key(&slice.scratch)
        }
        Some(key) => key,
        None => request.hasher.key(series.leading_labels()),
    };
    slice.close_series(routes.find(key), request.origin(bytes, key), mark);
    if recognised.is_none() && !scattered {
        routes.note_labels_end(series.leading_labels().len());
    }
    Ok(())
}

/// The series and its key, if it is the one that is expected here. Where the labels of that one end is known, so they are hashed as one
/// piece without going from label to label, which would cost more than the hash; the key tells whether they are the same.
#[inline]
fn recognise<'a>(bytes: &'a [u8], hasher: &KeyHasher, routes: &RouteReader<'_>) -> Option<(Series<'a>, Key)> {
    let series = Series::divided(bytes, routes.expected_labels_end()?)?;
    let key = hasher.key(series.leading_labels());
    routes.is_expected(key).then_some((series, key))
}

/// Adds an exemplar. One that cannot be stored is dropped and counted: exemplars never fail a request of 1.0.
fn add_exemplar(bytes: &[u8], request: &Request<'_>, slice: &mut Slice) -> Result<(), WireError> {
    let exemplar = v1::exemplar(bytes)?;
    match admit_exemplar(exemplar.labels, request.limits) {
        Ok(labels) => slice.add_exemplar(labels, exemplar.value, exemplar.at),
        Err(Refusal::Invalid { .. }) => slice.counts.dropped_exemplars += 1,
        Err(Refusal::Wire(error)) => return Err(error),
    }
    Ok(())
}

/// The labels of a series from the bytes of its message.
pub(super) fn labels(request: &Request<'_>, bytes: &[u8]) -> Result<Labels, Refusal> {
    admit(v1::labels(bytes), request.limits)
}

fn describe(request: &Request<'_>, series: Series<'_>) -> String {
    match labels(request, series.bytes()) {
        Ok(labels) => show(&labels),
        Err(Refusal::Invalid { text, .. }) => text,
        Err(Refusal::Wire(error)) => error.to_string(),
    }
}
