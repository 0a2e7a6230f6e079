//! Makes Prometheus reload when its configuration or rule files change.

use crate::api::Prometheus;
use anyhow::Context as _;
use model::env::{Env, Fs};
use prometheus_client::{metrics::gauge::Gauge, registry::Registry};
use proto::compression::{Decompressor, Encoding};
use regex::Regex;
use std::{
    path::{Path, PathBuf},
    sync::{Arc, LazyLock},
    time::Duration,
};
use xxhash_rust::xxh3::Xxh3;

/// How often the files are read. A change is applied once two reads in a row agree.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Size limit of a file, also after decompression.
const FILE_BYTES_MAX: usize = 64 << 20;

/// Depth limit of the rule directories, which also ends loops of symbolic links.
const DEPTH_MAX: usize = 8;

/// The files to watch.
#[derive(Debug, Clone, Default)]
pub struct ReloaderSettings {
    /// Prometheus's configuration, or its template if there is an `output_file`.
    pub config_file: Option<PathBuf>,
    /// Where to write the configuration, decompressed and with each `$(NAME)` replaced by that environment variable.
    pub output_file: Option<PathBuf>,
    /// Directories of rule files.
    pub rule_dirs: Vec<PathBuf>,
}

/// Watches the files.
pub struct Reloader {
    settings: ReloaderSettings,
    env: Env,
    is_successful: Gauge,
}

/// The files at one moment.
#[derive(PartialEq)]
struct Snapshot {
    config: Vec<u8>,
    rules_hash: u64,
}

impl Reloader {
    /// Creates the reloader and writes the output file, which Prometheus needs in order to start.
    pub fn new(settings: ReloaderSettings, env: &Env, registry: &mut Registry) -> anyhow::Result<Self> {
        let is_successful = Gauge::default();
        is_successful.set(1);
        registry.register(
            "narthex_sidecar_last_reload_successful",
            "Whether Prometheus accepted the last change of its configuration",
            is_successful.clone(),
        );
        let reloader = Self {
            settings,
            env: env.clone(),
            is_successful,
        };
        reloader.write_output(&reloader.snapshot()?)?;
        Ok(reloader)
    }

    /// Reloads Prometheus once at startup, since the files may have changed earlier, and then after each change. A
    /// failed reload is retried.
    pub async fn run(self, prometheus: Arc<Prometheus>) {
        let (mut applied, mut previous, mut last_error) = (None, None, String::new());
        loop {
            let outcome = match self.snapshot() {
                Ok(current) if applied.as_ref() == Some(&current) => Ok(()),
                Ok(current) if previous.as_ref() == Some(&current) => {
                    // Forget what was last applied: a failed attempt may still change the output file, so a return to
                    // the old files must be applied too.
                    applied = None;
                    self.apply(&current, &prometheus)
                        .await
                        .map(|()| applied = Some(current))
                }
                Ok(current) => {
                    previous = Some(current);
                    self.env.clock.sleep(CHECK_INTERVAL / 4).await;
                    continue;
                }
                Err(error) => Err(error),
            };
            self.is_successful.set(outcome.is_ok().into());
            let error = outcome.err().map(|error| format!("{error:#}")).unwrap_or_default();
            if !error.is_empty() && error != last_error {
                tracing::error!(error, "cannot reload Prometheus; retrying");
            }
            last_error = error;
            self.env.clock.sleep(CHECK_INTERVAL).await;
        }
    }

    async fn apply(&self, snapshot: &Snapshot, prometheus: &Prometheus) -> anyhow::Result<()> {
        self.write_output(snapshot)?;
        let response = prometheus.post("/-/reload", |request| request).await;
        response.context("POST /-/reload, which needs Prometheus's --web.enable-lifecycle")?;
        tracing::info!("reloaded Prometheus");
        Ok(())
    }

    fn snapshot(&self) -> anyhow::Result<Snapshot> {
        let (fs, mut hasher) = (&*self.env.fs, Xxh3::new());
        for dir in &self.settings.rule_dirs {
            hash_dir(fs, dir, DEPTH_MAX, &mut hasher)?;
        }
        let config = self.settings.config_file.as_ref().map(|path| read(fs, path));
        Ok(Snapshot {
            config: config.transpose()?.unwrap_or_default(),
            rules_hash: hasher.digest(),
        })
    }

    fn write_output(&self, snapshot: &Snapshot) -> anyhow::Result<()> {
        let Some(path) = &self.settings.output_file else {
            return Ok(());
        };
        let text = render(&snapshot.config, |name| std::env::var(name).ok())?;
        storage::file::replace(&*self.env.fs, path, text.as_bytes())
            .with_context(|| format!("write {}", path.display()))
    }
}

fn read(fs: &dyn Fs, path: &Path) -> anyhow::Result<Vec<u8>> {
    let read = || {
        anyhow::ensure!(
            fs.size(path)? <= FILE_BYTES_MAX as u64,
            "the file exceeds the limit of {FILE_BYTES_MAX} bytes"
        );
        Ok(fs.read(path)?)
    };
    read().with_context(|| format!("read {}", path.display()))
}

fn hash_dir(fs: &dyn Fs, dir: &Path, depth: usize, hasher: &mut Xxh3) -> anyhow::Result<()> {
    let entries = fs.list(dir).with_context(|| format!("list {}", dir.display()))?;
    // Kubernetes keeps the versions of a mounted volume in hidden directories, and editors their swap files.
    for entry in entries.iter().filter(|entry| !entry.name.starts_with('.')) {
        let path = dir.join(&entry.name);
        hasher.update(entry.name.as_bytes());
        match fs.list(&path).is_ok() {
            true if depth > 0 => hash_dir(fs, &path, depth - 1, hasher)?,
            true => anyhow::bail!("{} is more than {DEPTH_MAX} directories deep", path.display()),
            false => hasher.update(&read(fs, &path)?),
        }
    }
    Ok(())
}

fn render(template: &[u8], variable: impl Fn(&str) -> Option<String>) -> anyhow::Result<String> {
    static REFERENCE: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"\$\(([A-Za-z0-9_]+)\)").expect("a valid pattern"));
    let text = match template.starts_with(b"\x1f\x8b") {
        true => config::decode_text(Decompressor::default().decompress(Encoding::Gzip, template, FILE_BYTES_MAX)?)?,
        false => config::decode_text(template)?,
    };
    let mut unset = None;
    let rendered = REFERENCE.replace_all(&text, |found: &regex::Captures| {
        variable(&found[1]).unwrap_or_else(|| unset.insert(found[0].to_owned()).clone())
    });
    match unset {
        Some(reference) => anyhow::bail!("the configuration uses {reference}, which is not in the environment"),
        None => Ok(rendered.into_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_dollar_parenthesis_variables_are_substituted_and_unset_ones_are_errors() {
        let variable = |name: &str| (name == "POD").then(|| "a$1".to_owned());
        assert_eq!(
            render(b"r: $(POD) $1 ${POD} $(a b)", variable).unwrap(),
            "r: a$1 $1 ${POD} $(a b)"
        );
        assert!(
            render(b"$(NODE)", variable)
                .unwrap_err()
                .to_string()
                .contains("$(NODE)")
        );
    }
}
