//! The environment variables that configure a bucket.

use anyhow::Context;
use config::Secret;
use std::{collections::BTreeMap, path::PathBuf, str::FromStr};

/// A snapshot of the environment. Any value may be a credential.
#[derive(Debug, Default)]
pub(super) struct Variables(pub(super) BTreeMap<String, Secret>);

impl Variables {
    pub(super) fn of_process() -> Self {
        let pairs =
            std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.to_str()?.into())));
        Self(pairs.collect())
    }

    /// Returns the value of the variable `name`. An empty variable counts as unset.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(Secret::expose).and_then(non_empty)
    }

    /// The variables with this prefix that `object_store` knows as configuration keys.
    pub(super) fn keys<K: FromStr>(&self, prefix: &str) -> impl Iterator<Item = (K, &str)> {
        let names = self.0.keys().filter(move |name| name.starts_with(prefix));
        names.filter_map(|name| Some((name.to_ascii_lowercase().parse().ok()?, self.get(name)?)))
    }

    pub(super) fn in_home(&self, path: &str) -> Option<PathBuf> {
        self.get("HOME").map(|home| PathBuf::from(home).join(path))
    }

    /// Applies [`expand_variables`]. An unset variable is an error.
    pub(super) fn expand(&self, text: &str) -> anyhow::Result<Secret> {
        let value_of = |name: &str| {
            let unset = || format!("the bucket configuration uses $({name}), which is not in the environment");
            Ok(self.0.get(name).with_context(unset)?.expose().to_owned())
        };
        expand_variables(text, value_of).map(Secret::from)
    }
}

pub(super) fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

/// Replaces each `$(NAME)` as Thanos does, where a name consists of letters, digits and `_`.
pub fn expand_variables(text: &str, value_of: impl Fn(&str) -> anyhow::Result<String>) -> anyhow::Result<String> {
    let is_name = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let mut pieces = text.split("$(");
    let mut expanded = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        match piece.split_once(')').filter(|(name, _)| is_name(name)) {
            Some((name, rest)) => expanded.extend([&value_of(name)?, rest]),
            None => expanded.extend(["$(", piece]),
        }
    }
    Ok(expanded)
}
