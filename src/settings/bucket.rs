//! Opens the bucket and the block selector that the settings name.

use super::{Settings, StoreSettings, relabel};
use anyhow::Context;
use config::reload;
use model::env::Env;
use std::path::Path;
use storage::bucket::Selector;

pub(crate) use super::values::time_bound;
pub use objstore::{Bucket, open_document, open_own};

/// Opens the configured bucket for a process that uploads blocks. A missing directory is created.
pub fn open(settings: &Settings, env: &Env) -> anyhow::Result<Bucket> {
    open_as(settings, Some(&settings.data_dir), env)
}

/// Opens the configured bucket for a process that only reads. A missing directory is an error: it is misspelt or not
/// mounted.
pub fn open_to_read(settings: &Settings, env: &Env) -> anyhow::Result<Bucket> {
    open_as(settings, None, env)
}

fn open_as(settings: &Settings, own: Option<&Path>, env: &Env) -> anyhow::Result<Bucket> {
    let text = match (&settings.objstore_config, &settings.objstore_config_file) {
        (Some(text), _) => text.clone(),
        (None, Some(path)) => reload::read(env, path).context("the bucket configuration")?,
        (None, None) => return objstore::create_own(&settings.data_dir, env),
    };
    objstore::open_described(&text, own, env)
}

/// Returns the block selector built from the `--selector.relabel-config` rules.
pub fn selector(settings: &StoreSettings, env: &Env) -> anyhow::Result<Selector> {
    let text = match (
        &settings.selector_relabel_config,
        &settings.selector_relabel_config_file,
    ) {
        (Some(text), _) => text.clone(),
        (None, Some(path)) => reload::read(env, path)?,
        (None, None) => return Ok(Selector::default()),
    };
    relabel::block_selector(&text).context("the relabel rules of the selector")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn env() -> Env {
        crate::env::real(tokio::runtime::Handle::current())
    }

    #[track_caller]
    fn error(text: &str) -> String {
        format!("{:#}", open_document(text, &env()).err().expect("it was accepted"))
    }

    #[tokio::test]
    async fn thanos_objstore_configs_open() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        for (text, shown) in [
            (
                "type: S3\nprefix: /a/b/\nconfig: {bucket: x, endpoint: 'localhost:9000', insecure: true, access_key: k, secret_key: s, region: eu, \
                 bucket_lookup_type: path, sse_config: {type: SSE-S3}, part_size: 1000, trace: {enable: false}}",
                "s3://x/a/b",
            ),
            (
                "type: s3\nconfig: {bucket: x, access_key: k, secret_key: s, session_token: t, region: eu-west-1}",
                "s3://x",
            ),
            (
                "type: GCS\nconfig: {bucket: yy}\nhedging_config: {enabled: true}",
                "gs://yy",
            ),
            (
                "type: AZURE\nconfig: {storage_account: a, storage_account_key: c2VjcmV0, container: c}",
                "az://a/c",
            ),
        ] {
            let bucket = open_document(text, &env()).unwrap_or_else(|error| panic!("{text}: {error:#}"));
            assert_eq!(bucket.shown, shown);
        }
    }

    #[tokio::test]
    async fn invalid_objstore_config_errors_name_the_problem() {
        for (text, part) in [
            ("type: TAPE", "\"TAPE\" is not supported"),
            ("type: FILESYSTEM", "directory"),
            (
                "type: FILESYSTEM\nconfig: {directory: /does/not/exist}",
                "is it mounted",
            ),
            ("type: S3\nconfig: {endpoint: x}", "bucket"),
            (
                "type: S3\nconfig: {bucket: x, bukket: y}",
                r#"config: unknown key "bukket"; did you mean "bucket""#,
            ),
            (
                "type: S3\nconfig: {bucket: x, region: r, signature_version2: true}",
                "config.signature_version2",
            ),
            ("type: S3\nconfig: {bucket: x, region: r, access_key: a}", "secret_key"),
            (
                "type: S3\nconfig: {bucket: x, region: r, sse_config: {type: SSE-X}}",
                "SSE-X",
            ),
            (
                "type: S3\nconfig: {bucket: x, region: r, http_config: {tls_config: {ca_file: /does/not/exist}}}",
                "/does/not/exist",
            ),
            (
                "type: S3\nconfig: {bucket: $(NO_SUCH_VARIABLE_HERE)}",
                "NO_SUCH_VARIABLE_HERE",
            ),
            ("type: S3\nprefixx: a", "prefixx"),
        ] {
            let error = error(text);
            assert!(error.contains(part), "{text}: {error}");
        }
    }
}
