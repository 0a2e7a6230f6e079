//! Writes OpenMetrics text, with quoted UTF-8 names.
//!
//! There are no `# TYPE` lines: the types are not known, and pushing `unknown` back would store it as metadata.

use super::{
    output::Output,
    row::{Number, Row, RowWriter, Value},
};
use anyhow::bail;
use model::label::{Labels, METRIC_NAME, is_legacy_metric_name, is_legacy_name};
use std::io::Write as _;

pub(super) struct Writer<'a> {
    out: &'a mut Output,
    /// The name and labels of the current series.
    series: String,
}

impl<'a> Writer<'a> {
    pub(super) fn new(out: &'a mut Output) -> Self {
        Self {
            out,
            series: String::new(),
        }
    }
}

impl RowWriter for Writer<'_> {
    fn begin_series(&mut self, labels: &Labels) -> anyhow::Result<()> {
        let (name, mut items) = match labels.metric_name() {
            name if name.is_empty() || is_legacy_metric_name(name) => (name, Vec::new()),
            name => ("", vec![quoted(name)]),
        };
        for (label, value) in labels.iter().filter(|(label, _)| *label != METRIC_NAME) {
            items.push(match is_legacy_name(label) {
                true => format!("{label}={}", quoted(value)),
                false => format!("{}={}", quoted(label), quoted(value)),
            });
        }
        self.series = match items.is_empty() {
            true => name.to_owned(),
            false => format!("{name}{{{}}}", items.join(",")),
        };
        Ok(())
    }

    fn write(&mut self, row: Row<'_>) -> anyhow::Result<()> {
        let series = &self.series;
        let Value::Float(value) = row.value else {
            bail!("OpenMetrics cannot hold the native histograms of {series}; use another format or --omit=histograms");
        };
        let (sign, at) = (if row.at < 0 { "-" } else { "" }, row.at.unsigned_abs());
        writeln!(
            self.out,
            "{series} {} {sign}{}.{:03}",
            Number(value),
            at / 1000,
            at % 1000
        )?;
        Ok(())
    }

    fn finish(self: Box<Self>) -> anyhow::Result<()> {
        Ok(self.out.write_all(b"# EOF\n")?)
    }
}

fn quoted(text: &str) -> String {
    let escaped = text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    format!("\"{escaped}\"")
}
