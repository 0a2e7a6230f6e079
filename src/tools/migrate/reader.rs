//! One side of a migration: which API it has, where its history begins, and its samples.

use super::{
    download::{Api, DAY_MS, Extent, Selection, download},
    endpoint::{Endpoint, Failure, Kind},
    spool::Spool,
};
use anyhow::{Result, anyhow, bail};
use config::Node;
use model::{
    env::within,
    label::METRIC_NAME,
    time::{TimeRange, Timestamp},
};
use reqwest::Method;
use std::time::Duration;

pub(super) const ALL_SERIES: &str = r#"{__name__!=""}"#;

const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// A sample further ahead of the clock than this has a wrong timestamp.
const CLOCK_SKEW_MS: i64 = 10 * 60_000;

pub(super) struct Reader<'a> {
    pub(super) endpoint: Endpoint<'a>,
    pub(super) api: Api,
    selection: Selection,
}

impl<'a> Reader<'a> {
    pub(super) fn new(endpoint: Endpoint<'a>, selection: Selection) -> Self {
        Self {
            endpoint,
            api: Api::RemoteRead,
            selection,
        }
    }

    /// Finds out which API the server has.
    pub(super) async fn detect(endpoint: Endpoint<'a>, selection: Selection) -> Result<Self> {
        let mut reader = Self::new(endpoint, selection);
        match reader.check().await {
            Ok(()) => {
                if let Some(names) = reader.external_labels().await {
                    (reader.api, reader.selection.external_labels) = (Api::Prometheus, names);
                } else if (reader.selection.selectors.iter().flatten()).any(|matcher| *matcher.name != *METRIC_NAME) {
                    tracing::warn!(
                        "the source shows no Prometheus configuration; if it is a Prometheus, --match on its external \
                         labels can miss series"
                    );
                }
            }
            Err(failure) if failure.kind.is_temporary() => return Err(failure.error),
            Err(first) => {
                reader.api = Api::Export;
                if let Err(second) = reader.check().await {
                    bail!("cannot read the source: {:#}; and {:#}", first.error, second.error);
                }
            }
        }
        Ok(reader)
    }

    /// Returns the names of the server's external labels, if it shows the configuration of a Prometheus.
    async fn external_labels(&self) -> Option<Vec<String>> {
        let request = (self.endpoint).send(Method::GET, "/api/v1/status/config", |request| {
            request.timeout(CHECK_TIMEOUT)
        });
        let json: serde_json::Value = serde_json::from_slice(&request.await.ok()?.bytes().await.ok()?).ok()?;
        let global = Node::parse(json["data"]["yaml"].as_str()?).ok()?.get("global");
        let is_prometheus = !global.get("scrape_interval").is_blank();
        let labels = global.get("external_labels");
        let names = labels.entries().unwrap_or_default().iter();
        is_prometheus.then(|| {
            names
                .filter_map(|(name, _)| Some(name.text().ok()?.to_owned()))
                .collect()
        })
    }

    /// Makes one small request, so that a wrong address or credential shows at once.
    pub(super) async fn check(&self) -> Result<(), Failure> {
        let clock = &*self.endpoint.env.clock;
        let range = TimeRange::new(clock.now() - 1, clock.now());
        let silent = || Kind::Temporary.of(anyhow!("{} does not answer", self.endpoint.shown("")));
        let attempt = async || {
            let probe = self.has_samples(&self.selection, range);
            within(clock, CHECK_TIMEOUT, probe).await.ok_or_else(silent)?.map(drop)
        };
        self.endpoint.probing(attempt).await
    }

    async fn has_samples(&self, selection: &Selection, range: TimeRange) -> Result<bool, Failure> {
        match download((&self.endpoint, self.api), selection, range, Extent::Nothing).await {
            Err(failure) if failure.kind == Kind::TooLarge => Ok(true),
            outcome => outcome.map(|spool| spool.unreadable.is_some()),
        }
    }

    /// Finds the time of the oldest raw sample up to `end`, by bisection. If downsampled data precedes it, returns a time
    /// in that, so that the copy reports it.
    pub(super) async fn oldest(&self, end: Timestamp) -> Result<Option<Timestamp>> {
        let (mut low, mut high) = (0, end + 1);
        while low < high {
            let range = TimeRange::new(low, low + (high - low) / 2);
            let probe = async || self.has_samples(&self.selection, range).await;
            match self.endpoint.retrying(probe).await? {
                true => high = range.max,
                false => low = range.max + 1,
            }
        }
        let before = TimeRange::new((low - DAY_MS).max(0), (low - 1).max(0));
        let earlier = self.endpoint.retrying(async || self.read(before).await).await?;
        if !earlier.downsampled.is_empty() {
            low = before.min;
        }
        Ok((low <= end).then_some(low))
    }

    /// Reports the samples that Narthex would reject, and that the default selector or the default end leaves out.
    /// Returns whether `range` has none.
    pub(super) async fn report_omissions(&self, range: TimeRange, is_default_end: bool) -> bool {
        let now = self.endpoint.env.clock.now();
        let future = TimeRange::new(now + CLOCK_SKEW_MS, now + 7 * DAY_MS);
        if is_default_end && self.has_samples(&self.selection, future).await.is_ok_and(|found| found) {
            tracing::warn!("the source has samples in the future, which are neither copied nor compared");
        }
        let nameless = Selection {
            texts: vec![r#"{__name__=""}"#.to_owned()],
            ..Selection::default()
        };
        let has_nameless = self.api == Api::Export
            && self.selection.texts == [ALL_SERIES]
            && self.has_samples(&nameless, range).await.is_ok_and(|found| found);
        if has_nameless {
            tracing::error!(
                "the source has series without a metric name, which are neither copied nor compared; \
                 --match='{{__name__=~\".+\"}}' leaves them out"
            );
        }
        !has_nameless
    }

    pub(super) async fn read(&self, range: TimeRange) -> Result<Spool, Failure> {
        download((&self.endpoint, self.api), &self.selection, range, Extent::All).await
    }
}
