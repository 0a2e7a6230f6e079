//! Rule groups in the bucket, one object each: `narthex-rules/TENANT/NAMESPACE/GROUP`, with the names in base64.

mod version;
mod local;
mod usage;
mod cache;

pub(crate) use cache::{Cache, Job, Known, Parsed};
pub(crate) use local::LocalCopy;
pub(crate) use usage::Usage;
pub(crate) use version::Version;

use crate::spec::{self, GroupSpec};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use config::Node;
use futures::TryStreamExt as _;
use model::{
    env::{Clock, Env},
    quota::offload,
};
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _, Result, path::Path};
use promql::ast::ParserOptions;
use std::{sync::Arc, time::Duration};

const PREFIX: &str = "narthex-rules";

/// Path of an empty marker object, which stays in the bucket even when the last group is deleted. If a known group and
/// the marker are both missing, the group was not deleted: the bucket has lost its contents, as when a volume is
/// unmounted.
const MARKER: &str = "narthex-rules/in-use.marker";

pub(crate) const GROUP_BYTES_MAX: usize = 1 << 20;
pub(crate) const TENANT_GROUPS_MAX: usize = 1000;
pub(crate) const INTERVAL_MIN_MS: i64 = 1000;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Reads and writes the stored groups.
pub struct RuleStore(pub Arc<dyn ObjectStore>);

/// Runs a bucket operation, and fails it if it does not finish within `TIMEOUT`.
pub(crate) async fn in_time<T>(clock: &dyn Clock, operation: impl Future<Output = Result<T>>) -> Result<T> {
    let timed_out = || object_store::Error::Generic {
        store: "rule",
        source: format!("no response within {TIMEOUT:?}").into(),
    };
    model::env::within(clock, TIMEOUT, operation)
        .await
        .ok_or_else(timed_out)?
}

/// Returns the message shown to a tenant while its groups are missing from the bucket without having been deleted.
pub(crate) fn lost_text() -> String {
    format!(
        "the bucket lacks known rule groups and the object {MARKER}; the groups keep running until it is restored, \
         they are stored again or that object is created"
    )
}

/// Parses a group off the query threads. If parsing panics, the group is reported as invalid.
pub(crate) async fn parse(
    env: &Env,
    namespace: String,
    text: String,
    options: ParserOptions,
) -> Result<GroupSpec, String> {
    let parse = move || Node::parse(&text).and_then(|node| spec::parse_group(&namespace, &node, options));
    let parsed = offload(&*env.spawn, "rule-group-parsing", parse).await;
    parsed
        .ok_or("the group cannot be parsed")?
        .map_err(|error| error.to_string())
}

/// Returns the bucket path for `names`: a tenant, optionally followed by a namespace and a group name.
pub(crate) fn path(names: &[&str]) -> Path {
    [PREFIX.to_owned()]
        .into_iter()
        .chain(names.iter().map(|name| URL_SAFE_NO_PAD.encode(name)))
        .collect()
}

/// Decodes an object's path into its tenant, namespace and group name. Returns `None` for any other path.
pub(crate) fn names(path: &Path) -> Option<[String; 3]> {
    let names = path
        .parts()
        .skip(1)
        .map(|part| String::from_utf8(URL_SAFE_NO_PAD.decode(part.as_ref()).ok()?).ok());
    names.collect::<Option<Vec<_>>>()?.try_into().ok()
}

impl RuleStore {
    /// Lists the group objects below `prefix`, sorted by tenant, namespace and name.
    pub(crate) async fn list(&self, prefix: &Path) -> Result<Vec<ObjectMeta>> {
        Ok(self.list_with_marker(prefix).await?.0)
    }

    /// Like `list`, and also returns whether the [`MARKER`] is below `prefix`.
    pub(crate) async fn list_with_marker(&self, prefix: &Path) -> Result<(Vec<ObjectMeta>, bool)> {
        let mut objects: Vec<_> = self.0.list(Some(prefix)).try_collect().await?;
        let is_marked = objects.iter().any(|object| object.location.as_ref() == MARKER);
        objects.retain(|object| names(&object.location).is_some());
        objects.sort_by_cached_key(|object| names(&object.location));
        Ok((objects, is_marked))
    }

    pub(crate) async fn mark(&self) -> Result<()> {
        self.0.put(&MARKER.into(), Default::default()).await.map(drop)
    }

    /// Reads a group's text. Returns `None` if it does not exist, and an empty text if it exceeds the size limit.
    pub(crate) async fn read(&self, path: &Path) -> Result<Option<String>> {
        match self.0.get(path).await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Ok(object) if object.meta.size > GROUP_BYTES_MAX as u64 => Ok(Some(String::new())),
            object => Ok(Some(String::from_utf8_lossy(&object?.bytes().await?).into_owned())),
        }
    }
}
