//! Settings for TLS and credentials, tenant identification, tenant limits and relabelling.

use super::values::one_of;
use anyhow::Context;
use clap::Args;
use model::tenant::Tenant;
use std::path::PathBuf;

/// Settings about tenants.
#[derive(Debug, Clone, Default, Args)]
pub struct TenancySettings {
    /// TLS and credentials for HTTP, in the format of Prometheus's web configuration file; reloaded on change
    #[arg(
        long = "web.config.file",
        env = "NARTHEX_WEB_CONFIG_FILE",
        value_name = "FILE",
        help_heading = "Security"
    )]
    pub web_config_file: Option<PathBuf>,

    /// TLS for gRPC between nodes: YAML with tls_server_config and tls_config as in Prometheus; reloaded on change
    #[arg(
        long = "grpc.config.file",
        env = "NARTHEX_GRPC_CONFIG_FILE",
        value_name = "FILE",
        help_heading = "Security"
    )]
    pub grpc_config_file: Option<PathBuf>,

    /// Start although HTTP needs credentials while gRPC is open to the network without mutual TLS
    #[arg(
        long = "grpc.allow-unauthenticated",
        env = "NARTHEX_GRPC_ALLOW_UNAUTHENTICATED",
        value_name = "BOOL",
        num_args = 0..=1,
        default_value_t = false,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        help_heading = "Security"
    )]
    pub grpc_allow_unauthenticated: bool,

    /// Header that names the tenant, besides THANOS-TENANT and X-Scope-OrgID (repeatable)
    #[arg(
        long = "tenant.header",
        env = "NARTHEX_TENANT_HEADER",
        value_name = "NAME",
        value_delimiter = ',',
        help_heading = "Tenants"
    )]
    pub headers: Vec<String>,

    /// Tenant of requests that name none, and of blocks and Thanos endpoints without a tenant_id label
    #[arg(
        long = "tenant.default",
        env = "NARTHEX_TENANT_DEFAULT",
        value_name = "TENANT",
        default_value = model::tenant::DEFAULT_TENANT,
        help_heading = "Tenants"
    )]
    pub default: String,

    /// Use the basic authentication user name as the tenant
    #[arg(long = "tenant.basic-auth", env = "NARTHEX_TENANT_BASIC_AUTH", num_args = 0..=1, default_value_t = false, default_missing_value = "true", help_heading = "Tenants")]
    pub basic_auth: bool,

    /// Field of the client's certificate that names the tenant
    #[arg(
        long = "tenant.certificate-field",
        env = "NARTHEX_TENANT_CERTIFICATE_FIELD",
        value_name = "FIELD",
        value_parser = one_of(&["organization", "organizationalUnit", "commonName"]),
        ignore_case = true,
        help_heading = "Tenants"
    )]
    pub certificate_field: Option<String>,

    /// Label that names the tenant of its series; it is removed from the series
    #[arg(
        long = "tenant.series-label",
        env = "NARTHEX_TENANT_SERIES_LABEL",
        value_name = "NAME",
        help_heading = "Tenants"
    )]
    pub series_label: Option<String>,

    /// YAML file with tenant and process limits; reloaded on change
    #[arg(
        long = "limits.file",
        env = "NARTHEX_LIMITS_FILE",
        value_name = "FILE",
        help_heading = "Tenants"
    )]
    pub limits_file: Option<PathBuf>,

    /// YAML file with Prometheus relabel_configs for incoming series; reloaded on change
    #[arg(
        long = "write.relabel-config-file",
        env = "NARTHEX_WRITE_RELABEL_CONFIG_FILE",
        value_name = "FILE",
        help_heading = "Writing"
    )]
    pub relabel_config_file: Option<PathBuf>,
}

impl TenancySettings {
    /// The tenant of requests, blocks and endpoints that name none.
    pub(crate) fn default_tenant(&self) -> anyhow::Result<Tenant> {
        Tenant::new(&self.default).context("--tenant.default")
    }

    /// Returns the flag names and values for the status pages.
    pub fn shown(&self) -> Vec<(String, String)> {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string()).unwrap_or_default();
        [
            ("grpc.config.file", path(&self.grpc_config_file)),
            ("limits.file", path(&self.limits_file)),
            ("tenant.basic-auth", self.basic_auth.to_string()),
            (
                "tenant.certificate-field",
                self.certificate_field.clone().unwrap_or_default(),
            ),
            ("tenant.default", self.default.clone()),
            ("tenant.header", self.headers.join(",")),
            ("tenant.series-label", self.series_label.clone().unwrap_or_default()),
            ("web.config.file", path(&self.web_config_file)),
            ("write.relabel-config-file", path(&self.relabel_config_file)),
        ]
        .map(|(name, value)| (name.to_owned(), value))
        .to_vec()
    }
}
