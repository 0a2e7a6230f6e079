//! The export of traces.

use anyhow::{Context as _, bail};
use clap::Args;
use config::{Node, Secret};
use reqwest::Url;
use std::{collections::BTreeMap, path::PathBuf};

/// The settings of tracing.
#[derive(Clone, Args)]
#[command(next_help_heading = "Tracing")]
pub struct TracingSettings {
    /// Send traces of writes and queries to this OTLP/HTTP receiver, such as http://localhost:4318; off by default
    #[arg(long = "tracing.endpoint", env = "NARTHEX_TRACING_ENDPOINT", value_name = "URL", value_parser = endpoint)]
    pub tracing_endpoint: Option<Url>,

    /// Share of requests that are traced, from 0 to 1; a request with a traceparent header follows its caller
    #[arg(long = "tracing.sample-ratio", env = "NARTHEX_TRACING_SAMPLE_RATIO", value_name = "RATIO", default_value_t = 1.0, value_parser = ratio)]
    pub tracing_sample_ratio: f64,

    /// Thanos's tracing configuration, of the type OTLP, in place of the other tracing flags
    #[arg(long = "tracing.file", env = "NARTHEX_TRACING_FILE", value_name = "FILE")]
    pub tracing_file: Option<PathBuf>,

    /// What only that file can set.
    #[arg(skip)]
    pub(crate) export: ExportOptions,
}

#[derive(Clone, Default)]
pub(crate) struct ExportOptions {
    pub(crate) is_grpc: bool,
    /// If set, the sampling ratio also applies to requests that continue a caller's trace.
    pub(crate) ignores_parent: bool,
    pub(crate) attributes: BTreeMap<String, String>,
    pub(crate) headers: BTreeMap<String, Secret>,
    pub(crate) timeout: Option<std::time::Duration>,
    pub(crate) tls: Option<std::sync::Arc<objstore::TlsConfig>>,
}

impl TracingSettings {
    pub(crate) fn is_on(&self) -> bool {
        self.tracing_endpoint.is_some()
    }

    /// Loads the tracing settings from `--tracing.file`, and returns any warnings.
    pub(crate) fn load(&mut self) -> anyhow::Result<Vec<String>> {
        let Some(path) = &self.tracing_file else {
            return Ok(Vec::new());
        };
        if self.is_on() {
            return Ok(vec![
                "the tracing configuration is not read: --tracing.endpoint takes precedence".to_owned(),
            ]);
        }
        let text = config::read_stream(path).context("the tracing configuration")?;
        self.read(&text).context("the tracing configuration")
    }

    fn read(&mut self, text: &str) -> anyhow::Result<Vec<String>> {
        let root = Node::parse(text)?;
        root.check_keys(&["type", "config"])?;
        let (kind, config) = (root.get("type").text()?.to_uppercase(), root.get("config"));
        match &*kind {
            "OTLP" => {}
            "" if config.is_blank() => return Ok(Vec::new()),
            "JAEGER" | "STACKDRIVER" | "GOOGLE_CLOUD" | "ELASTIC_APM" | "LIGHTSTEP" => {
                return Ok(vec![format!(
                    "no traces are sent: the tracing type {kind} is not supported; use OTLP"
                )]);
            }
            _ => bail!(root.get("type").error("expected the type OTLP")),
        }
        let text = |key| config.get(key).text().map(str::to_owned);
        let (is_grpc, host, path) = match (&*text("client_type")?, text("url_path")?) {
            ("grpc", _) => (true, "localhost:4317", GRPC_PATH.to_owned()),
            ("http", path) => (false, "localhost:4318", format!("/{}", path.trim_start_matches('/'))),
            _ => bail!(config.get("client_type").error("client_type must be http or grpc")),
        };
        let is_plain = config.get("insecure").decode::<Option<bool>>()? == Some(true);
        // As in the OpenTelemetry SDKs, variables fill in a missing endpoint.
        let variables = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];
        let given = [text("endpoint")?]
            .into_iter()
            .chain(variables.into_iter().flat_map(std::env::var));
        let given = { given }
            .find(|text| !text.is_empty())
            .unwrap_or_else(|| host.to_owned());
        let host = given
            .trim_start_matches("dns:///")
            .rsplit("://")
            .next()
            .unwrap_or_default();
        let scheme = if is_plain || given.starts_with("http://") {
            "http"
        } else {
            "https"
        };
        let url = endpoint(&format!(
            "{scheme}://{}{path}",
            host.split('/').next().unwrap_or_default()
        ));
        self.tracing_endpoint = Some(url.map_err(|_| config.get("endpoint").error("expected HOST:PORT"))?);

        let mut warnings = Vec::new();
        let sampler = text("sampler_type")?.to_lowercase();
        let own = sampler.strip_prefix("parentbased").unwrap_or(&sampler);
        let ratio = match own {
            "" | "alwayssample" => Some(1.0),
            "neversample" => Some(0.0),
            "traceidratiobased" => text("sampler_param")?
                .parse::<f64>()
                .ok()
                .map(|ratio| ratio.clamp(0.0, 1.0)),
            _ => None,
        };
        if ratio.is_none() {
            warnings.push("the tracing configuration has no valid sampler, so every request is traced".to_owned());
        }
        self.tracing_sample_ratio = ratio.unwrap_or(1.0);
        let mut attributes = BTreeMap::new();
        attributes
            .extend(Some(("service.name".to_owned(), text("service_name")?)).filter(|(_, name)| !name.is_empty()));
        attributes.extend(config.get("resource_attributes").decode::<BTreeMap<String, String>>()?);
        let timeout = Some(text("timeout")?).filter(|text| !text.is_empty());
        let timeout = timeout.map(|text| super::duration(&text)).transpose();
        let tls = (scheme == "https").then(|| config.get("tls_config").decode::<Option<_>>());
        self.export = ExportOptions {
            is_grpc,
            ignores_parent: ratio.is_some() && !own.is_empty() && own == sampler,
            attributes,
            headers: config.get("headers").decode()?,
            timeout: (timeout.map_err(|error| config.get("timeout").error(error))?).filter(|time| !time.is_zero()),
            tls: tls.transpose()?.map(|tls| std::sync::Arc::new(tls.unwrap_or_default())),
        };
        for (key, value) in config.entries()? {
            let key = key.text()?;
            if !USED_KEYS.contains(&key) && !value.is_blank() {
                warnings.push(format!(
                    "{key} of the tracing configuration has no effect: each batch is sent once, uncompressed"
                ));
            }
        }
        Ok(warnings)
    }
}

const GRPC_PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

const USED_KEYS: [&str; 11] = [
    "client_type",
    "endpoint",
    "url_path",
    "insecure",
    "tls_config",
    "headers",
    "timeout",
    "service_name",
    "resource_attributes",
    "sampler_type",
    "sampler_param",
];

/// Parses `--tracing.endpoint`. A URL without a path gets `/v1/traces`.
fn endpoint(text: &str) -> Result<Url, &'static str> {
    let url = Url::parse(text)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https"));
    let mut url = url.ok_or("expected an http or https URL, such as http://localhost:4318")?;
    if url.path() == "/" {
        url.set_path("/v1/traces");
    }
    Ok(url)
}

fn ratio(text: &str) -> Result<f64, &'static str> {
    let ratio = text.parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
    ratio.ok_or("expected a number from 0 to 1")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> anyhow::Result<(TracingSettings, Vec<String>)> {
        let mut settings = TracingSettings {
            tracing_endpoint: None,
            tracing_sample_ratio: 1.0,
            tracing_file: None,
            export: ExportOptions::default(),
        };
        settings.read(text).map(|warnings| (settings, warnings))
    }

    #[test]
    fn the_tracing_configuration_of_thanos_is_read() {
        for (config, url, ratio, ignores_parent) in [
            (
                "client_type: http, endpoint: 'c:1'",
                "https://c:1/v1/traces",
                1.0,
                false,
            ),
            (
                "client_type: http, endpoint: 'c:1', insecure: true, url_path: a/b, sampler_type: neversample",
                "http://c:1/a/b",
                0.0,
                true,
            ),
            (
                "client_type: grpc, endpoint: 'c:1', sampler_type: ParentBasedTraceIDRatioBased, sampler_param: 0.25",
                &format!("https://c:1{GRPC_PATH}"),
                0.25,
                false,
            ),
        ] {
            let (read, warnings) = read(&format!("type: otlp\nconfig: {{{config}}}")).unwrap();
            let found = (read.tracing_sample_ratio, read.export.ignores_parent, warnings.len());
            assert_eq!(
                (read.tracing_endpoint.unwrap().as_str(), found),
                (url, (ratio, ignores_parent, 0))
            );
        }
        let (jaeger, warnings) = read("type: JAEGER\nconfig: {sampler_type: ratelimiting}").unwrap();
        assert!(!jaeger.is_on() && warnings[0].contains("no traces are sent"));
        assert!(read("type: OTLP").is_err() && read("type: OTPL").is_err() && !read("").unwrap().0.is_on());
    }
}
