//! Reads the samples of this process's own exposition.

use model::label::Labels;
use promql::parse::parse_metric;

/// A series, with its name among the labels, and its value.
pub(crate) type Sample = (Labels, f64);

/// Parses the samples in the exposition `text` whose metric name satisfies `wanted`.
pub(crate) fn parse(text: &str, wanted: impl Fn(&str) -> bool) -> Vec<Sample> {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let lines = lines.filter(|line| line.split(['{', ' ']).next().is_some_and(&wanted));
    let sample = |line: &str| {
        let (series, value) = line.rsplit_once(' ')?;
        Some((parse_metric(series).ok()?, value.parse().ok()?))
    };
    lines.filter_map(sample).collect()
}

/// Formats one sample in the text exposition format. A `__name__` label in `labels` is ignored.
pub(crate) fn line(name: &str, labels: &Labels, value: f64) -> String {
    let escape = |value: &str| value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    let pairs = labels.iter().filter(|(name, _)| *name != "__name__");
    let pairs = Vec::from_iter(pairs.map(|(name, value)| format!("{name}=\"{}\"", escape(value))));
    match pairs.is_empty() {
        true => format!("{name} {value}\n"),
        false => format!("{name}{{{}}} {value}\n", pairs.join(",")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn label_values_round_trip_through_the_exposition_format(text in "(?s)(.|[\"\\\\\n {}#,]){1,12}", value in -1e18..1e18f64) {
            let labels = Labels::new([("__name__", "m"), ("a", &*text)]).unwrap();
            let written = format!("# TYPE m gauge\nm_other 1\n{}", line("m", &labels, value));
            assert_eq!(parse(&written, |name| name == "m"), [(labels, value)]);
        }
    }
}
