//! Writes CSV with a header and the quoting of RFC 4180.

use super::{
    output::Output,
    row::{Number, Row, RowWriter, Value},
    table::{Columns, SAMPLE_COLUMNS, histogram_json},
};
use model::{
    label::Labels,
    time::{Date, Timestamp},
};
use std::io::{self, Write as _};

pub(super) struct Writer<'a> {
    out: &'a mut Output,
    columns: Columns,
    /// The label fields of the current series.
    prefix: String,
}

impl<'a> Writer<'a> {
    pub(super) fn new(out: &'a mut Output, columns: Columns) -> io::Result<Self> {
        let names = columns.names.iter().map(String::as_str).chain(SAMPLE_COLUMNS);
        writeln!(out, "{}", Vec::from_iter(names.map(field)).join(","))?;
        Ok(Self {
            out,
            columns,
            prefix: String::new(),
        })
    }

    /// Writes RFC 3339 with a fixed width, since readers infer one pattern for a column.
    fn write_time(&mut self, at: Timestamp) -> io::Result<()> {
        let (date, milliseconds) = (Date::of(at.div_euclid(1000)), at.rem_euclid(1000));
        write!(self.out, "{:04}-{:02}-{:02}T", date.year, date.month, date.day)?;
        write!(
            self.out,
            "{:02}:{:02}:{:02}.{milliseconds:03}Z",
            date.hour, date.minute, date.second
        )
    }
}

impl RowWriter for Writer<'_> {
    fn begin_series(&mut self, labels: &Labels) -> anyhow::Result<()> {
        self.prefix.clear();
        for value in self.columns.values(labels)? {
            self.prefix.extend(value.map(field));
            self.prefix.push(',');
        }
        Ok(())
    }

    fn write(&mut self, row: Row<'_>) -> anyhow::Result<()> {
        self.out.write_all(self.prefix.as_bytes())?;
        self.write_time(row.at)?;
        match row.value {
            Value::Float(value) => write!(self.out, ",{},,", Number(value))?,
            Value::Histogram(histogram) => write!(self.out, ",,{},", field(&histogram_json(histogram)))?,
        }
        if let Some(start) = row.start {
            self.write_time(start)?;
        }
        Ok(self.out.write_all(b"\n")?)
    }

    fn finish(self: Box<Self>) -> anyhow::Result<()> {
        Ok(())
    }
}

/// Encodes a text field. Text that a spreadsheet would evaluate gets a leading apostrophe. So does text that already
/// has one, which makes the change reversible.
///
/// All text is quoted, because readers infer the quote character from the first rows.
fn field(text: &str) -> String {
    let is_guarded = text.starts_with(['\'', '\t', '\r', '\n']) || text.trim_start().starts_with(['=', '+', '-', '@']);
    let guard = if is_guarded { "'" } else { "" };
    format!("\"{guard}{}\"", text.replace('"', "\"\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formulas_stay_text() {
        for text in ["=1+1", "+Inf", "-2+3", "@SUM(A1)", " =1", "\tx", "\rx", "'x"] {
            assert_eq!(field(text), format!("\"'{text}\""));
        }
        assert_eq!(field(r#"a",=1"#), r#""a"",=1""#);
    }
}
