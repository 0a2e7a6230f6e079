//! `meta.json`: a block's contents and origin, in Prometheus's format with the `thanos` section.
//!
//! Unknown keys are preserved, so rewriting the file keeps what other tools added.

use super::checksum::{correct_bit, differ_in_one_bit};
use model::time::{TimeRange, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::{
    collections::BTreeMap,
    ops::{Deref, DerefMut},
};
use ulid::Ulid;

/// The start of a columnar block's `meta.json`. The CRC32C of all later lines follows, in hex.
const CHECKSUM_PREFIX: &str = "{\n\t\"checksum\": \"";

/// The `hashFunc` of the files that Narthex writes. Thanos uses a hash only to skip the download of a file that it has.
const HASH_FUNCTION: &str = "CRC32C";

/// The first two lines of a `meta.json` that continues with `rest`.
fn checksum_lines(rest: &[u8]) -> String {
    format!("{CHECKSUM_PREFIX}{:08x}\",\n", crc32c::crc32c(rest))
}

/// The key in the `compaction` section that marks a shortened list of sources; see [`BlockInfo::abridgement`].
pub(crate) const ABRIDGED_KEY: &str = "narthex_abridged";

/// A block's metadata with all its sources, as stored in `meta.json`. Only this type can be written there, or describe
/// the input of a compaction.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct BlockMeta(BlockInfo);

impl Deref for BlockMeta {
    type Target = BlockInfo;

    fn deref(&self) -> &BlockInfo {
        &self.0
    }
}

impl DerefMut for BlockMeta {
    fn deref_mut(&mut self) -> &mut BlockInfo {
        &mut self.0
    }
}

impl From<BlockMeta> for BlockInfo {
    fn from(meta: BlockMeta) -> Self {
        meta.0
    }
}

/// Metadata in either form, for a holder that may have to change the block.
#[derive(Debug, Clone)]
pub(crate) enum KnownMeta {
    Whole(BlockMeta),
    Abridged(BlockInfo),
}

impl KnownMeta {
    pub(crate) fn whole(&self) -> Option<&BlockMeta> {
        match self {
            Self::Whole(meta) => Some(meta),
            Self::Abridged(_) => None,
        }
    }
}

impl From<BlockInfo> for KnownMeta {
    fn from(info: BlockInfo) -> Self {
        match info.is_abridged() {
            true => Self::Abridged(info),
            false => Self::Whole(BlockMeta(info)),
        }
    }
}

impl Deref for KnownMeta {
    type Target = BlockInfo;

    fn deref(&self) -> &BlockInfo {
        match self {
            Self::Whole(meta) => meta,
            Self::Abridged(info) => info,
        }
    }
}

/// A block's metadata for reading and comparing. Its sources may be abridged, as those of old blocks are in the bucket's
/// index, in a gateway and in the compactor's plans.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BlockInfo {
    /// The block's ID, which is also its directory name.
    pub ulid: Ulid,
    /// Start of the block's time range in milliseconds, inclusive.
    pub min_time: Timestamp,
    /// End of the block's time range in milliseconds, exclusive.
    pub max_time: Timestamp,
    /// Counts of series, chunks and samples.
    #[serde(default)]
    pub stats: BlockStats,
    /// Compaction history.
    #[serde(default)]
    pub compaction: Compaction,
    /// Format version: 1, or 2 for a columnar block.
    pub version: u32,
    /// The `thanos` section.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub thanos: Option<ThanosMeta>,
    /// Unknown keys, preserved on rewrite.
    #[serde(flatten)]
    pub unknown: Map<String, Value>,
}

/// Counts of a block's contents.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BlockStats {
    /// Number of float and histogram samples.
    #[serde(skip_serializing_if = "is_zero")]
    pub num_samples: u64,
    /// Number of float samples.
    #[serde(skip_serializing_if = "is_zero")]
    pub num_float_samples: u64,
    /// Number of native histogram samples.
    #[serde(skip_serializing_if = "is_zero")]
    pub num_histogram_samples: u64,
    /// Number of series.
    #[serde(skip_serializing_if = "is_zero")]
    pub num_series: u64,
    /// Number of chunks.
    #[serde(skip_serializing_if = "is_zero")]
    pub num_chunks: u64,
    /// Number of deleted intervals.
    #[serde(skip_serializing_if = "is_zero")]
    pub num_tombstones: u64,
    /// Unknown keys, preserved on rewrite.
    #[serde(flatten)]
    pub unknown: Map<String, Value>,
}

/// A block's compaction history.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Compaction {
    /// 1 for a block cut from a head; each compaction adds one.
    pub level: u32,
    /// The level-1 blocks whose samples this block contains. A level-1 block lists itself.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub sources: Vec<Ulid>,
    /// Whether the block is empty and can be deleted.
    #[serde(skip_serializing_if = "is_false")]
    pub deletable: bool,
    /// The direct inputs of the compaction that produced this block.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub parents: Vec<BlockParent>,
    /// Whether an earlier compaction of this block failed.
    #[serde(skip_serializing_if = "is_false")]
    pub failed: bool,
    /// Hints for the compactor, such as `from-out-of-order`.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub hints: Vec<String>,
    /// Unknown keys, preserved on rewrite.
    #[serde(flatten)]
    pub unknown: Map<String, Value>,
}

/// An input block of a compaction.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BlockParent {
    /// The parent's block ID.
    pub ulid: Ulid,
    /// Start of the parent's time range in milliseconds, inclusive.
    pub min_time: Timestamp,
    /// End of the parent's time range in milliseconds, exclusive.
    pub max_time: Timestamp,
}

impl From<&BlockMeta> for BlockParent {
    fn from(meta: &BlockMeta) -> Self {
        Self {
            ulid: meta.ulid,
            min_time: meta.min_time,
            max_time: meta.max_time,
        }
    }
}

/// The `thanos` section of `meta.json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ThanosMeta {
    /// Format version of this section.
    #[serde(skip_serializing_if = "is_zero_u32")]
    pub version: u32,
    /// External labels, which identify the block's origin and decide which blocks it may be compacted with.
    #[serde(deserialize_with = "nullable")]
    pub labels: BTreeMap<String, String>,
    /// Resolution of the samples.
    pub downsample: Downsample,
    /// The component that created the block, such as `receive` or `compactor`.
    pub source: String,
    /// Names of the chunk segments.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub segment_files: Vec<String>,
    /// Files of the block, sorted by path.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub files: Vec<BlockFile>,
    /// Maximum sizes, which readers use to size range requests.
    pub index_stats: IndexSizes,
    /// Upload time in RFC 3339 format.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upload_time: Option<String>,
    /// Unknown keys, preserved on rewrite.
    #[serde(flatten)]
    pub unknown: Map<String, Value>,
}

/// Resolution of a block's samples.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Downsample {
    /// Milliseconds between samples; 0 for raw data.
    pub resolution: i64,
}

/// A file of a block.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BlockFile {
    /// Path relative to the block directory.
    pub rel_path: String,
    /// Size in bytes. Omitted for `meta.json`, which cannot contain its own size.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub size_bytes: u64,
    /// The file's hash, if the writer was configured to compute one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash: Option<FileHash>,
}

impl BlockFile {
    /// The CRC-32C of the file when it was written, if that is recorded.
    pub(crate) fn checksum(&self) -> Option<u32> {
        let hash = self.hash.as_ref().filter(|hash| hash.function == HASH_FUNCTION)?;
        u32::from_str_radix(&hash.value, 16).ok()
    }

    pub(crate) fn set_checksum(&mut self, checksum: u32) {
        self.hash = Some(FileHash {
            function: HASH_FUNCTION.to_owned(),
            value: format!("{checksum:08x}"),
        });
    }

    /// Describes a file without a hash.
    pub(crate) fn new(rel_path: String, size_bytes: u64) -> Self {
        Self {
            rel_path,
            size_bytes,
            hash: None,
        }
    }
}

/// Hash of a file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FileHash {
    /// The hash function, such as `SHA256`.
    #[serde(rename = "hashFunc")]
    pub function: String,
    /// The digest in hex.
    pub value: String,
}

/// Maximum entry sizes in a block; 0 if unknown.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct IndexSizes {
    /// Size of the largest series entry in the index, in bytes.
    #[serde(skip_serializing_if = "is_zero")]
    pub series_max_size: u64,
    /// Size of the largest chunk including its framing, in bytes.
    #[serde(skip_serializing_if = "is_zero")]
    pub chunk_max_size: u64,
}

impl BlockInfo {
    /// If the sources are abridged, the digest of the whole list and an identifier of how it was shortened.
    pub(crate) fn abridgement(&self) -> Option<(u64, u64)> {
        let value = self.compaction.unknown.get(ABRIDGED_KEY)?;
        Some((value.get(0)?.as_u64()?, value.get(1)?.as_u64()?))
    }

    pub(crate) fn is_abridged(&self) -> bool {
        self.abridgement().is_some()
    }

    /// Returns the block's metadata, unless its sources are abridged.
    pub fn into_whole(self) -> Option<BlockMeta> {
        (!self.is_abridged()).then_some(BlockMeta(self))
    }

    /// Returns the metadata of this block, given the whole list of its sources.
    pub(crate) fn with_sources(&self, sources: Vec<Ulid>) -> BlockMeta {
        let mut whole = self.clone();
        whole.compaction.unknown.remove(ABRIDGED_KEY);
        whole.compaction.sources = sources;
        BlockMeta(whole)
    }

    /// Lists the files of the block besides `meta.json`, each with its size and its CRC-32C.
    pub fn set_files(&mut self, files: impl IntoIterator<Item = (String, u64, u32)>) {
        let listed = &mut self.thanos.get_or_insert_default().files;
        *listed = vec![BlockFile::new(super::META_FILE.to_owned(), 0)];
        for (path, size, checksum) in files {
            let mut file = BlockFile::new(path, size);
            file.set_checksum(checksum);
            listed.push(file);
        }
        listed.sort_by(|a, b| a.rel_path.cmp(&b.rel_path));
    }

    /// Returns the block's time range with both ends inclusive.
    pub fn range(&self) -> TimeRange {
        TimeRange::new(self.min_time, self.max_time.saturating_sub(1))
    }

    /// The listed files, except `meta.json`.
    pub(crate) fn data_files(&self) -> impl Iterator<Item = &BlockFile> {
        let files = self.thanos.iter().flat_map(|thanos| &thanos.files);
        files.filter(|file| file.rel_path != super::META_FILE)
    }

    /// Whether every file has a checksum. Blocks of Thanos and of earlier releases have none.
    pub(crate) fn has_checksums(&self) -> bool {
        self.data_files().next().is_some() && self.data_files().all(|file| file.checksum().is_some())
    }

    /// The value of the block's tenant label, if it has one.
    pub(crate) fn tenant_label(&self) -> Option<&str> {
        Some(self.thanos.as_ref()?.labels.get(model::external::TENANT_LABEL)?)
    }

    /// Returns the milliseconds between samples; 0 for raw data.
    pub fn resolution(&self) -> i64 {
        self.thanos.as_ref().map_or(0, |thanos| thanos.downsample.resolution)
    }
}

impl BlockMeta {
    /// Creates the metadata of an empty level-1 block covering `min_time..max_time`.
    pub fn new(ulid: Ulid, min_time: Timestamp, max_time: Timestamp) -> Self {
        Self(BlockInfo {
            ulid,
            min_time,
            max_time,
            stats: BlockStats::default(),
            compaction: Compaction {
                level: 1,
                sources: vec![ulid],
                ..Compaction::default()
            },
            version: 1,
            thanos: None,
            unknown: Map::new(),
        })
    }

    /// Adds a `thanos` section with the external labels and the creating component.
    pub fn with_thanos(mut self, labels: BTreeMap<String, String>, source: &str) -> Self {
        self.thanos = Some(ThanosMeta {
            version: 1,
            labels,
            source: source.to_owned(),
            ..ThanosMeta::default()
        });
        self
    }

    /// Returns the original of a `meta.json` that has a checksum and one flipped bit.
    pub(crate) fn corrected(bytes: &[u8]) -> Option<Vec<u8>> {
        let (start, rest) = bytes.split_at_checked(checksum_lines(&[]).len())?;
        let lines = checksum_lines(rest);
        if differ_in_one_bit(start, lines.as_bytes()) {
            return Some([lines.as_bytes(), rest].concat());
        }
        let digits = std::str::from_utf8(start)
            .ok()?
            .strip_prefix(CHECKSUM_PREFIX)?
            .get(..8)?;
        Some([start, &correct_bit(rest, u32::from_str_radix(digits, 16).ok()?)?].concat())
    }

    /// Parses and validates `meta.json`.
    pub fn from_json(bytes: &[u8]) -> Result<Self, String> {
        let corrected = Self::corrected(bytes);
        let bytes = corrected.as_deref().unwrap_or(bytes);
        let mut meta: BlockInfo = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
        if bytes.starts_with(CHECKSUM_PREFIX.as_bytes()) {
            let rest = bytes.get(checksum_lines(&[]).len()..).unwrap_or_default();
            if !bytes.starts_with(checksum_lines(rest).as_bytes()) {
                return Err("it fails its checksum; after editing it, remove the key \"checksum\"".to_owned());
            }
        }
        match meta.version {
            1 => {}
            2 if meta.shards().is_empty() => return Err("version 2 needs a list of shards".to_owned()),
            2 => drop(meta.unknown.remove("checksum")),
            other => return Err(format!("version {other} is not supported, only versions 1 and 2 are")),
        }
        if meta.min_time > meta.max_time {
            return Err(format!("minTime {} is after maxTime {}", meta.min_time, meta.max_time));
        }
        meta.into_whole().ok_or_else(|| "its sources are abridged".to_owned())
    }

    /// Serializes to JSON, indented with tabs.
    pub fn to_json(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let formatter = serde_json::ser::PrettyFormatter::with_indent(b"\t");
        let mut serializer = serde_json::Serializer::with_formatter(&mut bytes, formatter);
        // Writing to memory cannot fail, and all keys of the maps are strings.
        self.serialize(&mut serializer)
            .expect("a block description can always be written");
        match bytes.strip_prefix(b"{\n").filter(|_| self.version == 2) {
            Some(rest) => [checksum_lines(rest).as_bytes(), rest].concat(),
            None => bytes,
        }
    }
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

fn is_zero_u32(number: &u32) -> bool {
    *number == 0
}

fn is_false(flag: &bool) -> bool {
    !*flag
}

/// Deserializes `null` as the default value, because Go writes a nil map or list as `null`.
fn nullable<'de, D: serde::Deserializer<'de>, T: Deserialize<'de> + Default>(deserializer: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_maps_and_lists_are_parsed_as_empty() {
        let thanos: ThanosMeta = serde_json::from_str(r#"{"labels": null, "files": null}"#).unwrap();
        assert_eq!(thanos, ThanosMeta::default());
    }

    #[test]
    fn unknown_keys_survive_a_round_trip() {
        let text = r#"{"ulid":"01M38JHC709MT8XC2S4RTM7S74","minTime":-5,"maxTime":7200000,"stats":{"numSamples":3,"numOdd":1},
            "compaction":{"level":2,"sources":["01M38JHC709MT8XC2S4RTM7S74"],"hints":["from-out-of-order"],"why":"x"},
            "version":1,"thanos":{"labels":{"b":"2","a":"1"},"downsample":{"resolution":300000},"source":"compactor",
            "files":[{"rel_path":"index","size_bytes":9,"hash":{"hashFunc":"SHA256","value":"ab"}},{"rel_path":"meta.json"}],
            "index_stats":{"series_max_size":64},"upload_time":"0001-01-01T00:00:00Z","extensions":{"x":[1]},"rewrites":[{}]},
            "later":{"y":null}}"#;
        let meta = BlockMeta::from_json(text.as_bytes()).unwrap();
        assert_eq!(meta.resolution(), 300_000);
        assert_eq!(meta.range(), TimeRange::new(-5, 7_199_999));
        let again: Value = serde_json::from_slice(&meta.to_json()).unwrap();
        assert_eq!(again, serde_json::from_str::<Value>(text).unwrap());
    }

    #[test]
    fn abridged_metadata_is_not_read_or_converted_as_whole() {
        let meta = BlockMeta::new(Ulid::nil(), 0, 1);
        let mut info = BlockInfo::from(meta.clone());
        assert_eq!(info.clone().into_whole(), Some(meta.clone()));
        info.compaction.unknown.insert(ABRIDGED_KEY.to_owned(), [1, 2].into());
        assert_eq!(info.clone().into_whole(), None);
        assert_eq!(KnownMeta::from(info.clone()).whole(), None);
        let stored = serde_json::to_vec(&info).unwrap();
        assert!(BlockMeta::from_json(&stored).unwrap_err().contains("abridged"));
        assert_eq!(info.with_sources(vec![meta.ulid]), meta);
    }

    #[test]
    fn invalid_metadata_is_rejected() {
        for text in ["", "{}", "[]", r#"{"ulid":"x","minTime":0,"maxTime":1,"version":1}"#] {
            assert!(BlockMeta::from_json(text.as_bytes()).is_err(), "{text}");
        }
        let mut meta = BlockMeta::new(Ulid::from_parts(1, 1), 5, 4);
        assert!(BlockMeta::from_json(&meta.to_json()).unwrap_err().contains("minTime"));
        meta.max_time = 6;
        meta.version = 2;
        assert!(BlockMeta::from_json(&meta.to_json()).unwrap_err().contains("version 2"));
    }
}
