//! Reads a body as the Pushgateway does: metadata comments apply to their family wherever they appear.

use super::{
    Comment, Content, Document, Numbers, Written, comment_with, composite::Value, expansion::Expansion, is_member,
    line_error, numbers, pairs, series_labels, split, unescape,
};
use crate::{
    sink::{Pair, quoted},
    text::skip_blanks,
};
use model::{
    label::METRIC_NAME,
    metadata::{Metadata, MetricType},
};
use std::{borrow::Cow, collections::BTreeMap};

/// Maximum number of families with metadata comments in one body.
pub(crate) const FAMILIES_MAX: usize = 65_536;

type Families<'a> = BTreeMap<Cow<'a, [u8]>, Metadata>;

impl<'a> Document<'a> {
    /// The offset and the text of each line that is not blank.
    fn entries(&self) -> impl Iterator<Item = (usize, &'a [u8])> {
        let mut end = 0;
        self.body.split(|byte| *byte == b'\n').filter_map(move |line| {
            let start = end;
            end += line.len() + 1;
            Some((start, skip_blanks(line))).filter(|(_, line)| !line.is_empty())
        })
    }

    fn families(&self) -> Result<Families<'a>, String> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let mut families = Families::new();
        for (start, line) in self.entries().filter(|(_, line)| line[0] == b'#') {
            let invalid = |cause| line_error(self.body, start, line, cause);
            let Some(Comment { family, content }) =
                comment_with(line, <[u8]>::eq_ignore_ascii_case).map_err(invalid)?
            else {
                continue;
            };
            let metadata = families.entry(family).or_insert_with_key(|name| Metadata {
                family: text(name),
                ..Metadata::default()
            });
            match content {
                Content::Help(help) => metadata.help = text(&unescape(help)),
                Content::Unit(unit) => metadata.unit = text(unit),
                Content::Type(kind) if [MetricType::Unknown, kind].contains(&metadata.kind) => metadata.kind = kind,
                Content::Type(_) => {
                    let shown = quoted(metadata.family.as_bytes());
                    return Err(invalid(format!("metric {shown} has two types")));
                }
            }
            if families.len() > FAMILIES_MAX {
                return Err(invalid(format!("more than {FAMILIES_MAX} metrics")));
            }
        }
        Ok(families)
    }

    /// Returns the metadata of the family that the sample `name` belongs to. The suffixes `_total` and `_created` are
    /// stripped for the lookup only in OpenMetrics.
    fn family_of<'f>(&self, families: &'f Families<'_>, name: &[u8]) -> Option<&'f Metadata> {
        families.get(name).or_else(|| {
            let (base, suffix) = name.split_at(memchr::memrchr(b'_', name)?);
            let is_own = !self.is_open_metrics && matches!(suffix, b"_total" | b"_created");
            families.get(base).filter(|family| !is_own && is_member(name, family))
        })
    }

    /// Calls `take` for each sample with its family's metadata, its labels, its value and whether it has a timestamp.
    pub(crate) fn read_declared<E: From<String>>(
        &self,
        mut take: impl FnMut(Option<&Metadata>, &[Pair<'_>], &Value, bool) -> Result<(), E>,
    ) -> Result<(), E> {
        let families = self.families()?;
        for (start, line) in self.entries().filter(|(_, line)| line[0] != b'#') {
            let invalid = |cause| line_error(self.body, start, line, cause);
            let parts = split(line, line.contains(&b'#')).map_err(invalid)?;
            let Numbers { value, time, .. } = numbers(parts.numbers).map_err(invalid)?;
            if parts.exemplars.is_some_and(|text| !skip_blanks(text).starts_with(b"{")) {
                return Err(invalid("a comment needs a line of its own".to_owned()).into());
            }
            let Written::Float(value) = value else {
                let expansion = Expansion::new(line).map_err(invalid)?;
                let family = expansion.own(families.get(&expansion.name[..])).map_err(invalid)?;
                for (role, value) in &expansion.composite.parts {
                    expansion.with_labels(*role, |pairs| take(family, &pairs, value, !time.is_empty()))?;
                }
                continue;
            };
            let labels = series_labels(parts.series).map_err(invalid)?;
            let pairs = pairs(&labels);
            let name = pairs.iter().find(|(name, _)| *name == METRIC_NAME.as_bytes());
            let family = name.and_then(|(_, name)| self.family_of(&families, name));
            take(family, &pairs, &Value::Float(value), !time.is_empty())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn families(body: &str) -> Result<Vec<String>, String> {
        let mut found = Vec::new();
        Document::new(body.as_bytes(), "", "", 0)?.read_declared(|family, _, _, _| {
            found.push(family.map_or_else(String::new, |family| {
                format!("{} {}", family.family, family.kind.as_str())
            }));
            Ok::<_, String>(())
        })?;
        Ok(found)
    }

    #[test]
    fn type_comment_applies_to_samples_anywhere_in_the_body() {
        let body =
            "# TYPE a GAUGE\r\n# TYPE c counter\n# TYPE h histogram\n\r\na 1\nc 1\nh_sum 1\nc_total 1\na{k=\"1\"} 1\n";
        let mut expected = ["a gauge", "c counter", "h histogram", "", "a gauge"];
        assert_eq!(families(body).unwrap(), expected);
        expected[3] = "c counter";
        assert_eq!(families(&format!("{body}# EOF\n")).unwrap(), expected);
        for (line, cause) in [
            ("# TYPE a counter", "line 10: metric \"a\" has two types"),
            ("a 1 # why", "line 10: a comment"),
            ("a{} x} 1", "line 10: unexpected"),
            ("cpu idle=1", "send it to /write"),
        ] {
            assert!(
                families(&format!("{body}{line}")).unwrap_err().contains(cause),
                "{line}"
            );
        }
    }
}
