//! Profiles in the shared AWS `config` and `credentials` files.

use crate::variables::Variables;
use config::{self, Secret};
use model::env::Fs;
use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

#[derive(Clone)]
pub(super) struct Profiles {
    /// The paths of the profile files. A key in a later file overrides the same key in an earlier one.
    files: Vec<PathBuf>,
    fs: Arc<dyn Fs>,
}

#[derive(Default)]
pub(super) struct Profile(BTreeMap<String, Secret>);

impl Profile {
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).filter(|value| !value.is_empty()).map(Secret::expose)
    }
}

impl Profiles {
    pub(super) fn new(variables: &Variables, fs: Arc<dyn Fs>) -> Self {
        let file = |name, default| {
            variables
                .get(name)
                .map(PathBuf::from)
                .or_else(|| variables.in_home(default))
        };
        let files = [
            file("AWS_CONFIG_FILE", ".aws/config"),
            file("AWS_SHARED_CREDENTIALS_FILE", ".aws/credentials"),
        ];
        Self {
            files: files.into_iter().flatten().collect(),
            fs,
        }
    }

    /// Reads the profile `name` from all files. Returns `None` if no file has a section for it.
    pub(super) fn read(&self, name: &str) -> anyhow::Result<Option<Profile>> {
        let mut profile = None::<Profile>;
        for path in self.files.iter().filter(|path| self.fs.size(path).is_ok()) {
            let mut selected = false;
            for line in config::read(&*self.fs, path)?.trim_start_matches('\u{feff}').lines() {
                let comment = [" #", " ;", "\t#", "\t;"]
                    .iter()
                    .filter_map(|start| line.find(start))
                    .min();
                let line = line[..comment.unwrap_or(line.len())].trim();
                if let Some((section, _)) = line.strip_prefix('[').and_then(|line| line.split_once(']')) {
                    selected = section.trim().trim_start_matches("profile ").trim() == name;
                }
                if selected {
                    let pair = line
                        .split_once('=')
                        .map(|(key, value)| (key.trim().to_ascii_lowercase(), value.trim().trim_matches('"').into()));
                    profile.get_or_insert_default().0.extend(pair);
                }
            }
        }
        Ok(profile)
    }
}
