//! Negotiates the exposition format from the `Accept` header, as Prometheus does.

use proto::exposition;
use std::borrow::Cow;

/// The exposition format and name escaping of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Format {
    pub(super) form: Form,
    pub(super) escaping: Escaping,
}

/// How names with characters outside the legacy character set are escaped. Legacy names are unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Escaping {
    /// No escaping: such names are quoted.
    None,
    /// Each invalid character becomes an underscore.
    Underscores,
    /// A dot becomes `_dot_`; other invalid characters and `_` become two underscores.
    Dots,
    /// Each invalid character becomes its code point, so that the escaping is reversible.
    Values,
}

impl Escaping {
    const ALL: [Self; 4] = [Self::None, Self::Underscores, Self::Dots, Self::Values];

    /// Returns the scheme's name in content types.
    fn name(self) -> &'static str {
        match self {
            Self::None => "allow-utf-8",
            Self::Underscores => "underscores",
            Self::Dots => "dots",
            Self::Values => "values",
        }
    }

    fn named(name: &str) -> Self {
        let named = Self::ALL.into_iter().find(|escaping| escaping.name() == name);
        named.unwrap_or(Self::Underscores)
    }

    /// Appends one character of a name that needs escaping; `fits` says whether the character is valid.
    fn push(self, letter: char, fits: bool, out: &mut String) {
        match self {
            Self::Underscores => out.push(if fits { letter } else { '_' }),
            Self::Dots if letter == '.' => out.push_str("_dot_"),
            Self::Dots if !fits => out.push_str("__"),
            Self::Dots | Self::Values if letter == '_' => out.push_str("__"),
            Self::Values if !fits => out.push_str(&format!("_{:x}_", u32::from(letter))),
            Self::None | Self::Dots | Self::Values => out.push(letter),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// Text 0.0.4, which every scraper reads.
    Text,
    /// Text 1.0.0, which also allows quoted names.
    Text1,
    /// Protobuf, the only format with native histograms.
    Protobuf,
}

impl Format {
    /// Returns the supported format with the highest weight in `accept`; text 0.0.4 if there is none.
    pub(super) fn wanted(accept: &str) -> Self {
        let mut wanted: Vec<(f64, Self)> = accept.split(',').filter_map(Self::of_range).collect();
        // The sort is stable, so ties keep the order of the header.
        wanted.sort_by(|a, b| b.0.total_cmp(&a.0));
        wanted.first().map_or(
            Self {
                form: Form::Text,
                escaping: Escaping::Underscores,
            },
            |(_, format)| *format,
        )
    }

    /// Parses one media range into its weight and format; `None` if it is unsupported.
    fn of_range(range: &str) -> Option<(f64, Self)> {
        let mut parts = range.split(';').map(str::trim);
        let media_type = parts.next()?;
        let (mut weight, mut version, mut escaping) = (1.0, "", Escaping::Underscores);
        let (mut message, mut encoding) = ("", "");
        for (name, value) in parts.filter_map(|part| part.split_once('=')) {
            let value = value.trim().trim_matches('"');
            match name.trim() {
                "q" => weight = value.parse().ok()?,
                "version" => version = value,
                "escaping" => escaping = Escaping::named(value),
                "proto" => message = value,
                "encoding" => encoding = value,
                _ => {}
            }
        }
        let form = match (media_type, version) {
            ("text/plain", "" | "0.0.4") => Form::Text,
            ("text/plain", "1.0.0") => Form::Text1,
            ("application/vnd.google.protobuf", _)
                if (message, encoding) == ("io.prometheus.client.MetricFamily", "delimited") =>
            {
                Form::Protobuf
            }
            _ => return None,
        };
        (weight > 0.0).then_some((weight, Self { form, escaping }))
    }

    /// Returns the content type of the response.
    pub(super) fn content_type(self) -> String {
        let form = match self.form {
            Form::Text => "text/plain; version=0.0.4; charset=utf-8",
            Form::Text1 => "text/plain; version=1.0.0; charset=utf-8",
            Form::Protobuf => exposition::CONTENT_TYPE,
        };
        format!("{form}; escaping={}", self.escaping.name())
    }

    /// Escapes a name. Metric names may contain colons.
    pub(super) fn name(self, name: &str, is_metric: bool) -> Cow<'_, str> {
        let fits = |(index, c): (usize, char)| {
            c == '_' || c.is_ascii_alphabetic() || (index > 0 && c.is_ascii_digit()) || (is_metric && c == ':')
        };
        if self.escaping == Escaping::None || name.chars().enumerate().all(fits) {
            return name.into();
        }
        let mut written = String::from(if self.escaping == Escaping::Values { "U__" } else { "" });
        for at in name.chars().enumerate() {
            self.escaping.push(at.1, fits(at), &mut written);
        }
        written.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_with_the_highest_accept_weight_is_chosen() {
        let protobuf = "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited";
        let check = |accept: &str, form, escaping| {
            assert_eq!(Format::wanted(accept), Format { form, escaping }, "{accept}");
        };
        check("", Form::Text, Escaping::Underscores);
        check("*/*", Form::Text, Escaping::Underscores);
        check(
            "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5",
            Form::Text,
            Escaping::Underscores,
        );
        check(
            "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.6,application/openmetrics-text;version=0.0.1;q=0.5,\
             text/plain;version=1.0.0;escaping=allow-utf-8;q=0.4,text/plain;version=0.0.4;q=0.3,*/*;q=0.2",
            Form::Text1,
            Escaping::None,
        );
        check(
            &format!("text/plain;q=0.3, {protobuf};escaping=allow-utf-8;q=0.6"),
            Form::Protobuf,
            Escaping::None,
        );
        check(
            &format!("{protobuf};q=0, text/plain;q=x, text/plain; q=0.1"),
            Form::Text,
            Escaping::Underscores,
        );
        check(
            "application/vnd.google.protobuf;proto=other;encoding=delimited",
            Form::Text,
            Escaping::Underscores,
        );
    }

    #[test]
    fn non_legacy_names_use_the_requested_escaping() {
        let underscores = [
            ("up", true, "up"),
            ("a:b", true, "a:b"),
            ("a:b", false, "a_b"),
            ("9.é", true, "___"),
            ("x.y", true, "x_y"),
        ];
        // The expected values are those that Prometheus writes.
        let dots = [
            ("plain_name", true, "plain_name"),
            ("9x:y", true, "__x:y"),
            ("a.b_c-d", true, "a_dot_b__c__d"),
            ("é.x", true, "___dot_x"),
            ("l.m_n", false, "l_dot_m__n"),
        ];
        let values = [
            ("plain_name", true, "plain_name"),
            ("9x:y", true, "U___39_x:y"),
            ("a.b_c-d", true, "U__a_2e_b__c_2d_d"),
            ("é.x", true, "U___e9__2e_x"),
            ("9a", false, "U___39_a"),
        ];
        for (escaping, cases) in [
            ("underscores", underscores),
            ("dots", dots),
            ("values", values),
            ("?", underscores),
        ] {
            let format = Format::wanted(&format!("text/plain;version=1.0.0;escaping={escaping}"));
            for (name, is_metric, expected) in cases {
                assert_eq!(format.name(name, is_metric), expected, "{escaping}");
            }
        }
    }
}
