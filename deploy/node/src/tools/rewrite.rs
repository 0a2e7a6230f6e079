//! `narthex tools bucket rewrite`: deletes or relabels series in chosen blocks.

use super::bucket::{Location, TempDir};
use crate::{ops::banner::say, settings::relabel::relabel_rules};
use anyhow::{Context, ensure};
use clap::Args;
use config::{Error, Node, reload};
use model::{env::Env, matcher::Matcher, time::TimeRange};
use std::{path::PathBuf, sync::Arc};
use storage::{
    bucket::read_meta,
    compact::{self, BlockEditor, Outcome},
};
use ulid::Ulid;

/// Flags of `rewrite`.
#[derive(Debug, Args)]
pub(crate) struct Rewrite {
    #[command(flatten)]
    bucket: Location,
    /// Block to rewrite (repeatable). Name the downsampled blocks too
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
    /// Replace the blocks. Without this flag, only print what would change
    #[arg(long)]
    no_dry_run: bool,
}

impl Rewrite {
    pub(super) async fn run(self, env: &Env) -> anyhow::Result<()> {
        let read = |text: &Option<String>, file: &Option<PathBuf>| match file {
            Some(path) => reload::read(env, path).map(Some),
            None => Ok(text.clone()),
        };
        let mut rewrite = compact::Rewrite::default();
        rewrite.dry_run = !self.no_dry_run;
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
        let (store, dir) = (self.bucket.open(env)?, TempDir::new(env));
        let editor = BlockEditor::open(env.clone(), Arc::clone(&store), &dir.path).await?;
        for id in self.id {
            let before = read_meta(&*store, id).await?.stats;
            let outcome = editor.rewrite(id, &rewrite).await;
            match outcome.with_context(|| format!("rewrite block {id}"))? {
                Outcome::Written(meta) => say(format_args!(
                    "{id} -> {}: {} of {} series and {} of {} samples remain",
                    meta.ulid, meta.stats.num_series, before.num_series, meta.stats.num_samples, before.num_samples
                )),
                Outcome::Empty => say(format_args!("{id}: no sample remains")),
                _ => say(format_args!("{id}: no series matches")),
            }
        }
        if rewrite.dry_run {
            say("dry run: nothing changed; add --no-dry-run to apply");
        }
        Ok(())
    }
}

fn deletions(text: &str) -> Result<Vec<(Vec<Matcher>, TimeRange)>, Error> {
    let mut deletions = Vec::new();
    for item in Node::parse(text)?.items()? {
        item.check_keys(&["matchers", "intervals"])?;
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
            deletions.push((selector.clone(), TimeRange::new(bound("mint")?, bound("maxt")?)));
        }
    }
    Ok(deletions)
}
