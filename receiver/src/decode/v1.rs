//! Decodes a remote write 1.0 request.

use super::{MalformedRequest, Request, Slice};
use crate::{
    rejections::Rejections,
    series::{
        cache::{CacheReader, Key, KeyHasher, PREFETCH_BATCH, TenantCache},
        validate::{Refusal, admit, admit_exemplar, show},
    },
};
use model::{cpu::with_cpu_features, label::Labels};
use proto::protobuf::WireError;
use proto::remote_write::{
    plain::PlainSamples,
    v1::{self, Entries, Entry, Point, Series},
};

/// Decodes entries into `slice` until it is full. Returns whether the request may have more.
pub(crate) fn fill<'a>(
    entries: &mut Entries<'a>,
    request: &Request<'a>,
    cache: &TenantCache,
    slice: &mut Slice,
    rejections: &mut Rejections,
) -> Result<bool, MalformedRequest> {
    let mut cache = cache.reader();
    let mut samples = PlainSamples::default();
    let mut more = true;
    // Number of upcoming series to decode individually rather than by batched lookup.
    let mut individually = 0;
    while more && !slice.is_full() {
        with_cpu_features(
            #[inline(always)]
            || take_expected(entries, request, &mut samples, &mut cache, slice),
        );
        if individually > 0 {
            individually -= 1;
        } else if cache.is_mispredicting() {
            individually = with_cpu_features(
                #[inline(always)]
                || take_scattered(entries, request, &mut samples, &mut cache, slice),
            );
        }
        match entries.next_with(Ok)? {
            None => more = false,
            Some(Entry::Series(bytes)) => add_series(bytes, request, &mut samples, &mut cache, slice, rejections)?,
            Some(Entry::Metadata(bytes)) => {
                slice.counts.own_fields += 1;
                slice.add_metadata(v1::metadata(bytes)?);
            }
            Some(Entry::Version2) => slice.counts.foreign_fields += 1,
        }
    }
    Ok(more)
}

/// Fast path: consumes single-float series while they arrive in the order that the cache predicts. This covers nearly
/// all series of a steady sender.
#[inline(always)]
fn take_expected<'a>(
    entries: &mut Entries<'a>,
    request: &Request<'a>,
    samples: &mut PlainSamples,
    cache: &mut CacheReader<'_>,
    slice: &mut Slice,
) {
    if cache.expected_labels_end().is_none() {
        return;
    }
    let (room, mut taken) = (slice.room_for_known(), 0);
    // Work on local copies, which the compiler can keep in registers during the loop.
    let (mut rest, mut plain_samples, mut cursor) = (entries.clone(), *samples, cache.cursor());
    while taken < room
        && let Some(labels_end) = cursor.expected_labels_end()
        && let Some((series, remainder)) = rest.leading_series()
        && let Some((labels, points)) = series.split_at_checked(labels_end)
        && let Some((sample, [])) = plain_samples.read(points)
        && let key = request.hasher.key(labels)
        && let Some(reference) = cursor.advance(key)
    {
        slice.push_known(reference, sample, request.origin(series, key));
        rest = remainder;
        taken += 1;
    }
    if taken > 0 {
        let position = cursor.position();
        cache.resume_at(position);
        (*entries, *samples) = (rest, plain_samples);
        slice.count_known(taken);
    }
}

/// Consumes series that have a single float sample and arrive in any order, using batched cache lookups. The end of a
/// series' labels is guessed from the encoding of its trailing sample. A cache hit confirms the guess, since only the
/// exact label bytes have that key. Returns how many of the following series the caller should decode individually.
#[inline(always)]
fn take_scattered<'a>(
    entries: &mut Entries<'a>,
    request: &Request<'a>,
    samples: &mut PlainSamples,
    cache: &mut CacheReader<'_>,
    slice: &mut Slice,
) -> usize {
    while cache.is_mispredicting() && !slice.is_full() {
        let (begin, mut rest) = (slice.origins.len(), entries.clone());
        while slice.origins.len() < begin + PREFETCH_BATCH
            && let Some((series, remainder)) = rest.leading_series()
            && let Some((labels, sample)) = samples.read_last(series)
        {
            slice.batch.floats.push(sample);
            slice.origins.push(request.origin(series, request.hasher.key(labels)));
            rest = remainder;
        }
        let read = slice.origins.len() - begin;
        if read == 0 {
            break;
        }
        let taken = slice.close_scattered(begin, cache, |origin| {
            ends_with_lone_float(&request.body[origin.range()])
        });
        slice.count_known(taken);
        if taken < read {
            for _ in 0..taken {
                *entries = entries
                    .leading_series()
                    .map_or_else(|| entries.clone(), |(_, remainder)| remainder);
            }
            return PREFETCH_BATCH;
        }
        *entries = rest;
    }
    0
}

/// Returns whether the series consists of its labels followed by exactly one float sample. It parses the labels to
/// confirm the end that was guessed from the trailing sample.
fn ends_with_lone_float(series: &[u8]) -> bool {
    let guess = PlainSamples::default()
        .read_last(series)
        .map(|(labels, _)| labels.len());
    Series::new(series).is_ok_and(|series| Some(series.leading_labels().len()) == guess)
}

/// Decodes one series: appends its samples, then looks up its reference by its label bytes. A series without samples is
/// ignored.
#[inline]
fn add_series<'a>(
    bytes: &'a [u8],
    request: &Request<'a>,
    samples: &mut PlainSamples,
    cache: &mut CacheReader<'_>,
    slice: &mut Slice,
    rejections: &mut Rejections,
) -> Result<(), MalformedRequest> {
    slice.counts.own_fields += 1;
    slice.weight += 1;
    let mark = slice.mark();
    let (series, recognised) = match recognise(bytes, request.hasher, cache) {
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
    slice.close_series(cache.find(key), request.origin(bytes, key), mark);
    if recognised.is_none() && !scattered {
        cache.note_labels_end(series.leading_labels().len());
    }
    Ok(())
}

/// Returns the series and its key if it is the one that the cache predicts. The cache knows where that series' labels
/// end, so they are hashed as one block without parsing them, which would cost more than the hash. The key confirms the
/// match.
#[inline]
fn recognise<'a>(bytes: &'a [u8], hasher: &KeyHasher, cache: &CacheReader<'_>) -> Option<(Series<'a>, Key)> {
    let series = Series::divided(bytes, cache.expected_labels_end()?)?;
    let key = hasher.key(series.leading_labels());
    cache.is_expected(key).then_some((series, key))
}

/// Adds an exemplar. An invalid one is dropped and counted, since exemplars never fail a 1.0 request.
fn add_exemplar(bytes: &[u8], request: &Request<'_>, slice: &mut Slice) -> Result<(), WireError> {
    let exemplar = v1::exemplar(bytes)?;
    match admit_exemplar(exemplar.labels, request.limits) {
        Ok(labels) => slice.add_exemplar(labels, exemplar.value, exemplar.at),
        Err(Refusal::Invalid { .. }) => slice.counts.dropped_exemplars += 1,
        Err(Refusal::Wire(error)) => return Err(error),
    }
    Ok(())
}

/// Decodes and validates the labels of an encoded series.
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
