//! The export of traces.

use clap::Args;
use reqwest::Url;

/// The settings of tracing.
#[derive(Clone, Args)]
#[command(next_help_heading = "Tracing")]
#[non_exhaustive]
pub struct TracingSettings {
    /// Send traces of writes and queries to this OTLP/HTTP receiver, such as http://localhost:4318; off by default
    #[arg(long = "tracing.endpoint", env = "NARTHEX_TRACING_ENDPOINT", value_name = "URL", value_parser = endpoint)]
    pub tracing_endpoint: Option<Url>,

    /// Share of requests that are traced, from 0 to 1; a request with a traceparent header follows its caller
    #[arg(long = "tracing.sample-ratio", env = "NARTHEX_TRACING_SAMPLE_RATIO", value_name = "RATIO", default_value_t = 1.0, value_parser = ratio)]
    pub tracing_sample_ratio: f64,
}

impl TracingSettings {
    pub(crate) fn is_on(&self) -> bool {
        self.tracing_endpoint.is_some()
    }
}

/// A URL without a path gets the standard one.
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
