//! `narthex tools bucket check`: tries the requests that a role makes, and says what each failure costs.

use super::{Options, Output, given_document};
use crate::{ops::banner::say, tools::exit_code};
use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use clap::{Args, ValueEnum};
use futures::{StreamExt as _, TryStreamExt as _};
use model::env::Env;
use object_store::{Error, ObjectStore, ObjectStoreExt as _, PutMode, PutResult, UpdateVersion, path::Path};
use serde::Serialize;
use std::process::ExitCode;
use storage::{block::META_FILE, bucket::LargeUpload};
use ulid::Ulid;

/// The prefix of the test objects that stand for blocks. A policy may treat blocks, whose names begin with `0`,
/// differently from Narthex's other objects.
const BLOCKS_DIR: &str = "0-narthex-check";
const OTHERS_DIR: &str = "narthex-check";

/// How many objects are listed in search of a block.
const LISTED_MAX: usize = 2000;

const CONTENT: &[u8] = b"0123456789";

/// Flags of `check`.
#[derive(Debug, Args)]
pub(crate) struct Check {
    #[command(flatten)]
    options: Options,
    /// The role whose needs decide the exit code; `all` includes the compactor
    #[arg(long, value_enum, ignore_case = true, default_value_t = Role::All)]
    role: Role,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Role {
    All,
    Compact,
    Receive,
    Rule,
    Sidecar,
    Store,
    Query,
}

/// What a process does with blocks. Each includes the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Access {
    Read,
    Upload,
    Compact,
}

/// A kind of request.
struct Step {
    name: &'static str,
    /// The lowest access level that requires this request, and the consequence of its failure at that level.
    essential: Option<(Access, &'static str)>,
    /// The consequence of its failure at lower access levels.
    cost: &'static str,
}

const NOTHING: &str = "Nothing for this role.";
const LIST: Step = Step {
    name: "list",
    essential: Some((Access::Read, "No block is found, so queries lack all history.")),
    cost: NOTHING,
};
const READ: Step = Step {
    name: "ranged read",
    essential: Some((Access::Read, "Blocks can be neither queried nor verified.")),
    cost: NOTHING,
};
const UPLOAD: Step = Step {
    name: "small upload",
    essential: Some((Access::Upload, "No block is uploaded, and the local disk fills.")),
    cost: "Starts are slower without the block index, and deletions reach this process late. Set --store.manifest=false.",
};
const MULTIPART: Step = Step {
    name: "multipart upload",
    essential: Some((
        Access::Upload,
        "Blocks with a file over 16 MiB are never uploaded, although small ones are.",
    )),
    cost: NOTHING,
};
const REPLACE: Step = Step {
    name: "replace",
    essential: Some((
        Access::Compact,
        "The compactor cannot renew its leases or record its progress.",
    )),
    cost: "This process cannot keep the block index or its notices current, or change rules through the API.",
};
const CONDITIONS: Step = Step {
    name: "conditional write",
    essential: None,
    cost: "Several compactors may repeat each other's work. No data is at risk.",
};
const DELETE: Step = Step {
    name: "delete",
    essential: Some((Access::Compact, "The compactor fails, so nothing is merged or expires.")),
    cost: "Small objects of this process stay, and it can neither delete rules nor cancel a deletion.",
};
const VERSIONS: Step = Step {
    name: "no old versions",
    essential: None,
    cost: "Replaced and deleted objects are billed. Add a lifecycle rule that expires noncurrent versions.",
};
const DIRECTORIES: Step = Step {
    name: "no empty directories",
    essential: None,
    cost: "Each deleted block leaves directories, which slow down listings.",
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Verdict {
    Ok,
    /// The role works, with some loss.
    Warning,
    Failed,
}

#[derive(Serialize)]
struct Finding {
    check: &'static str,
    result: Verdict,
    #[serde(skip_serializing_if = "Option::is_none")]
    cost: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

struct Trial<'a> {
    store: &'a dyn ObjectStore,
    blocks: Path,
    others: Path,
    access: Access,
    findings: Vec<Finding>,
}

impl Check {
    /// Runs the check. The exit code is 1 if the role cannot work.
    pub(crate) async fn run(self, env: &Env) -> Result<ExitCode> {
        let access = match self.role {
            Role::All | Role::Compact => Access::Compact,
            Role::Receive | Role::Rule | Role::Sidecar => Access::Upload,
            Role::Store | Role::Query => Access::Read,
        };
        let location = &self.options.bucket;
        let mut store = location.open(env)?;
        // Like these roles, create a missing Azure container.
        if (access == Access::Upload || matches!(self.role, Role::All))
            && let Some(text) = given_document(env, &location.config, &location.config_file)?
        {
            store = objstore::open_described(&text, Some(&location.data_dir), env)?.store;
        }
        let id = env.rng.next_u64();
        let mut trial = Trial {
            store: &*store,
            blocks: format!("{BLOCKS_DIR}/{id:016x}").into(),
            others: format!("{OTHERS_DIR}/{id:016x}").into(),
            findings: Vec::new(),
            access,
        };
        trial.run().await;
        match self.options.output {
            Output::Json => say(serde_json::to_value(&trial.findings)?),
            Output::Table => trial.findings.iter().for_each(Finding::print),
        }
        Ok(exit_code(
            trial.findings.iter().all(|one| one.result != Verdict::Failed),
        ))
    }
}

impl Finding {
    fn print(&self) {
        let result = match self.result {
            Verdict::Ok => "ok",
            Verdict::Warning => "warning",
            Verdict::Failed => "FAILED",
        };
        say(format_args!("{result:8} {}", self.check));
        for line in [self.cost, self.error.as_deref()].into_iter().flatten() {
            say(format_args!("{:8} {}", "", line.replace(char::is_control, " ")));
        }
    }
}

impl Trial<'_> {
    fn note<T>(&mut self, step: &Step, outcome: Result<T>) -> Option<T> {
        let (result, cost) = match (&outcome, step.essential) {
            (Ok(_), _) => (Verdict::Ok, None),
            (Err(_), Some((least, cost))) if self.access >= least => (Verdict::Failed, Some(cost)),
            (Err(_), _) => (Verdict::Warning, Some(step.cost)),
        };
        self.findings.push(Finding {
            check: step.name,
            error: outcome.as_ref().err().map(ToString::to_string),
            result,
            cost,
        });
        outcome.ok()
    }

    async fn run(&mut self) {
        let path = |dir: &Path, name: &str| Path::from(format!("{dir}/{name}"));
        let listed = self.any_block().await;
        let Some(block) = self.note(&LIST, listed) else { return };
        let dir = if self.access == Access::Read {
            &self.others
        } else {
            &self.blocks
        }
        .clone();
        let small = path(&dir, "small");
        let put = self.upload(&dir, &small).await;
        let put = self.note(&UPLOAD, put);
        let read = self
            .read(put.as_ref().map(|_| &small), block, &path(&dir, "absent"))
            .await;
        self.note(&READ, read);
        let Some(put) = put else { return };
        if self.access >= Access::Upload {
            let uploaded = self.upload_in_parts(&path(&dir, "chunks/large")).await;
            self.note(&MULTIPART, uploaded);
        }
        let replaced = self.replace(&path(&self.others, "replaced")).await;
        self.note(&REPLACE, replaced);
        if self.access == Access::Compact {
            let honoured = self.write_conditionally(&path(&self.others, "conditional")).await;
            self.note(&CONDITIONS, honoured);
        }
        let (of_blocks, of_others) = (self.delete_all(&self.blocks).await, self.delete_all(&self.others).await);
        // Only the compactor deletes blocks.
        let deleted = if self.access == Access::Compact {
            of_blocks.and(of_others)
        } else {
            of_others
        };
        if self.note(&DELETE, deleted).is_some() {
            let removed = self.check_directories().await;
            self.note(&DIRECTORIES, removed);
        }
        // GCS numbers the generations of every object, and does not show whether it keeps them.
        if !self.store.to_string().contains("GoogleCloudStorage") {
            let version = put.version.filter(|version| version != "null");
            let kept = version.map(|_| anyhow::anyhow!("the bucket has versioning"));
            self.note(&VERSIONS, kept.map_or(Ok(()), Err));
        }
    }

    /// Returns the `meta.json` of some block.
    async fn any_block(&self) -> Result<Option<Path>> {
        let mut objects = self.store.list(None).take(LISTED_MAX);
        while let Some(object) = objects.try_next().await? {
            let parts = object.location.as_ref().split_once('/');
            if parts.is_some_and(|(id, name)| name == META_FILE && id.parse::<Ulid>().is_ok()) && object.size > 1 {
                return Ok(Some(object.location));
            }
        }
        Ok(None)
    }

    async fn objects_in(&self, dir: &Path) -> Result<Vec<Path>> {
        let objects = self.store.list(Some(dir)).map_ok(|object| object.location);
        Ok(objects.try_collect().await?)
    }

    async fn upload(&self, dir: &Path, path: &Path) -> Result<PutResult> {
        let put = self.store.put(path, CONTENT.into()).await?;
        ensure!(
            self.objects_in(dir).await?.contains(path),
            "a listing lacks the new object"
        );
        Ok(put)
    }

    /// Reads a part of the `own` object and of a `block`, which may have another encryption key, and looks for an
    /// `absent` object.
    async fn read(&self, own: Option<&Path>, block: Option<Path>, absent: &Path) -> Result<()> {
        if let Some(path) = own {
            ensure!(
                self.store.get_range(path, 2..5).await? == CONTENT[2..5],
                "the bytes differ"
            );
        }
        if let Some(path) = block {
            match self.store.get_range(&path, 1..2).await {
                // The block was deleted meanwhile.
                Err(Error::NotFound { .. }) => {}
                read => ensure!(read?.len() == 1, "the range was ignored"),
            }
        }
        match self.store.head(absent).await {
            Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error.into()),
            Ok(_) => bail!("the server has an object that was never written"),
        }
    }

    async fn upload_in_parts(&self, path: &Path) -> Result<()> {
        // An uploader may be unable to delete the object, so it sends a single small part.
        let first = if self.access == Access::Compact {
            LargeUpload::PIECE_BYTES
        } else {
            1
        };
        let size = (first + CONTENT.len()) as u64;
        let mut upload = LargeUpload::begin(self.store, path, size, 1, Default::default()).await?;
        let add = async {
            upload.add(vec![b'-'; first].into()).await?;
            upload.add(Bytes::from_static(CONTENT)).await
        };
        let added = add.await;
        upload.end(added).await??;
        let end = self.store.get_range(path, first as u64 - 1..size).await?;
        ensure!(end.strip_prefix(b"-") == Some(CONTENT), "the stored object differs");
        Ok(())
    }

    async fn replace(&self, path: &Path) -> Result<()> {
        for text in ["old", "new"] {
            self.store.put(path, text.into()).await?;
        }
        ensure!(
            self.store.get(path).await?.bytes().await? == "new",
            "a read returns the old content"
        );
        Ok(())
    }

    /// Tries a true and a false condition of each kind.
    async fn write_conditionally(&self, path: &Path) -> Result<()> {
        let put = async |text: &'static str, mode: PutMode| self.store.put_opts(path, text.into(), mode.into()).await;
        let created = UpdateVersion::from(put("1", PutMode::Create).await?);
        ensure!(
            put("1", PutMode::Create).await.is_err(),
            "the server ignores If-None-Match"
        );
        match put("2", PutMode::Update(created.clone())).await {
            // A directory has no conditional update, which only the takeover of an expired lease uses.
            Err(Error::NotImplemented { .. }) => return Ok(()),
            updated => drop(updated?),
        }
        ensure!(
            put("3", PutMode::Update(created)).await.is_err(),
            "the server ignores If-Match"
        );
        Ok(())
    }

    async fn delete_all(&self, dir: &Path) -> Result<()> {
        let delete = async {
            for path in self.objects_in(dir).await? {
                self.store.delete(&path).await?;
            }
            ensure!(
                self.objects_in(dir).await?.is_empty(),
                "deleted objects are still listed"
            );
            Ok(())
        };
        (delete.await).map_err(|error| anyhow::anyhow!("{dir}/ stays in the bucket: {error}"))
    }

    async fn check_directories(&self) -> Result<()> {
        let listed = self.store.list_with_delimiter(Some(&OTHERS_DIR.into())).await?;
        ensure!(
            !listed.common_prefixes.contains(&self.others),
            "{}/ is still listed",
            self.others
        );
        Ok(())
    }
}
