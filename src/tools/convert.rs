//! `narthex tools bucket convert`: rewrites blocks in another format, with the same samples.

use super::{
    bucket::{Location, TempDir},
    exit_code,
};
use crate::{
    ops::banner::say,
    settings::compact::{Format, warn_of_thanos_readers},
};
use anyhow::ensure;
use clap::Args;
use model::env::Env;
use std::{collections::BTreeMap, process::ExitCode};
use storage::{
    block::BlockFormat,
    bucket::Ownership,
    compact::{BlockEditor, Conversion},
};
use ulid::Ulid;

/// A dry run converts blocks of each resolution until it has read this much, and extrapolates to the others.
const SAMPLED_BYTES: u64 = 256 << 20;

/// Flags of `convert`.
#[derive(Debug, Args)]
pub(crate) struct Convert {
    #[command(flatten)]
    bucket: Location,
    /// The format to write. Blocks become columnar only once their 2-day range is over, unless --id names them
    #[arg(long, value_enum, value_name = "FORMAT")]
    to: Format,
    /// Convert only this block (repeatable)
    #[arg(long, value_name = "ULID")]
    id: Vec<Ulid>,
    /// Estimate the saving from a sample of the blocks, and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// Sizes in bytes before and after conversion.
#[derive(Clone, Copy, Default)]
struct Sizes(u64, u64);

impl Sizes {
    fn add(&mut self, other: Self) {
        *self = Self(self.0 + other.0, self.1 + other.1);
    }

    fn ratio(self) -> f64 {
        self.1 as f64 / self.0.max(1) as f64
    }
}

impl std::fmt::Display for Sizes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (before, after, percent) = (
            self.0 as f64 / 1e6,
            self.1 as f64 / 1e6,
            (self.ratio() - 1.0).abs() * 100.0,
        );
        let change = if self.1 <= self.0 { "saving" } else { "adding" };
        write!(f, "{before:.2} MB to {after:.2} MB, {change} {percent:.0}%")
    }
}

impl Convert {
    pub(super) async fn run(self, env: &Env) -> anyhow::Result<ExitCode> {
        let (format, dir) = (BlockFormat::from(self.to), TempDir::new(env));
        let store = self.bucket.open(env)?;
        let editor = BlockEditor::open(env.clone(), store.clone(), &dir.path).await?;
        let all = editor.conversions(format)?;
        let blocks = self.choose(&all)?;
        if !self.dry_run {
            warn_of_thanos_readers(format);
            self.bucket.cover_blocks(env, Some(format))?;
            // Otherwise a compactor without the flag would convert the blocks back.
            if format == BlockFormat::Thanos && Ownership::read(&*store).await?.owner.is_some() {
                Ownership::add_thanos(&*store).await?;
            }
        }
        let (mut total, mut sampled, mut converted) = (Sizes::default(), BTreeMap::<i64, Sizes>::new(), 0);
        for (number, block) in (1..).zip(&blocks) {
            let sample = sampled.entry(block.resolution).or_default();
            let (after, note) = match self.dry_run && sample.0 >= SAMPLED_BYTES {
                true => (Ok((block.bytes as f64 * sample.ratio()) as u64), " (estimated)"),
                false => (editor.convert(block.ulid, format, self.dry_run).await, ""),
            };
            let result = match after.map(|after| Sizes(block.bytes, after)) {
                Ok(sizes) => {
                    sample.add(sizes);
                    total.add(sizes);
                    converted += 1;
                    format!("{sizes}{note}")
                }
                Err(error) => format!("not converted: {error}"),
            };
            say(format_args!(
                "[{number}/{}] block {}: {result}",
                blocks.len(),
                block.ulid
            ));
        }
        let (verb, name) = (if self.dry_run { "Would convert" } else { "Converted" }, format.name());
        let sizes = if converted > 0 {
            format!(": {total}")
        } else {
            String::new()
        };
        say(format_args!(
            "{verb} {converted} of {} blocks to the {name} format{sizes}.",
            blocks.len()
        ));
        if converted > 0 && !self.dry_run {
            say(match self.to {
                Format::Thanos => {
                    "Thanos can read the bucket once the replaced blocks are deleted, by the compactor or by `narthex tools bucket cleanup`. Run no compactor with --compact.block-format=columnar."
                }
                Format::Columnar => {
                    "The compactor deletes the replaced blocks after --delete-delay. Run it with --compact.block-format=columnar, or its merges write the thanos format again."
                }
            });
        }
        Ok(exit_code(converted == blocks.len()))
    }

    fn choose<'a>(&self, all: &'a [Conversion]) -> anyhow::Result<Vec<&'a Conversion>> {
        for id in &self.id {
            ensure!(
                all.iter().any(|block| block.ulid == *id),
                "block {id} is missing, marked for deletion or already in that format"
            );
        }
        let is_chosen = |block: &&Conversion| {
            if self.id.is_empty() {
                block.is_due
            } else {
                self.id.contains(&block.ulid)
            }
        };
        let chosen = Vec::from_iter(all.iter().filter(is_chosen));
        if self.id.is_empty() && chosen.len() < all.len() {
            say(format_args!(
                "Leaving {} blocks whose 2-day range is not over.",
                all.len() - chosen.len()
            ));
        }
        Ok(chosen)
    }
}
