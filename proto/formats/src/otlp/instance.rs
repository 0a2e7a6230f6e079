//! Derives the label `instance` for a resource without `service.instance.id`, so that processes do not share series.
//!
//! The value is part of stored series and must be the same on every node, so the derivation must not change.

use super::attributes::Attributes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Readable attributes, in the order in which they appear in the value.
const NAMES: [&str; 9] = [
    "k8s.cluster.name",
    "k8s.namespace.name",
    "k8s.node.name",
    "host.name",
    "k8s.pod.name",
    "k8s.container.name",
    "container.name",
    "faas.instance",
    "process.pid",
];

/// The first entries of [`NAMES`], which only qualify the others.
const QUALIFIERS: usize = 2;

/// Opaque attributes, which tell apart pods, containers and hosts of the same name. They appear only as a hash.
const IDS: [&str; 5] = [
    "k8s.pod.uid",
    "k8s.pod.ip",
    "aws.ecs.task.arn",
    "container.id",
    "host.id",
];

/// Maximum length of the readable part of the value.
const READABLE_BYTES_MAX: usize = 110;

/// Whether a resource with the attribute `name` has a derived `instance`.
pub(super) fn is_source(name: &[u8]) -> bool {
    (NAMES[QUALIFIERS..].iter().chain(&IDS)).any(|source| source.as_bytes() == name)
}

/// Returns the resource's names joined by slashes, such as `shop/web-0/app/1`. A hash follows if the resource has IDs,
/// or if the names are too long. `None` if nothing identifies the process.
pub(super) fn derive(attributes: &Attributes) -> Option<String> {
    let get = |wanted: &&str| {
        let found = attributes.iter().find(|(name, _)| name == wanted);
        found.map(|(_, value)| value.as_str()).filter(|value| !value.is_empty())
    };
    NAMES[QUALIFIERS..].iter().chain(&IDS).find_map(get)?;
    let mut names = Vec::from_iter(NAMES.iter().filter_map(get));
    // The host name of a pod is usually the name of the pod.
    names.dedup();
    let readable = names.join("/");
    if readable.len() <= READABLE_BYTES_MAX && IDS.iter().find_map(get).is_none() {
        return Some(readable);
    }
    let values = NAMES.iter().chain(&IDS).map(|name| get(name).unwrap_or_default());
    let hash = values.fold(0, |seed, value| xxh3_64_with_seed(value.as_bytes(), seed));
    let readable = &readable[..readable.floor_char_boundary(READABLE_BYTES_MAX)];
    let separator = if readable.is_empty() { "" } else { "/" };
    Some(format!("{readable}{separator}{hash:016x}"))
}
