//! Go templates in the labels, annotations and links of alerts.
//!
//! Tenants write these templates, so this implementation limits their execution steps and memory; see
//! `docs/reference/templates.md`. Each module declared here imports only from the modules declared before it.

mod meter;
mod literal;
mod value;
mod time;
mod float;
mod printf;
mod pattern;
mod strings;
mod builtins;
mod functions;
mod lex;
mod syntax;
mod parse;
mod evaluate;
mod link;
mod worker;
mod expansion;
/// Returns the names of the functions that templates may call.
pub fn template_functions() -> Vec<&'static str> {
    let all = functions::FUNCTIONS
        .iter()
        .filter(|function| functions::Dialect::Alert.has(function));
    Vec::from_iter(all.map(|function| function.name))
}

#[cfg(test)]
pub(crate) mod tests;

pub(crate) use expansion::{Expander, Expansion, Setting};
pub use link::LinkTemplate;
pub(crate) use strings::expression_link;

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicBool},
};

/// The prefix that Prometheus puts before an alert's name to form the name of its templates.
const NAME_PREFIX: &str = "__alert_";

/// The labels and annotations of an alerting rule. They are parsed in each evaluation that has an alert.
pub(crate) struct Templates {
    name: String,
    /// Pairs of name and template text: first the labels, then the annotations.
    pairs: Vec<(String, String)>,
    label_count: usize,
    /// Whether a template failed to expand in the last evaluation that had alerts.
    is_failing: Arc<AtomicBool>,
}

impl Templates {
    pub(crate) fn new(
        rule: &str,
        labels: &BTreeMap<String, String>,
        annotations: &BTreeMap<String, String>,
        is_failing: Arc<AtomicBool>,
    ) -> Arc<Self> {
        let pairs = labels.iter().chain(annotations);
        Arc::new(Self {
            name: abbreviated(format!("{NAME_PREFIX}{rule}"), 256),
            pairs: pairs.map(|(name, text)| (name.clone(), text.clone())).collect(),
            label_count: labels.len(),
            is_failing,
        })
    }

    fn rule(&self) -> &str {
        &self.name[NAME_PREFIX.len()..]
    }
}

/// Fails if `text` is not a valid template.
pub(crate) fn check(text: &str) -> Result<(), String> {
    match is_literal(text) {
        true => Ok(()),
        false => parse::parse(text, functions::Dialect::Alert)
            .map(drop)
            .map_err(|error| abbreviated(error, 1024)),
    }
}

fn is_literal(text: &str) -> bool {
    !text.contains("{{")
}

fn abbreviated(text: String, bytes_max: usize) -> String {
    match text.len() <= bytes_max {
        true => text,
        false => format!("{}...", &text[..text.floor_char_boundary(bytes_max)]),
    }
}
