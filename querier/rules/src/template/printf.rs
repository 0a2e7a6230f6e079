//! Go's `fmt.Sprint`, `Sprintln` and `Sprintf` for template values.

use super::{
    float,
    meter::{Buffer, Meter, Outcome, check_length},
    time,
    value::{IntType, Value},
};
use promql::format::{quote, quote_char};

/// The largest width or precision that Go accepts in a format.
const WIDTH_MAX: usize = 1_000_000;

/// The flags, width and precision of a verb.
#[derive(Default, Clone, Copy)]
struct Style {
    plus: bool,
    minus: bool,
    sharp: bool,
    space: bool,
    zero: bool,
    /// Whether to print struct field names, as `%+v` does.
    field_names: bool,
    /// Whether to print values in Go syntax, as `%#v` does.
    go_syntax: bool,
    width: Option<usize>,
    precision: Option<usize>,
}

/// Writes values to a buffer.
pub(super) struct Printer<'p, 'm> {
    out: &'p mut Buffer,
    meter: &'p mut Meter<'m>,
    style: Style,
}

/// The read position within a format string and its arguments.
struct Cursor<'f> {
    rest: &'f str,
    arguments: &'f [Value],
    next: usize,
    /// Whether any verb had an index such as `[2]`.
    is_reordered: bool,
    has_bad_index: bool,
}

impl Cursor<'_> {
    fn accept(&mut self, c: char) -> bool {
        self.rest.strip_prefix(c).map(|rest| self.rest = rest).is_some()
    }

    fn number(&mut self) -> Option<usize> {
        let after = self.rest.trim_start_matches(|c: char| c.is_ascii_digit());
        let digits = &self.rest[..self.rest.len() - after.len()];
        let number = digits.parse().ok().filter(|number| number / 10 <= WIDTH_MAX);
        // As in Go, a number that is too large makes the parser skip the rest of the format string.
        self.rest = if number.is_none() && !digits.is_empty() {
            ""
        } else {
            after
        };
        number
    }

    /// Reads an index such as `[2]`. Returns whether there was a well-formed one.
    fn index(&mut self) -> bool {
        if !self.accept('[') {
            return false;
        }
        self.is_reordered = true;
        let (digits, rest) = self
            .rest
            .split_once(']')
            .filter(|_| self.rest.len() > 1)
            .unwrap_or(("", self.rest));
        self.rest = rest;
        let index = digits.parse::<usize>().ok().filter(|_| !digits.starts_with('+'));
        match index {
            Some(index) if (1..=self.arguments.len()).contains(&index) => self.next = index - 1,
            _ => self.has_bad_index = true,
        }
        index.is_some()
    }

    /// Consumes the next argument as the width or precision for a `*`. Returns `None` if it is missing, not an integer,
    /// or too large.
    fn star(&mut self) -> Option<i64> {
        let argument = self.arguments.get(self.next)?;
        self.next += 1;
        match argument {
            Value::Int(number, _) if number.unsigned_abs() <= WIDTH_MAX as u64 => Some(*number),
            _ => None,
        }
    }
}

impl<'p, 'm> Printer<'p, 'm> {
    pub(super) fn new(out: &'p mut Buffer, meter: &'p mut Meter<'m>) -> Self {
        let style = Style::default();
        Self { out, meter, style }
    }

    /// Writes a value as a template action such as `{{ .Value }}` prints it.
    pub(super) fn action(&mut self, value: &Value) -> Outcome<()> {
        match value {
            Value::Nil => self.out.push("<no value>"),
            Value::Sample(..) => self.structure(value, 'v'),
            _ => self.value(value, 'v'),
        }
    }

    /// Writes values like Go's `fmt.Sprint`, with a space between two values unless one of them is a string.
    pub(super) fn print(&mut self, values: &[Value]) -> Outcome<()> {
        for (index, value) in values.iter().enumerate() {
            if index > 0 && value.as_str().is_none() && values[index - 1].as_str().is_none() {
                self.out.push(" ")?;
            }
            self.value(value, 'v')?;
        }
        Ok(())
    }

    pub(super) fn println(&mut self, values: &[Value]) -> Outcome<()> {
        for (index, value) in values.iter().enumerate() {
            self.out.push(if index > 0 { " " } else { "" })?;
            self.value(value, 'v')?;
        }
        self.out.push("\n")
    }

    pub(super) fn printf(&mut self, format: &str, arguments: &[Value]) -> Outcome<()> {
        let mut cursor = Cursor {
            rest: format,
            arguments,
            next: 0,
            is_reordered: false,
            has_bad_index: false,
        };
        self.meter.scan(format.len())?;
        while let Some((text, rest)) = cursor.rest.split_once('%') {
            // Charge by the remaining length, because parsing an index such as `[2]` may scan all of it.
            self.meter.step(1 + rest.len() / 256)?;
            self.out.push(text)?;
            cursor.rest = rest;
            self.verb(&mut cursor)?;
        }
        self.out.push(cursor.rest)?;
        self.style = Style::default();
        if !cursor.is_reordered && cursor.next < arguments.len() {
            for (index, extra) in arguments[cursor.next..].iter().enumerate() {
                self.out.push(if index > 0 { ", " } else { "%!(EXTRA " })?;
                self.typed(extra)?;
            }
            self.out.push(")")?;
        }
        Ok(())
    }

    /// Parses the format directive that follows a `%`, and writes its formatted argument.
    fn verb(&mut self, cursor: &mut Cursor) -> Outcome<()> {
        let after_flags = cursor.rest.trim_start_matches(['+', '-', '#', ' ', '0']);
        let flags = &cursor.rest[..cursor.rest.len() - after_flags.len()];
        let [plus, minus, sharp, space, zero] = ['+', '-', '#', ' ', '0'].map(|flag| flags.contains(flag));
        let mut style = Style {
            plus,
            minus,
            sharp,
            space,
            zero,
            ..Style::default()
        };
        (cursor.rest, cursor.has_bad_index) = (after_flags, false);
        let mut follows_index = cursor.index();
        if cursor.accept('*') {
            let width = cursor.star();
            self.out.push(if width.is_none() { "%!(BADWIDTH)" } else { "" })?;
            style.minus |= width.is_some_and(i64::is_negative);
            (style.width, follows_index) = (width.map(|width| width.unsigned_abs() as usize), false);
        } else {
            style.width = cursor.number();
            cursor.has_bad_index |= follows_index && style.width.is_some();
        }
        if cursor.rest.len() > 1 && cursor.accept('.') {
            cursor.has_bad_index |= follows_index;
            follows_index = cursor.index();
            if cursor.accept('*') {
                (style.precision, follows_index) = (cursor.star().and_then(|count| count.try_into().ok()), false);
                self.out
                    .push(if style.precision.is_none() { "%!(BADPREC)" } else { "" })?;
            } else {
                style.precision = cursor.number().or(Some(0));
            }
        }
        if !follows_index {
            cursor.index();
        }
        let Some(verb) = cursor.rest.chars().next() else {
            return self.out.push("%!(NOVERB)");
        };
        cursor.accept(verb);
        match (verb, cursor.arguments.get(cursor.next)) {
            ('%', _) => self.out.push("%"),
            _ if cursor.has_bad_index => self.out.push(&format!("%!{verb}(BADINDEX)")),
            (_, None) => self.out.push(&format!("%!{verb}(MISSING)")),
            (_, Some(argument)) => {
                cursor.next += 1;
                if verb == 'v' {
                    style.field_names = std::mem::take(&mut style.plus);
                    style.go_syntax = std::mem::take(&mut style.sharp);
                }
                self.style = style;
                self.value(argument, verb)
            }
        }
    }

    fn value(&mut self, value: &Value, verb: char) -> Outcome<()> {
        self.meter.step(1)?;
        let wants_text = "vsxXq".contains(verb) && !self.style.go_syntax;
        match (value, verb) {
            (Value::Nil, 'T' | 'v') => self.pad("<nil>"),
            (_, 'T') => self.string(value.type_name(), 's'),
            (Value::Bool(value), 'v' | 't') => self.pad(&value.to_string()),
            (Value::Int(value, IntType::Duration) | Value::DurationPointer(value), _) if wants_text => {
                self.string(&time::duration_text(*value), verb)
            }
            (Value::Int(month, IntType::Month), _) if wants_text => self.string(time::month_name(*month), verb),
            (Value::Int(day, IntType::Weekday), _) if wants_text => self.string(time::weekday_name(*day), verb),
            (Value::Time { nanoseconds, .. }, _) if wants_text => self.string(&time::time_text(*nanoseconds)?, verb),
            (Value::Histogram(histogram), _) if wants_text => {
                self.meter
                    .step(8 * (histogram.positive_buckets.len() + histogram.negative_buckets.len()))?;
                self.string(&histogram.to_string(), verb)
            }
            (Value::Int(value, _), 'v' | 'd' | 'b' | 'o' | 'O' | 'x' | 'X') => self.integer(*value, verb),
            (Value::Int(value, _), 'c' | 'q' | 'U') => self.character(*value, verb),
            (Value::Float(value), 'v' | 'b' | 'e' | 'E' | 'f' | 'F' | 'g' | 'G' | 'x' | 'X') => {
                self.float(*value, if verb == 'v' { 'g' } else { verb })
            }
            (Value::String(text) | Value::Html(text), 'v') if self.style.go_syntax => self.string(text, 'q'),
            (Value::String(text) | Value::Html(text), _) if wants_text => self.string(text, verb),
            (Value::Labels(_) | Value::Arguments(_) | Value::Samples(_) | Value::Floats(_), _) => {
                self.collection(value, verb)
            }
            (Value::Sample(..), _) => self.out.push("&").and_then(|()| self.structure(value, verb)),
            (Value::Alert(_) | Value::Link(_), _) => self.structure(value, verb),
            _ => self.bad_verb(value, verb),
        }
    }

    fn bad_verb(&mut self, value: &Value, verb: char) -> Outcome<()> {
        self.out.push(&format!("%!{verb}("))?;
        self.style.go_syntax = false;
        match value {
            Value::Int(number, kind) if *kind != IntType::Int => {
                self.out.push(&format!("{}=", value.type_name()))?;
                self.integer(*number, 'd')?;
            }
            _ => self.typed(value)?,
        }
        self.out.push(")")
    }

    fn typed(&mut self, value: &Value) -> Outcome<()> {
        self.out.push(value.type_name())?;
        match value {
            Value::Nil => Ok(()),
            _ => self.out.push("=").and_then(|()| self.value(value, 'v')),
        }
    }

    fn collection(&mut self, value: &Value, verb: char) -> Outcome<()> {
        let is_map = matches!(value, Value::Labels(_) | Value::Arguments(_));
        let (open, separator, close) = match (self.style.go_syntax, is_map) {
            (true, _) => (&*format!("{}{{", value.type_name()), ", ", "}"),
            (false, true) => ("map[", " ", "]"),
            (false, false) => ("[", " ", "]"),
        };
        self.out.push(open)?;
        let mut index = 0;
        while let Some((key, element)) = value.element(index, self.meter)? {
            self.out.push(if index > 0 { separator } else { "" })?;
            if is_map {
                self.value(&key, verb)?;
                self.out.push(":")?;
            }
            match element {
                Value::Nil => self.out.push("<nil>")?,
                _ => self.value(&element, verb)?,
            }
            index += 1;
        }
        self.out.push(close)
    }

    fn structure(&mut self, value: &Value, verb: char) -> Outcome<()> {
        for name in [
            "Labels",
            "ExternalLabels",
            "ExternalURL",
            "Value",
            "Expr",
            "RawExpr",
            "FiredAt",
        ] {
            let Some(field) = value.field(name, self.meter)? else {
                continue;
            };
            self.out
                .push(if matches!(name, "Labels" | "Expr") { "{" } else { " " })?;
            if self.style.field_names || self.style.go_syntax {
                self.out.push(&format!("{name}:"))?;
            }
            self.value(&field, verb)?;
        }
        self.out.push("}")
    }

    fn pad(&mut self, text: &str) -> Outcome<()> {
        self.pad_with(if self.style.zero { '0' } else { ' ' }, text)
    }

    fn pad_with(&mut self, filler: char, text: &str) -> Outcome<()> {
        let missing = self
            .style
            .width
            .map_or(0, |width| width.saturating_sub(text.chars().count()));
        self.meter.scan(text.len() + missing)?;
        match self.style.minus {
            true => self.out.push(text).and_then(|()| self.out.repeat(' ', missing)),
            false => self.out.repeat(filler, missing).and_then(|()| self.out.push(text)),
        }
    }

    fn string(&mut self, text: &str, verb: char) -> Outcome<()> {
        let Style { precision, sharp, .. } = self.style;
        if matches!(verb, 'x' | 'X') {
            return self.hexadecimal_string(
                &text.as_bytes()[..precision.unwrap_or(usize::MAX).min(text.len())],
                verb,
            );
        }
        let end = precision.and_then(|count| text.char_indices().nth(count));
        let text = &text[..end.map_or(text.len(), |(at, _)| at)];
        if verb != 'q' {
            return self.pad(text);
        }
        self.meter.step(text.len())?;
        let needs_escape = |c: char| c == '`' || c == '\u{feff}' || (c.is_ascii_control() && c != '\t');
        match sharp && !text.contains(needs_escape) {
            true => self.pad(&format!("`{text}`")),
            false => self.quoted(quote(text)),
        }
    }

    /// Writes an already quoted string. With the `+` flag, also escapes all non-ASCII characters.
    fn quoted(&mut self, quoted: String) -> Outcome<()> {
        let escape = |c: char| match c as u32 {
            ..0x80 => c.to_string(),
            code @ ..0x10000 => format!("\\u{code:04x}"),
            code => format!("\\U{code:08x}"),
        };
        match self.style.plus {
            true => self.pad(&quoted.chars().map(escape).collect::<String>()),
            false => self.pad(&quoted),
        }
    }

    fn hexadecimal_string(&mut self, bytes: &[u8], verb: char) -> Outcome<()> {
        self.meter.step(bytes.len())?;
        let (Style { sharp, space, .. }, mut text) = (self.style, Buffer::default());
        for (index, byte) in bytes.iter().enumerate() {
            text.push(if space && index > 0 { " " } else { "" })?;
            text.push(if sharp && (space || index == 0) { "0x" } else { "" })?;
            text.push(&format!("{byte:02x}"))?;
        }
        match verb {
            'X' => self.pad(&text.to_ascii_uppercase()),
            _ => self.pad(&text),
        }
    }

    fn character(&mut self, code: i64, verb: char) -> Outcome<()> {
        let valid = u32::try_from(code).ok().and_then(char::from_u32);
        let c = valid.unwrap_or(char::REPLACEMENT_CHARACTER);
        match verb {
            'c' => self.pad(&c.to_string()),
            'q' => self.quoted(quote_char(c)),
            _ => {
                let digits = self.at_least(self.style.precision.unwrap_or(0).max(4), format!("{code:X}"))?;
                match valid.filter(|c| self.style.sharp && is_printable(*c)) {
                    Some(c) => self.pad_with(' ', &format!("U+{digits} '{c}'")),
                    None => self.pad_with(' ', &format!("U+{digits}")),
                }
            }
        }
    }

    /// Pads `digits` with leading zeros to at least `count` characters.
    fn at_least(&self, count: usize, digits: String) -> Outcome<String> {
        check_length(count)?;
        Ok("0".repeat(count.saturating_sub(digits.len())) + &digits)
    }

    fn sign(&self, is_negative: bool) -> &'static str {
        match self.style {
            _ if is_negative => "-",
            Style { plus: true, .. } => "+",
            Style { space: true, .. } => " ",
            _ => "",
        }
    }

    /// Returns the width to which the `0` flag pads a number's digits, leaving room for `sign`. Returns 0 if zero
    /// padding does not apply.
    fn zero_width(&self, sign: &str) -> usize {
        let width = self.style.width.filter(|_| self.style.zero && !self.style.minus);
        width.unwrap_or(0).saturating_sub(sign.len())
    }

    fn integer(&mut self, value: i64, verb: char) -> Outcome<()> {
        let (sign, magnitude) = (self.sign(value < 0), value.unsigned_abs());
        if value == 0 && self.style.precision == Some(0) {
            return self.pad_with(' ', "");
        }
        let (prefix, digits) = match verb {
            'b' => ("0b", format!("{magnitude:b}")),
            'o' | 'O' => ("0", format!("{magnitude:o}")),
            'x' => ("0x", format!("{magnitude:x}")),
            'X' => ("0X", format!("{magnitude:X}")),
            _ => ("", magnitude.to_string()),
        };
        let digits = self.at_least(self.style.precision.unwrap_or(self.zero_width(sign)), digits)?;
        let has_prefix = self.style.sharp && !(prefix == "0" && digits.starts_with('0'));
        let (octal, prefix) = (
            if verb == 'O' { "0o" } else { "" },
            if has_prefix { prefix } else { "" },
        );
        self.pad_with(' ', &format!("{sign}{octal}{prefix}{digits}"))
    }

    fn float(&mut self, value: f64, verb: char) -> Outcome<()> {
        let sign = self.sign(value.is_sign_negative() && !value.is_nan());
        match value {
            _ if value.is_nan() => return self.pad_with(' ', &format!("{sign}NaN")),
            _ if value.is_infinite() && sign.is_empty() => return self.pad_with(' ', "+Inf"),
            _ if value.is_infinite() => return self.pad_with(' ', &format!("{sign}Inf")),
            _ => {}
        }
        let precision = self.style.precision.or("eEfF".contains(verb).then_some(6));
        check_length(precision.unwrap_or(0))?;
        self.meter.step(4 + precision.unwrap_or(0))?;
        let mut digits = float::format(value.abs(), verb, precision);
        if self.style.sharp && verb != 'b' {
            digits = with_point(&digits, verb, precision);
        }
        let digits = self.at_least(self.zero_width(sign), digits)?;
        self.pad_with(' ', &format!("{sign}{digits}"))
    }
}

/// Applies the `#` flag to a formatted float: always include a decimal point and, for `%g` and `%x`, keep trailing
/// zeros.
fn with_point(digits: &str, verb: char, precision: Option<usize>) -> String {
    let markers = if matches!(verb, 'x' | 'X') {
        ['p', 'P']
    } else {
        ['e', 'E']
    };
    let (mantissa, exponent) = digits.split_at(digits.find(markers).unwrap_or(digits.len()));
    let significant = mantissa
        .trim_start_matches(['0', '.'])
        .chars()
        .filter(|c| *c != '.')
        .count();
    let wanted = if "gGx".contains(verb) {
        precision.unwrap_or(6)
    } else {
        0
    };
    let point = if mantissa.contains('.') { "" } else { "." };
    format!(
        "{mantissa}{point}{}{exponent}",
        "0".repeat(wanted.saturating_sub(significant.max(1)))
    )
}

/// Returns whether `c` is printable, like Go's `unicode.IsPrint`.
pub(super) fn is_printable(c: char) -> bool {
    matches!(c, '\\' | '\'') || !quote_char(c).contains('\\')
}
