//! The small objects that belong to a backup besides the blocks: rule groups, deletion requests, marks and
//! Pushgateway groups.

use super::copy::{delete, get_optional, put};
use anyhow::{Context, Result};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{ObjectStore, path::Path};
use std::collections::BTreeMap;
use storage::bucket::{
    BlockListing, DELETIONS_DIR, NO_COMPACT_MARK_FILE, NO_DOWNSAMPLE_MARK_FILE, NO_QUERY_MARK_FILE, block_object,
};
use ulid::{ULID_LEN, Ulid};

pub(crate) const RULES_DIR: &str = "narthex-rules";

/// Where a restore leaves each tenant's Pushgateway groups, until a node has loaded them.
pub(super) const PUSHED_DIR: &str = "narthex-pushgateway";

/// The number of objects that are read or written concurrently.
pub(crate) const OBJECTS_IN_FLIGHT: usize = 16;

const MARKS: [&str; 3] = [NO_COMPACT_MARK_FILE, NO_DOWNSAMPLE_MARK_FILE, NO_QUERY_MARK_FILE];

/// The kind of a backed-up object, as determined from its path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The tenant, namespace and name of a rule group.
    RuleGroup([String; 3]),
    /// An object of the rule store that is not a rule group.
    RuleStore,
    /// The deletion request with this id.
    Deletion(Ulid),
    /// An object that records the state of the deletion request with this id, such as its cancellation.
    DeletionState(Ulid),
    /// A mark of this block.
    Mark(Ulid),
    /// The Pushgateway groups of this tenant.
    Pushed(String),
}

impl Kind {
    /// Classifies the object at `path`. Returns `None` if it is not part of a backup.
    pub(crate) fn of(path: &str) -> Option<Self> {
        let decode = |part| String::from_utf8(URL_SAFE_NO_PAD.decode(part).ok()?).ok();
        match path.split_once('/')? {
            (PUSHED_DIR, tenant) => decode(tenant).map(Self::Pushed),
            (RULES_DIR, rest) => {
                let names: Option<Vec<String>> = rest.split('/').map(decode).collect();
                let names = names.and_then(|names| names.try_into().ok());
                Some(names.map_or(Self::RuleStore, Self::RuleGroup))
            }
            (DELETIONS_DIR, rest) => match rest.split_at_checked(ULID_LEN)? {
                (id, ".json") => id.parse().ok().map(Self::Deletion),
                (id, _) => id.parse().ok().map(Self::DeletionState),
            },
            (id, name) => id.parse().ok().filter(|_| MARKS.contains(&name)).map(Self::Mark),
        }
    }
}

/// The path of [`Kind::Pushed`].
pub(crate) fn pushed_path(tenant: &str) -> String {
    format!("{PUSHED_DIR}/{}", URL_SAFE_NO_PAD.encode(tenant))
}

/// The paths of all objects below `dir`.
pub(crate) async fn list(store: &dyn ObjectStore, dir: &str) -> Result<Vec<Path>> {
    let paths = store.list(Some(&dir.into())).map_ok(|object| object.location);
    paths.try_collect().await.with_context(|| format!("list {dir}"))
}

/// Returns the objects of the rule store that `target` lacks, or has in an older version.
pub(crate) async fn uncopied_rules(source: &dyn ObjectStore, target: &dyn ObjectStore) -> Result<Vec<Path>> {
    let times = async |store: &dyn ObjectStore| {
        let objects = store.list(Some(&RULES_DIR.into()));
        let times = objects.map_ok(|object| (object.location, object.last_modified));
        (times.try_collect::<BTreeMap<_, _>>().await).with_context(|| format!("list {RULES_DIR}"))
    };
    let (own, copies) = (times(source).await?, times(target).await?);
    let uncopied = own
        .into_iter()
        .filter(|(path, time)| copies.get(path).is_none_or(|copied| copied < time));
    Ok(uncopied.map(|(path, _)| path).collect())
}

/// Copies the objects of [`uncopied_rules`].
pub(crate) async fn copy_rules(source: &dyn ObjectStore, target: &dyn ObjectStore) -> Result<()> {
    let mut paths = uncopied_rules(source, target).await?;
    // The store's own objects announce a change, so they follow the groups.
    paths.sort_by_key(|path| Kind::of(path.as_ref()) == Some(Kind::RuleStore));
    for path in paths {
        if let Some(content) = get_optional(source, &path).await? {
            put(target, &path, content).await?;
        }
    }
    Ok(())
}

pub(super) async fn delete_all(store: &dyn ObjectStore, paths: Vec<Path>) -> Result<()> {
    let deletions = stream::iter(&paths).map(|path| delete(store, path));
    deletions.buffer_unordered(OBJECTS_IN_FLIGHT).try_collect().await
}

/// Returns the paths of the deletion requests and of the objects that record their state.
pub(crate) async fn deletions(store: &dyn ObjectStore) -> Result<Vec<Path>> {
    let mut paths = list(store, DELETIONS_DIR).await?;
    paths.retain(|path| Kind::of(path.as_ref()).is_some());
    Ok(paths)
}

/// Returns the paths of a block's marker files. A quarantine mark is left out, because it applies only to the copy in
/// this bucket.
pub(crate) fn marks(listing: &BlockListing, is_quarantined: bool) -> impl Iterator<Item = Path> {
    let is_set =
        move |name: &&str| listing.files.contains_key(*name) && (*name != NO_COMPACT_MARK_FILE || !is_quarantined);
    let names = MARKS.into_iter().filter(is_set);
    names.map(|name| block_object(listing.ulid, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_paths_are_classified_and_unknown_ones_are_not_backed_up() {
        let id = Ulid::from_parts(5, 7);
        let group = ["a", "b", "c"].map(str::to_owned);
        for (path, kind) in [
            ("narthex-rules/YQ/Yg/Yw".to_owned(), Some(Kind::RuleGroup(group))),
            ("narthex-rules/in-use.marker".to_owned(), Some(Kind::RuleStore)),
            (format!("narthex-deletions/{id}.json"), Some(Kind::Deletion(id))),
            (
                format!("narthex-deletions/{id}.decision"),
                Some(Kind::DeletionState(id)),
            ),
            ("narthex-deletions/ééééééééééééaé".to_owned(), None),
            (format!("{id}/no-query-mark.json"), Some(Kind::Mark(id))),
            (pushed_path("a"), Some(Kind::Pushed("a".to_owned()))),
            (format!("{id}/deletion-mark.json"), None),
            (format!("{id}/index"), None),
            ("narthex-manifest.json".to_owned(), None),
        ] {
            assert_eq!(Kind::of(&path), kind, "{path}");
        }
    }
}
