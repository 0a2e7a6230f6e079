//! Finds and loads rule files.

use crate::spec::Problem;
use crate::spec::{self, GroupSpec};
use anyhow::{Context as _, bail, ensure};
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

/// The text of each file, or why it cannot be read.
type Texts = BTreeMap<PathBuf, Result<String, String>>;

/// The contents of the rule files, grouped by source: `Some(tenant)` for a tenant's directory, and `None` for the files
/// that match `RuleFiles::patterns`.
pub(crate) type Sources = BTreeMap<Option<Tenant>, Texts>;

/// For each rule file, the text whose rules ran last. It is a valid text if the file ever had one with rules.
pub(crate) type ValidTexts = BTreeMap<PathBuf, String>;

/// The files in use, and their groups.
#[derive(Default)]
pub(crate) struct Loaded {
    sources: Sources,
    groups: BTreeMap<Option<Tenant>, Groups>,
    pub(crate) valid: ValidTexts,
    /// For each source whose current files were rejected, the first error.
    pub(crate) problems: BTreeMap<Option<Tenant>, Problem>,
    /// The invalid files that have no valid version to run instead: the tenant, and a description of the omitted rules.
    pub(crate) incomplete: Vec<(Tenant, Problem)>,
}

impl Loaded {
    /// Starts from the `valid` texts of an earlier process.
    pub(crate) fn after(valid: ValidTexts) -> Self {
        Self {
            valid,
            ..Self::default()
        }
    }

    pub(crate) fn groups(&self) -> Groups {
        self.groups.values().flatten().cloned().collect()
    }

    pub(crate) fn has_rules_of(&self, source: &Option<Tenant>) -> bool {
        (self.groups.get(source)).is_some_and(|groups| groups.iter().any(|(_, group)| group.rule_count() > 0))
    }

    /// Loads each source (a tenant's directory, or the files that match the patterns) whose files are all valid, so
    /// that a mistake affects only its own tenant. A source with an invalid file keeps its previous groups. If it has
    /// none, each invalid file is replaced by its last valid version, or else by the rules in it that are valid.
    pub(crate) fn update(&mut self, sources: Sources, default_tenant: &Tenant, options: ParserOptions) {
        self.sources.retain(|source, _| sources.contains_key(source));
        self.groups.retain(|source, _| sources.contains_key(source));
        self.valid
            .retain(|path, _| sources.values().any(|texts| texts.contains_key(path)));
        (self.problems, self.incomplete) = Default::default();
        for (source, texts) in sources {
            let (tenant, old) = (source.as_ref().unwrap_or(default_tenant), self.sources.get(&source));
            if old == Some(&texts) {
                continue;
            }
            let (mut groups, mut valid, mut problem) = (Vec::new(), ValidTexts::new(), None);
            for (path, text) in &texts {
                match parse(path, old.and_then(|old| old.get(path)?.as_deref().ok()), text, options) {
                    Ok(parsed) => {
                        groups.extend(parsed);
                        valid.insert(path.clone(), text.clone().unwrap_or_default());
                    }
                    Err(error) => {
                        let about = |text| Problem {
                            subject: path.display().to_string(),
                            text,
                        };
                        problem = problem.or(Some(about(format!("{error:#}"))));
                        if old.is_none() {
                            let (text, parsed, missing) =
                                self.substitute(path, text.as_deref().unwrap_or_default(), options);
                            valid.insert(path.clone(), text);
                            groups.extend(parsed);
                            self.incomplete
                                .extend(missing.map(|missing| (tenant.clone(), about(missing))));
                        }
                    }
                }
            }
            if problem.is_none() || old.is_none() {
                let groups = groups.into_iter().map(|group| (tenant.clone(), Arc::new(group)));
                self.groups.insert(source.clone(), groups.collect());
                self.valid.extend(valid);
            }
            match problem {
                Some(problem) => _ = self.problems.insert(source, problem),
                None => _ = self.sources.insert(source, texts),
            }
        }
    }

    /// Returns the text and the groups to run in place of the invalid `text` of a file, and what is missing from them.
    fn substitute(&self, path: &Path, text: &str, options: ParserOptions) -> (String, Vec<GroupSpec>, Option<String>) {
        let (file, earlier) = (path.display().to_string(), self.valid.get(path).map(String::as_str));
        let candidates = earlier
            .into_iter()
            .chain([text])
            .map(|text| (text, spec::salvage_file(&file, text, options)));
        let candidates = candidates.filter(|(_, (groups, _))| groups.iter().any(|group| group.rule_count() > 0));
        // A valid text wins, and otherwise the newer one.
        let best = candidates.max_by_key(|(_, (_, skipped))| skipped.is_empty());
        let (text, (groups, skipped)) = best.unwrap_or(("", (Vec::new(), vec!["all rules".to_owned()])));
        let missing = (!skipped.is_empty()).then(|| format!("{} in {file}", skipped.join(", ")));
        (text.to_owned(), groups, missing)
    }
}

/// The locations of the rule files.
#[derive(Debug, Clone, Default)]
pub struct RuleFiles {
    /// Globs for the files of `default_tenant`.
    pub patterns: Vec<PathBuf>,
    /// The tenant that owns the files matched by `patterns`.
    pub default_tenant: Tenant,
    /// A directory with one subdirectory of `*.yml` and `*.yaml` files per tenant.
    pub tenant_dir: Option<PathBuf>,
}

impl RuleFiles {
    /// Reads and validates all files.
    pub fn load(&self, fs: &dyn Fs, options: ParserOptions) -> anyhow::Result<Groups> {
        let mut loaded = Loaded::default();
        loaded.update(self.read(fs)?, &self.default_tenant, options);
        match loaded.problems.pop_first() {
            Some((_, problem)) => bail!(problem),
            None => Ok(loaded.groups()),
        }
    }

    pub(crate) fn read(&self, fs: &dyn Fs) -> anyhow::Result<Sources> {
        let mut patterns: Vec<_> = self.patterns.iter().map(|pattern| (None, pattern.clone())).collect();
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
                patterns.extend(["*.yml", "*.yaml"].map(|name| (Some(tenant.clone()), path.join(name))));
            }
        }
        let (mut sources, mut count) = (Sources::new(), 0);
        for (source, pattern) in patterns {
            let texts = sources.entry(source).or_default();
            for path in expand(fs, &pattern)? {
                let text = config::read(fs, &path).map_err(|error| format!("{error:#}"));
                count += usize::from(texts.insert(path, text).is_none());
                ensure!(count <= FILES_MAX, "there are more than {FILES_MAX} rule files");
            }
        }
        Ok(sources)
    }
}

/// Parses the groups of a file. `old` is the file's text currently in use, which is compared with the new text to
/// detect a truncated file.
fn parse(
    path: &Path,
    old: Option<&str>,
    text: &Result<String, String>,
    options: ParserOptions,
) -> anyhow::Result<Vec<GroupSpec>> {
    let (file, text) = (path.display().to_string(), text.clone().map_err(anyhow::Error::msg)?);
    if let Some(old) = old {
        config::check_complete(old, &text).context(file.clone())?;
    }
    spec::parse_file(&file, &text, options).context(file)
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
