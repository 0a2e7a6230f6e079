//! Encodes and decodes the records in the pages of the exemplars and metadata files.

use super::pages::{Page, PageWriter};
use crate::cursor::{Cursor, put_uvarint, put_varint};
use model::{
    label::{Labels, METRIC_NAME},
    metadata::{Metadata, MetricType},
    sample::Exemplar,
    select::ExemplarSeries,
    time::{TimeRange, block_start},
};
use std::{collections::BTreeMap, io};

/// Maximum number of exemplars in one record. This also bounds the page size, because a record is never split.
const RECORD_EXEMPLARS_MAX: usize = 128;

fn put_text(out: &mut Vec<u8>, text: &str) {
    put_uvarint(out, text.len() as u64);
    out.extend(text.as_bytes());
}

fn put_labels(out: &mut Vec<u8>, labels: &Labels) {
    put_uvarint(out, labels.len() as u64);
    for (name, value) in labels.iter() {
        put_text(out, name);
        put_text(out, value);
    }
}

fn text<'a>(cursor: &mut Cursor<'a>) -> Option<&'a str> {
    std::str::from_utf8(cursor.counted()?).ok()
}

fn labels(cursor: &mut Cursor<'_>) -> Option<Labels> {
    let pairs = (0..cursor.uvarint()?).map(|_| Some((text(cursor)?, text(cursor)?)));
    Labels::new(pairs.collect::<Option<Vec<_>>>()?).ok()
}

fn records<T>(page: &Page, bytes: &[u8], read: fn(&mut Cursor<'_>) -> Option<T>) -> Result<Vec<T>, String> {
    page.check(bytes)?;
    let mut cursor = Cursor::new(bytes);
    let all = std::iter::from_fn(|| (!cursor.is_empty()).then(|| read(&mut cursor)));
    (all.collect::<Option<_>>()).ok_or_else(|| format!("the page at offset {} is invalid", page.bytes.start))
}

/// Appends sorted exemplars. Each page holds exemplars from a single two-hour range, so a short query range needs few
/// pages.
pub(crate) fn write_exemplars(writer: &mut PageWriter, all: &[ExemplarSeries]) -> io::Result<()> {
    let mut windows = BTreeMap::<_, Vec<_>>::new();
    for series in all {
        for run in (series.exemplars).chunk_by(|a, b| block_start(a.at) == block_start(b.at)) {
            let records = run.chunks(RECORD_EXEMPLARS_MAX).map(|run| (&series.labels, run));
            windows.entry(block_start(run[0].at)).or_default().extend(records);
        }
    }
    for window in windows.into_values() {
        for (labels, run) in window {
            let (out, mut before) = (&mut writer.records, 0i64);
            put_labels(out, labels);
            put_uvarint(out, run.len() as u64);
            for exemplar in run {
                put_varint(out, exemplar.at.wrapping_sub(before));
                out.extend(exemplar.value.to_be_bytes());
                put_labels(out, &exemplar.labels);
                before = exemplar.at;
            }
            writer.end_record(labels.iter(), TimeRange::new(run[0].at, before))?;
        }
        writer.end_page()?;
    }
    Ok(())
}

pub(crate) fn read_exemplars(page: &Page, bytes: &[u8]) -> Result<Vec<ExemplarSeries>, String> {
    records(page, bytes, |cursor| {
        let (series, mut at) = (labels(cursor)?, 0i64);
        let exemplars = (0..cursor.uvarint()?).map(|_| {
            at = at.wrapping_add(cursor.varint()?);
            let value = f64::from_bits(cursor.be64()?);
            let labels = labels(cursor)?;
            Some(Exemplar { labels, value, at })
        });
        Some(ExemplarSeries {
            exemplars: exemplars.collect::<Option<_>>()?,
            labels: series,
        })
    })
}

pub(crate) fn write_metadata(writer: &mut PageWriter, all: &[Metadata]) -> io::Result<()> {
    for entry in all {
        let out = &mut writer.records;
        put_text(out, &entry.family);
        put_uvarint(out, entry.kind as u64);
        put_text(out, &entry.unit);
        put_text(out, &entry.help);
        writer.end_record([(METRIC_NAME, &*entry.family)].into_iter(), TimeRange::new(0, 0))?;
    }
    Ok(())
}

pub(crate) fn read_metadata(page: &Page, bytes: &[u8]) -> Result<Vec<Metadata>, String> {
    records(page, bytes, |cursor| {
        Some(Metadata {
            family: text(cursor)?.to_owned(),
            kind: MetricType::from_wire(cursor.uvarint()?),
            unit: text(cursor)?.to_owned(),
            help: text(cursor)?.to_owned(),
        })
    })
}
