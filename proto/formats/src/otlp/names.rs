//! Translates OTLP metric names, attribute names and units to their Prometheus form.

use super::options::Options;
use crate::sink::quoted;

const UNITS: [(&str, &str); 26] = [
    ("d", "days"),
    ("h", "hours"),
    ("min", "minutes"),
    ("s", "seconds"),
    ("ms", "milliseconds"),
    ("us", "microseconds"),
    ("ns", "nanoseconds"),
    ("By", "bytes"),
    ("KiBy", "kibibytes"),
    ("MiBy", "mebibytes"),
    ("GiBy", "gibibytes"),
    // The unit name is misspelled on purpose, to match Prometheus.
    ("TiBy", "tibibytes"),
    ("KBy", "kilobytes"),
    ("MBy", "megabytes"),
    ("GBy", "gigabytes"),
    ("TBy", "terabytes"),
    ("m", "meters"),
    ("V", "volts"),
    ("A", "amperes"),
    ("J", "joules"),
    ("W", "watts"),
    ("g", "grams"),
    ("Cel", "celsius"),
    ("Hz", "hertz"),
    ("1", ""),
    ("%", "percent"),
];

const PER_UNITS: [(&str, &str); 7] = [
    ("s", "second"),
    ("m", "minute"),
    ("h", "hour"),
    ("d", "day"),
    ("w", "week"),
    ("mo", "month"),
    ("y", "year"),
];

/// The words for the numerator and the denominator of a UCUM unit: `By/s` gives `bytes` and `per_second`. An
/// annotation such as `{request}` gives none.
fn unit_words(unit: &str) -> [String; 2] {
    let word = |part: &str, table: &[(&str, &str)]| {
        let part = if part.contains(['{', '}']) { "" } else { part.trim() };
        let known = table.iter().find(|(symbol, _)| *symbol == part);
        known.map_or(part, |(_, word)| word).to_owned()
    };
    let (main, per) = unit.split_once('/').unwrap_or((unit, ""));
    let per = word(per, &PER_UNITS);
    [
        word(main, &UNITS),
        if per.is_empty() { per } else { format!("per_{per}") },
    ]
}

fn is_metric_char(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == ':'
}

/// Replaces each run of characters for which `is_kept` is false with one underscore.
fn collapse(text: &str, is_kept: fn(char) -> bool) -> String {
    let mut collapsed = String::with_capacity(text.len());
    for character in text.chars() {
        if is_kept(character) {
            collapsed.push(character);
        } else if !collapsed.ends_with('_') {
            collapsed.push('_');
        }
    }
    collapsed
}

fn escaped_unit_words(unit: &str) -> [String; 2] {
    unit_words(unit).map(|word| collapse(&word, is_metric_char).trim_start_matches('_').to_owned())
}

/// Translates an OTLP unit to the unit in Prometheus metadata.
pub(super) fn unit(unit: &str) -> String {
    let words = escaped_unit_words(unit);
    let words: Vec<&str> = words
        .iter()
        .map(|word| &**word)
        .filter(|word| !word.is_empty())
        .collect();
    words.join("_").trim_end_matches('_').to_owned()
}

/// Translates an OTLP metric name. `type_suffix` is `total` for a counter and `ratio` for a gauge of unit 1.
pub(super) fn metric(name: &str, unit: &str, type_suffix: Option<&str>, options: &Options) -> Result<String, String> {
    let mut translated = match (options.escape_names, options.add_suffixes) {
        (true, true) => escaped_with_suffixes(name, unit, type_suffix),
        (true, false) => {
            let words = name.split(|character| !is_metric_char(character) && character != '_');
            words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("_")
        }
        (false, true) => with_suffixes(name, unit, type_suffix),
        (false, false) => name.to_owned(),
    };
    if options.escape_names && translated.starts_with(|first: char| first.is_ascii_digit()) {
        translated.insert(0, '_');
    }
    if name.is_empty() || (translated != name && is_only_underscores(&translated)) {
        return Err(format!("invalid metric name {}", quoted(name.as_bytes())));
    }
    Ok(translated)
}

fn escaped_with_suffixes(name: &str, unit: &str, type_suffix: Option<&str>) -> String {
    let words = name.split(|character| !is_metric_char(character));
    let mut words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    let [main, per] = escaped_unit_words(unit);
    let per = if per == "per_" { "" } else { per.trim_end_matches('_') };
    if !words.contains(&&*main) {
        words.push(if per.is_empty() {
            &main
        } else {
            main.trim_end_matches('_')
        });
    }
    words.push(per);
    words.retain(|word| !word.is_empty() && Some(*word) != type_suffix);
    words.extend(type_suffix);
    words.join("_")
}

fn with_suffixes(mut name: &str, unit: &str, type_suffix: Option<&str>) -> String {
    let [main, per] = unit_words(unit);
    let type_suffix = type_suffix.unwrap_or_default();
    // Strip any suffix that the name already has, with its separator, so that each suffix is appended once and in the
    // right order.
    for suffix in [type_suffix, &per].into_iter().filter(|suffix| !suffix.is_empty()) {
        if let Some(stem) = name.strip_suffix(suffix).filter(|stem| stem.len() > 1) {
            name = &stem[..stem.floor_char_boundary(stem.len() - 1)];
        }
    }
    let main = if name.ends_with(&main) { "" } else { &main };
    let words = [name, main, &per, type_suffix]
        .into_iter()
        .filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join("_")
}

/// Translates an OTLP attribute name to a Prometheus label name.
pub(super) fn label(name: &str, options: &Options) -> Result<String, String> {
    let is_kept = |character: char| character.is_ascii_alphanumeric();
    let mut translated = if !options.escape_names {
        name.to_owned()
    } else if options.preserve_underscores {
        name.chars().map(|own| if is_kept(own) { own } else { '_' }).collect()
    } else if let Some(inner) = name.strip_prefix("__").and_then(|rest| rest.strip_suffix("__")) {
        format!("__{}__", collapse(inner, is_kept))
    } else {
        collapse(name, is_kept)
    };
    if options.escape_names {
        if translated.starts_with(|first: char| first.is_ascii_digit()) {
            translated.insert_str(0, "key_");
        } else if options.prefix_underscore_labels && translated.starts_with('_') && !translated.starts_with("__") {
            translated.insert_str(0, "key");
        }
    }
    if is_only_underscores(&translated) {
        return Err(format!(
            "attribute {} gives no valid label name",
            quoted(name.as_bytes())
        ));
    }
    Ok(translated)
}

fn is_only_underscores(name: &str) -> bool {
    name.bytes().all(|byte| byte == b'_')
}
