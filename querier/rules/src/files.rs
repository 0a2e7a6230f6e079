//! Finds and loads rule files.

use crate::spec::{self, GroupSpec};
use anyhow::{Context as _, ensure};
use model::{env::Fs, glob::Glob, tenant::Tenant};
use promql::ast::ParserOptions;
use std::{
    collections::BTreeMap,
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::Arc,
};

const FILES_MAX: usize = 10_000;

/// Rule groups with their tenants.
pub type Groups = Vec<(Tenant, Arc<GroupSpec>)>;

/// The text of each file.
pub(crate) type Texts = BTreeMap<(Tenant, PathBuf), String>;

/// Where rule files are.
#[derive(Debug, Clone, Default)]
pub struct RuleFiles {
    /// Globs for the files of `default_tenant`.
    pub patterns: Vec<PathBuf>,
    /// The tenant of `patterns`.
    pub default_tenant: Tenant,
    /// A directory with one subdirectory of `*.yml` and `*.yaml` files per tenant.
    pub tenant_dir: Option<PathBuf>,
}

impl RuleFiles {
    /// Reads and validates all files.
    pub fn load(&self, fs: &dyn Fs, options: ParserOptions) -> anyhow::Result<Groups> {
        parse(&self.read(fs)?, options)
    }

    pub(crate) fn read(&self, fs: &dyn Fs) -> anyhow::Result<Texts> {
        let mut patterns: Vec<_> = self
            .patterns
            .iter()
            .map(|pattern| (self.default_tenant.clone(), pattern.clone()))
            .collect();
        if let Some(dir) = &self.tenant_dir {
            let entries = fs.list(dir).with_context(|| format!("list {}", dir.display()))?;
            for entry in entries.iter().filter(|entry| !entry.name.starts_with('.')) {
                let path = dir.join(&entry.name);
                ensure!(
                    fs.list(&path).is_ok(),
                    "{} must be a directory that is named after a tenant",
                    path.display()
                );
                let tenant = Tenant::new(&entry.name).with_context(|| path.display().to_string())?;
                patterns.extend(["*.yml", "*.yaml"].map(|name| (tenant.clone(), path.join(name))));
            }
        }
        let mut texts = Texts::new();
        for (tenant, pattern) in patterns {
            for path in expand(fs, &pattern)? {
                texts.insert((tenant.clone(), path.clone()), config::read(fs, &path)?);
                ensure!(texts.len() <= FILES_MAX, "there are more than {FILES_MAX} rule files");
            }
        }
        Ok(texts)
    }
}

pub(crate) fn parse(texts: &Texts, options: ParserOptions) -> anyhow::Result<Groups> {
    let mut groups = Groups::new();
    for ((tenant, path), text) in texts {
        let file = path.display().to_string();
        let parsed = spec::parse_file(&file, text, options).context(file)?;
        groups.extend(parsed.into_iter().map(|group| (tenant.clone(), Arc::new(group))));
    }
    Ok(groups)
}

/// The paths that match `pattern`, sorted. Any component may be a glob; `*` does not match a leading dot. A path
/// without globs is returned even if it is missing.
pub fn expand(fs: &dyn Fs, pattern: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let (mut paths, mut has_glob) = (vec![PathBuf::new()], false);
    for component in pattern.components() {
        let text = component.as_os_str().to_string_lossy();
        if !text.contains(['*', '?', '[']) || fs.size(pattern).is_ok() {
            paths.iter_mut().for_each(|path| path.push(component));
            continue;
        }
        has_glob = true;
        let glob = Glob::new(&text)
            .ok()
            .with_context(|| format!("malformed pattern {}", pattern.display()))?;
        for dir in std::mem::take(&mut paths) {
            let entries = match fs.list(&Path::new(".").join(&dir)) {
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => continue,
                entries => entries.with_context(|| format!("list {}", dir.display()))?,
            };
            let names = entries
                .iter()
                .map(|entry| &entry.name)
                .filter(|name| !name.starts_with('.') || text.starts_with('.'));
            paths.extend(names.filter(|name| glob.matches(name)).map(|name| dir.join(name)));
        }
        ensure!(
            paths.len() <= FILES_MAX,
            "{} matches more than {FILES_MAX} paths",
            pattern.display()
        );
    }
    paths.retain(|path| !has_glob || fs.size(path).is_ok());
    paths.sort();
    Ok(paths)
}
