//! Opens S3, GCS, Azure and file system buckets from Thanos's objstore YAML: `type`, `config`, `prefix`.
//!
//! `object_store` speaks the protocols. What Thanos's keys need beyond it is added in layers below it (HTTP services)
//! and above it (`layout`). Opening a bucket sends no request. docs/reference/object-storage.md lists every key.
#![warn(missing_docs)]

mod variables;
mod in_use;
mod tls;
mod client;
mod proxy;
mod builder;
mod http;
mod listing;
mod retry;
mod token;
mod parts;
mod layout;
mod azure;
mod gcs;
mod s3;

use anyhow::{Context, anyhow, bail};
pub use builder::http_client;
pub use gcs::GoogleTokens;
pub use in_use::{Certificates, certificates_in_use, set_certificates_in_use};
pub use proxy::proxy_except;
pub use tls::{TlsConfig, accept_any_name, accept_any_server};
pub use variables::expand_variables;

use config::Node;
use layout::Deletion;
use model::env::Env;
use object_store::ObjectStore;
use parts::Parts;
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};
use storage::bucket::FolderBucket;
use variables::Variables;

/// The top level of Thanos's objstore YAML.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Document<C> {
    #[serde(rename = "type")]
    kind: String,
    config: C,
    prefix: String,
    hedging_config: Option<IgnoredAny>,
}

/// A store before the prefix and part size are applied.
struct Opened {
    store: Arc<dyn ObjectStore>,
    shown: String,
    parts: Parts,
    deletion: Deletion,
}

/// The `config` section for `type: FILESYSTEM`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct FilesystemConfig {
    directory: PathBuf,
}

/// An open bucket and its display name.
pub struct Bucket {
    /// The object store client.
    pub store: Arc<dyn ObjectStore>,
    /// The name shown in the startup banner and logs.
    pub shown: String,
}

/// Opens the embedded bucket in `data_dir`, and creates it if it is missing.
pub fn create_own(data_dir: &Path, env: &Env) -> anyhow::Result<Bucket> {
    filesystem(&data_dir.join("bucket"), "", Some(data_dir), env)
}

/// Opens the embedded bucket in `data_dir`, which must exist.
pub fn open_own(data_dir: &Path, env: &Env) -> anyhow::Result<Bucket> {
    let folder = data_dir.join("bucket");
    if env.fs.list(&folder).is_err() {
        bail!(
            "there is no bucket in {}: name another folder with --data.dir, or a bucket with --objstore.config-file",
            data_dir.display()
        );
    }
    filesystem(&folder, "", None, env)
}

/// Opens the bucket configured by the YAML in `text`. A `FILESYSTEM` directory must already exist.
pub fn open_document(text: &str, env: &Env) -> anyhow::Result<Bucket> {
    open_described(text, None, env)
}

/// Like [`open_document`]. A writer passes its data directory as `own`; a missing bucket directory is then created.
pub fn open_described(text: &str, own: Option<&Path>, env: &Env) -> anyhow::Result<Bucket> {
    let variables = Variables::of_process();
    let root = Node::parse(variables.expand(text)?.expose()).context("parse the bucket configuration")?;
    let document: Document<IgnoredAny> = root.decode().context("parse the bucket configuration")?;
    if document.hedging_config.is_some() {
        no_effect("hedging_config", "reads are always hedged, with an adaptive delay");
    }
    let (kind, prefix) = (document.kind.to_ascii_uppercase(), document.prefix.trim_matches('/'));
    let opened = match kind.as_str() {
        "FILESYSTEM" => {
            let config: FilesystemConfig = read_config(&root)?;
            if config.directory.as_os_str().is_empty() {
                bail!("bucket of type FILESYSTEM needs config.directory");
            }
            return filesystem(&config.directory, prefix, own, env);
        }
        "S3" => s3::open(&read_config(&root)?, &variables, env),
        "GCS" => gcs::open(&read_config(&root)?, &variables, env),
        "AZURE" => azure::open(read_config(&root)?, own.is_some(), &variables, env),
        // Only the first word of the type is quoted, because wrong YAML indentation can fold the following lines into
        // it.
        other => return Err(unsupported(other.split_whitespace().next().unwrap_or_default())),
    };
    Ok(prefixed(
        opened.with_context(|| format!("bucket of type {kind}"))?,
        prefix,
    ))
}

/// Returns the error for a type of bucket that Narthex lacks, with the vendor's S3 endpoint if Thanos has the type.
fn unsupported(kind: &str) -> anyhow::Error {
    let settings = match kind {
        "SWIFT" => "the endpoint of Swift's s3api middleware, with keys from `openstack ec2 credentials create`",
        "ALIYUNOSS" => "endpoint: oss-REGION.aliyuncs.com",
        "COS" => "bucket: NAME-APPID, endpoint: cos.REGION.myqcloud.com, bucket_lookup_type: virtual-hosted",
        "BOS" => "endpoint: s3.REGION.bcebos.com",
        "OBS" => "endpoint: obs.REGION.myhuaweicloud.com, bucket_lookup_type: virtual-hosted",
        "OCI" => {
            "endpoint: NAMESPACE.compat.objectstorage.REGION.oraclecloud.com, the region, and a customer secret key"
        }
        _ => return anyhow!("bucket type {kind:?} is not supported; supported: S3, GCS, AZURE, FILESYSTEM"),
    };
    anyhow!(
        "bucket type {kind:?} is not supported, but the same bucket has an S3-compatible API: use type: S3 and {settings}"
    )
}

fn read_config<C: DeserializeOwned + Default>(root: &Node) -> anyhow::Result<C> {
    Ok(root
        .decode::<Document<C>>()
        .context("parse the bucket configuration")?
        .config)
}

/// Warns about a setting that is ignored but harmless. Any other unsupported key is an error.
fn no_effect(key: &str, reason: &str) {
    tracing::warn!("bucket setting {key} has no effect: {reason}");
}

fn prefixed(opened: Opened, prefix: &str) -> Bucket {
    let shown = opened.shown;
    Bucket {
        store: layout::apply(opened.store, prefix, opened.parts, opened.deletion),
        shown: if prefix.is_empty() {
            shown
        } else {
            format!("{shown}/{prefix}")
        },
    }
}

fn filesystem(directory: &Path, prefix: &str, own: Option<&Path>, env: &Env) -> anyhow::Result<Bucket> {
    let shown = directory.display().to_string();
    match own {
        Some(_) => {
            let made = env.fs.create_dir(directory);
            made.with_context(|| format!("create the bucket folder {shown}"))?;
        }
        None => {
            let found = env.fs.list(directory);
            found.with_context(|| format!("read the bucket folder {shown}: is its name right, and is it mounted?"))?;
        }
    }
    let store = FolderBucket::open(directory, own, Arc::clone(&env.spawn))
        .with_context(|| format!("open the bucket folder {shown}"))?;
    Ok(prefixed(
        Opened {
            store: Arc::new(store),
            shown,
            parts: Parts::Unchanged,
            deletion: Deletion::Native,
        },
        prefix,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn environment_variable_references_are_expanded_and_unset_ones_are_errors() {
        let variables = Variables([("KEY".to_owned(), "v".into())].into());
        let expanded = variables.expand("a $(KEY) $(b-c) $() $($(KEY)) b$(KEY").unwrap();
        assert_eq!(expanded.expose(), "a v $(b-c) $() $(v) b$(KEY");
        assert!(variables.expand("$(OTHER)").is_err());
    }

    #[test]
    fn incomplete_listings_are_errors() {
        let page = |entries| format!("<ListBucketResult><IsTruncated>true</IsTruncated>{entries}</ListBucketResult>");
        for (page, part) in [
            (page(""), "neither keys nor a marker"),
            (page("<Contents><Key>a</Key></Contents>"), "same page twice"),
            ("<html><body>Console</body></html>".to_owned(), "not a list of objects"),
        ] {
            let error = listing::repair(&page, Some("narthex-marker:a")).unwrap_err();
            assert!(error.to_string().contains(part), "{error}");
        }
    }

    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..Default::default()
        })]

        #[test]
        fn listing_repair_removes_only_keys_that_object_store_cannot_represent(keys in proptest::collection::vec("[aé/.<& \t]{1,5}", 0..8)) {
            let page = |keys: Vec<&String>| {
                let entry = |key: &String| format!("<Contents><Key>{}</Key></Contents>\n", quick_xml::escape::escape(key));
                format!("<ListBucketResult>{}</ListBucketResult>", keys.into_iter().map(entry).collect::<String>())
            };
            let is_valid = |key: &&String| !key.contains('\t') && key.split('/').all(|part| !["", ".", ".."].contains(&part));
            let repaired = listing::repair(&page(keys.iter().collect()), None).unwrap();
            assert_eq!(repaired.replace('\n', ""), page(keys.iter().filter(is_valid).collect()).replace('\n', ""));
        }
    }
}
