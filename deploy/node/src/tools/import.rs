//! `narthex tools import`: what a Prometheus has in its data folder goes into the bucket, the last hours included.

use crate::{
    assemble::tsdb::{convert, keep_stopped},
    env,
    ops::banner::say,
    settings::{Settings, bucket},
};
use anyhow::{Context, ensure};
use clap::Args;
use model::tenant::Tenant;
use std::{collections::BTreeMap, path::PathBuf, process::ExitCode, sync::Arc};
use storage::{
    block::BlockMeta,
    bucket::{UploadError, Uploaded, upload_block},
    prometheus::{Import as Job, Imported},
};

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
        let _lock = keep_stopped(&*env.fs, &self.prometheus_data, "Prometheus")?;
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
        let mut imported = convert(&job, false)?;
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
