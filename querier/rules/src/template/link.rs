//! The template of Thanos's `--alert.query-template`, which gives the link of an alert.

use super::{
    evaluate::execute,
    functions::{Dialect, Environment},
    meter::{Meter, Stop},
    parse::parse,
    strings::query_escape,
    syntax::Tree,
    value::{Link, Value},
};
use model::time::Timestamp;
use std::rc::Rc;

/// A valid template for the links of alerts.
pub struct LinkTemplate(Tree);

impl LinkTemplate {
    /// Parses `text`, and expands it once to find unknown fields and wrong arguments.
    pub fn new(text: &str) -> Result<Self, String> {
        let template = Self(parse(text, Dialect::Link)?);
        template.expand("vector(1) > 0", 0)?;
        Ok(template)
    }

    /// Returns the link of an alert with the expression `expr`, which has been firing since `fired_at`.
    pub(crate) fn expand(&self, expr: &str, fired_at: Timestamp) -> Result<String, String> {
        let meter = &mut Meter::new(None);
        let mut expand = || {
            let dot = Value::Link(Rc::new(Link {
                escaped: Value::string(&query_escape(expr), meter)?,
                raw: Value::string(expr, meter)?,
                fired_at: Value::Time {
                    nanoseconds: fired_at.saturating_mul(1_000_000),
                    is_pointer: false,
                },
            }));
            execute(&self.0, "url", dot, &mut Environment::default(), meter)
        };
        expand().map_err(|stop| match stop {
            Stop::Error(error) => error,
            Stop::Refused(refusal) => refusal.to_string(),
            Stop::Query(_) | Stop::Unavailable(_) => "a link cannot run a query".to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_have_the_fields_and_functions_of_thanos() {
        for (text, expected) in [
            ("/x?q={{ .Expr }}", "/x?q=a%7Bb%3D%22%26%22%7D+%3C+1"),
            ("{{.RawExpr}}", r#"a{b="&"} < 1"#),
            ("{{toJson .RawExpr}}", r#""a{b=\"&\"} < 1""#),
            ("{{slice .RawExpr 0 2 | toJson | urlquery}}", "%22a%7B%22"),
            ("{{toJson .FiredAt}} {{toJson 2}}", r#""2023-11-14T22:13:20.5Z" 2"#),
            (r#"{{(addDuration .FiredAt "-1h30m").UTC.Format "15:04"}}"#, "20:43"),
            (r#"{{(addDuration .FiredAt "1.5s").UnixMilli}}"#, "1700000002000"),
            (r#"{{(addDuration .FiredAt "0").Unix}}"#, "1700000000"),
            (r#"{{slice (printf "%+v" .) 0 7}}"#, "{Expr:a"),
        ] {
            let link = LinkTemplate::new(text).and_then(|link| link.expand(r#"a{b="&"} < 1"#, 1_700_000_000_500));
            assert_eq!(link.as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn invalid_link_templates_are_refused() {
        for (text, cause) in [
            ("{{.Other}}", "field Other"),
            ("{{$labels}}", "undefined variable"),
            (r#"{{addDuration .FiredAt "1d"}}"#, "invalid duration"),
            (r#"{{query "up"}}"#, "query"),
        ] {
            let error = LinkTemplate::new(text).err().unwrap();
            assert!(error.contains(cause), "{text}: {error}");
        }
        assert!(
            crate::template::check("{{toJson 1}}")
                .unwrap_err()
                .contains("not defined")
        );
    }
}
