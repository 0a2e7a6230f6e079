//! Decodes a remote write 2.0 request.
//!
//! Symbol numbers differ between requests, so a series' cache key is derived from the hashes of the symbols that it
//! references, including metadata. Because metadata is part of the key, it is decoded only when it is new or has
//! changed.
//!
//! When a sender repeats its symbol table, a series gets a second, cheaper key: the table's key plus one hash of about
//! 40 raw reference and metadata bytes, instead of some twenty varints, lookups and multiplications. That halves the
//! instructions for a cached single-sample series. This key is cached only after a hit by symbols, so both keys resolve
//! to the same series.

use super::{METADATA_BYTES_MAX, MalformedRequest, Request, Slice};
use crate::{
    rejections::Rejections,
    series::{
        cache::{CacheReader, Found, Key, Mixer, ReferencesHasher, TenantCache},
        validate::{Refusal, admit, admit_exemplar, show},
    },
    settings::LabelLimits,
};
use model::cpu::with_cpu_features;
use model::label::Labels;
use model::metadata::{Metadata, MetricType};
use model::verdict::Reason;
use proto::protobuf::WireError;
use proto::remote_write::v1::RawPair;
use proto::remote_write::{
    plain::PlainSamples,
    v2::{self, Complete, Entries, Entry, Field, MetadataRefs, Plain, Refs, Series},
};

/// Prometheus's label names for a metric's type and unit, added if that option is enabled.
const TYPE_LABEL: &str = "__type__";
const UNIT_LABEL: &str = "__unit__";

/// Initial capacity for a series' label references, enough for most series.
const REFS_USUAL: usize = 64;

/// Maximum number of references of an invalid list shown in an error response.
const REFS_SHOWN_MAX: usize = 20;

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
    let table = request.symbols.repeated();
    let hasher = table.map(|table| request.hasher.references(table));
    while !slice.is_full() {
        if let Some(hasher) = hasher {
            with_cpu_features(
                #[inline(always)]
                || take_expected(entries, request, hasher, &mut samples, &mut cache, slice),
            );
        }
        match entries.next_entry()? {
            None => return Ok(false),
            Some(Entry::Series(series)) => {
                slice.counts.own_fields += 1;
                slice.weight += 1;
                let by_bytes = match hasher.and_then(|hasher| key_of_plain(series, hasher, &mut samples)) {
                    None => None,
                    Some((plain, key)) => match cache.find(key) {
                        Found::Missing => Some(key),
                        found => {
                            let mark = slice.mark();
                            slice.counts.seen += 1;
                            slice.weight += 1;
                            slice.batch.floats.push(plain.sample);
                            slice.close_series(found, request.origin(plain.bytes, key), mark);
                            continue;
                        }
                    },
                };
                add_series(series, request, &mut cache, slice, rejections, by_bytes)?;
            }
            Some(Entry::Version1) => slice.counts.foreign_fields += 1,
        }
    }
    Ok(true)
}

/// Fast path: consumes single-float series while they arrive in the order that the cache predicts. This covers nearly
/// all series of a steady sender.
#[inline(always)]
fn take_expected<'a>(
    entries: &mut Entries<'a>,
    request: &Request<'a>,
    hasher: ReferencesHasher<'_>,
    samples: &mut PlainSamples,
    cache: &mut CacheReader<'_>,
    slice: &mut Slice,
) {
    let (room, mut taken) = (slice.room_for_known(), 0);
    // Work on local copies, which the compiler can keep in registers during the loop.
    let (mut rest, mut plain_samples, mut cursor) = (entries.clone(), *samples, cache.cursor());
    while taken < room
        && let Some((plain, remainder)) = rest.leading_plain(&mut plain_samples)
        && let Some(key) = hasher.key(plain.refs, plain.metadata)
        && let Some(reference) = cursor.advance(key)
    {
        slice.push_known(reference, plain.sample, request.origin(plain.bytes, key));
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

/// If the series is in the plain layout with a single float sample, returns its parts and the cache key of its raw
/// reference and metadata bytes.
fn key_of_plain<'a>(
    series: Series<'a>,
    hasher: ReferencesHasher<'_>,
    samples: &mut PlainSamples,
) -> Option<(Plain<'a>, Key)> {
    let plain = series.plain(samples)?;
    Some((plain, hasher.key(plain.refs, plain.metadata)?))
}

/// Decodes one series: appends its samples, then looks up its reference by its symbol hashes. On a hit, the reference
/// is also cached under `by_bytes`, the key of the series' raw reference bytes.
fn add_series<'a>(
    series: Series<'a>,
    request: &Request<'a>,
    cache: &mut CacheReader<'_>,
    slice: &mut Slice,
    rejections: &mut Rejections,
    by_bytes: Option<Key>,
) -> Result<(), MalformedRequest> {
    let mark = slice.mark();
    let mut builder = KeyBuilder::new(request);
    let mut fields = series.fields();
    while let Some(field) = fields.next_field()? {
        match field {
            Field::LabelRefs(refs) => builder.add(refs)?,
            Field::Sample(sample) => {
                builder.has_data = true;
                slice.counts.seen += 1;
                slice.weight += 1;
                slice.batch.floats.push(sample);
            }
            Field::Histogram(bytes) => {
                builder.has_data = true;
                slice.add_histogram(bytes, rejections, || describe(request, series))?;
            }
            Field::Exemplar(bytes) => {
                // Prometheus sends exemplars separately, as series without samples.
                builder.has_data = true;
                add_exemplar(bytes, request, slice, rejections)?;
            }
            Field::Metadata(metadata) => builder.metadata = metadata,
        }
        slice.check_weight(mark)?;
    }
    match builder.key() {
        // All of the series' histograms and exemplars were rejected individually.
        Ok(_) if !slice.has_samples_since(mark) && slice.batch.exemplars.len() == mark.exemplars => slice.abandon(mark),
        Ok(key) => {
            let found = cache.find(key);
            if let (Some(by_bytes), Found::Known(reference) | Found::Expiring(reference)) = (by_bytes, found) {
                slice.cache_inserts.push((by_bytes, reference));
            }
            slice.close_series(found, request.origin(series.bytes(), key), mark);
        }
        Err((reason, describe)) => {
            let mut count = slice.added_since(mark);
            if count == 0 {
                // A rejected series that contributed no samples or exemplars still counts as one rejected sample.
                slice.counts.seen += 1;
                count = 1;
            }
            rejections.add(reason, count, slice.first_time_since(mark), || {
                describe(request, series)
            });
            slice.abandon(mark);
        }
    }
    Ok(())
}

/// Incrementally computes a series' cache key from its symbol references.
struct KeyBuilder<'a> {
    keys: &'a [Key],
    mixer: Mixer<'a>,
    out_of_range: bool,
    has_data: bool,
    metadata: MetadataRefs,
}

/// Formats the error for a rejected series. Called only for the first rejection of each reason.
type Describe = fn(&Request<'_>, Series<'_>) -> String;

impl<'a> KeyBuilder<'a> {
    #[inline]
    fn new(request: &'a Request<'_>) -> Self {
        Self {
            keys: request.symbols.keys(request.body, request.hasher),
            mixer: request.hasher.mixer(),
            out_of_range: false,
            has_data: false,
            metadata: MetadataRefs::default(),
        }
    }

    #[inline]
    fn add(&mut self, refs: Refs<'_>) -> Result<(), WireError> {
        // Work on local copies, which the compiler can keep in registers during the loop.
        let (keys, mut mixer, mut out_of_range) = (self.keys, self.mixer, self.out_of_range);
        refs.for_each(|number| match keys.get(number as usize) {
            Some(key) => mixer.add(*key),
            None => out_of_range = true,
        })?;
        (self.mixer, self.out_of_range) = (mixer, out_of_range);
        Ok(())
    }

    /// Returns the key, or the reason for rejecting the series. Checks run in the same order as in Prometheus.
    #[inline]
    fn key(mut self) -> Result<Key, (Reason, Describe)> {
        // An out-of-range reference is not added to the mixer, so the count may then hide an odd number of references.
        // That is harmless, because both errors have the same rejection reason.
        if self.out_of_range || !self.mixer.count().is_multiple_of(2) {
            return Err((Reason::InvalidSymbolRef, describe_refs));
        }
        if self.metadata != MetadataRefs::default() {
            let key = |number: u32| self.keys.get(number as usize);
            let (Some(help), Some(unit)) = (key(self.metadata.help), key(self.metadata.unit)) else {
                return Err((Reason::InvalidSymbolRef, describe_metadata));
            };
            self.mixer.add(*help);
            self.mixer.add(*unit);
            // Labels add an even number of keys and metadata adds three, so a series with metadata never collides with
            // one without.
            self.mixer.add(Key::from_number(self.metadata.kind as u64));
        }
        if !self.has_data {
            let describe: Describe =
                |request, series| format!("{} for series {}", Reason::NoSamples, describe(request, series));
            return Err((Reason::NoSamples, describe));
        }
        Ok(self.mixer.finish())
    }
}

fn describe_refs(request: &Request<'_>, series: Series<'_>) -> String {
    let size = request.symbols.len();
    let mut refs = Vec::new();
    match references(request, series, &mut refs) {
        Ok((Complete::Yes, _)) if !refs.len().is_multiple_of(2) => {
            let len = refs.len();
            refs.truncate(REFS_SHOWN_MAX);
            return format!("parsing labels for series {refs:?}: invalid labelRefs length {len}");
        }
        Ok(_) => {}
        Err(error) => return error.to_string(),
    }
    let bad = refs
        .chunks(2)
        .find(|pair| pair.iter().any(|number| *number as usize >= size));
    let (name, value) = bad.map_or((0, 0), |pair| (pair[0], pair.get(1).copied().unwrap_or_default()));
    format!("labelRefs {name} (name) = {value} (value) outside of symbols table (size {size})")
}

/// Appends a series' label references to `refs`, up to the limit. Returns whether all fitted, and the metadata
/// references.
fn references(
    request: &Request<'_>,
    series: Series<'_>,
    refs: &mut Vec<u32>,
) -> Result<(Complete, MetadataRefs), WireError> {
    let (mut complete, mut metadata) = (Complete::Yes, MetadataRefs::default());
    let mut fields = series.fields();
    while let Some(field) = fields.next_field()? {
        match field {
            Field::LabelRefs(more) => {
                let appended = more.append_to(refs, refs_max(request.limits))?;
                if appended == Complete::No {
                    complete = appended;
                }
            }
            Field::Metadata(found) => metadata = found,
            _ => {}
        }
    }
    Ok((complete, metadata))
}

fn describe_metadata(request: &Request<'_>, series: Series<'_>) -> String {
    let size = request.symbols.len();
    let metadata =
        references(request, series, &mut Vec::new()).map_or_else(|_| MetadataRefs::default(), |(_, metadata)| metadata);
    let (field, number) = if metadata.help as usize >= size {
        ("help_ref", metadata.help)
    } else {
        ("unit_ref", metadata.unit)
    };
    format!("metadata {field} {number} outside of symbols table (size {size})")
}

/// Adds an exemplar, or rejects just that exemplar: 2.0 must not report success if any part was not stored.
fn add_exemplar(
    bytes: &[u8],
    request: &Request<'_>,
    slice: &mut Slice,
    rejections: &mut Rejections,
) -> Result<(), WireError> {
    slice.counts.seen += 1;
    let exemplar = v2::exemplar(bytes)?;
    let mut refs = Vec::new();
    let admitted = match exemplar.label_refs(&mut refs, refs_max(request.limits))? {
        Complete::Yes => admit_exemplar(pairs(request, &refs), request.limits),
        Complete::No => Err(Refusal::Invalid {
            reason: Reason::InvalidExemplar,
            text: format!(
                "invalid exemplar: it has more than {} labels",
                request.limits.labels_max
            ),
        }),
    };
    match admitted {
        Ok(labels) => slice.add_exemplar(labels, exemplar.value, exemplar.at),
        Err(Refusal::Invalid { text, .. }) => rejections.add(Reason::InvalidExemplar, 1, Some(exemplar.at), || text),
        Err(Refusal::Wire(error)) => return Err(error),
    }
    Ok(())
}

/// Returns the maximum number of label references per series: two per label, for twice the label limit. The headroom is
/// for labels with empty values, which are dropped later and must not trigger the limit.
fn refs_max(limits: &LabelLimits) -> usize {
    2 * limits.labels_max.saturating_mul(2)
}

/// Resolves each pair of references to a label name and value.
fn pairs<'r>(request: &'r Request<'_>, refs: &'r [u32]) -> impl Iterator<Item = Result<RawPair<'r>, Refusal>> {
    refs.chunks(2).map(|pair| {
        let text = |number: u32| request.symbols.text(request.body, number);
        match pair {
            [name, value] if text(*name).is_some() && text(*value).is_some() => {
                Ok((text(*name).unwrap_or_default(), text(*value).unwrap_or_default()))
            }
            [_, _] => Err(Refusal::Invalid {
                reason: Reason::InvalidSymbolRef,
                text: format!(
                    "labelRefs {pair:?} outside of symbols table (size {})",
                    request.symbols.len()
                ),
            }),
            _ => Err(Refusal::Invalid {
                reason: Reason::InvalidSymbolRef,
                text: format!("invalid labelRefs length {}", refs.len()),
            }),
        }
    })
}

/// Decodes the labels of an encoded series, and its metadata unless that is absent or equals `known`. All series of a
/// family share their metadata, so this avoids rebuilding it.
pub(super) fn labels_and_metadata(
    request: &Request<'_>,
    bytes: &[u8],
    known: Option<&Metadata>,
) -> Result<(Labels, Option<Metadata>), Refusal> {
    let mut refs = Vec::with_capacity(REFS_USUAL);
    let (complete, metadata) = references(request, Series::new(bytes), &mut refs)?;
    if complete == Complete::No {
        let text = format!("a series has more than {} labels", request.limits.labels_max);
        return Err(Refusal::Invalid {
            reason: Reason::TooManyLabels,
            text,
        });
    }
    let labels = admit(pairs(request, &refs), request.limits)?;
    if metadata == MetadataRefs::default() {
        return Ok((labels, None));
    }
    let text = |number: u32| {
        let text = request.symbols.text(request.body, number).unwrap_or_default();
        // Truncate the text to bound the work, since all series may share one long text. Keep one byte more than the
        // limit, so that the text is still recognised as too long.
        &text[..text.len().min(METADATA_BYTES_MAX + 1)]
    };
    let (kind, unit, help) = (metadata.kind, text(metadata.unit), text(metadata.help));
    let family = family(labels.metric_name(), kind);
    let is_known = known.is_some_and(|known| {
        known.kind == kind && known.family == family && known.unit.as_bytes() == unit && known.help.as_bytes() == help
    });
    let unit = String::from_utf8_lossy(unit);
    let metadata = (!is_known).then(|| Metadata {
        family: family.to_owned(),
        kind,
        unit: unit.clone().into_owned(),
        help: String::from_utf8_lossy(help).into_owned(),
    });
    let labels = match request.type_and_unit_labels {
        true => typed(labels, kind, &unit, request.limits)?,
        false => labels,
    };
    Ok((labels, metadata))
}

/// Returns the size of a series' labels in bytes, even if they are invalid.
pub(super) fn label_bytes(request: &Request<'_>, bytes: &[u8]) -> usize {
    let mut refs = Vec::new();
    // Ignore errors: `refs` then holds the references read before the error, and only those would have been decoded.
    let _ = references(request, Series::new(bytes), &mut refs);
    let texts = refs
        .iter()
        .filter_map(|number| request.symbols.text(request.body, *number));
    texts
        .map(<[u8]>::len)
        .sum::<usize>()
        .min(request.limits.total_bytes_max)
}

/// Returns `labels` with `__type__` and `__unit__` set from the metadata, replacing any sent values. Does nothing if
/// the metadata has neither.
pub(super) fn typed(labels: Labels, kind: MetricType, unit: &str, limits: &LabelLimits) -> Result<Labels, Refusal> {
    let kind = match kind {
        MetricType::Unknown => "",
        known => known.as_str(),
    };
    if kind.is_empty() && unit.is_empty() {
        return Ok(labels);
    }
    if unit.len() > limits.value_bytes_max {
        let text = format!(
            "invalid metric name or labels, got {}: the unit of the metric has more than {} bytes",
            show(&labels),
            limits.value_bytes_max
        );
        let reason = Reason::InvalidLabel;
        return Err(Refusal::Invalid { reason, text });
    }
    Ok(labels.with(TYPE_LABEL, kind).with(UNIT_LABEL, unit))
}

/// Returns the metric family of a series name. 2.0 attaches metadata to each series, so suffixes such as `_bucket` must
/// be stripped.
fn family(name: &str, kind: MetricType) -> &str {
    let suffixes: &[&str] = match kind {
        MetricType::Histogram => &["_bucket", "_count", "_sum"],
        MetricType::GaugeHistogram => &["_bucket", "_gcount", "_gsum"],
        MetricType::Summary => &["_count", "_sum"],
        _ => &[],
    };
    suffixes
        .iter()
        .find_map(|suffix| name.strip_suffix(suffix))
        .filter(|family| !family.is_empty())
        .unwrap_or(name)
}

fn describe(request: &Request<'_>, series: Series<'_>) -> String {
    match labels_and_metadata(request, series.bytes(), None) {
        Ok((labels, _)) => show(&labels),
        Err(Refusal::Invalid { text, .. }) => text,
        Err(Refusal::Wire(error)) => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_and_unit_labels_replace_sent_values() {
        let check = |input: &[(&str, &str)], kind, unit: &str, expected: &str| {
            let labels = Labels::new(input.iter().copied()).unwrap();
            let limits = LabelLimits {
                value_bytes_max: 8,
                ..LabelLimits::default()
            };
            match typed(labels, kind, unit, &limits) {
                Ok(labels) => assert_eq!(labels.to_string(), expected),
                Err(refusal) => assert!(expected.is_empty(), "{refusal:?}"),
            }
        };
        let sent = [("__name__", "up"), ("__type__", "info"), ("__unit__", "x"), ("a", "b")];
        check(&sent[..1], MetricType::Unknown, "", r#"{__name__="up"}"#);
        check(
            &sent,
            MetricType::Unknown,
            "",
            r#"{__name__="up", __type__="info", __unit__="x", a="b"}"#,
        );
        check(
            &sent,
            MetricType::Gauge,
            "",
            r#"{__name__="up", __type__="gauge", a="b"}"#,
        );
        check(
            &sent,
            MetricType::Unknown,
            "s",
            r#"{__name__="up", __unit__="s", a="b"}"#,
        );
        check(
            &sent[..1],
            MetricType::Counter,
            "bytes",
            r#"{__name__="up", __type__="counter", __unit__="bytes"}"#,
        );
        check(&sent[..1], MetricType::Counter, "megabytes", "");
    }

    #[test]
    fn metric_family_name_omits_histogram_and_summary_suffixes() {
        assert_eq!(family("latency_bucket", MetricType::Histogram), "latency");
        assert_eq!(family("latency_sum", MetricType::Summary), "latency");
        assert_eq!(family("latency", MetricType::Histogram), "latency");
        assert_eq!(family("jobs_count", MetricType::Gauge), "jobs_count");
        assert_eq!(family("_sum", MetricType::Summary), "_sum");
    }
}
