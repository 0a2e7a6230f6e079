//! The tenant limits that [`Limits`] has no field for: query limits, the exemplar limit, and series limits per
//! selector.
//!
//! Operators configure them together with the other limits. Internally they are separate, because [`Limits`] cannot
//! gain fields. A ring keeps them in a section of its document; see [`shared`].

pub(crate) mod shared;

use anyhow::{Context, bail, ensure};
use cluster::limits::Limits;
use ingest::SelectorLimit;
use model::limits::{BlockedQuery, QueryLimits};
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error, MapAccess, Visitor},
};
use std::{
    fmt,
    sync::{Arc, LazyLock},
    time::Duration,
};

/// Maximum length of a list of limits. It is small because each entry is tested against every query or new series of
/// the tenant.
const LIST_ENTRIES_MAX: usize = 100;
const TEXT_BYTES_MAX: usize = 4096;

/// Declares the extended limits for the limits file, the ring API and the ring document.
macro_rules! extended_limits {
    ($($(#[$doc:meta])* $key:ident: $value:ty,)*) => {
        /// The names of all limits that can be set for a tenant, basic and extended.
        pub(crate) static KEYS: LazyLock<Vec<&str>> =
            LazyLock::new(|| Limits::KEYS.into_iter().chain([$(stringify!($key)),*]).collect());

        /// The extended limits as an operator writes them. `None` means not set; 0 or an empty list means no limit.
        #[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
        pub(crate) struct Spec {
            $($(#[$doc])* #[serde(skip_serializing_if = "Option::is_none")] $key: Option<$value>,)*
        }

        impl Spec {
            /// Reads the value of `key` from `map`. Returns false if it is not an extended limit.
            fn read<'de, A: MapAccess<'de>>(&mut self, key: &str, map: &mut A) -> Result<bool, A::Error> {
                match key {
                    $(stringify!($key) => self.$key = map.next_value()?,)*
                    _ => return Ok(false),
                }
                Ok(true)
            }
        }
    };
}

extended_limits! {
    query_range_max_ms: u64,
    query_series_max: u64,
    query_bytes_max: u64,
    query_timeout_ms: u64,
    rule_query_range_max_ms: u64,
    rule_query_series_max: u64,
    rule_query_bytes_max: u64,
    rule_query_timeout_ms: u64,
    blocked_queries: Vec<BlockedSpec>,
    series_limits: Vec<SelectorSpec>,
    /// Maximum number of exemplars in each node's head. Unlike in the other limits, 0 means that none are kept.
    exemplars_max: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct BlockedSpec {
    pattern: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    reason: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct SelectorSpec {
    selector: String,
    active_series_max: u64,
}

/// A validated [`Spec`].
#[derive(Debug, Clone, Default)]
pub(crate) struct ExtendedLimits {
    pub(crate) spec: Spec,
    blocked: Option<Arc<[BlockedQuery]>>,
    selectors: Option<Arc<[SelectorLimit]>>,
}

impl PartialEq for ExtendedLimits {
    fn eq(&self, other: &Self) -> bool {
        self.spec == other.spec
    }
}

impl ExtendedLimits {
    pub(crate) fn new(spec: Spec) -> anyhow::Result<Self> {
        Ok(Self {
            blocked: compile(&spec.blocked_queries, blocked_query).context("blocked_queries")?,
            selectors: compile(&spec.series_limits, selector_limit).context("series_limits")?,
            spec,
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.spec == Spec::default()
    }
}

fn compile<S, T>(list: &Option<Vec<S>>, one: fn(&S) -> anyhow::Result<T>) -> anyhow::Result<Option<Arc<[T]>>> {
    let Some(list) = list else { return Ok(None) };
    ensure!(
        list.len() <= LIST_ENTRIES_MAX,
        "the list has {} entries; the limit is {LIST_ENTRIES_MAX}",
        list.len()
    );
    let entry = |(index, spec)| one(spec).with_context(|| format!("entry {}", index + 1));
    let compiled: anyhow::Result<Arc<[T]>> = list.iter().enumerate().map(entry).collect();
    compiled.map(Some)
}

fn check_length(key: &str, text: &str) -> anyhow::Result<()> {
    ensure!(text.len() <= TEXT_BYTES_MAX, "{key} exceeds {TEXT_BYTES_MAX} bytes");
    Ok(())
}

fn blocked_query(BlockedSpec { pattern, reason }: &BlockedSpec) -> anyhow::Result<BlockedQuery> {
    ensure!(!pattern.is_empty(), "pattern is empty; use \".*\" to block every query");
    check_length("pattern", pattern)?;
    check_length("reason", reason)?;
    BlockedQuery::new(pattern, reason).context("invalid pattern")
}

fn selector_limit(spec: &SelectorSpec) -> anyhow::Result<SelectorLimit> {
    let text = spec.selector.trim();
    check_length("selector", text)?;
    let name = text.split('{').next().unwrap_or_default();
    let is_name = |c: char| c.is_ascii_alphanumeric() || "_:".contains(c);
    let is_bare = name.trim_end().chars().all(is_name) && (name == text || text.ends_with('}'));
    let selectors = querier::endpoint::selectors_of(text).map_err(anyhow::Error::msg);
    match <[_; 1]>::try_from(selectors.context("invalid selector")?) {
        Ok([matchers]) if is_bare => Ok(SelectorLimit::new(text, matchers, spec.active_series_max)),
        _ => bail!("selector must be a single series selector, such as up{{job=\"api\"}}"),
    }
}

/// The sources of a tenant's extended limits, highest precedence first: the tenant's entry and the default from the
/// limits file, then the same two from the ring.
pub(crate) struct Layers(pub(crate) [Option<Arc<ExtendedLimits>>; 4]);

impl Layers {
    fn first<T>(&self, key: impl Fn(&ExtendedLimits) -> Option<T>) -> Option<T> {
        self.0.iter().flatten().find_map(|limits| key(limits))
    }

    pub(crate) fn query_limits(&self, is_rule: bool) -> QueryLimits {
        let bound = |keys: fn(&Spec) -> [Option<u64>; 2]| {
            let [of_queries, of_rules] = [0, 1].map(|key| self.first(|limits| keys(&limits.spec)[key]));
            of_rules.filter(|_| is_rule).or(of_queries).filter(|max| *max > 0)
        };
        let mut limits = QueryLimits::default();
        limits.range_max =
            bound(|spec| [spec.query_range_max_ms, spec.rule_query_range_max_ms]).map(Duration::from_millis);
        limits.series_max = bound(|spec| [spec.query_series_max, spec.rule_query_series_max]);
        limits.bytes_max = bound(|spec| [spec.query_bytes_max, spec.rule_query_bytes_max]);
        limits.timeout = bound(|spec| [spec.query_timeout_ms, spec.rule_query_timeout_ms]).map(Duration::from_millis);
        limits.blocked = self.first(|limits| limits.blocked.clone()).unwrap_or_default();
        limits
    }

    pub(crate) fn exemplars_max(&self) -> Option<u64> {
        self.first(|limits| limits.spec.exemplars_max)
    }

    pub(crate) fn selector_limits(&self) -> Arc<[SelectorLimit]> {
        self.first(|limits| limits.selectors.clone()).unwrap_or_default()
    }

    /// Returns the effective value of each limit that is set in any layer.
    pub(crate) fn to_json(&self) -> serde_json::Map<String, serde_json::Value> {
        let layers = self.0.iter().flatten().rev();
        layers.flat_map(|limits| limits.spec.to_json()).collect()
    }
}

impl Spec {
    pub(crate) fn to_json(&self) -> serde_json::Map<String, serde_json::Value> {
        match serde_json::to_value(self) {
            Ok(serde_json::Value::Object(keys)) => keys,
            _ => unreachable!("a struct of plain values is a JSON object"),
        }
    }
}

/// The basic and extended limits of one tenant or of the default entry, as written in the limits file or in a request
/// to the ring.
#[derive(Debug, Default)]
pub(crate) struct AllLimits {
    pub(crate) basic: Limits,
    pub(crate) extended: Spec,
}

impl<'de> Deserialize<'de> for AllLimits {
    /// Implemented by hand, because `#[serde(flatten)]` would bypass the config loader's check for unknown keys and its
    /// parsing of byte sizes.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_struct("limits", &KEYS, Self::default())
    }
}

impl<'de> Visitor<'de> for AllLimits {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map of limits")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        let (mut basic, spec) = (serde_json::Map::new(), &mut self.extended);
        while let Some(key) = map.next_key::<String>()? {
            match key.as_str() {
                key if spec.read(key, &mut map)? => {}
                "shard_size" => drop(basic.insert(key, map.next_value::<Option<u32>>()?.into())),
                _ => drop(basic.insert(key, map.next_value::<Option<u64>>()?.into())),
            }
        }
        self.basic = serde_json::from_value(basic.into()).map_err(Error::custom)?;
        Ok(self)
    }
}
