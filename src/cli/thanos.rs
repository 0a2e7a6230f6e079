//! Translates a command line of Thanos into a native one, by the [`table`]. Native flags pass through, so both can be
//! mixed.

mod line;
mod common;
mod values;
mod table;
mod tls;

use anyhow::{Context as _, Result, bail};
use clap::{Arg, Command};
use line::{Flag, Line};
use std::{ffi::OsString, net::SocketAddr, time::Duration};
use table::{Action, ROWS};

/// The commands of Thanos that have a translation.
const COMMANDS: [&str; 7] = [
    "receive",
    "query",
    "store",
    "compact",
    "rule",
    "sidecar",
    "query-frontend",
];

/// Flags that Thanos accepts before the last word of the command.
const GLOBAL_FLAGS: [&str; 6] = [
    "log.",
    "tracing.config",
    "objstore.config",
    "debug.name",
    "auto-gomemlimit",
    "enable-auto-gomemlimit",
];

/// Thanos's short flags with their long forms. Of these, Narthex itself has only `-w`.
const SHORT_FLAGS: [(&str, &str); 5] = [
    ("-w", "--wait"),
    ("-r", "--repair"),
    ("-i", "--issues"),
    ("-o", "--output"),
    ("-l", "--selector"),
];

/// Native flags that also have a row in the table of Thanos flag translations. The row applies only on a Thanos command
/// line.
const SHARED_FLAGS: [&str; 2] = ["label", "query.lookback-delta"];

/// The result of translating a command line: the native arguments, and what else the translation found.
#[derive(Default)]
pub(super) struct Translated {
    pub(super) arguments: Vec<OsString>,
    /// Notes about the translation, to be logged once logging has started.
    pub(super) notes: Vec<String>,
    /// How to repeat the bucket tool, if it is one that Thanos runs as a long-lived service.
    pub(super) service: Option<Service>,
    /// Whether the command line is valid for both Narthex and Thanos, and was read as a native one.
    pub(super) fits_both: bool,
}

/// How a bucket tool is repeated.
#[derive(Debug, PartialEq)]
pub(super) struct Service {
    pub(super) interval: Duration,
    /// The HTTP address for health probes and metrics.
    pub(super) address: SocketAddr,
}

/// Translates `arguments` into a native command line. Returns them unchanged if they name no Thanos command.
pub(super) fn translate(root: &Command, arguments: Vec<OsString>) -> Result<Translated> {
    let words: Option<Vec<&str>> = arguments.iter().skip(1).map(|word| word.to_str()).collect();
    let Some((path, words)) = words.and_then(split_command) else {
        return Ok(Translated {
            arguments,
            ..Translated::default()
        });
    };
    let (name, is_tool) = (path[path.len() - 1], path.len() > 1);
    let native_path = if name == "web" { vec!["store"] } else { path.clone() };
    let Some(command) = native_path
        .iter()
        .try_fold(root, |command, word| command.find_subcommand(word))
    else {
        return Ok(Translated {
            arguments,
            ..Translated::default()
        });
    };
    let mut line = Line {
        name,
        command,
        given: Vec::new(),
        is_thanos: name == "web",
        native: Vec::new(),
        notes: Vec::new(),
    };
    let row = |flag: &str| {
        let mut rows = ROWS.iter().filter(|row| row.applies_to(name, is_tool));
        rows.find_map(|row| Some((row.2, row.flags().find(|(name, _)| name == flag)?.1)))
    };
    read_flags(&mut line, &words, |flag| row(flag).map(|(_, is_switch)| is_switch))?;
    line.is_thanos |= line.value("compat.thanos") == Some("true");
    let fits_both = common::fits_both(&line);
    if !line.is_thanos
        && (line.given.iter()).all(|flag| SHARED_FLAGS.contains(&&*flag.name) || row(&flag.name).is_none())
    {
        let words = path.iter().chain(&words).map(OsString::from);
        return Ok(Translated {
            arguments: arguments[..1].iter().cloned().chain(words).collect(),
            fits_both,
            ..Translated::default()
        });
    }
    let service = service(name, &mut line)?;
    let mut sections = tls::Sections::default();
    for flag in line.given.clone() {
        let action = row(&flag.name).map(|(action, _)| action);
        apply(&mut line, &mut sections, &flag, action)
            .with_context(|| format!("Thanos's --{} is refused", flag.name))?;
    }
    sections.finish(&mut line)?;
    if line.is_thanos {
        keep_meaning(name, &mut line);
        add_defaults(name, &mut line)?;
        if line.arg("compat.thanos").is_some() {
            line.set_default("compat.thanos", "true");
        }
    }
    let words = native_path
        .into_iter()
        .map(str::to_owned)
        .chain(line.native)
        .map(OsString::from);
    Ok(Translated {
        arguments: arguments[..1].iter().cloned().chain(words).collect(),
        notes: line.notes,
        service,
        fits_both,
    })
}

/// Splits `words` into the subcommand path and the remaining words. Returns `None` if it is not a Thanos command.
fn split_command(words: Vec<&str>) -> Option<(Vec<&str>, Vec<&str>)> {
    let (mut path, mut rest, mut words) = (Vec::new(), Vec::new(), words.into_iter());
    while matches!(path[..], [] | ["tools"] | ["tools", "bucket"]) {
        let word = words.next()?;
        let Some(flag) = word.strip_prefix("--") else {
            path.push(word);
            continue;
        };
        GLOBAL_FLAGS.iter().find(|prefix| flag.starts_with(**prefix))?;
        rest.push(word);
        if !flag.contains('=') && flag != "enable-auto-gomemlimit" {
            rest.push(words.next()?);
        }
    }
    rest.extend(words);
    (COMMANDS.contains(&path[0]) || path.len() == 3 || path == ["tools", "rules-check"]).then_some((path, rest))
}

/// Parses `words` into the flags of `line`. Flags that neither Narthex nor Thanos knows are passed on to the native
/// parser, which reports them.
fn read_flags(line: &mut Line, words: &[&str], is_switch_in_table: impl Fn(&str) -> Option<bool>) -> Result<()> {
    let mut words = words.iter().copied().peekable();
    while let Some(word) = words.next() {
        let long = SHORT_FLAGS
            .iter()
            .find(|(short, _)| *short == word)
            .map_or(word, |(_, long)| long);
        let text = long.strip_prefix("--").unwrap_or_default();
        let (name, inline) = text
            .split_once('=')
            .map_or((text, None), |(name, value)| (name, Some(value)));
        let is_optional = |arg: &Arg| arg.get_num_args().is_some_and(|count| count.min_values() == 0);
        let is_switch = |name: &str| {
            let native = line
                .arg(name)
                .map(|arg| !arg.get_action().takes_values() || is_optional(arg));
            is_switch_in_table(name).or(native)
        };
        let negated = name
            .strip_prefix("no-")
            .filter(|name| inline.is_none() && is_switch(name) == Some(true));
        let (name, value) = match (negated, inline, is_switch(name)) {
            (Some(name), ..) => (name, "false"),
            (_, _, None) => {
                line.native.push(word.to_owned());
                continue;
            }
            (_, Some(value), _) => (name, value),
            (_, None, Some(true)) => (
                name,
                words.next_if(|next| ["true", "false"].contains(next)).unwrap_or("true"),
            ),
            (_, None, Some(false)) => match words.next_if(|next| !next.starts_with("--") || next.contains('\n')) {
                Some(value) => (name, value),
                None if line.arg(name).is_none() => bail!("--{name} needs a value"),
                None => {
                    line.native.push(word.to_owned());
                    continue;
                }
            },
        };
        let is_native = line.arg(&text[..text.find('=').unwrap_or(text.len())]).is_some();
        // Every server role accepts the sidecar's `--tsdb.path`, but on a receiver that flag indicates a Thanos command
        // line.
        let is_borrowed = name == "tsdb.path" && line.name == "receive";
        line.is_thanos |=
            !is_native || is_borrowed || (long != word && word != "-w") || (name, value) == ("log.format", "logfmt");
        line.given.push(Flag {
            name: name.to_owned(),
            value: value.to_owned(),
        });
    }
    Ok(())
}

fn apply(line: &mut Line, sections: &mut tls::Sections, flag: &Flag, action: Option<Action>) -> Result<()> {
    match action {
        None if line.arg(&flag.name).is_some_and(|arg| !arg.get_action().takes_values()) => {
            line.native
                .extend((flag.value != "false").then(|| format!("--{}", flag.name)));
        }
        Some(Action::Custom(_, translate)) => translate(line, flag)?,
        _ if flag.value.is_empty() && line.is_thanos => {}
        None => line.set(&flag.name, &flag.value),
        Some(Action::Rename(native)) => line.set(native, &flag.value),
        Some(Action::Inline(native)) => {
            let twin = format!("{}-file", flag.name);
            anyhow::ensure!(line.value(&twin).is_none(), "give either it or --{twin}");
            line.set_content(native, &flag.value)?;
        }
        Some(Action::Tls(native, section, key)) => sections.set((native, section), key, &flag.value)?,
        Some(Action::Unnecessary(reason)) => line.unnecessary(flag, reason),
        Some(Action::Warn(harmless, _) | Action::Refuse(harmless, _)) if harmless.contains(&&*flag.value) => {}
        Some(Action::Warn(_, consequence)) => line.notes.push(format!("--{} is ignored: {consequence}", flag.name)),
        Some(Action::Refuse(_, alternative)) => bail!("{alternative}"),
    }
    Ok(())
}

/// Returns how to repeat `replicate` or `downsample`, which keep running in Thanos, and removes the interval and
/// address flags from the line. Returns `None` if the tool runs once.
fn service(name: &str, line: &mut Line) -> Result<Option<Service>> {
    let default_interval = match name {
        "replicate" => "1m",
        "downsample" => "5m",
        _ => return Ok(None),
    };
    let interval = crate::settings::duration(line.value("wait-interval").unwrap_or(default_interval));
    let address = crate::settings::listening(line.value("http-address").unwrap_or("0.0.0.0:10902"));
    let service = Service {
        interval: interval.map_err(anyhow::Error::msg)?,
        address: address.map_err(anyhow::Error::msg)?,
    };
    anyhow::ensure!(
        line.value("http.config").is_none(),
        "Thanos's --http.config is refused: this tool serves only probes"
    );
    line.is_thanos |= line.value("wait-interval").is_some();
    line.given
        .retain(|flag| !["wait-interval", "http-address"].contains(&&*flag.name));
    Ok((line.is_thanos && line.value("single-run") != Some("true")).then_some(service))
}

/// Adds native flags so that the command behaves as it does in Thanos, where the two programs read the same flags
/// differently.
fn keep_meaning(name: &str, line: &mut Line) {
    if name == "compact" && line.is_set("deduplication.replica-label") {
        line.set_default("deduplication.func", "chain");
        line.set_default("deduplication.external-only", "true");
    }
    // Keep serving a block long after it is marked for deletion, because its replacement may be served by a Thanos
    // store gateway, which syncs only every 15 minutes.
    if name == "store" && !line.is_set("config.file") {
        line.set_default("store.ignore-deletion-marks-delay", "24h");
    }
    if name == "query-frontend" && !line.is_set("config.file") {
        line.set_default("query-range.align-range-with-step", "true");
        line.set_default("compat.lookup-range", "24h");
    }
    if name == "rewrite" {
        line.set_default("rewrite.semantics", "thanos");
        if line.value("delete-blocks").is_none() && line.value("dry-run") == Some("false") {
            let note = "unlike in Thanos, the original blocks are marked for deletion even without --delete-blocks";
            line.notes.push(note.to_owned());
        }
    }
}

/// Applies the Thanos defaults that other machines rely on, such as the listening ports. Does nothing if the line has a
/// settings file, or native flags for addresses or the data directory.
fn add_defaults(name: &str, line: &mut Line) -> Result<()> {
    // Thanos's receivers serve only metrics and probes on their HTTP port, so operators leave it unguarded.
    if name == "receive" && !line.is_set("config.file") && line.value("http.address").is_none() {
        line.set_default("http.data-api", "false");
    }
    let native = ["http.address", "grpc.address", "data.dir", "cluster.join"];
    if line.is_set("config.file") || native.iter().any(|flag| line.value(flag).is_some()) {
        return Ok(());
    }
    let (http, grpc) = (("http.address", "0.0.0.0:10902"), ("grpc.address", "0.0.0.0:10901"));
    let cache = std::env::temp_dir().join(format!("narthex-bucket-web-{}", std::process::id()));
    let defaults = match name {
        "receive" => vec![http, grpc, ("remote-write.address", "0.0.0.0:19291")],
        "query" | "store" | "rule" | "sidecar" => vec![http, grpc],
        "compact" => vec![http],
        "query-frontend" => vec![http, ("query-frontend.downstream-url", "http://localhost:9090")],
        "web" => vec![
            http,
            ("grpc.address", "127.0.0.1:0"),
            ("store.manifest", "false"),
            ("data.dir", cache.to_str().unwrap_or(".")),
        ],
        _ => Vec::new(),
    };
    for (flag, value) in defaults {
        line.set_default(flag, value);
    }
    if name == "receive" && line.value("compat.thanos") == Some("false") {
        line.set_default("store.show-tenant-label", "true");
    }
    // A receiver without `--receive.local-endpoint` only routes writes, so give it an address that no hashring lists.
    if name == "receive" && line.is_set("ring.file") {
        line.set_default("cluster.advertise", "router.invalid:10901");
    }
    Ok(())
}

#[cfg(test)]
pub(super) mod tests;
