//! Finds settings that are given but have no effect. They are warnings, so that all roles can share one file.

use super::{Settings, is_compactor_flag};
use clap::Command;
use config::{self, Role};

/// Why the flag `name` never has an effect on `role`; `None` if it can have one.
pub(crate) fn unused_by_role(role: Role, name: &str) -> Option<&'static str> {
    let under = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
    let for_receivers = under(&[
        "data.initial-block-format",
        "wal.",
        "import.",
        "remote-write.",
        "write.",
        "otlp.",
        "pushgateway.",
        "usage.cost-interval",
        "ring.",
        "cluster.",
        "limits.",
        "label",
        "tenant.series-label",
        "web.enable-admin-api",
    ]);
    let for_queriers = under(&[
        "query.",
        "query-range.",
        "endpoint",
        "enable-feature",
        "web.cors.",
        "cluster.join",
        "cluster.zone",
        "limits.file",
        "usage.cost-label",
    ]);
    match name {
        // These flags also affect the StoreAPI, which every role serves.
        "query.partial-response" | "query.replica-label" => None,
        "objstore.leave-embedded" => (!role.ingests()).then_some("this role has no embedded bucket"),
        "cluster.advertise" if matches!(role, Role::Store | Role::Query) => None,
        _ if super::frontend::is_proxy_flag(name) => Some("only `narthex query-frontend` has a downstream"),
        _ if is_compactor_flag(name) && !role.ingests() => Some("this role runs no compactor"),
        _ if super::rules::is_rule_flag(name) => (!role.ingests()).then_some("this role does not evaluate rules"),
        _ if for_queriers && !role.queries() => Some("this role does not evaluate queries"),
        _ if for_receivers && !for_queriers && !role.ingests() => Some("this role does not ingest samples"),
        _ => None,
    }
}

impl Settings {
    /// Why the flag `name` has no effect on a server with these settings; `None` if it has one.
    pub(crate) fn why_unused(&self, role: Role, name: &str) -> Option<&'static str> {
        if let Some(reason) = unused_by_role(role, name) {
            return Some(reason);
        }
        let under = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
        Some(match name {
            "store.all-tenants" | "store.concurrency" | "store.show-tenant-label" => return None,
            _ if under(&["store.", "selector."]) && !role.reads_bucket(self.has_bucket()) => "no bucket is configured",
            _ if under(&["endpoint.tls-"]) && !self.endpoint_tls => "--endpoint.tls is off",
            "cluster.advertise" if !role.reads_bucket(self.has_bucket()) => "no bucket is configured",
            "ring.algorithm" if self.ring_file.is_none() => "there is no --ring.file",
            "cluster.zone" | "cluster.weight" if self.ring_file.is_some() => "--ring.file decides placement",
            "tenant.certificate-field" if self.tenancy.web_config_file.is_none() => {
                "client certificates need --web.config.file"
            }
            _ => return None,
        })
    }
}

/// Warnings about `NARTHEX_` variables that neither `command` nor any subcommand reads.
pub(crate) fn unknown_variables(command: &Command) -> Vec<String> {
    const PREFIX: &str = "NARTHEX_";
    let (mut known, mut commands) = (Vec::new(), vec![command]);
    while let Some(command) = commands.pop() {
        known.extend(
            command
                .get_arguments()
                .filter_map(|arg| arg.get_env()?.to_str()?.strip_prefix(PREFIX)),
        );
        commands.extend(command.get_subcommands());
    }
    let names = std::env::vars_os().filter_map(|(name, _)| Some(name.to_str()?.strip_prefix(PREFIX)?.to_owned()));
    // Ignore the `*_PORT*` and `*_SERVICE_*` variables that Kubernetes sets for every service whose name starts with
    // "narthex".
    let is_service_link = |name: &str| name.split('_').any(|word| word == "PORT" || word == "SERVICE");
    names
        .filter(|name| !known.contains(&name.as_str()) && !is_service_link(name))
        .map(|name| {
            let hint =
                config::nearest(&name, &known).map(|nearest_name| format!("; did you mean {PREFIX}{nearest_name}?"));
            format!(
                "variable {PREFIX}{} is not a setting{}",
                name.escape_debug(),
                hint.unwrap_or_default()
            )
        })
        .collect()
}
