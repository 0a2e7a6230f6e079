//! A minimal JSON writer for API responses, which formats numbers as Go does.

use model::{label::Labels, time::Timestamp};
use promql::format::number::{write_int, write_timestamp, write_value};

/// A buffer of JSON text. Whether a comma is needed is decided from the last byte written.
#[derive(Default)]
pub(crate) struct Json {
    pub(crate) out: Vec<u8>,
}

impl Json {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Appends text that is already JSON.
    #[inline]
    pub(crate) fn raw(&mut self, text: &str) -> &mut Self {
        self.out.extend_from_slice(text.as_bytes());
        self
    }

    /// Appends a comma unless an object or list has just begun.
    #[inline]
    pub(crate) fn comma(&mut self) -> &mut Self {
        if !matches!(self.out.last(), None | Some(b'{' | b'[')) {
            self.out.push(b',');
        }
        self
    }

    /// Appends a member's key, after a comma if needed. Keys are literals and are not escaped.
    #[inline]
    pub(crate) fn key(&mut self, key: &str) -> &mut Self {
        self.comma().raw("\"").raw(key).raw("\":")
    }

    /// Appends a string member.
    pub(crate) fn text_member(&mut self, key: &str, value: &str) -> &mut Self {
        self.key(key).string(value)
    }

    /// Appends an integer member.
    pub(crate) fn int_member(&mut self, key: &str, value: i64) -> &mut Self {
        self.key(key).int(value)
    }

    /// Appends a quoted, escaped string. Like Go, it also escapes `<`, `>` and `&`, so that a response is safe to embed
    /// in HTML.
    pub(crate) fn string(&mut self, text: &str) -> &mut Self {
        // A table avoids comparisons, whose branches between digits and letters are unpredictable in identifiers.
        static IS_SPECIAL: [bool; 256] = {
            let (mut table, mut byte) = ([false; 256], 0);
            while byte < 0x80 {
                table[byte as usize] = needs_escape(byte) || matches!(byte, b'<' | b'>' | b'&');
                byte += 1;
            }
            table
        };
        self.escaped(text, |byte| IS_SPECIAL[usize::from(byte)])
    }

    /// Appends a quoted string with only the escapes that JSON requires, the form used for labels.
    #[inline]
    pub(crate) fn label_string(&mut self, text: &str) -> &mut Self {
        self.escaped(text, needs_escape)
    }

    fn escaped(&mut self, text: &str, special: impl Fn(u8) -> bool) -> &mut Self {
        const HEX: &[u8; 16] = b"0123456789abcdef";
        self.out.push(b'"');
        let bytes = text.as_bytes();
        let mut plain = 0;
        for (index, &byte) in bytes.iter().enumerate() {
            if !special(byte) {
                continue;
            }
            self.out.extend_from_slice(&bytes[plain..index]);
            plain = index + 1;
            match byte {
                b'"' | b'\\' => self.out.extend_from_slice(&[b'\\', byte]),
                b'\n' => self.out.extend_from_slice(b"\\n"),
                b'\r' => self.out.extend_from_slice(b"\\r"),
                b'\t' => self.out.extend_from_slice(b"\\t"),
                _ => {
                    self.out.extend_from_slice(b"\\u00");
                    self.out
                        .extend_from_slice(&[HEX[usize::from(byte >> 4)], HEX[usize::from(byte & 15)]]);
                }
            }
        }
        self.out.extend_from_slice(&bytes[plain..]);
        self.out.push(b'"');
        self
    }

    /// Appends an array of strings.
    pub(crate) fn strings<S: AsRef<str>>(&mut self, items: impl IntoIterator<Item = S>) -> &mut Self {
        self.raw("[");
        for item in items {
            self.comma().string(item.as_ref());
        }
        self.raw("]")
    }

    /// Appends an integer in decimal.
    #[inline]
    pub(crate) fn int(&mut self, value: i64) -> &mut Self {
        write_int(&mut self.out, value);
        self
    }

    /// Appends a timestamp in seconds.
    #[inline]
    pub(crate) fn timestamp(&mut self, at: Timestamp) -> &mut Self {
        write_timestamp(&mut self.out, at);
        self
    }

    /// Appends a sample value as a quoted number.
    #[inline]
    pub(crate) fn value(&mut self, value: f64) -> &mut Self {
        self.out.push(b'"');
        write_value(&mut self.out, value);
        self.out.push(b'"');
        self
    }

    /// Appends a label set as an object.
    pub(crate) fn labels(&mut self, labels: &Labels) -> &mut Self {
        self.raw("{");
        // Check all names and values for characters that need escaping in one vectorised pass.
        let is_plain = !labels.raw().0.bytes().fold(false, |any, byte| any | needs_escape(byte));
        for (name, value) in labels.iter() {
            match is_plain {
                true => self.comma().raw("\"").raw(name).raw("\":\"").raw(value).raw("\""),
                false => self.comma().label_string(name).raw(":").label_string(value),
            };
        }
        self.raw("}")
    }
}

/// Whether JSON demands an escape for this byte of a string.
#[inline]
const fn needs_escape(byte: u8) -> bool {
    (byte < b' ') | (byte == b'"') | (byte == b'\\')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_strings_parse_back_to_the_original_text() {
        for text in [
            "",
            "plain",
            "a\"b\\c",
            "line\nfeed\r\t",
            "\u{0}\u{1f}\u{7f}",
            "ünï→😀",
            "</script>",
            "\u{2028}",
        ] {
            let mut json = Json::new();
            json.string(text);
            let read: String = serde_json::from_slice(&json.out).unwrap();
            assert_eq!(read, text);
            let mut json = Json::new();
            json.label_string(text);
            let read: String = serde_json::from_slice(&json.out).unwrap();
            assert_eq!(read, text);
        }
    }

    #[test]
    fn markup_is_escaped_except_in_labels() {
        let mut json = Json::new();
        json.string("a<b>&").raw(" ").label_string("a<b>&");
        assert_eq!(
            String::from_utf8(json.out).unwrap(),
            r#""a\u003cb\u003e\u0026" "a<b>&""#
        );
    }

    #[test]
    fn commas_appear_only_between_members() {
        let mut json = Json::new();
        json.raw("{")
            .text_member("a", "x")
            .int_member("b", -1)
            .key("c")
            .strings(["p", "q"]);
        json.key("d")
            .strings([""; 0])
            .key("e")
            .timestamp(1500)
            .key("f")
            .value(2.5)
            .raw("}");
        let text = String::from_utf8(json.out).unwrap();
        assert_eq!(text, r#"{"a":"x","b":-1,"c":["p","q"],"d":[],"e":1.500,"f":"2.5"}"#);
    }

    #[test]
    fn labels_are_an_object_sorted_by_name() {
        let mut json = Json::new();
        json.labels(&Labels::new([("b", "2"), ("a", "\"1\"")]).unwrap());
        assert_eq!(String::from_utf8(json.out).unwrap(), r#"{"a":"\"1\"","b":"2"}"#);
    }
}
