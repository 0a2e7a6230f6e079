//! Writes Parquet, with one data page per column and row group.
//!
//! The `parquet` crate writes the page headers and the file structure, and [`mod@column`] encodes the values. The
//! crate's column writers would link every encoding for every type, and would look up each label once per sample.

mod column;

use super::{
    output::Output,
    row::{Row, RowWriter, Value},
    table::{Columns, SAMPLE_COLUMNS, histogram_json},
};
use bytes::Bytes;
use column::{Encoded, Floats, Texts, Times};
use model::label::Labels;
use parquet::{
    basic::{Compression, Encoding, GzipLevel, LogicalType, Repetition, TimeUnit, Type as Physical},
    column::{
        page::{CompressedPage, Page, PageWriter as _},
        writer::ColumnCloseResult,
    },
    file::{
        metadata::ColumnChunkMetaData,
        writer::{SerializedFileWriter, SerializedPageWriter, TrackedWrite},
    },
    schema::types::{ColumnDescPtr, Type},
};
use proto::compression::gzip;
use std::{mem::take, sync::Arc};

const GROUP_ROWS_MAX: u32 = 1 << 20;

/// A row group also ends when its labels and histograms take this much memory.
const GROUP_TEXT_BYTES_MAX: usize = 16 << 20;

pub(super) struct Writer<'a> {
    file: SerializedFileWriter<&'a mut Output>,
    columns: Columns,
    series: Labels,
    group: Group,
}

/// The rows that are not written yet.
#[derive(Default)]
struct Group {
    rows: u32,
    /// The rows of the current series, which `labels` still lacks.
    series_rows: u32,
    text_bytes: usize,
    labels: Vec<Texts>,
    timestamps: Times,
    values: Floats,
    histograms: Texts,
    starts: Times,
}

impl<'a> Writer<'a> {
    pub(super) fn new(out: &'a mut Output, columns: Columns) -> anyhow::Result<Self> {
        let text = || (Physical::BYTE_ARRAY, Some(LogicalType::String));
        let time = || (Physical::INT64, Some(LogicalType::timestamp(true, TimeUnit::MILLIS)));
        let labels = columns.names.iter().map(|name| (name.as_str(), text()));
        let samples = SAMPLE_COLUMNS
            .into_iter()
            .zip([time(), (Physical::DOUBLE, None), text(), time()]);
        let mut fields = Vec::new();
        for (name, (physical, logical)) in labels.chain(samples) {
            let field = Type::primitive_type_builder(name, physical).with_logical_type(logical);
            fields.push(Arc::new(field.with_repetition(Repetition::OPTIONAL).build()?));
        }
        let schema = Type::group_type_builder("samples").with_fields(fields).build()?;
        Ok(Self {
            file: SerializedFileWriter::new(out, Arc::new(schema), Arc::default())?,
            columns,
            series: Labels::empty(),
            group: Group::default(),
        })
    }

    fn add_labels(&mut self) -> anyhow::Result<()> {
        let (rows, group) = (take(&mut self.group.series_rows), &mut self.group);
        if rows > 0 {
            group.labels.resize_with(self.columns.names.len(), Texts::default);
            for (column, value) in group.labels.iter_mut().zip(self.columns.values(&self.series)?) {
                group.text_bytes += column.push(value, rows);
            }
        }
        Ok(())
    }

    fn write_group(&mut self) -> anyhow::Result<()> {
        self.add_labels()?;
        let (group, descriptors) = (take(&mut self.group), self.file.schema_descr().columns().to_vec());
        let samples = [
            group.timestamps.encode(),
            group.values.encode(),
            group.histograms.encode(),
            group.starts.encode(),
        ];
        let columns = group.labels.into_iter().map(Texts::encode).chain(samples);
        let mut writer = self.file.next_row_group()?;
        for (column, descriptor) in columns.zip(descriptors) {
            let (bytes, summary) = column_chunk(column, descriptor, group.rows)?;
            writer.append_column(&bytes, summary)?;
        }
        writer.close()?;
        Ok(())
    }
}

impl RowWriter for Writer<'_> {
    fn begin_series(&mut self, labels: &Labels) -> anyhow::Result<()> {
        self.add_labels()?;
        self.series = labels.clone();
        Ok(())
    }

    fn write(&mut self, row: Row<'_>) -> anyhow::Result<()> {
        let (value, histogram) = match row.value {
            Value::Float(value) => (Some(value), None),
            Value::Histogram(histogram) => (None, Some(histogram_json(histogram))),
        };
        let group = &mut self.group;
        group.timestamps.push(Some(row.at));
        group.values.push(value);
        group.text_bytes += group.histograms.push(histogram.as_deref(), 1);
        group.starts.push(row.start);
        group.rows += 1;
        group.series_rows += 1;
        if group.rows == GROUP_ROWS_MAX || group.text_bytes >= GROUP_TEXT_BYTES_MAX {
            self.write_group()?;
        }
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> anyhow::Result<()> {
        if self.group.rows > 0 {
            self.write_group()?;
        }
        self.file.close()?;
        Ok(())
    }
}

/// Compresses and serialises the pages of a column. The codec is gzip, which the binary already has for HTTP.
fn column_chunk(column: Encoded, descriptor: ColumnDescPtr, rows: u32) -> anyhow::Result<(Bytes, ColumnCloseResult)> {
    let mut sink = TrackedWrite::new(Vec::new());
    let mut pages = SerializedPageWriter::new(&mut sink);
    let (mut encodings, mut dictionary_size) = (vec![Encoding::RLE, column.encoding], 0);
    if let Some((num_values, bytes)) = &column.dictionary {
        let page = Page::DictionaryPage {
            buf: gzip(bytes)?.into(),
            num_values: *num_values,
            encoding: Encoding::PLAIN,
            is_sorted: false,
        };
        dictionary_size = pages
            .write_page(CompressedPage::new(page, bytes.len()))?
            .uncompressed_size;
        encodings.push(Encoding::PLAIN);
    }
    let page = Page::DataPage {
        buf: gzip(&column.data)?.into(),
        num_values: rows,
        encoding: column.encoding,
        def_level_encoding: Encoding::RLE,
        rep_level_encoding: Encoding::RLE,
        statistics: None,
    };
    let data = pages.write_page(CompressedPage::new(page, column.data.len()))?;
    let bytes = sink.into_inner()?;
    let mut metadata = ColumnChunkMetaData::builder(descriptor)
        .set_compression(Compression::GZIP(GzipLevel::default()))
        .set_encodings(encodings)
        .set_num_values(rows.into())
        .set_dictionary_page_offset(column.dictionary.is_some().then_some(0))
        .set_data_page_offset(data.offset as i64)
        .set_total_compressed_size(bytes.len() as i64)
        .set_total_uncompressed_size((dictionary_size + data.uncompressed_size) as i64);
    if let Some(statistics) = column.statistics {
        metadata = metadata.set_statistics(statistics);
    }
    let summary = ColumnCloseResult {
        bytes_written: bytes.len() as u64,
        rows_written: rows.into(),
        metadata: metadata.build()?,
        bloom_filter: None,
        column_index: None,
        offset_index: None,
    };
    Ok((bytes.into(), summary))
}
