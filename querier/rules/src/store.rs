//! Rule groups in the bucket, one object each: `narthex-rules/TENANT/NAMESPACE/GROUP`, with the names in base64.

use crate::{files::Groups, spec};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use config::Node;
use futures::TryStreamExt as _;
use model::tenant::Tenant;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _, Result, path::Path};
use promql::ast::ParserOptions;
use std::{collections::BTreeMap, sync::Arc};

const PREFIX: &str = "narthex-rules";
pub(crate) const GROUP_BYTES_MAX: usize = 1 << 20;

/// Reads and writes the stored groups.
pub struct RuleStore(pub Arc<dyn ObjectStore>);

/// The last valid version of each object.
#[derive(Default)]
pub(crate) struct Cache(BTreeMap<Path, (ObjectMeta, Tenant, Option<Arc<spec::GroupSpec>>)>);

impl Cache {
    pub(crate) fn groups(&self) -> Groups {
        self.0
            .values()
            .filter_map(|(_, tenant, group)| Some((tenant.clone(), group.clone()?)))
            .collect()
    }
}

/// The path of a tenant, a namespace or a group.
pub(crate) fn path(names: &[&str]) -> Path {
    [PREFIX.to_owned()]
        .into_iter()
        .chain(names.iter().map(|name| URL_SAFE_NO_PAD.encode(name)))
        .collect()
}

/// The tenant, namespace and group of an object.
pub(crate) fn names(path: &Path) -> Option<[String; 3]> {
    let names = path
        .parts()
        .skip(1)
        .map(|part| String::from_utf8(URL_SAFE_NO_PAD.decode(part.as_ref()).ok()?).ok());
    names.collect::<Option<Vec<_>>>()?.try_into().ok()
}

impl RuleStore {
    /// The groups below `prefix`, sorted.
    pub(crate) async fn list(&self, prefix: &Path) -> Result<Vec<ObjectMeta>> {
        let mut objects: Vec<_> = self.0.list(Some(prefix)).try_collect().await?;
        objects.retain(|object| names(&object.location).is_some());
        objects.sort_by_cached_key(|object| names(&object.location));
        Ok(objects)
    }

    /// `None` if the group does not exist.
    pub(crate) async fn read(&self, path: &Path) -> Result<Option<String>> {
        match self.0.get(path).await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Ok(object) if object.meta.size > GROUP_BYTES_MAX as u64 => Ok(Some(String::new())),
            object => Ok(Some(String::from_utf8_lossy(&object?.bytes().await?).into_owned())),
        }
    }

    /// Brings `cache` up to date. Returns the problems of groups that this process cannot parse.
    pub(crate) async fn sync(&self, cache: &mut Cache, options: ParserOptions) -> Result<Vec<String>> {
        let (objects, mut problems) = (self.list(&path(&[])).await?, Vec::new());
        let listed: std::collections::HashSet<_> = objects.iter().map(|object| &object.location).collect();
        cache.0.retain(|path, _| listed.contains(path));
        for object in objects {
            let Some([tenant, namespace, name]) = names(&object.location) else {
                continue;
            };
            let (Ok(tenant), known) = (Tenant::new(&tenant), cache.0.get(&object.location)) else {
                continue;
            };
            if known.is_some_and(|(meta, ..)| *meta == object) {
                continue;
            }
            let Some(text) = self.read(&object.location).await? else {
                continue;
            };
            let group = match Node::parse(&text).and_then(|node| spec::parse_group(&namespace, &node, options)) {
                Ok(group) => Some(Arc::new(group)),
                Err(error) => {
                    problems.push(format!(
                        "tenant {tenant}, namespace {namespace:?}, group {name:?}: {error}"
                    ));
                    known.and_then(|(.., group)| group.clone())
                }
            };
            cache.0.insert(object.location.clone(), (object, tenant, group));
        }
        Ok(problems)
    }
}
