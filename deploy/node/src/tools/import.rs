//! `narthex tools import`: what a Prometheus has in its data folder goes into the bucket, the last hours included.

use crate::{
    env,
    ops::banner::say,
    settings::{Settings, bucket},
};
use anyhow::{Context, bail, ensure};
use clap::Args;
use model::{env::Fs, label::Labels, select::Chunk, tenant::Tenant, time::Timestamp};
use proto::compression::{Decompressor, Encoding};
use sha2::{Digest as _, Sha256};
use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
};
use storage::{
    block::BlockMeta,
    bucket::{UploadError, Uploaded, upload_block},
    prometheus::{Import as Job, Imported, WalCompression},
};
use ulid::Ulid;

/// A record of Prometheus's log has at most so many bytes when decompressed.
const RECORD_BYTES_MAX: usize = 256 << 20;

/// Folder in the data folder for blocks on their way.
const WORK_DIR: &str = "import";

/// Bring along the data of a Prometheus: its blocks and its write-ahead log. It must not run meanwhile; its folder is only read
#[derive(Debug, Args)]
pub struct Import {
    /// Prometheus's data directory (its --storage.tsdb.path)
    #[arg(long = "prometheus.data", value_name = "DIR")]
    prometheus_data: PathBuf,

    /// Tenant of the imported samples; default: --tenant.default
    #[arg(long = "import.tenant", value_name = "TENANT")]
    tenant: Option<String>,

    /// External label `replica` of the new blocks; use a different value for each Prometheus
    #[arg(long = "import.replica", value_name = "NAME", default_value = "import")]
    replica: String,

    #[command(flatten)]
    settings: Settings,
}

/// Whether a flag affects the import. The other server settings are accepted with a warning.
pub(crate) fn uses(flag: &str) -> bool {
    let used = [
        "prometheus.",
        "import.",
        "objstore.",
        "config.file",
        "data.dir",
        "label",
        "tenant.default",
    ];
    used.iter().any(|prefix| flag.starts_with(prefix))
}

impl Import {
    /// Writes the blocks, uploads them, tells what became of each. Code 1 when something could not be read.
    pub async fn run(self) -> anyhow::Result<ExitCode> {
        let env = env::real(tokio::runtime::Handle::current());
        let tenant = match &self.tenant {
            Some(id) => Tenant::new(id).context("--import.tenant")?,
            None => self.settings.tenancy.default_tenant()?,
        };
        let mut labels: BTreeMap<String, String> = self.settings.labels.iter().cloned().collect();
        for (name, value, flag) in [
            ("replica", &*self.replica, "--import.replica"),
            ("tenant_id", tenant.as_str(), "--import.tenant"),
        ] {
            if labels
                .insert(name.to_owned(), value.to_owned())
                .is_some_and(|given| given != value)
            {
                tracing::warn!("--label {name} has no effect on `import`; use {flag}");
            }
        }
        let _lock = keep_stopped(&*env.fs, &self.prometheus_data)?;
        let bucket = bucket::open(&self.settings, &env)?;
        let folder = self.settings.data_dir.join(WORK_DIR);
        // What an import left that did not end: blocks get the same ids again, so nothing comes twice.
        if env.fs.list(&folder).is_ok() {
            env.fs
                .remove_dir(&folder)
                .with_context(|| format!("remove {}", folder.display()))?;
        }
        env.fs
            .create_dir(&folder)
            .with_context(|| format!("create {}", folder.display()))?;
        let job = Job {
            fs: Arc::clone(&env.fs),
            data: &self.prometheus_data,
            folder: &folder,
            labels: labels.clone(),
        };
        let is_data = ["wal", "chunks_head"]
            .iter()
            .any(|name| env.fs.list(&self.prometheus_data.join(name)).is_ok());
        let mut decompressor = Decompressor::default();
        let mut imported = job.run(
            &|window, series| block_id(&labels, window, series),
            &mut |compression, bytes| {
                let encoding = match compression {
                    WalCompression::Snappy => Encoding::Snappy,
                    WalCompression::Zstd => Encoding::Zstd,
                };
                let unpacked = decompressor.decompress(encoding, bytes, RECORD_BYTES_MAX);
                unpacked.ok().map(<[u8]>::to_vec)
            },
        )?;
        ensure!(
            is_data || !imported.blocks.is_empty(),
            "{} is not a Prometheus data directory: it has neither blocks nor a write-ahead log",
            self.prometheus_data.display()
        );
        for meta in std::mem::take(&mut imported.blocks) {
            let dir = folder.join(meta.ulid.to_string());
            let uploaded = upload_block(&*bucket.store, &*env.fs, &dir, env.clock.now()).await;
            match check(&meta, &labels, uploaded)? {
                None => imported.blocks.push(meta),
                Some(reason) => imported.unreadable.push(reason),
            }
        }
        env.fs
            .remove_dir(&folder)
            .with_context(|| format!("remove {}", folder.display()))?;
        Ok(tell(&imported, &bucket.shown))
    }
}

/// Sees to it that the samples are not still being written: a Prometheus that runs holds a lock on its folder. None begins on it either
/// until the lock is dropped.
fn keep_stopped(fs: &dyn Fs, data: &Path) -> anyhow::Result<Option<Box<dyn Send + Sync>>> {
    let path = data.join("lock");
    // One that ended in peace took the file with it.
    if fs.size(&path).is_err() {
        return Ok(None);
    }
    match fs.lock(&path) {
        Ok(lock) => Ok(Some(lock)),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => bail!(
            "Prometheus is running on {}: stop it first, or import one of its snapshots",
            data.display()
        ),
        Err(error) => {
            eprintln!(
                "cannot determine whether Prometheus is running on {}: {error}",
                data.display()
            );
            Ok(None)
        }
    }
}

/// Looks at what the bucket has after an upload, and says so; gives a reason when it is not what should be brought along.
fn check(
    meta: &BlockMeta,
    labels: &BTreeMap<String, String>,
    uploaded: Result<Uploaded, UploadError>,
) -> anyhow::Result<Option<String>> {
    let found = match uploaded {
        Ok(uploaded) => uploaded.meta,
        Err(UploadError::Another(found)) => *found,
        Err(error) => {
            return Err(error).with_context(|| format!("upload block {}; run the import again to resume", meta.ulid));
        }
    };
    let (ulid, stats) = (meta.ulid, &meta.stats);
    let found_labels = found.thanos.map(|thanos| thanos.labels).unwrap_or_default();
    ensure!(
        found_labels == *labels,
        "block {ulid} is already in the bucket with other labels: {found_labels:?} instead of {labels:?}; delete \
         it there first"
    );
    // Files of another version may differ and say the same.
    let (there, here) = (found.stats.num_samples, stats.num_samples);
    if there != here {
        return Ok(Some(format!(
            "block {ulid} is already in the bucket with {there} samples instead of {here} and was not replaced; \
             delete it there first"
        )));
    }
    say(format_args!("{ulid} {} series {here} samples", stats.num_series));
    Ok(None)
}

fn tell(imported: &Imported, bucket: &str) -> ExitCode {
    say(format_args!("{} blocks are in {bucket}", imported.blocks.len()));
    let losses = imported.unreadable.iter().chain(&imported.head.damage);
    let mut code = ExitCode::SUCCESS;
    for loss in losses {
        eprintln!("not read: {loss}");
        code = ExitCode::FAILURE;
    }
    if imported.head.samples_of_unknown_series > 0 {
        eprintln!(
            "{} WAL samples refer to unknown series",
            imported.head.samples_of_unknown_series
        );
    }
    code
}

/// The id of the block with a window of the head: the same one whenever the same is imported, and only then.
fn block_id(labels: &BTreeMap<String, String>, window: Timestamp, series: &[(Labels, Vec<Chunk>)]) -> Ulid {
    let mut hasher = Sha256::new();
    let mut add = |bytes: &[u8]| {
        hasher.update((bytes.len() as u64).to_le_bytes());
        hasher.update(bytes);
    };
    add(&window.to_le_bytes());
    let external = labels.iter().flat_map(|(name, value)| [name, value]);
    external.for_each(|text| add(text.as_bytes()));
    for (labels, chunks) in series {
        add(labels.to_string().as_bytes());
        for chunk in chunks {
            add(&[chunk.encoding]);
            add(&chunk.data);
        }
    }
    let hash: [u8; 32] = hasher.finalize().into();
    let random = hash.iter().fold(0u128, |number, byte| number << 8 | u128::from(*byte));
    Ulid::from_parts(window.max(0) as u64, random)
}
