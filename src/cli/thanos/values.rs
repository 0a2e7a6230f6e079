//! The flags of Thanos whose translation depends on their value or on other flags.

use super::line::{Flag, Line};
use crate::settings::{duration, verbatim_label};
use anyhow::{Context as _, Result, bail, ensure};
use config::Node;
use std::{path::Path, time::Duration};

/// Adds the native form of a flag to the line. An error says why it is refused.
pub(super) type Translate = fn(&mut Line, &Flag) -> Result<()>;

/// The path of Narthex's own data directory inside a Thanos data directory. It is two levels down because Thanos, after
/// a rollback, opens every directory of the first level as a tenant.
const OWN_DIR: &str = "_narthex/data";

/// Thanos counts each chunk as this many samples.
const CHUNK_SAMPLES: u64 = 120;

fn is_zero(value: &str) -> bool {
    duration(value).is_ok_and(|time| time.is_zero()) || config::parse_bytes(value) == Ok(0)
}

pub(super) fn read_elsewhere(_: &mut Line, _: &Flag) -> Result<()> {
    Ok(())
}

pub(super) fn if_supported(line: &mut Line, flag: &Flag) -> Result<()> {
    if line.arg(&flag.name).is_some_and(|arg| !arg.is_hide_set()) {
        line.set(&flag.name, &flag.value);
    }
    Ok(())
}

pub(super) fn log_format(line: &mut Line, flag: &Flag) -> Result<()> {
    ensure!(
        flag.value != "journald",
        "use logfmt; systemd passes standard error to the journal"
    );
    if_supported(
        line,
        &Flag {
            value: flag.value.replace("logfmt", "text"),
            ..flag.clone()
        },
    )
}

pub(super) fn unless_zero(line: &mut Line, flag: &Flag, native: &str) -> Result<()> {
    match is_zero(&flag.value) {
        true => line
            .notes
            .push(format!("--{}=0 leaves --{native} at its default", flag.name)),
        false => line.set(native, &flag.value),
    }
    Ok(())
}

pub(super) fn sample_limit(line: &mut Line, flag: &Flag) -> Result<()> {
    let samples: u64 = flag.value.parse().context("expected a number")?;
    unless_zero(
        line,
        &Flag {
            value: samples.div_ceil(CHUNK_SAMPLES).to_string(),
            ..flag.clone()
        },
        "store.chunks-max",
    )
}

/// Sets the `native` time bound, unless the value is in the year 0 or 9999, which means "no bound" in Thanos.
pub(super) fn time_bound(line: &mut Line, flag: &Flag, native: &str) -> Result<()> {
    if !flag.value.starts_with("0000-") && !flag.value.starts_with("9999-") {
        line.set(native, &flag.value);
    }
    Ok(())
}

/// Translates `--web.external-prefix`. In Thanos, only a querier and `tools bucket web` also serve their routes below
/// that prefix by default.
pub(super) fn external_prefix(line: &mut Line, flag: &Flag) -> Result<()> {
    if flag.value.is_empty() {
        return Ok(());
    }
    let path = format!("/{}", flag.value.trim_matches('/'));
    line.set(
        "web.external-url",
        if flag.value.contains("://") { &flag.value } else { &path },
    );
    let is_inherited = matches!(line.name, "query" | "web");
    if !is_inherited {
        line.set_default("web.route-prefix", "/");
    }
    Ok(())
}

pub(super) fn features(line: &mut Line, flag: &Flag) -> Result<()> {
    for name in flag.value.split(',').map(str::trim).filter(|name| !name.is_empty()) {
        match name {
            "metric-names-filter" | "query-pushdown" => line.notes.push(format!("the feature {name} is unnecessary")),
            _ => line.set(&flag.name, name),
        }
    }
    Ok(())
}

pub(super) fn tsdb_dir(line: &mut Line, flag: &Flag) -> Result<()> {
    ensure!(!flag.value.is_empty(), "expected a directory");
    line.set("import.thanos-dir", &flag.value);
    // Override the environment variable, which the container image sets to a directory that may not be persistent.
    if line.value("data.dir").is_none() {
        line.set("data.dir", &Path::new(&flag.value).join(OWN_DIR).to_string_lossy());
    }
    Ok(())
}

pub(super) fn hashrings(line: &mut Line, flag: &Flag) -> Result<()> {
    match line.value("receive.hashrings-file") {
        Some(_) => line.unnecessary(flag, "--receive.hashrings-file takes precedence"),
        None if flag.value.is_empty() => {}
        None => line.set_content("ring.file", &flag.value)?,
    }
    Ok(())
}

pub(super) fn replication_factor(line: &mut Line, flag: &Flag) -> Result<()> {
    let rings = [
        "receive.hashrings-file",
        "receive.hashrings",
        "ring.file",
        "cluster.join",
    ];
    match rings.iter().any(|name| line.is_set(name)) {
        true => line.set("cluster.replication-factor", &flag.value),
        false => line.unnecessary(flag, "without a hashring, the router replicates"),
    }
    Ok(())
}

pub(super) fn future_window(line: &mut Line, flag: &Flag) -> Result<()> {
    ensure!(
        !is_zero(&flag.value),
        "samples from the future are always limited; give a window such as 1h"
    );
    line.set("write.future-max", &flag.value);
    Ok(())
}

pub(super) fn local_retention(line: &mut Line, flag: &Flag) -> Result<()> {
    // Refuse the flag together with a settings file: that file may configure a bucket, to which Thanos's local
    // retention must not be applied.
    ensure!(
        !line.is_set("config.file"),
        "set `retention` in --config.file instead, or give it to the compactor"
    );
    match line.has_bucket() {
        true => line.unnecessary(
            flag,
            "local blocks are deleted once they are uploaded, and served from the bucket",
        ),
        // The native flag refuses minutes alone.
        false if flag.value.ends_with('m') => line.set("retention", &format!("{}0s", flag.value)),
        false => line.set("retention", &flag.value),
    }
    Ok(())
}

pub(super) fn query_dedup(line: &mut Line, flag: &Flag) -> Result<()> {
    let algorithm = match &*flag.value {
        "penalty" => "penalty",
        "chain" => "gaps",
        _ => bail!("expected penalty or chain"),
    };
    // The native flag of this name is only for the compactor, so on a querier it indicates a Thanos command line.
    line.is_thanos = true;
    line.set("query.dedup", algorithm);
    Ok(())
}

pub(super) fn endpoint_selector(line: &mut Line, flag: &Flag) -> Result<()> {
    ensure!(
        !line.is_thanos || line.has_bucket(),
        "it selects only blocks of a bucket; list just the wanted endpoints"
    );
    line.set(&flag.name, &flag.value);
    Ok(())
}

pub(super) fn query_files(line: &mut Line, flag: &Flag) -> Result<()> {
    ensure!(
        line.value("query.config").or(line.value("query.config-file")).is_none(),
        "add the files to file_sd_configs in the query configuration"
    );
    let files: Vec<_> = line
        .given
        .iter()
        .filter(|other| other.name == flag.name)
        .map(|other| &other.value)
        .collect();
    let config = serde_json::json!([{"file_sd_configs": [{"files": files}]}]).to_string();
    line.set_content("query.config-file", &config)
}

pub(super) fn downstream_tls(line: &mut Line, flag: &Flag) -> Result<()> {
    let text = match flag.name.ends_with("-file") {
        true => config::read_stream(flag.value.as_ref())?,
        false => flag.value.clone(),
    };
    let root = Node::parse(&text)?;
    line.notes.push(format!(
        "of --{}, only tls_config is used; the other keys tune connections",
        flag.name
    ));
    match root.get("tls_config") {
        tls if tls.is_blank() => Ok(()),
        tls => line.set_content("query-frontend.downstream-tls-file", &tls.to_yaml()),
    }
}

pub(super) fn output(line: &mut Line, flag: &Flag) -> Result<()> {
    match &*flag.value {
        "" | "wide" => line.set("output", "table"),
        value if value == "csv" || value == "tsv" || value.contains("{{") => bail!("use table or json"),
        value => line.set("output", value),
    }
    Ok(())
}

pub(super) fn marker(line: &mut Line, flag: &Flag) -> Result<()> {
    line.set("marker", flag.value.trim_end_matches("-mark.json"));
    Ok(())
}

/// Translates the compactor's `--deduplication.func`. Thanos's values (empty and `penalty`) mark the line as a Thanos
/// command line, where replica labels are external labels.
pub(super) fn compactor_dedup(line: &mut Line, flag: &Flag) -> Result<()> {
    line.is_thanos |= matches!(&*flag.value, "" | "penalty");
    if !flag.value.is_empty() {
        line.set(&flag.name, &flag.value);
    }
    Ok(())
}

pub(super) fn dry_run(line: &mut Line, flag: &Flag) -> Result<()> {
    line.native
        .extend((flag.value == "false").then(|| "--no-dry-run".to_owned()));
    Ok(())
}

pub(super) fn compaction_levels(line: &mut Line, _: &Flag) -> Result<()> {
    let level = |name, default| {
        line.value(name)
            .map_or(Ok(default), str::parse::<u8>)
            .context("expected a level")
    };
    let levels = level("compaction-min", 1)?..=level("compaction-max", 4)?;
    ensure!(!levels.is_empty(), "--compaction-min exceeds --compaction-max");
    if !line.is_set("compaction") {
        levels.for_each(|level| line.set("compaction", &level.to_string()));
    }
    Ok(())
}

/// Translates a label flag. On a Thanos command line, a quoted value is unquoted as a Go string, using the PromQL
/// parser. Other values go to the native parser unchanged.
pub(super) fn label(line: &mut Line, flag: &Flag, native: &str) -> Result<()> {
    let quoted =
        |(name, value): (&str, &str)| match &promql::parse::parse_selector(&format!("{{a={value},b='b'}}")).ok()?[..] {
            [matcher, _] if !name.is_empty() => Some((name.to_owned(), matcher.value.to_string())),
            _ => None,
        };
    match flag.value.split_once('=').filter(|_| line.is_thanos).and_then(quoted) {
        Some((_, value)) if value.is_empty() => line.unnecessary(flag, "an empty label is no label"),
        Some((name, value)) => line.set(native, &verbatim_label(&name, &value)),
        None if flag.value.is_empty() && line.is_thanos => {}
        None => line.set(native, &flag.value),
    }
    Ok(())
}

/// An empty template counts too: it links to `--alert.query-url` itself.
pub(super) fn alert_template(line: &mut Line, flag: &Flag) -> Result<()> {
    line.set("compat.alert-template", &flag.value);
    Ok(())
}

pub(super) fn slow_queries(line: &mut Line, flag: &Flag) -> Result<()> {
    const NATIVE: &str = "query.log-queries-longer-than";
    if flag.value.starts_with('-') {
        line.set(NATIVE, "1ms");
        return Ok(());
    }
    unless_zero(line, flag, NATIVE)
}

pub(super) fn issues(line: &mut Line, flag: &Flag) -> Result<()> {
    let is_index = |other: &Flag| other.name == flag.name && other.value == "index_known_issues";
    ensure!(
        line.value("repair") != Some("true") || line.given.iter().any(is_index),
        "--repair rewrites damaged blocks, whichever issues are named; the compactor removes duplicates and overlaps"
    );
    line.unnecessary(flag, "all checks run");
    Ok(())
}

pub(super) fn cleanup_delay(line: &mut Line, flag: &Flag) -> Result<()> {
    const REASON: &str = "an incomplete upload is deleted after 48 hours";
    let delay = duration(&flag.value).map_err(anyhow::Error::msg)?;
    ensure!(
        delay <= Duration::from_secs(48 * 3600),
        "{REASON}; run the tool while nothing uploads, without the flag"
    );
    line.unnecessary(flag, REASON);
    Ok(())
}

pub(super) fn lookback(line: &mut Line, flag: &Flag) -> Result<()> {
    if !(line.is_thanos && (flag.value.is_empty() || is_zero(&flag.value))) {
        line.set(&flag.name, &flag.value);
    }
    Ok(())
}

/// Translates the flag that disables the web UI to `--http.data-api=false`, which hides the list of blocks and tenants.
pub(super) fn disable_web(line: &mut Line, flag: &Flag) -> Result<()> {
    if flag.value == "true" {
        line.set_default("http.data-api", "false");
    }
    Ok(())
}

pub(super) fn org_id_header(line: &mut Line, flag: &Flag) -> Result<()> {
    let is_org = |name: &str| name.eq_ignore_ascii_case("X-Scope-OrgID");
    if is_org(&flag.value) && !line.value("query-frontend.tenant-header").is_some_and(is_org) {
        let note = "unlike in Thanos, a query with X-Scope-OrgID reads only the tenant of that name; \
            remove the header from clients that should read all tenants";
        line.notes.push(note.to_owned());
    }
    let reason = "it names a caller in the slow query log, not a tenant; for that, see --query-frontend.tenant-header";
    line.unnecessary(flag, reason);
    Ok(())
}
