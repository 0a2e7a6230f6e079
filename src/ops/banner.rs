//! The start-up banner and the logging set-up.

use super::traces::Export;
use crate::{
    server::auth::Web,
    settings::{Compaction, Settings, compact::describe_retention},
};
use anyhow::{Context, bail};
use config::Role;
use model::env::Env;
use std::{
    fmt::Display,
    io::{IsTerminal, Write as _},
    net::SocketAddr,
};
use tracing_subscriber::{EnvFilter, filter::LevelFilter, prelude::*};

/// Log directives that silence noisy libraries. openraft logs every failed call to an unreachable member, several times
/// a second, and the cluster crate already logs what matters. Object store clients log every retry. A directive in
/// `--log.level` overrides these.
const QUIET: &str = "openraft=off,sled=warn,object_store=warn,spans=off";

/// Prints a line to stdout. Unlike `println!`, it does not panic on a closed pipe (`| head`) or a full disk.
pub fn say(line: impl Display) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Parses `--log.level`. Rejects a bare word that is not a level: it would be read as a module name, so `warning` would
/// silence everything.
pub(crate) fn filter(text: &str) -> anyhow::Result<EnvFilter> {
    let is_word = |part: &&str| part.chars().all(|c| c.is_ascii_alphabetic());
    for word in text.split(',').map(str::trim).filter(is_word) {
        if word.parse::<LevelFilter>().is_err() {
            bail!("invalid log level {word:?} (--log.level): use error, warn, info, debug, trace or off");
        }
    }
    // The audit log stays on at the levels warn and error.
    let audit = if text.trim() == "off" { "off" } else { "info" };
    EnvFilter::try_new(format!("{QUIET},audit={audit},{text}"))
        .with_context(|| format!("invalid log filter {text:?} (--log.level)"))
}

/// Starts logging to standard error with the configured level and format, and exporting spans to `traces`.
pub(crate) fn start_logging(settings: &Settings, traces: Option<&Export>) -> anyhow::Result<()> {
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        // Drop lines that cannot be written. Reporting the failure on the same closed pipe or full disk would panic in
        // the code that logs.
        .log_internal_errors(false)
        .with_ansi(std::io::stderr().is_terminal());
    let lines = match &*settings.log_format {
        "json" => lines.json().boxed(),
        _ => lines.with_target(false).boxed(),
    };
    let mut layers = vec![lines.with_filter(filter(&settings.log_level)?).boxed()];
    layers.extend(traces.map(Export::layer));
    tracing_subscriber::registry().with(layers).init();
    Ok(())
}

/// Sends warnings and errors of a tool to standard error.
pub(crate) fn start_tool_logging() {
    let lines = tracing_subscriber::fmt()
        .with_env_filter(format!("{QUIET},warn"))
        .with_writer(std::io::stderr);
    // Fails only if logging has already started.
    let _ = lines
        .log_internal_errors(false)
        .with_ansi(false)
        .with_target(false)
        .without_time()
        .try_init();
}

/// Returns the `remote_write` section to paste into `prometheus.yml`.
pub fn remote_write_block(address: SocketAddr, web: &Web) -> String {
    remote_write_to(&base_url(address, web))
}

fn remote_write_to(url: &str) -> String {
    format!("remote_write:\n  - name: narthex\n    url: {url}/api/v1/write\n")
}

/// Returns the base URL of a process that listens on `address`. A wildcard address becomes the placeholder `HOST`,
/// since the reachable one is unknown.
fn base_url(address: SocketAddr, web: &Web) -> String {
    let scheme = if web.access().tls.is_some() { "https" } else { "http" };
    match address.ip().is_unspecified() {
        true => format!("{scheme}://HOST:{}", address.port()),
        false => format!("{scheme}://{address}"),
    }
}

/// Prints the start-up banner, with URLs below the route prefix.
pub(crate) fn print(role: Role, settings: &Settings, address: SocketAddr, web: &Web, bucket: &str, env: &Env) {
    let url = base_url(address, web) + settings.listeners.route_prefix();
    let mut more = String::new();
    if settings.listeners.http_data_api && super::ui::is_built() {
        more += &format!("  Web UI   {url}/\n");
    }
    match (settings.compaction(role), settings.compact.retention(env)) {
        (Compaction::Never, _) | (_, Err(_)) if !role.ingests() => {}
        (Compaction::Never, _) | (_, Err(_)) => {
            more += "  Keep     forever, unless the bucket's compactor has a --retention; none runs in this process\n";
        }
        (compaction, Ok(retention)) => {
            let condition = match compaction {
                Compaction::IfOwner => ", if this installation founded the bucket and no other compactor runs",
                _ => "",
            };
            more += &format!(
                "  Keep     {}   (--retention){condition}\n",
                describe_retention(&retention)
            );
        }
    }
    say(banner(role, settings, address, web, bucket, &url, &more));
}

/// Returns the start-up banner.
fn banner(
    role: Role,
    settings: &Settings,
    address: SocketAddr,
    web: &Web,
    bucket: &str,
    url: &str,
    more: &str,
) -> String {
    let (mut section, mut curl) = (remote_write_to(url), "curl".to_owned());
    if web.access().protections.authenticates() {
        section += "    authorization: {credentials_file: TOKEN_FILE}   # or basic_auth, or a client certificate\n";
        curl += " -H 'Authorization: Bearer TOKEN'";
    }
    if web.access().tls.is_some() {
        section += "    # tls_config: {ca_file: CA_FILE}   # with a private CA; for curl, --cacert CA_FILE\n";
    }
    let block = section
        .lines()
        .map(|line| format!("      {line}\n"))
        .collect::<String>();
    let reach = if web.access().protections.authenticates() {
        "authentication by --web.config.file"
    } else if address.ip().is_loopback() {
        "HTTP on loopback only, no authentication; set --http.address to listen on the network"
    } else {
        "open to the network WITHOUT authentication; HOST is this machine's name or address"
    };
    let send = format!("  Send     paste into prometheus.yml:\n\n{block}\n");
    let send = format!("{send}  Try      {curl} --data-binary 'hello 1' {url}/api/v1/import/prometheus\n");
    let query = format!("  Query    {url}   (Prometheus API; in Grafana a data source of type Prometheus)\n");
    let store = format!(
        "  StoreAPI {}   (for `narthex query --endpoint`, or a Thanos querier)\n",
        settings.grpc_address
    );
    let data = settings.data_dir.display();
    let data = match bucket {
        "" => String::new(),
        bucket => format!("  Data     {data}   (bucket: {bucket})\n"),
    };
    let durability = match settings.wal_sync.as_str() {
        "every-write" => "; acknowledged samples survive a crash or power loss",
        _ => "; with this --wal.sync a power loss can lose acknowledged samples",
    };
    let (shown, stop) = match role {
        Role::All | Role::Receive => (format!("{send}{query}{data}"), durability),
        Role::Query => (format!("{query}{store}{data}"), ""),
        Role::QueryFrontend => (query, ""),
        Role::Rule => (format!("  Rules    {url}/api/v1/rules\n{store}{data}"), ""),
        Role::Compact => (format!("  Blocks   {url}/api/v1/blocks\n{data}"), ""),
        Role::Sidecar => (format!("{store}  Bucket   {bucket}\n"), ""),
        _ => (format!("{store}{data}"), ""),
    };
    format!(
        "\nnarthex {version}: {role}\n\n{shown}{more}  Access   {reach}\n  Stop     Ctrl-C{stop}\n",
        version = env!("NARTHEX_LONG_VERSION"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelt_log_level_is_rejected_not_read_as_a_module() {
        for text in ["info", "WARN", "off", "ingest=debug,info", "ingest::cut=trace"] {
            assert!(filter(text).is_ok(), "{text}");
        }
        for text in ["warning", "verbose", "info,warning", "ingest=loud"] {
            assert!(filter(text).is_err(), "{text}");
        }
    }

    #[test]
    fn each_role_has_a_banner_with_only_what_it_serves() {
        use clap::{Args as _, FromArgMatches as _};
        let matches = Settings::augment_args(clap::Command::new("narthex")).get_matches_from(["narthex"]);
        let settings = Settings::from_arg_matches(&matches).unwrap();
        for (role, title, lines) in [
            (Role::All, "all roles in one process", "Send Query"),
            (Role::Receive, "receive (ring member)", "Send Query"),
            (Role::Store, "store (store gateway)", "StoreAPI"),
            (Role::Query, "query (querier)", "Query StoreAPI"),
            (Role::QueryFrontend, "query-frontend (query frontend)", "Query"),
            (Role::Compact, "compact (compactor)", "Blocks"),
            (Role::Rule, "rule (ruler)", "Rules StoreAPI"),
            (Role::Sidecar, "sidecar (Prometheus sidecar)", "StoreAPI"),
        ] {
            let text = banner(
                role,
                &settings,
                settings.http_address,
                &Web::open(),
                "s3://b",
                "http://host",
                "",
            );
            assert!(text.contains(&format!(": {title}\n")), "{text}");
            for line in ["Send", "Query", "StoreAPI", "Rules", "Blocks"] {
                assert_eq!(text.contains(&format!("\n  {line} ")), lines.contains(line), "{text}");
            }
        }
    }

    #[test]
    fn remote_write_config_snippet_uses_a_placeholder_for_wildcard_addresses() {
        let block = |address: &str| remote_write_block(address.parse().unwrap(), &Web::open());
        assert!(block("127.0.0.1:10902").contains("http://127.0.0.1:10902/api/v1/write"));
        for all in ["0.0.0.0:10902", "[::]:10902"] {
            assert!(block(all).contains("http://HOST:10902/api/v1/write"), "{all}");
        }
    }
}
