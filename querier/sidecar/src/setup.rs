//! Reads how Prometheus is set up, and explains the set-ups that would corrupt results or the bucket.

use crate::api::Prometheus;
use anyhow::{Context as _, ensure};
use model::{external::TENANT_LABEL, label::Labels, select::SelectError, tenant::Tenant, time::parse_duration};
use serde::Deserialize;
use std::{collections::BTreeMap, path::Path};

/// What the sidecar needs to know about Prometheus.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Setup {
    pub(crate) external: Labels,
    /// The tenant that the external labels name.
    pub(crate) tenant: Option<Tenant>,
}

/// Requirements that Prometheus's flags and configuration must meet.
#[derive(Debug, Clone, Default)]
pub struct Requirements {
    /// If set, Prometheus must not compact blocks before they are uploaded. The value is the name of the shipper's
    /// state file.
    pub uncompacted_blocks: Option<String>,
}

#[derive(Deserialize)]
struct Config {
    yaml: String,
}

type Flags = BTreeMap<String, String>;

/// Reads and checks the configuration and flags of Prometheus. The outer error means that it did not respond, and the
/// inner one that its set-up is unsafe.
pub(crate) async fn fetch(
    prometheus: &Prometheus,
    requirements: &Requirements,
) -> Result<anyhow::Result<Setup>, SelectError> {
    let config: Config = prometheus.probe("status/config").await?.data;
    let flags: Flags = prometheus.probe("status/flags").await?.data;
    Ok(check(&config.yaml, &flags, requirements))
}

fn check(yaml: &str, flags: &Flags, requirements: &Requirements) -> anyhow::Result<Setup> {
    let flag = |name: &str| flags.get(name).map_or("", String::as_str);
    ensure!(
        flag("agent") != "true" && !flag("enable-feature").split(',').any(|feature| feature == "agent"),
        "Prometheus runs in agent mode, which stores nothing to serve; send its samples with remote write instead"
    );
    let external = external_labels(yaml).context("read the external labels of Prometheus")?;
    ensure!(
        external.iter().any(|(name, _)| name != TENANT_LABEL),
        "Prometheus has no external labels, so its series and blocks cannot be told from those of other servers; set \
         global.external_labels in its configuration to labels that are unique to it, such as {{cluster: eu1, replica: a}}"
    );
    let [min, max] = ["min", "max"].map(|end| flag(&format!("storage.tsdb.{end}-block-duration")));
    if let Some(state_file) = &requirements.uncompacted_blocks {
        let waits_for_upload = Path::new(flag("storage.tsdb.delay-compact-file.path")).ends_with(state_file);
        ensure!(
            waits_for_upload || parse_duration(min).ok() == parse_duration(max).ok(),
            "Prometheus compacts its blocks (block durations {min} to {max}), and may merge an uploaded one with \
             others, which then overlap in the bucket; start Prometheus with --storage.tsdb.min-block-duration=2h --storage.tsdb.max-block-duration=2h, \
             or accept that with --shipper.ignore-unequal-block-size"
        );
    }
    let tenant = external.get(TENANT_LABEL).map(Tenant::new).transpose();
    Ok(Setup {
        tenant: tenant.context("the external label tenant_id")?,
        external,
    })
}

/// Parses only the `global` section: generated scrape configurations can exceed the size limit of a document.
fn external_labels(yaml: &str) -> anyhow::Result<Labels> {
    let after = yaml.lines().skip_while(|line| *line != "global:").skip(1);
    let section: Vec<&str> = after
        .take_while(|line| line.is_empty() || line.starts_with(' '))
        .collect();
    let pairs: Flags = config::Node::parse(&section.join("\n"))?
        .get("external_labels")
        .decode()?;
    Ok(Labels::new(pairs)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsafe_prometheus_settings_are_rejected_with_an_explanation() {
        let labelled = "global:\n  scrape_interval: 1m\n  external_labels:\n    replica: \"0\"\nrule_files:\n- a\n";
        let uploading = Requirements {
            uncompacted_blocks: Some("thanos.shipper.json".to_owned()),
        };
        let check = |yaml, max: &str, (name, value): (&str, &str), requirements| {
            let flags = [
                ("storage.tsdb.min-block-duration", "2h"),
                ("storage.tsdb.max-block-duration", max),
                (name, value),
            ];
            let flags = flags.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
            check(yaml, &flags, requirements).map_or_else(|error| error.to_string(), |setup| setup.external.to_string())
        };
        let (none, read_only, labels) = (("", ""), Requirements::default(), "{replica=\"0\"}");
        assert_eq!(check(labelled, "120m", none, &uploading), labels);
        assert_eq!(check(labelled, "1d12h", none, &read_only), labels);
        let delayed = ("storage.tsdb.delay-compact-file.path", "/data/thanos.shipper.json");
        assert_eq!(check(labelled, "1d12h", delayed, &uploading), labels);
        assert!(check(labelled, "1d12h", none, &uploading).contains("max-block-duration=2h"));
        assert!(check(labelled, "2h", ("agent", "true"), &read_only).contains("agent mode"));
        assert!(check("global:\n  scrape_interval: 1m\n", "2h", none, &read_only).contains("global.external_labels"));
    }
}
