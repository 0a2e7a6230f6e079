//! Parses a ring file in Thanos Receive's hashring schema.
//!
//! As in Thanos, keys are case-insensitive, unknown keys are ignored, `null` means absent, and endpoints are strings or
//! objects. A duplicate key, whose values Thanos would merge by accident, is an error. The hashrings are validated
//! later, when they are built.

use super::json::Json;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;

/// Maximum size of a ring file, in bytes.
pub const FILE_BYTES_MAX: usize = 16 << 20;

/// Returns the file hash that Thanos exports as a metric: 48 bits of the SHA-256 sum. Using the same hash lets
/// operators compare the files of Thanos and Narthex processes.
pub fn config_hash(text: &str) -> u64 {
    let sum: [u8; 32] = Sha256::digest(text.as_bytes()).into();
    sum[..6]
        .iter()
        .rev()
        .fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// One hashring as configured in the file. Absent values are empty.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RingConfig {
    /// The hashring's name, used in messages.
    pub hashring: String,
    /// The tenants that the hashring serves; empty means all.
    pub tenants: Vec<String>,
    /// How `tenants` are matched: `exact` (the default) or `glob`.
    pub tenant_matcher_type: String,
    /// The hashring's nodes.
    pub endpoints: Vec<Endpoint>,
    /// `hashmod` or `ketama`; empty means the process's default.
    pub algorithm: String,
    /// External labels for the blocks of tenants that `tenants` lists literally.
    pub external_labels: BTreeMap<String, String>,
    /// The shuffle sharding settings.
    pub shuffle_sharding: ShuffleConfig,
}

/// A node of a ring.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The gRPC address, hashed exactly as written.
    pub address: String,
    /// The availability zone, or empty.
    pub zone: String,
}

/// The shuffle sharding settings of a hashring.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ShuffleConfig {
    /// Nodes per tenant. Zero or negative disables sharding.
    pub shard_size: i64,
    /// Number of tenants whose shards are cached; 0 means the default.
    pub cache_size: i64,
    /// Whether to draw nodes from the whole ring rather than equally from each zone.
    pub zone_awareness_disabled: bool,
    /// Per-tenant shard sizes. The first match applies.
    pub overrides: Vec<OverrideConfig>,
}

/// A shard size override for some tenants.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OverrideConfig {
    /// Nodes per matching tenant.
    pub shard_size: i64,
    /// The tenants that the override applies to.
    pub tenants: Vec<String>,
    /// How `tenants` are matched: `exact` or `glob`.
    pub tenant_matcher_type: String,
}

/// An error in parsing a ring file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    /// The text is not valid JSON, or is too large.
    #[error("not JSON: {0}")]
    Syntax(String),
    /// A value has the wrong JSON type.
    #[error("{place}: expected {expected}, found {found}")]
    Kind {
        /// The path of the value.
        place: String,
        /// The expected type.
        expected: &'static str,
        /// The actual type.
        found: &'static str,
    },
    /// An object has a duplicate key.
    #[error("{place}: duplicate key {key:?}")]
    Repeated {
        /// The path of the object.
        place: String,
        /// The key.
        key: String,
    },
    /// An endpoint's address is empty or contains invalid characters.
    #[error("{place}: invalid address {address:?}")]
    Address {
        /// The path of the endpoint.
        place: String,
        /// The invalid address.
        address: String,
    },
    /// The file lists no hashrings.
    #[error("the list of hashrings is empty")]
    NoRings,
}

/// Parses the hashrings of a ring file.
pub fn parse(text: &str) -> Result<Vec<RingConfig>, FileError> {
    if text.len() > FILE_BYTES_MAX {
        return Err(FileError::Syntax(format!(
            "{} bytes exceed the limit of {FILE_BYTES_MAX}",
            text.len()
        )));
    }
    let json: Json = serde_json::from_str(text).map_err(|error| FileError::Syntax(error.to_string()))?;
    let file = Located {
        name: "the file".into(),
        json: &json,
    };
    let rings = file.items()?.iter().map(ring).collect::<Result<Vec<_>, _>>()?;
    if rings.is_empty() {
        Err(FileError::NoRings)
    } else {
        Ok(rings)
    }
}

fn ring(node: &Located<'_>) -> Result<RingConfig, FileError> {
    let fields = node.fields()?;
    Ok(RingConfig {
        hashring: fields.get("hashring")?.text()?,
        tenants: fields.get("tenants")?.texts()?,
        tenant_matcher_type: fields.get("tenant_matcher_type")?.text()?,
        endpoints: fields
            .get("endpoints")?
            .items()?
            .iter()
            .map(endpoint)
            .collect::<Result<_, _>>()?,
        algorithm: fields.get("algorithm")?.text()?,
        external_labels: labels(&fields.get("external_labels")?)?,
        shuffle_sharding: shuffle_sharding(&fields.get("shuffle_sharding_config")?)?,
    })
}

fn endpoint(node: &Located<'_>) -> Result<Endpoint, FileError> {
    let endpoint = match node.json {
        Json::Text(address) => Endpoint {
            address: address.clone(),
            zone: String::new(),
        },
        Json::Null | Json::Object(_) => {
            let fields = node.fields()?;
            Endpoint {
                address: fields.get("address")?.text()?,
                zone: fields.get("az")?.text()?,
            }
        }
        _ => return Err(node.wrong("a string or an object")),
    };
    let odd = |c: char| c.is_whitespace() || c.is_control() || c == char::REPLACEMENT_CHARACTER;
    if endpoint.address.is_empty() || endpoint.address.contains(odd) {
        return Err(FileError::Address {
            place: node.name.clone(),
            address: endpoint.address,
        });
    }
    Ok(endpoint)
}

fn labels(node: &Located<'_>) -> Result<BTreeMap<String, String>, FileError> {
    let mut labels = BTreeMap::new();
    for (name, value) in node.fields()?.entries {
        let value = Located {
            name: format!("{}.{name}", node.name),
            json: value,
        }
        .text()?;
        if labels.insert(name.to_owned(), value).is_some() {
            return Err(FileError::Repeated {
                place: node.name.clone(),
                key: name.to_owned(),
            });
        }
    }
    Ok(labels)
}

fn shuffle_sharding(node: &Located<'_>) -> Result<ShuffleConfig, FileError> {
    let fields = node.fields()?;
    Ok(ShuffleConfig {
        shard_size: fields.get("shard_size")?.integer()?,
        cache_size: fields.get("cache_size")?.integer()?,
        zone_awareness_disabled: fields.get("zone_awareness_disabled")?.boolean()?,
        overrides: fields
            .get("overrides")?
            .items()?
            .iter()
            .map(shard_override)
            .collect::<Result<_, _>>()?,
    })
}

fn shard_override(node: &Located<'_>) -> Result<OverrideConfig, FileError> {
    let fields = node.fields()?;
    Ok(OverrideConfig {
        shard_size: fields.get("shard_size")?.integer()?,
        tenants: fields.get("tenants")?.texts()?,
        tenant_matcher_type: fields.get("tenant_matcher_type")?.text()?,
    })
}

/// A JSON value with its path, for error messages.
struct Located<'a> {
    name: String,
    json: &'a Json,
}

/// The fields of an object.
struct Fields<'a> {
    name: &'a str,
    entries: Vec<(&'a str, &'a Json)>,
}

impl<'a> Located<'a> {
    fn wrong(&self, expected: &'static str) -> FileError {
        FileError::Kind {
            place: self.name.clone(),
            expected,
            found: self.json.kind(),
        }
    }

    fn text(&self) -> Result<String, FileError> {
        match self.json {
            Json::Null => Ok(String::new()),
            Json::Text(text) => Ok(text.clone()),
            _ => Err(self.wrong("a string")),
        }
    }

    fn integer(&self) -> Result<i64, FileError> {
        match self.json {
            Json::Null => Ok(0),
            Json::Integer(number) => Ok(*number),
            _ => Err(self.wrong("an integer")),
        }
    }

    fn boolean(&self) -> Result<bool, FileError> {
        match self.json {
            Json::Null => Ok(false),
            Json::Bool(value) => Ok(*value),
            _ => Err(self.wrong("a boolean")),
        }
    }

    fn items(&self) -> Result<Vec<Located<'a>>, FileError> {
        let items = match self.json {
            Json::Null => &[][..],
            Json::List(items) => items,
            _ => return Err(self.wrong("a list")),
        };
        Ok(items
            .iter()
            .enumerate()
            .map(|(index, json)| Located {
                name: format!("{}[{index}]", self.name),
                json,
            })
            .collect())
    }

    fn texts(&self) -> Result<Vec<String>, FileError> {
        self.items()?.iter().map(Located::text).collect()
    }

    fn fields(&self) -> Result<Fields<'_>, FileError> {
        match self.json {
            Json::Null => Ok(Fields {
                name: &self.name,
                entries: Vec::new(),
            }),
            Json::Object(entries) => {
                let entries = entries.iter().map(|(key, value)| (key.as_str(), value)).collect();
                Ok(Fields {
                    name: &self.name,
                    entries,
                })
            }
            _ => Err(self.wrong("an object")),
        }
    }
}

impl<'a> Fields<'a> {
    /// Returns the value of `key`, matched case-insensitively, or null if it is absent.
    fn get(&self, key: &str) -> Result<Located<'a>, FileError> {
        let mut values = self.entries.iter().filter(|(name, _)| name.eq_ignore_ascii_case(key));
        let json = values.next().map_or(&Json::Null, |(_, value)| *value);
        if values.next().is_some() {
            return Err(FileError::Repeated {
                place: self.name.to_owned(),
                key: key.to_owned(),
            });
        }
        Ok(Located {
            name: format!("{}.{key}", self.name),
            json,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(text: &str) -> String {
        parse(text).unwrap_err().to_string()
    }

    #[test]
    fn every_hashring_field_is_parsed_and_unknown_keys_are_ignored() {
        let text = r#"[{"hashring": "r", "tenants": ["a", "b"], "tenant_matcher_type": "glob", "algorithm": "ketama",
            "endpoints": ["x:1", {"address": "y:1", "az": "z", "capnproto_address": "y:2"}],
            "external_labels": {"n": "v"}, "unknown": [{}],
            "shuffle_sharding_config": {"shard_size": 2, "cache_size": 7, "zone_awareness_disabled": true,
                "overrides": [{"shard_size": 3, "tenants": ["a"], "tenant_matcher_type": "exact"}]}}]"#;
        let endpoint = |address: &str, zone: &str| Endpoint {
            address: address.into(),
            zone: zone.into(),
        };
        let expected = RingConfig {
            hashring: "r".into(),
            tenants: vec!["a".into(), "b".into()],
            tenant_matcher_type: "glob".into(),
            endpoints: vec![endpoint("x:1", ""), endpoint("y:1", "z")],
            algorithm: "ketama".into(),
            external_labels: BTreeMap::from([("n".into(), "v".into())]),
            shuffle_sharding: ShuffleConfig {
                shard_size: 2,
                cache_size: 7,
                zone_awareness_disabled: true,
                overrides: vec![OverrideConfig {
                    shard_size: 3,
                    tenants: vec!["a".into()],
                    tenant_matcher_type: "exact".into(),
                }],
            },
        };
        assert_eq!(parse(text), Ok(vec![expected]));
    }

    #[test]
    fn keys_match_in_any_case_and_null_is_absent() {
        let ring = &parse(r#"[{"EndPoints": [{"Address": "a:1", "AZ": "z"}], "TENANTS": null}, null]"#).unwrap();
        assert_eq!(
            ring[0].endpoints,
            [Endpoint {
                address: "a:1".into(),
                zone: "z".into()
            }]
        );
        assert_eq!(ring[1], RingConfig::default());
    }

    #[test]
    fn errors_include_the_json_path() {
        for (text, expected) in [
            ("", "not JSON"),
            ("[{\"endpoints\":[\"a:1\"]}] x", "not JSON: trailing characters"),
            ("- endpoints", "not JSON"),
            ("{}", "the file: expected a list, found an object"),
            ("[]", "the list of hashrings is empty"),
            ("null", "the list of hashrings is empty"),
            (
                r#"[{}, {"endpoints": "a:1"}]"#,
                "the file[1].endpoints: expected a list, found a string",
            ),
            (
                r#"[{"endpoints": [1]}]"#,
                "the file[0].endpoints[0]: expected a string or an object, found an integer",
            ),
            (
                r#"[{"endpoints": [{"az": "z"}]}]"#,
                r#"the file[0].endpoints[0]: invalid address """#,
            ),
            (
                r#"[{"endpoints": ["a:1", null]}]"#,
                r#"the file[0].endpoints[1]: invalid address """#,
            ),
            (r#"[{"endpoints": [" "]}]"#, r#"invalid address " ""#),
            (
                r#"[{"shuffle_sharding_config": {"shard_size": 1.0}}]"#,
                "found a non-integer number",
            ),
            (
                r#"[{"endpoints": ["a:1"], "Endpoints": ["b:1"]}]"#,
                r#"the file[0]: duplicate key "endpoints""#,
            ),
            (r#"[{"external_labels": {"a": "1", "a": "2"}}]"#, r#"duplicate key "a""#),
            (
                r#"[{"external_labels": {"a": 1}}]"#,
                "the file[0].external_labels.a: expected a string",
            ),
        ] {
            assert!(error(text).contains(expected), "{text}: {}", error(text));
        }
        assert!(
            error(&"[".repeat(100_000)).contains("not JSON"),
            "deep nesting is refused"
        );
    }
}
