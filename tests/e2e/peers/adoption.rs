//! What all commands that add foreign blocks have in common.

use super::narthex;
use crate::{interop::fleet::bucket, setup::start};
use anyhow::{Result, ensure};
use loadtest::harness::{clock::now_ms, process::Server, wait::eventually};
use model::label::Labels;
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};
use storage::{
    block::{BlockMeta, BlockWriter},
    chunk::encode_floats,
    disk::Disk,
};
use tempfile::TempDir;
use ulid::Ulid;

const AT: i64 = 1_700_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Tool {
    Import,
    Upload,
    Mimir,
}

struct Site {
    home: TempDir,
    bucket: (TempDir, String),
}

impl Site {
    fn new() -> Result<Self> {
        let site = Self {
            home: tempfile::tempdir()?,
            bucket: bucket()?,
        };
        fs::create_dir_all(site.source())?;
        Ok(site)
    }

    fn source(&self) -> PathBuf {
        self.home.path().join("from/default-tenant")
    }

    /// Adds a block with one sample of `m` for each list of labels. All blocks have the same sources.
    fn add_block(&self, number: u128, at: i64, series: &[&[(&str, &str)]]) -> Result<Ulid> {
        let mut meta = BlockMeta::new(Ulid::from_parts(1, number), at, at + 1);
        (meta.compaction.level, meta.compaction.sources) = (2, vec![Ulid::from_parts(0, 1), Ulid::from_parts(0, 2)]);
        let labelled = |own: &&[(&str, &str)]| Labels::new([&[("__name__", "m")], *own].concat()).unwrap();
        let series = BTreeSet::from_iter(series.iter().map(labelled));
        let symbols = BTreeSet::from_iter(series.iter().flat_map(Labels::iter).flat_map(<[_; 2]>::from));
        let mut writer = BlockWriter::create(Arc::new(Disk), &self.source(), meta.clone(), symbols)?;
        for labels in &series {
            writer.add_series(labels, &[encode_floats(&[at], &[1.0])])?;
        }
        writer.finish()?;
        Ok(meta.ulid)
    }

    fn run(&self, tool: Tool, flags: &[&str]) -> Result<String> {
        let (home, source) = (self.home.path().display(), self.source().display().to_string());
        let line = match tool {
            Tool::Import => format!("import --prometheus.data={source} --data.dir={home}/work"),
            Tool::Upload => format!("bucket upload-blocks --path={source} --label=tenant_id=default-tenant"),
            Tool::Mimir => format!(
                r#"bucket import-mimir --objstore-from.config={{"type":"FILESYSTEM","config":{{"directory":"{home}/from"}}}}"#
            ),
        };
        let words = ["tools"].into_iter().chain(line.split(' ')).chain([&*self.bucket.1]);
        narthex(&Vec::from_iter(words.chain(flags.iter().copied())))
    }

    fn compact(&self) -> Result<String> {
        let work = format!("--data.dir={}/compactor", self.home.path().display());
        narthex(&[
            "compact",
            &self.bucket.1,
            &work,
            "--consistency-delay=0s",
            "--delete-delay=0s",
        ])
    }

    fn serve(&self, flags: &[&str]) -> Result<Server> {
        start(self.home.path(), "receive", &[&[&*self.bucket.1], flags].concat())
    }

    /// Checks the label values of the series that a new node serves, without the metric name.
    fn assert_series(&self, expected: &[&str]) -> Result<()> {
        let node = self.serve(&[])?;
        eventually(|| {
            let series = node.api().instant("m * 1", AT)?.series;
            let found = series
                .into_iter()
                .map(|series| Vec::from_iter(series.labels.into_values()).join(" "));
            let found = Vec::from_iter(BTreeSet::from_iter(found));
            ensure!(found == expected, "{found:?}");
            Ok(())
        })
    }
}

fn metas(bucket: &Path) -> Vec<String> {
    let entries = fs::read_dir(bucket).unwrap().flatten();
    Vec::from_iter(entries.filter_map(|entry| fs::read_to_string(entry.path().join("meta.json")).ok()))
}

#[test]
fn blocks_with_equal_sources_get_checksums_and_all_survive_compaction() -> Result<()> {
    for tool in [Tool::Import, Tool::Upload, Tool::Mimir] {
        let site = Site::new()?;
        for (number, id) in [(1, "a"), (2, "b"), (3, "c")] {
            site.add_block(number, AT, &[&[("id", id)]])?;
            let printed = site.run(
                tool,
                if matches!(tool, Tool::Import) {
                    &["--no-labels"]
                } else {
                    &[]
                },
            )?;
            let is_named = printed.contains(&format!(
                "no server has used the bucket {}",
                site.bucket.0.path().display()
            ));
            assert!(is_named || number > 1, "{tool:?}: {printed}");
            assert!(
                metas(site.bucket.0.path())
                    .iter()
                    .all(|meta| meta.matches("CRC32C").count() >= 2),
                "{tool:?}"
            );
            site.compact()?;
        }
        site.assert_series(&["a", "b", "c"])?;
    }
    Ok(())
}

#[test]
fn series_keep_their_own_values_of_a_senders_labels() -> Result<()> {
    for tool in [Tool::Import, Tool::Upload] {
        let site = Site::new()?;
        let (logs, eu) = (("cluster", "logs"), ("cluster", "eu"));
        site.add_block(1, AT, &[&[], &[eu], &[logs], &[logs, ("zone", "own")], &[("id", "a")]])?;
        for _ in 0..2 {
            site.run(tool, &["--label=cluster=eu", "--label=zone=z", "--label=site=s"])?;
            assert_eq!(metas(site.bucket.0.path()).len(), 1);
        }
        for labels in [&["--label=cluster=typo"][..], &[]] {
            assert!(
                site.run(tool, labels).unwrap_err().to_string().contains("other labels"),
                "{tool:?}"
            );
        }
        site.assert_series(&["eu a s z", "eu s z", "logs s own", "logs s z"])?;
    }
    Ok(())
}

#[test]
fn external_label_replica_of_prometheus_is_shown_but_that_of_the_settings_file_is_not() -> Result<()> {
    let site = Site::new()?;
    let settings = crate::setup::file(site.home.path(), "narthex.yml", "label: [receive_replica=node]")?;
    site.add_block(1, AT, &[&[]])?;
    site.run(Tool::Import, &["--label=replica=a"])?;
    fs::remove_dir_all(site.source().join(Ulid::from_parts(1, 1).to_string()))?;
    site.add_block(2, AT, &[&[("id", "b")]])?;
    site.run(Tool::Import, &[&format!("--config.file={settings}"), "--no-labels"])?;
    site.assert_series(&["a", "b"])
}

#[test]
fn wrong_import_can_be_removed_and_repeated() -> Result<()> {
    for tool in [Tool::Import, Tool::Upload, Tool::Mimir] {
        let site = Site::new()?;
        let id = format!("--id={}", site.add_block(1, AT, &[&[]])?);
        site.run(tool, &["--label=site=wrong"])?;
        let refusal = site.run(tool, &["--label=site=right"]).unwrap_err().to_string();
        assert!(refusal.contains(&format!("mark --marker=deletion {id}")), "{refusal}");
        narthex(&["tools", "bucket", "mark", "--marker=deletion", &id, &site.bucket.1])?;
        for _ in 0..2 {
            site.run(tool, &["--label=site=right"])?;
            site.compact()?;
        }
        site.assert_series(&["right"])?;
    }
    Ok(())
}

#[test]
fn deleted_series_return_only_on_request() -> Result<()> {
    let site = Site::new()?;
    site.add_block(1, AT, &[&[("id", "a")]])?;
    site.run(Tool::Import, &[])?;
    let node = site.serve(&["--web.enable-admin-api"])?;
    let mut client = loadtest::harness::http::Client::new(&node.launch().url, &[], crate::interop::fleet::TIMEOUT);
    assert_eq!(
        client
            .post("/api/v1/admin/tsdb/delete_series?match%5B%5D=m", "", b"")?
            .status,
        204
    );
    site.run(Tool::Import, &[])?;
    site.assert_series(&[])?;
    let printed = site.run(Tool::Import, &["--again"])?;
    site.assert_series(&[])?;
    let undo = printed.split(' ').find(|word| word.starts_with("--undo-deletion="));
    for _ in 0..2 {
        site.run(Tool::Import, &[undo.unwrap()])?;
        assert_eq!(metas(site.bucket.0.path()).len(), 3);
    }
    site.assert_series(&["a"])
}

#[test]
fn block_is_refused_only_if_no_resolution_would_keep_it() -> Result<()> {
    let site = Site::new()?;
    let flags = ["--retention=1y", "--retention.resolution-raw=30d"];
    let work = format!("--data.dir={}/compactor", site.home.path().display());
    let mut launch = loadtest::harness::process::Launch::narthex(site.home.path())?;
    launch.arguments.retain(|flag| flag.starts_with("--http"));
    launch.arguments.splice(
        0..0,
        ["compact", "--wait", &work, &site.bucket.1, flags[0], flags[1]].map(String::from),
    );
    let _compactor = launch.start()?;
    site.add_block(1, now_ms() - 100 * 86_400_000, &[&[]])?;
    site.add_block(2, AT, &[&[]])?;
    eventually(|| {
        let printed = site
            .run(Tool::Mimir, &["--dry-run"])
            .unwrap_or_else(|error| error.to_string());
        ensure!(
            printed.contains("1: would be copied") && printed.contains("2: it is past the retention"),
            "{printed}"
        );
        Ok(())
    })
}

#[test]
fn settings_file_without_a_bucket_does_not_create_one_in_the_working_directory() -> Result<()> {
    let site = Site::new()?;
    site.add_block(1, AT, &[&[]])?;
    fs::write(site.home.path().join("narthex.yml"), "retention: 10y")?;
    let mut import = std::process::Command::new(loadtest::harness::process::narthex_binary()?);
    import.args(["tools", "import", "--config.file=narthex.yml", "--prometheus.data"]);
    import.arg(site.source()).current_dir(&site.home);
    let (refusal, data) = (
        super::run(&mut import).unwrap_err().to_string(),
        site.home.path().join("data"),
    );
    assert!(
        refusal.contains(&format!("{}/bucket", data.display())) && !data.exists(),
        "{refusal}"
    );
    super::run(import.arg("--data.dir=./data")).map(drop)
}
