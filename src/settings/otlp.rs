//! How OTLP metrics are translated. The flags mirror the `otlp` section of Prometheus's configuration.

use super::values::one_of;
use anyhow::ensure;
use clap::{ArgAction, Args};
use formats::otlp::{Delta, Options, Promoted};

const STRATEGIES: [&str; 4] = [
    "UnderscoreEscapingWithSuffixes",
    "UnderscoreEscapingWithoutSuffixes",
    "NoUTF8EscapingWithSuffixes",
    "NoTranslation",
];

/// The settings of OTLP ingestion.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "OTLP")]
pub struct OtlpSettings {
    /// Whether names are escaped with underscores, and whether metric names get unit and type suffixes
    #[arg(long = "otlp.translation-strategy", env = "NARTHEX_OTLP_TRANSLATION_STRATEGY", value_name = "NAME", default_value = STRATEGIES[0], value_parser = one_of(&STRATEGIES), ignore_case = true)]
    pub otlp_translation_strategy: String,

    /// Resource attributes to add to every series as labels (repeatable or comma-separated)
    #[arg(
        long = "otlp.promote-resource-attributes",
        env = "NARTHEX_OTLP_PROMOTE_RESOURCE_ATTRIBUTES",
        value_name = "NAME",
        value_delimiter = ','
    )]
    pub otlp_promote_resource_attributes: Vec<String>,

    /// Add all resource attributes to every series as labels
    #[arg(long = "otlp.promote-all-resource-attributes", env = "NARTHEX_OTLP_PROMOTE_ALL_RESOURCE_ATTRIBUTES", value_name = "BOOL", num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub otlp_promote_all_resource_attributes: bool,

    /// Exceptions to --otlp.promote-all-resource-attributes (repeatable or comma-separated)
    #[arg(
        long = "otlp.ignore-resource-attributes",
        env = "NARTHEX_OTLP_IGNORE_RESOURCE_ATTRIBUTES",
        value_name = "NAME",
        value_delimiter = ','
    )]
    pub otlp_ignore_resource_attributes: Vec<String>,

    /// Keep service.name, service.namespace and service.instance.id on target_info, besides job and instance
    #[arg(long = "otlp.keep-identifying-resource-attributes", env = "NARTHEX_OTLP_KEEP_IDENTIFYING_RESOURCE_ATTRIBUTES", value_name = "BOOL", num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub otlp_keep_identifying_resource_attributes: bool,

    /// Use the resource attribute host.name as the label instance where service.instance.id is missing
    #[arg(long = "otlp.host-name-as-instance", env = "NARTHEX_OTLP_HOST_NAME_AS_INSTANCE", value_name = "BOOL", num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub otlp_host_name_as_instance: bool,

    /// Derive the label instance from the pod, container, host and process of a resource without service.instance.id.
    /// With false, the default with --compat.thanos, such processes share their series, as in Prometheus
    #[arg(long = "otlp.derive-instance", env = "NARTHEX_OTLP_DERIVE_INSTANCE", value_name = "BOOL", num_args = 0..=1, default_value_t = true, default_value_if("is_thanos", "true", "false"), default_missing_value = "true", action = ArgAction::Set)]
    pub otlp_derive_instance: bool,

    /// Store explicit-bucket histograms as native histograms with custom buckets
    #[arg(long = "otlp.convert-histograms-to-nhcb", env = "NARTHEX_OTLP_CONVERT_HISTOGRAMS_TO_NHCB", value_name = "BOOL", num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub otlp_convert_histograms_to_nhcb: bool,

    /// Add the name, version, schema URL and attributes of the instrumentation scope as otel_scope_* labels
    #[arg(long = "otlp.promote-scope-metadata", env = "NARTHEX_OTLP_PROMOTE_SCOPE_METADATA", value_name = "BOOL", num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = ArgAction::Set)]
    pub otlp_promote_scope_metadata: bool,

    /// Prefix `key` to label names that begin with a single underscore
    #[arg(long = "otlp.label-name-underscore-sanitization", env = "NARTHEX_OTLP_LABEL_NAME_UNDERSCORE_SANITIZATION", value_name = "BOOL", num_args = 0..=1, default_value_t = true, default_missing_value = "true", action = ArgAction::Set)]
    pub otlp_label_name_underscore_sanitization: bool,

    /// Keep runs of underscores in label names
    #[arg(long = "otlp.label-name-preserve-multiple-underscores", env = "NARTHEX_OTLP_LABEL_NAME_PRESERVE_MULTIPLE_UNDERSCORES", value_name = "BOOL", num_args = 0..=1, default_value_t = true, default_missing_value = "true", action = ArgAction::Set)]
    pub otlp_label_name_preserve_multiple_underscores: bool,
}

impl OtlpSettings {
    /// The options of the translation, given the values of `--enable-feature`.
    pub(crate) fn options(&self, features: &[String]) -> anyhow::Result<Options> {
        let enabled = |name: &str| features.iter().any(|feature| feature == name);
        let (converts, is_native) = (
            enabled("otlp-deltatocumulative"),
            enabled("otlp-native-delta-ingestion"),
        );
        ensure!(
            !(converts && is_native),
            "--enable-feature: choose either otlp-deltatocumulative or otlp-native-delta-ingestion"
        );
        let promotes_all = self.otlp_promote_all_resource_attributes;
        let (promoted, ignored) = (
            &self.otlp_promote_resource_attributes,
            &self.otlp_ignore_resource_attributes,
        );
        ensure!(
            !promotes_all || promoted.is_empty(),
            "choose either --otlp.promote-resource-attributes or --otlp.promote-all-resource-attributes"
        );
        ensure!(
            promotes_all || ignored.is_empty(),
            "--otlp.ignore-resource-attributes needs --otlp.promote-all-resource-attributes"
        );
        let names = promoted
            .iter()
            .chain(ignored)
            .map(|name| name.trim().to_owned())
            .collect();
        let options = Options {
            escape_names: self.otlp_translation_strategy.starts_with("Underscore"),
            add_suffixes: self.otlp_translation_strategy.ends_with("WithSuffixes"),
            promoted: if promotes_all {
                Promoted::AllExcept(names)
            } else {
                Promoted::Only(names)
            },
            keep_identifying_attributes: self.otlp_keep_identifying_resource_attributes,
            histograms_to_nhcb: self.otlp_convert_histograms_to_nhcb,
            host_as_instance: self.otlp_host_name_as_instance,
            derive_instance: self.otlp_derive_instance,
            promote_scope: self.otlp_promote_scope_metadata,
            prefix_underscore_labels: self.otlp_label_name_underscore_sanitization,
            preserve_underscores: self.otlp_label_name_preserve_multiple_underscores,
            delta: match (converts, is_native) {
                (true, _) => Delta::Cumulative,
                (_, true) => Delta::Native,
                _ => Delta::Reject,
            },
            ..Default::default()
        };
        Ok(options)
    }
}
