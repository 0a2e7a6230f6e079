//! `narthex tools bucket ls|inspect|verify|mark` and `narthex tools block inspect|verify`: list, check and mark blocks.

mod check;
mod verify;

pub(crate) use check::Check;
pub use verify::Verify;

use crate::{ops::banner::say, settings::bucket};
use anyhow::Context;
use clap::{Args, Subcommand, ValueEnum};
use config::{Secret, reload};
use futures::StreamExt as _;
use model::env::{Env, Fs};
use object_store::ObjectStore;
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fs::{File, OpenOptions},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
};
use storage::{
    block::{Block, BlockError, BlockFormat, BlockMeta, META_FILE},
    bucket::{
        BlockListing, DELETION_MARK_FILE, NO_COMPACT_MARK_FILE, NO_DOWNSAMPLE_MARK_FILE, NO_QUERY_MARK_FILE,
        NoCompactMark, NoDownsampleMark, NoQueryMark, block_object, list_blocks, mark_for_deletion, read_meta,
        write_mark,
    },
    compact::verify_local,
};
use ulid::Ulid;

/// The number of `meta.json` files read concurrently.
const READS_IN_FLIGHT: usize = 16;

/// `narthex tools block …`
#[derive(Debug, Subcommand)]
pub enum BlockTool {
    /// Print the metadata of a local block
    Inspect(LocalBlock),
    /// Read every sample of a local block
    Verify(LocalBlock),
}

/// The bucket and output flags shared by the bucket tools.
#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    bucket: Location,
    /// Output format
    #[arg(short, long, value_enum, ignore_case = true, default_value_t = Output::Table)]
    output: Output,
}

/// The flags that select a bucket.
#[derive(Debug, Args)]
pub(super) struct Location {
    /// Bucket in Thanos's objstore YAML
    #[arg(
        long = "objstore.config-file",
        env = "NARTHEX_OBJSTORE_CONFIG_FILE",
        value_name = "FILE",
        conflicts_with = "config"
    )]
    pub(super) config_file: Option<PathBuf>,
    /// The same YAML inline
    #[arg(
        long = "objstore.config",
        env = "NARTHEX_OBJSTORE_CONFIG",
        value_name = "YAML",
        allow_hyphen_values = true
    )]
    pub(super) config: Option<Secret>,
    /// Data directory whose embedded bucket is used if no other bucket is configured
    #[arg(
        long = "data.dir",
        env = "NARTHEX_DATA_DIR",
        value_name = "DIR",
        default_value = "./data"
    )]
    pub(super) data_dir: PathBuf,
}

/// Flags of `mark`.
#[derive(Debug, Args)]
pub struct Mark {
    #[command(flatten)]
    options: Options,
    /// Which mark
    #[arg(long, value_enum, ignore_case = true)]
    marker: Marker,
    /// Block to mark (repeatable)
    #[arg(long, required = true, value_name = "ULID")]
    id: Vec<Ulid>,
    /// Why, for people who find the mark
    #[arg(long, default_value = "")]
    details: String,
    /// Take the mark away
    #[arg(long)]
    remove: bool,
}

/// The kinds of block marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Marker {
    /// To be deleted, and after a delay not to be read
    Deletion,
    /// Not to be compacted
    NoCompact,
    /// Not to be downsampled
    NoDownsample,
    /// Not to be read by queries of Narthex
    NoQuery,
}

/// A block in a local folder.
#[derive(Debug, Args)]
pub struct LocalBlock {
    /// Directory of the block
    dir: PathBuf,
}

/// The output formats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Output {
    /// Columns for people
    Table,
    /// One JSON document
    Json,
}

/// A listed block with its metadata.
struct ListedBlock {
    listing: BlockListing,
    /// The block's `meta.json`, or the reason why it could not be read.
    meta: Result<BlockMeta, String>,
    /// Whether it has a `meta.json` that cannot be read. An upload or a deletion in progress has none.
    is_unreadable: bool,
}

impl Options {
    pub(super) async fn list(self, env: &Env) -> anyhow::Result<ExitCode> {
        let (_, blocks) = find(&self, env).await?;
        print(self.output, &blocks.iter().map(row).collect::<Vec<_>>());
        Ok(super::exit_code(!blocks.iter().any(|block| block.is_unreadable)))
    }

    pub(super) async fn inspect(self, env: &Env) -> anyhow::Result<ExitCode> {
        let (_, blocks) = find(&self, env).await?;
        print(self.output, &streams(&blocks));
        Ok(super::exit_code(!blocks.iter().any(|block| block.is_unreadable)))
    }
}

impl Mark {
    pub(super) async fn run(self, env: &Env) -> anyhow::Result<()> {
        let store = self.options.bucket.open(env)?;
        // Require the blocks to exist, or a marker would apply to a block uploaded later.
        for id in &self.id {
            let meta = read_meta(&*store, *id).await;
            meta.with_context(|| format!("nothing was changed: block {id}"))?;
        }
        for id in &self.id {
            match self.remove {
                true => self.remove_marker(&*store, *id).await?,
                false => self.write(&*store, *id, env.clock.now() / 1000).await?,
            }
        }
        Ok(())
    }

    async fn write(&self, store: &dyn ObjectStore, id: Ulid, now: i64) -> anyhow::Result<()> {
        let (version, details, reason) = (1, self.details.clone(), "manual".to_owned());
        match self.marker {
            Marker::Deletion => mark_for_deletion(store, id, &details, now).await?,
            Marker::NoCompact => write_mark(store, id, &NoCompactMark::new(id, &reason, &details, now)).await?,
            Marker::NoDownsample => write_mark(store, id, &NoDownsampleMark::new(id, &reason, &details, now)).await?,
            Marker::NoQuery => {
                let no_query_time = now;
                let mark = NoQueryMark {
                    id,
                    version,
                    details,
                    no_query_time,
                    reason,
                };
                write_mark(store, id, &mark).await?;
            }
        }
        Ok(())
    }

    async fn remove_marker(&self, store: &dyn ObjectStore, id: Ulid) -> anyhow::Result<()> {
        let file = match self.marker {
            Marker::Deletion => DELETION_MARK_FILE,
            Marker::NoCompact => NO_COMPACT_MARK_FILE,
            Marker::NoDownsample => NO_DOWNSAMPLE_MARK_FILE,
            Marker::NoQuery => NO_QUERY_MARK_FILE,
        };
        crate::backup::copy::delete(store, &block_object(id, file)).await
    }
}

impl BlockTool {
    /// Runs the tool. The exit code is 1 if the block is damaged.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        let fs = storage::disk::Disk;
        match self {
            BlockTool::Inspect(LocalBlock { dir }) => {
                let meta = open_local(&fs, &dir).with_context(|| format!("open {}", dir.display()))?;
                say(String::from_utf8_lossy(&meta.to_json()));
            }
            BlockTool::Verify(LocalBlock { dir }) => match count_samples(&fs, &dir) {
                Ok((series, samples)) => say(format_args!(
                    "{}: ok, {series} series, {samples} samples",
                    dir.display()
                )),
                Err(reason) => {
                    say(format_args!("{}: {reason}", dir.display()));
                    return Ok(ExitCode::FAILURE);
                }
            },
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl Location {
    /// Raises the format version of the data directory if its bucket is the one in use, and needs that for its blocks
    /// or for new ones in `format`.
    pub(super) fn cover_blocks(&self, env: &Env, format: Option<BlockFormat>) -> anyhow::Result<()> {
        let cover = |dir| crate::data_format::cover_blocks(&*env.fs, dir, format);
        self.embedding_dir().map_or(Ok(()), cover)
    }

    pub(super) fn open(&self, env: &Env) -> anyhow::Result<Arc<dyn ObjectStore>> {
        Ok(self.open_named(env)?.store)
    }

    pub(super) fn open_named(&self, env: &Env) -> anyhow::Result<bucket::Bucket> {
        match given_document(env, &self.config, &self.config_file)? {
            Some(text) => bucket::open_document(&text, env),
            None => bucket::open_own(&self.data_dir, env),
        }
    }

    /// The data directory, if its embedded bucket is the one in use.
    pub(super) fn embedding_dir(&self) -> Option<&Path> {
        (self.config.is_none() && self.config_file.is_none()).then_some(&self.data_dir)
    }
}

/// The bucket of a pair of flags `--NAME.config` and `--NAME.config-file`; `None` if neither is given.
pub(super) fn open_given(
    env: &Env,
    inline: &Option<Secret>,
    file: &Option<PathBuf>,
) -> anyhow::Result<Option<Arc<dyn ObjectStore>>> {
    let text = given_document(env, inline, file)?;
    text.map(|text| Ok(bucket::open_document(&text, env)?.store))
        .transpose()
}

fn given_document(env: &Env, inline: &Option<Secret>, file: &Option<PathBuf>) -> anyhow::Result<Option<String>> {
    Ok(match (inline, file) {
        (Some(text), _) => Some(text.expose().to_owned()),
        (None, Some(path)) => Some(reload::read(env, path)?),
        (None, None) => None,
    })
}

/// A temporary directory that is removed when dropped.
pub(super) struct TempDir {
    fs: Arc<dyn Fs>,
    pub(super) path: PathBuf,
}

impl TempDir {
    pub(super) fn new(env: &Env) -> Self {
        Self::within(env, &std::env::temp_dir())
    }

    pub(super) fn within(env: &Env, parent: &Path) -> Self {
        Self {
            fs: Arc::clone(&env.fs),
            path: parent.join(format!("narthex-{:016x}", env.rng.next_u64())),
        }
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = self.fs.remove_dir(&self.path);
    }
}

/// Creates a file in `dir` and unlinks it, so that it disappears however the process ends.
pub(super) fn unlinked_file(env: &Env, dir: &Path) -> anyhow::Result<File> {
    let path = dir.join(format!(".narthex-{:016x}", env.rng.next_u64()));
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path);
    let file = file.with_context(|| format!("create a temporary file in {}", dir.display()))?;
    env.fs.remove_file(&path)?;
    Ok(file)
}

async fn find(options: &Options, env: &Env) -> anyhow::Result<(Arc<dyn ObjectStore>, Vec<ListedBlock>)> {
    let store = options.bucket.open(env)?;
    let listed = list_blocks(&*store).await?;
    let reads = listed.into_values().map(|listing| async {
        let mut is_unreadable = false;
        let meta = match listing.is_complete() {
            true => read_meta(&*store, listing.ulid).await.map_err(|error| {
                tracing::warn!(block = %listing.ulid, %error, "cannot read {META_FILE}");
                is_unreadable = !error.is_not_found();
                error.to_string()
            }),
            false => Err(format!("{META_FILE} is missing: the upload is not complete")),
        };
        ListedBlock {
            listing,
            meta,
            is_unreadable,
        }
    });
    let mut blocks: Vec<ListedBlock> = futures::stream::iter(reads)
        .buffer_unordered(READS_IN_FLIGHT)
        .collect()
        .await;
    blocks.sort_by_key(|block| block.listing.ulid);
    Ok((store, blocks))
}

fn labels_of(meta: &BlockMeta) -> String {
    let labels = meta.thanos.iter().flat_map(|thanos| &thanos.labels);
    let pairs: Vec<String> = labels.map(|(name, value)| format!("{name}={value}")).collect();
    pairs.join(",")
}

fn bytes_of(listing: &BlockListing) -> u64 {
    listing.files.values().sum()
}

pub(super) fn shown(at: i64) -> String {
    jiff::Timestamp::from_millisecond(at).map_or_else(|_| at.to_string(), |at| at.to_string())
}

/// Returns the `ls` row of a block.
fn row(block: &ListedBlock) -> Value {
    let (ulid, bytes, marks) = (
        block.listing.ulid.to_string(),
        bytes_of(&block.listing),
        block.listing.marks().join(","),
    );
    match &block.meta {
        Ok(meta) => json!({
            "ulid": ulid, "from": shown(meta.min_time), "until": shown(meta.max_time), "level": meta.compaction.level,
            "resolution": meta.resolution(), "series": meta.stats.num_series, "samples": meta.stats.num_samples,
            "bytes": bytes, "labels": labels_of(meta), "marks": marks, "format": meta.format().name(),
        }),
        Err(reason) => json!({"ulid": ulid, "bytes": bytes, "marks": marks, "problem": reason}),
    }
}

/// Returns one summary row per stream (external labels and resolution).
fn streams(blocks: &[ListedBlock]) -> Vec<Value> {
    let mut streams: BTreeMap<(String, i64), Vec<&ListedBlock>> = BTreeMap::new();
    for block in blocks {
        let key = match &block.meta {
            Ok(meta) => (labels_of(meta), meta.resolution()),
            Err(_) => ("(incomplete)".to_owned(), 0),
        };
        streams.entry(key).or_default().push(block);
    }
    let sum = |((labels, resolution), blocks): ((String, i64), Vec<&ListedBlock>)| {
        let metas: Vec<&BlockMeta> = blocks.iter().filter_map(|block| block.meta.as_ref().ok()).collect();
        json!({
            "labels": labels, "resolution": resolution, "blocks": blocks.len(),
            "from": metas.iter().map(|meta| meta.min_time).min().map(shown),
            "until": metas.iter().map(|meta| meta.max_time).max().map(shown),
            "samples": metas.iter().map(|meta| meta.stats.num_samples).sum::<u64>(),
            "bytes": blocks.iter().map(|block| bytes_of(&block.listing)).sum::<u64>(),
        })
    };
    streams.into_iter().map(sum).collect()
}

/// Prints `rows` as JSON or as an aligned table, whose columns are the rows' keys in order of appearance.
pub(super) fn print(output: Output, rows: &[Value]) {
    if output == Output::Json {
        return say(Value::Array(rows.to_vec()));
    }
    let mut columns: Vec<&String> = Vec::new();
    for key in rows.iter().filter_map(Value::as_object).flat_map(|row| row.keys()) {
        if !columns.contains(&key) {
            columns.push(key);
        }
    }
    let cell = |row: &Value, column: &str| match &row[column] {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let width = |column: &&String| {
        rows.iter()
            .map(|row| cell(row, column).len())
            .chain([column.len()])
            .max()
    };
    let widths: Vec<usize> = columns.iter().map(|column| width(column).unwrap_or(0)).collect();
    let line = |cells: Vec<String>| {
        let padded = cells.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}"));
        padded.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    say(line(columns.iter().map(|column| column.to_uppercase()).collect()));
    for row in rows {
        say(line(columns.iter().map(|column| cell(row, column)).collect()));
    }
}

/// Reads the metadata of a local block. A block that a receiver could serve must also open.
fn open_local(fs: &dyn Fs, dir: &Path) -> Result<BlockMeta, BlockError> {
    let meta = BlockMeta::read(fs, dir)?;
    if meta.format() == BlockFormat::Thanos {
        Block::open(fs, dir)?;
    }
    Ok(meta)
}

/// Decodes every sample of a local block. Returns the number of series and samples.
fn count_samples(fs: &dyn Fs, dir: &Path) -> Result<(u64, u64), String> {
    let meta = open_local(fs, dir).map_err(|error| error.to_string())?;
    verify_local(fs, dir, meta).map_err(|error| error.to_string())
}
