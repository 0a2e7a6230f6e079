//! The `remote_write` section of a Prometheus configuration.

use super::{
    form::{Described, Form},
    history::Outgoing,
};
use crate::{
    backend::{self, Failure},
    client::{self, Client, HTTP_KEYS, HttpConfig},
    spec::duration,
};
use anyhow::{Context as _, bail, ensure};
use config::{Node, Secret};
use model::{backoff::Backoff, env::Env, label::Labels, relabel::Relabel, tenant::Tenant};
use reqwest::header::{HeaderMap, HeaderName, HeaderValue};
use std::{collections::BTreeMap, time::Duration};

const KEYS: &[&str] = &[
    "url",
    "name",
    "headers",
    "remote_timeout",
    "write_relabel_configs",
    "protobuf_message",
    "mode",
    "convert_nhcb_to_classic",
    "send_native_histograms",
    "send_exemplars",
    "metadata_config",
    "queue_config",
    "round_robin_dns",
    "failed_request_logging",
];

/// Authentication methods that are not supported. They are rejected, because ignoring them would send requests without
/// their credentials.
const UNSUPPORTED_KEYS: &[&str] = &["sigv4", "azuread", "oauth2"];

const QUEUE_KEYS: &[&str] = &[
    "max_shards",
    "max_samples_per_send",
    "min_backoff",
    "max_backoff",
    "retry_on_http_429",
    "capacity",
    "min_shards",
    "batch_send_deadline",
    "sample_age_limit",
    "shard_by_labels",
];

/// Headers that the client sets on every request, and that therefore must not appear in the configured `headers`.
const OWN_HEADERS: [&str; 4] = ["content-encoding", "content-length", "content-type", VERSION_HEADER];
const VERSION_HEADER: &str = "x-prometheus-remote-write-version";

/// Tells a Narthex receiver that no label may move a series to another tenant.
const BOUND_HEADER: &str = "x-narthex-tenant-bound";

/// Parses `write_relabel_configs`.
pub type ParseRelabel<'a> = &'a dyn Fn(&Node) -> anyhow::Result<Relabel>;

/// A remote write receiver, as configured by one entry of `remote_write`.
pub struct Destination {
    /// The name used in logs and errors: the entry's `name`, or else the host of its URL.
    pub(super) name: String,
    /// Identifies this destination's on-disk queue across restarts.
    pub(super) id: u64,
    pub(super) form: Form,
    pub(super) concurrency: usize,
    url: Secret,
    headers: HeaderMap,
    labels: Labels,
    relabel: Relabel,
    series_max: usize,
    pub(super) backoff: Backoff,
    retries_429: bool,
    pub(super) client: Client,
}

/// Decodes `node`, or returns `default` if it is blank.
fn or<T: serde::de::DeserializeOwned>(node: Node, default: T) -> Result<T, config::Error> {
    Ok(node.decode::<Option<T>>()?.unwrap_or(default))
}

fn positive(node: Node, default: usize) -> Result<usize, config::Error> {
    Some(or(node.clone(), default)?)
        .filter(|value| *value > 0)
        .ok_or_else(|| node.error("the value must be positive"))
}

fn milliseconds(node: Node, default: u64) -> Result<u64, config::Error> {
    Ok(duration(&node)?.filter(|ms| *ms > 0).map_or(default, |ms| ms as u64))
}

/// Validates the `remote_write` options that have no effect in the ruler, and logs a warning for each one that is set.
fn warn_of_unused(entry: &Node, name: &str) -> anyhow::Result<()> {
    let (queue, metadata) = (entry.get("queue_config"), entry.get("metadata_config"));
    metadata.check_keys(&["send", "send_interval", "max_samples_per_send"])?;
    let is_on = |key| or(entry.get(key), false);
    let is_set = |key| or(queue.get(key), 0u64).map(|value| value > 0);
    let has_time = |key| milliseconds(queue.get(key), 0).map(|ms| ms > 0);
    let unused = [
        ("send_exemplars", is_on("send_exemplars")?, "rules produce no exemplars"),
        (
            "metadata_config",
            or(metadata.get("send"), !metadata.is_blank())?,
            "the metadata of rules is sent with their samples, by remote write 2.0",
        ),
        (
            "round_robin_dns",
            is_on("round_robin_dns")?,
            "connections use the first address that responds",
        ),
        (
            "failed_request_logging",
            is_on("failed_request_logging")?,
            "failures are logged without their series",
        ),
        ("queue_config.capacity", is_set("capacity")?, "the queue is on disk"),
        (
            "queue_config.min_shards",
            is_set("min_shards")?,
            "each tenant sends one request at a time",
        ),
        (
            "queue_config.shard_by_labels",
            !queue.get("shard_by_labels").decode::<Vec<String>>()?.is_empty(),
            "a request holds the output of one rule",
        ),
        (
            "queue_config.batch_send_deadline",
            has_time("batch_send_deadline")?,
            "output is sent at once",
        ),
        (
            "queue_config.sample_age_limit",
            has_time("sample_age_limit")?,
            "output is kept until it is sent",
        ),
    ];
    for (key, _, reason) in unused.into_iter().filter(|(_, is_given, _)| *is_given) {
        tracing::warn!(destination = name, "remote_write.{key} has no effect: {reason}");
    }
    Ok(())
}

fn headers(node: &Node) -> anyhow::Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in node.decode::<BTreeMap<String, Secret>>()? {
        let header = HeaderName::try_from(&name)
            .ok()
            .zip(HeaderValue::try_from(value.expose()).ok());
        let (name, value) = header.ok_or_else(|| node.error(format_args!("the header {name:?} is invalid")))?;
        ensure!(
            !OWN_HEADERS.contains(&name.as_str()),
            node.error(format_args!("the header {name} cannot be set"))
        );
        headers.insert(name, value);
    }
    Ok(headers)
}

impl Destination {
    /// Like [`Self::parse_all`], for a document with one entry and no `write_relabel_configs`.
    pub fn parse(text: &str, labels: Labels, env: &Env) -> anyhow::Result<Self> {
        let mut all = Self::parse_all(text, &labels, &|_| bail!("write_relabel_configs is not supported"), env)?;
        all.pop()
            .filter(|_| all.is_empty())
            .context("remote_write must have exactly one entry")
    }

    /// Parses the `remote_write` section of a Prometheus configuration. Each of `labels` is added to the sent series
    /// that have no label of that name.
    pub fn parse_all(text: &str, labels: &Labels, relabel: ParseRelabel<'_>, env: &Env) -> anyhow::Result<Vec<Self>> {
        let root = Node::parse(text)?;
        root.check_keys(&["remote_write"])?;
        let mut all: Vec<Self> = Vec::new();
        for entry in root.get("remote_write").items()? {
            let destination = Self::from_entry(entry, labels, relabel, env)?;
            ensure!(
                all.iter().all(|other| other.id != destination.id),
                entry.error("entries need different names, or different URLs if they have none")
            );
            all.push(destination);
        }
        ensure!(!all.is_empty(), "remote_write needs an entry");
        Ok(all)
    }

    fn from_entry(entry: &Node, labels: &Labels, relabel: ParseRelabel<'_>, env: &Env) -> anyhow::Result<Self> {
        entry.check_keys(&[KEYS, &HTTP_KEYS, UNSUPPORTED_KEYS].concat())?;
        if let Some(key) = UNSUPPORTED_KEYS.iter().find(|key| !entry.get(key).is_blank()) {
            bail!(entry.get(key).error(format_args!(
                "{key} is not supported; send through a proxy that authenticates"
            )));
        }
        let url: Secret = entry.get("url").decode()?;
        let parsed = (reqwest::Url::parse(url.expose()).ok()).filter(|url| ["http", "https"].contains(&url.scheme()));
        let parsed = parsed.ok_or_else(|| entry.error("remote_write needs an http or https url"))?;
        let port = parsed.port().map(|port| format!(":{port}")).unwrap_or_default();
        let (name, id) = match entry.get("name").text()? {
            "" => (
                format!("{}{port}", parsed.host_str().unwrap_or_default()),
                url.expose().to_owned(),
            ),
            name => (name.to_owned(), name.to_owned()),
        };
        let (queue, rules) = (entry.get("queue_config"), entry.get("write_relabel_configs"));
        queue.check_keys(QUEUE_KEYS)?;
        warn_of_unused(entry, &name)?;
        let backoff_min = milliseconds(queue.get("min_backoff"), 250)?;
        let timeout = Duration::from_millis(milliseconds(entry.get("remote_timeout"), 30_000)?);
        let http = HTTP_KEYS.map(|key| format!("{key}: {}", entry.get(key).to_yaml()));
        let client = config::parse(&http.join("\n"))
            .map_err(anyhow::Error::from)
            .and_then(|http: HttpConfig| Client::new(http.for_writes(), timeout, env));
        Ok(Self {
            id: xxhash_rust::xxh3::xxh3_64(id.as_bytes()),
            form: Form::parse(entry)?,
            concurrency: positive(queue.get("max_shards"), 50)?,
            url,
            headers: headers(&entry.get("headers"))?,
            labels: labels.clone(),
            relabel: match rules.items()? {
                [] => Relabel::default(),
                _ => relabel(&rules).with_context(|| format!("write_relabel_configs of {name}"))?,
            },
            series_max: positive(queue.get("max_samples_per_send"), backend::REQUEST_SERIES_MAX)?,
            backoff: Backoff::new(
                Duration::from_millis(backoff_min),
                Duration::from_millis(milliseconds(queue.get("max_backoff"), backoff_min.max(8000))?),
            ),
            retries_429: or(queue.get("retry_on_http_429"), true)?,
            client: client.with_context(|| format!("the HTTP settings of {name}"))?,
            name,
        })
    }

    /// Returns the samples with this destination's labels, relabelling and form applied, and an error if its mode forbids
    /// some of them.
    pub(super) fn shape(&self, samples: &[Outgoing]) -> (Vec<Described>, Result<(), Failure>) {
        let (mut shaped, mut outcome) = (Vec::with_capacity(samples.len()), Ok(()));
        for outgoing in samples {
            let labels = self.relabel.apply(self.labels.overridden_by(&outgoing.sample.labels));
            if let Some(labels) = labels.filter(|labels| !labels.is_empty()) {
                outcome = outcome.and(self.form.apply(outgoing, labels, &mut shaped));
            }
        }
        (shaped, outcome)
    }

    /// The compressed bodies of the requests for `samples`.
    pub(super) fn bodies(&self, samples: &[Described]) -> impl Iterator<Item = Vec<u8>> + Send {
        samples.chunks(self.series_max).map(|samples| {
            let samples = samples.iter().map(|(sample, metadata)| (sample, metadata.as_deref()));
            proto::compression::snappy(&backend::request(samples, self.form.is_v2))
        })
    }

    /// Sends one request for `tenant`. A tenant named in the configured URL or headers takes precedence only if
    /// `tenant` is the `default` tenant.
    pub(super) async fn send(
        &self,
        body: Vec<u8>,
        is_v2: bool,
        tenant: &Tenant,
        default: &Tenant,
    ) -> Result<(), Failure> {
        let tenant = (self.client).tenant_to_name(tenant, default, self.url.expose(), &self.headers);
        let (kind, version) = match is_v2 {
            true => (self.form.content_type_v2(), "2.0.0"),
            false => ("application/x-protobuf".to_owned(), "0.1.0"),
        };
        let build = |request: reqwest::RequestBuilder| {
            let request = request
                .header("Content-Type", kind)
                .header("Content-Encoding", "snappy");
            request
                .header(VERSION_HEADER, version)
                .header(BOUND_HEADER, "true")
                .headers(self.headers.clone())
                .body(body)
        };
        let response = (self.client.post(self.url.expose(), tenant, build).await).map_err(Failure::Temporary)?;
        let is_confirmed = |name: &HeaderName| {
            name.as_str().starts_with("x-prometheus-remote-write-") && name.as_str().ends_with("-written")
        };
        match response.status().as_u16() {
            // A receiver that supports only remote write 1.0 finds no series in a 2.0 request and still reports
            // success. So require the 2.0 confirmation headers.
            200..300 if is_v2 && !response.headers().keys().any(is_confirmed) => Err(Failure::Temporary(
                "the receiver does not confirm remote write 2.0".to_owned(),
            )),
            200..300 => Ok(()),
            400 | 409 | 413 | 422 => Err(Failure::permanent(client::refusal(response).await)),
            429 if !self.retries_429 => Err(Failure::permanent(client::refusal(response).await)),
            // Retry on any other status: wrong credentials or a wrong path can be corrected, so the data is kept.
            _ => Err(Failure::Temporary(client::refusal(response).await.text)),
        }
    }
}
