//! The loader for every configuration file and administrative request body, in YAML or JSON.
//!
//! [`parse`] deserializes any serde type, with the conventions of Prometheus and Thanos:
//!
//! - The target type decides what a scalar means, so `no` and `0123` stay text in a string field.
//! - A blank value is the type's zero value: `None`, `""`, `0`, `false`, or an empty list or map.
//! - Enum variants match in any case. Anchors and merge keys (`<<`) work. Fields with `bytes` in their name take units.
//! - Every struct rejects unknown keys and suggests the nearest known one.
//! - Errors give the line and key but never a value, which could be a secret. Hold credentials in [`Secret`].
//!
//! `#[serde(flatten)]` and `#[serde(untagged)]` hide the target type and lose the first four properties. Where the
//! schema depends on the content, inspect a [`Node`] and [`Node::decode`] its parts instead.
#![warn(missing_docs)]

mod error;
mod scalar;
mod quoted;
mod node;
mod decode;
mod secret;
mod file;
pub mod reload;
mod roles;
#[cfg(test)]
mod tests;

pub use error::{Error, nearest};
pub use file::{check_complete, decode_text, is_document, read, read_stream};
pub use node::{DOCUMENT_BYTES_MAX, Node};
pub use roles::Role;
pub use scalar::{ByteSize, parse_bool, parse_bytes, parse_integer};
pub use secret::Secret;

/// Parses a YAML or JSON document. An empty document is a blank value.
pub fn parse<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, Error> {
    Node::parse(text)?.decode()
}
