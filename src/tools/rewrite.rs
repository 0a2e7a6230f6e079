//! `narthex tools bucket rewrite`: deletes or relabels series in chosen blocks.

use super::bucket::{Location, TempDir};
use crate::{ops::banner::say, settings::relabel::relabel_rules};
use anyhow::{Context, bail, ensure};
use clap::{Args, ValueEnum};
use config::{Error, Node, reload};
use model::{env::Env, matcher::Matcher, time::TimeRange};
use objstore::expand_variables;
use std::{collections::BTreeSet, path::PathBuf, process::ExitCode, sync::Arc};
use storage::{
    bucket::read_meta,
    compact::{self, BlockEditor, Outcome, Semantics},
};
use ulid::Ulid;

/// Flags of `rewrite`.
#[derive(Debug, Args)]
pub(crate) struct Rewrite {
    #[command(flatten)]
    bucket: Location,
    /// Block to rewrite (repeatable). The compactor then rebuilds its downsampled blocks
    #[arg(long, required = true, value_name = "ULID")]
    id: Vec<Ulid>,
    /// YAML list of deletions: `matchers` (a selector) and optional `intervals` of `mint` and `maxt` in milliseconds
    #[arg(
        long = "rewrite.to-delete-config-file",
        value_name = "FILE",
        conflicts_with = "delete"
    )]
    delete_file: Option<PathBuf>,
    /// The same YAML inline
    #[arg(long = "rewrite.to-delete-config", value_name = "YAML", allow_hyphen_values = true)]
    delete: Option<String>,
    /// YAML list of relabel rules for the series labels
    #[arg(
        long = "rewrite.to-relabel-config-file",
        value_name = "FILE",
        conflicts_with = "relabel"
    )]
    relabel_file: Option<PathBuf>,
    /// The same YAML inline
    #[arg(long = "rewrite.to-relabel-config", value_name = "YAML", allow_hyphen_values = true)]
    relabel: Option<String>,
    /// How the deletions are read. Default: `query`, or `thanos` on a Thanos command line
    #[arg(long = "rewrite.semantics", value_enum, value_name = "NAME")]
    semantics: Option<Reading>,
    /// Replace the blocks. Without this flag, only print what would change
    #[arg(long)]
    no_dry_run: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Reading {
    /// As in a query: a missing label is empty, and external labels match. Deletions come before relabelling
    Query,
    /// As in Thanos: a series without the label never matches, nor do external labels. Relabelling comes first
    Thanos,
}

impl Rewrite {
    /// Runs the rewrite. The exit code is 1 if another block keeps samples that were to be changed.
    pub(super) async fn run(self, env: &Env) -> anyhow::Result<ExitCode> {
        let rewrite = self.parse(env)?;
        let (store, dir) = (self.bucket.open(env)?, TempDir::new(env));
        let editor = BlockEditor::open(env.clone(), Arc::clone(&store), &dir.path).await?;
        // Check all blocks before changing any, so that a refusal leaves the bucket untouched.
        let mut copies = BTreeSet::new();
        for id in &self.id {
            copies.extend(editor.copies(*id)?.into_iter().filter(|copy| !self.id.contains(copy)));
        }
        for id in self.id.iter().filter(|_| self.semantics.is_none()) {
            if let Some(series) = editor.ambiguous_series(*id, &rewrite).await? {
                eprintln!(
                    "warning: the deletions are read as in a query. Thanos would differ on the series {series} of block \
                     {id}: it spares a series that lacks a label of the selector, and relabels first. Choose with \
                     --rewrite.semantics=thanos or --rewrite.semantics=query"
                );
            }
        }
        let (mut code, mut done) = (ExitCode::SUCCESS, BTreeSet::new());
        for id in &self.id {
            if !done.insert(*id) {
                continue;
            }
            let (before, context) = (read_meta(&*store, *id).await?.stats.clone(), || {
                format!("rewrite block {id}")
            });
            if rewrite.dry_run {
                let impact = editor.impact(*id, &rewrite).await.with_context(context)?;
                say(format_args!(
                    "{id}: would delete {impact}, and relabel {} series",
                    impact.relabelled
                ));
            }
            let outcome = editor.rewrite(*id, &rewrite).await.with_context(context)?;
            match &outcome {
                Outcome::Written(meta) => say(format_args!(
                    "{id} -> {}: {} of {} series and {} of {} samples remain",
                    meta.ulid, meta.stats.num_series, before.num_series, meta.stats.num_samples, before.num_samples
                )),
                Outcome::Empty => say(format_args!("{id}: no sample remains")),
                _ => {
                    say(format_args!("{id}: no series matches"));
                    continue;
                }
            }
            let local = self
                .bucket
                .embedding_dir()
                .map(|dir| dir.join("blocks").join(id.to_string()));
            if let Some(local) = local.filter(|local| !rewrite.dry_run && env.fs.list(local).is_ok()) {
                eprintln!(
                    "{id}: the node serves its own copy in {} until it deletes that; the API's delete_series reaches both",
                    local.display()
                );
                code = ExitCode::FAILURE;
            }
            for (coarse, follows) in editor.downsampled(*id, outcome == Outcome::Empty) {
                match (follows, &outcome) {
                    (true, Outcome::Empty) => {
                        if done.insert(coarse) {
                            say(format_args!("{id}: its downsampled block {coarse} goes with it"));
                        }
                    }
                    _ if self.id.contains(&coarse) => {}
                    (true, _) => say(format_args!(
                        "{id}: the compactor rebuilds its downsampled block {coarse}"
                    )),
                    (false, _) => {
                        eprintln!(
                            "{id}: its downsampled block {coarse} cannot be rebuilt from it; rewrite that too with --id={coarse}"
                        );
                        code = ExitCode::FAILURE;
                    }
                }
            }
        }
        for copy in copies {
            let problem = match editor.impact(copy, &rewrite).await {
                Ok(impact) if impact.samples == 0 && impact.relabelled == 0 => continue,
                Ok(_) => "has matching series too".to_owned(),
                Err(error) => format!("cannot be checked ({error})"),
            };
            eprintln!(
                "block {copy} covers the same time and {problem}. Queries and compactions bring its samples back \
                 unless you also rewrite it with --id={copy}"
            );
            code = ExitCode::FAILURE;
        }
        if rewrite.dry_run {
            say("dry run: nothing changed; add --no-dry-run to apply");
        }
        Ok(code)
    }

    fn parse(&self, env: &Env) -> anyhow::Result<compact::Rewrite> {
        let is_thanos = self.semantics == Some(Reading::Thanos);
        let read = |text: &Option<String>, file: &Option<PathBuf>| {
            let text = match file {
                Some(path) => Some(reload::read(env, path)?),
                None => text.clone(),
            };
            text.map(|text| read_as(self.semantics, text)).transpose()
        };
        let mut rewrite = compact::Rewrite {
            dry_run: !self.no_dry_run,
            semantics: if is_thanos { Semantics::Thanos } else { Semantics::Query },
            ..Default::default()
        };
        if let Some(text) = read(&self.delete, &self.delete_file)? {
            rewrite.deletions = deletions(&text).context("--rewrite.to-delete-config")?;
        }
        if let Some(text) = read(&self.relabel, &self.relabel_file)? {
            let rules = relabel_rules(&text).context("--rewrite.to-relabel-config")?;
            rewrite.relabel = Some(Arc::new(move |labels| rules.apply(labels.clone())));
        }
        ensure!(
            !rewrite.deletions.is_empty() || rewrite.relabel.is_some(),
            "nothing to do: give --rewrite.to-delete-config or --rewrite.to-relabel-config"
        );
        Ok(rewrite)
    }
}

/// Handles `$(NAME)` variables in a rewrite configuration: expands them under Thanos's semantics, and keeps them as
/// text under query semantics. If no semantics were chosen they are an error, because an unexpanded `{job!="$(KEEP)"}`
/// would match every series.
fn read_as(semantics: Option<Reading>, text: String) -> anyhow::Result<String> {
    match semantics {
        Some(Reading::Query) => Ok(text),
        Some(Reading::Thanos) => expand_variables(&text, |name| {
            std::env::var(name).with_context(|| format!("the rewrite configuration uses $({name})"))
        }),
        None => expand_variables(&text, |name| {
            bail!(
                "Thanos expands $({name}) in the rewrite configuration, and a query does not. Choose with \
                 --rewrite.semantics=thanos or --rewrite.semantics=query"
            )
        }),
    }
}

fn deletions(text: &str) -> Result<Vec<(Vec<Matcher>, TimeRange)>, Error> {
    let mut deletions = Vec::new();
    for item in Node::parse(text)?.items()? {
        item.check_keys(&["matchers", "intervals", "request_id"])?;
        let selector = promql::parse::parse_selector(item.get("matchers").text()?);
        let selector = selector.map_err(|error| item.error(error))?;
        if selector.is_empty() {
            return Err(item.error("matchers must not be empty"));
        }
        let intervals = item.get("intervals");
        if intervals.items()?.is_empty() {
            deletions.push((selector.clone(), TimeRange::ALL));
        }
        for interval in intervals.items()? {
            interval.check_keys(&["mint", "maxt"])?;
            let bound = |key| {
                let millis = interval.get(key).text()?.parse();
                millis.map_err(|_| interval.error(format_args!("{key} must be a time in milliseconds")))
            };
            let min = if interval.get("mint").is_blank() {
                0
            } else {
                bound("mint")?
            };
            let range = TimeRange::new(min, bound("maxt")?);
            if range.is_empty() {
                return Err(interval.error("mint must not be after maxt"));
            }
            deletions.push((selector.clone(), range));
        }
    }
    Ok(deletions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_in_a_rewrite_config_are_rejected_unless_semantics_are_chosen() {
        let text = || r#"{job!="$(KEEP)"}"#.to_owned();
        assert!(
            read_as(None, text())
                .unwrap_err()
                .to_string()
                .contains("--rewrite.semantics")
        );
        assert_eq!(read_as(Some(Reading::Query), text()).unwrap(), text());
        assert_eq!(read_as(None, "$1 $(a|b)".to_owned()).unwrap(), "$1 $(a|b)");
    }

    #[test]
    fn deletion_interval_may_omit_mint_but_is_rejected_if_mint_is_after_maxt() {
        assert_eq!(
            deletions("[{matchers: up, intervals: [{maxt: 1}]}]").unwrap()[0].1,
            TimeRange::new(0, 1)
        );
        let error = deletions("[{matchers: up, intervals: [{mint: 2, maxt: 1}]}]").unwrap_err();
        assert!(error.to_string().contains("mint must not be after maxt"), "{error}");
    }
}
