//! A directory bucket for tests, with helpers that run nodes and tools on it.

use crate::equivalence::deployment::client;
use anyhow::{Result, ensure};
use loadtest::{
    harness::{
        probe::compress,
        process::{Launch, Server, narthex_binary},
    },
    workload::wire::Protocol,
};
use model::sample::FloatSample;
use proto::remote_write::encode::{Points, V1Encoder};
use serde_json::Value;
use std::{
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

/// A directory bucket.
pub(crate) struct Site {
    dir: PathBuf,
    pub(crate) bucket: PathBuf,
    /// The configuration of the bucket.
    pub(super) document: String,
}

impl Site {
    pub(crate) fn new(parent: &Path, name: &str) -> Result<Self> {
        let (dir, bucket) = (parent.join(name), parent.join(name).join("bucket"));
        std::fs::create_dir_all(&bucket)?;
        let document = format!("{{type: FILESYSTEM, config: {{directory: {bucket:?}}}}}");
        Ok(Self { dir, bucket, document })
    }

    /// The flag `--NAME.config` for this bucket.
    pub(crate) fn flag(&self, name: &str) -> String {
        format!("--{name}.config={}", self.document)
    }

    /// Returns the launch settings of a node that uses this bucket and has the default tenant `main`.
    pub(crate) fn launch(&self) -> Result<Launch> {
        let flags = [
            &*self.flag("objstore"),
            "--tenant.default=main",
            "--web.enable-admin-api",
            "--rule.enable-api",
            "--store.sync-interval=100ms",
            "--store.ignore-deletion-marks-delay=0s",
        ];
        Ok(flags.into_iter().fold(Launch::narthex(&self.dir)?, Launch::with))
    }

    pub(crate) fn spawn(&self, words: &str, flags: &[&str]) -> Result<Child> {
        let mut command = Command::new(narthex_binary()?);
        command.args(words.split(' ')).args(flags).arg(self.flag("objstore"));
        let command = command.current_dir(&self.dir).stdout(Stdio::piped());
        Ok(command.stderr(Stdio::piped()).spawn()?)
    }

    /// Runs a command and returns its output. If the command fails, the output is returned as the error.
    pub(crate) fn run(&self, words: &str, flags: &[&str]) -> Result<String> {
        output_of(self.spawn(words, flags)?)
    }

    /// The `meta.json` of each block that is not marked for deletion.
    pub(crate) fn live_blocks(&self) -> Result<Vec<(PathBuf, Value)>> {
        let mut blocks = Vec::new();
        for entry in std::fs::read_dir(&self.bucket)? {
            let dir = entry?.path();
            if dir.join("meta.json").exists() && !dir.join("deletion-mark.json").exists() {
                let meta = serde_json::from_slice(&std::fs::read(dir.join("meta.json"))?)?;
                blocks.push((dir, meta));
            }
        }
        blocks.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(blocks)
    }
}

pub(crate) fn output_of(child: Child) -> Result<String> {
    let output = child.wait_with_output()?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.success(), "{text}");
    Ok(text)
}

/// Flips a bit of a block's first chunk. The file is replaced, since it may be a hard link.
pub(crate) fn damage(block: &Path) -> Result<()> {
    let columns = block.join("columns/000001");
    let path = if columns.exists() {
        columns
    } else {
        block.join("chunks/000001")
    };
    let mut bytes = std::fs::read(&path)?;
    bytes[12] ^= 1;
    std::fs::remove_file(&path)?;
    Ok(std::fs::write(path, bytes)?)
}

pub(crate) fn server_flag(server: &Server) -> String {
    format!("--server={}", server.launch().url.authority)
}

/// Writes samples of the metric `name`, in the order of their timestamps.
pub(crate) fn write(server: &Server, tenant: &str, name: &str, samples: &[(i64, f64)]) -> Result<()> {
    let floats = Vec::from_iter(samples.iter().map(|&(at, value)| FloatSample { at, value, start: 0 }));
    let points = Points {
        floats: &floats,
        ..Points::default()
    };
    let mut encoder = V1Encoder::default();
    encoder.series([("__name__", name)], points);
    let body = compress(&encoder.finish());
    let response = client(server, tenant).post("/api/v1/write", Protocol::V1.headers(), &body)?;
    ensure!(response.status == 204, "{}", response.text());
    Ok(())
}

/// The `data` of a response that has no warnings, except that downsampled data may hide resets.
pub(crate) fn get(server: &Server, tenant: &str, path: &str) -> Result<Value> {
    Ok(get_despite(server, tenant, path, &[])?.0)
}

/// Like [`get`], but also accepts warnings that contain one of the `accepted` texts, and returns whether there was one.
pub(crate) fn get_despite(server: &Server, tenant: &str, path: &str, accepted: &[&str]) -> Result<(Value, bool)> {
    let response = client(server, tenant).get(&format!("/api/v1/{path}"))?;
    let mut body: Value = serde_json::from_slice(&response.body)?;
    let mut warnings = Vec::from_iter(body["warnings"].as_array().into_iter().flatten().map(Value::to_string));
    warnings.retain(|warning| !warning.contains("the result of resets may be wrong"));
    let is_whole = (warnings.iter()).all(|warning| accepted.iter().any(|text| warning.contains(text)));
    ensure!(response.status == 200 && is_whole, "{path}: {body}");
    Ok((body["data"].take(), !warnings.is_empty()))
}

pub(crate) fn post(server: &Server, tenant: &str, path: &str, content_type: &str, body: &str) -> Result<()> {
    let headers = format!("Content-Type: {content_type}\r\n");
    let response = client(server, tenant).post(path, &headers, body.as_bytes())?;
    let is_done = (200..300).contains(&response.status) && !response.text().contains("\"warnings\":[\"");
    ensure!(is_done, "{path}: {} {}", response.status, response.text());
    Ok(())
}
