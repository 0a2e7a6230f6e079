//! Argument handling common to all subcommands: the settings file, and keeping secrets out of help and usage errors.

use super::{help, thanos};
use crate::{
    settings::{self, Settings},
    tools::{compact, import},
};
use clap::{
    Arg, ArgMatches, Args as _, Command,
    error::{ContextKind, ContextValue, ErrorKind},
    parser::ValueSource,
};
use config::Role;
use std::{ffi::OsString, path::PathBuf};

/// Text that occurs in configuration documents, and in URLs with a password or a query string.
const SECRET_SIGNS: [&str; 6] = ["{", "\n", ": ", "@", "://:", "?"];

/// A parsed command line, merged with the environment and the settings file.
pub(super) struct Arguments {
    pub(super) matches: ArgMatches,
    /// The subcommand's flags that are set on the command line, in the environment or in the settings file.
    pub(super) given: Vec<String>,
    /// Warnings from parsing, to be logged once logging has started.
    pub(super) warnings: Vec<String>,
    /// How to repeat the bucket tool, if it is one that Thanos runs as a long-lived service.
    pub(super) service: Option<thanos::Service>,
    /// Whether Thanos accepts the command line too.
    pub(super) fits_both: bool,
}

/// Parses the command line. Usage errors and requests for help are returned as [`clap::Error`].
pub(super) fn parse(command: Command, arguments: Vec<OsString>) -> anyhow::Result<Arguments> {
    let mut command = without_overridden_variables(prepared(command), &arguments);
    let thanos::Translated {
        arguments,
        notes: mut warnings,
        service,
        fits_both,
    } = thanos::translate(&command, arguments)?;
    let arguments = settings::merge(&command, arguments, &mut warnings)?;
    let matches = command
        .try_get_matches_from_mut(arguments)
        .map_err(|error| help::advise(redact(error)))?;
    let (mut leaf, mut values) = (&command, &matches);
    while let Some((name, inner)) = values.subcommand()
        && let Some(subcommand) = leaf.find_subcommand(name)
    {
        (leaf, values) = (subcommand, inner);
    }
    // Reject file content passed as a path before it is opened: the error would quote it, including any secrets.
    for arg in leaf.get_arguments() {
        let mut paths = values
            .try_get_many::<PathBuf>(arg.get_id().as_str())
            .ok()
            .flatten()
            .into_iter()
            .flatten();
        anyhow::ensure!(
            !paths.any(|path| config::is_document(path)),
            "{arg} takes a path, not the content of a file"
        );
    }
    let ids = values
        .ids()
        .filter(|id| values.value_source(id.as_str()) != Some(ValueSource::DefaultValue));
    let given = ids.filter_map(|id| leaf.get_arguments().find(|arg| arg.get_id() == id)?.get_long());
    let given: Vec<String> = given.map(str::to_owned).collect();
    let tool = leaf.get_name();
    // A server's settings file can have many of them, which must not bury the tool's own warnings.
    match &*Vec::from_iter(given.iter().map(String::as_str).filter(|flag| ignores(tool, flag))) {
        [] => {}
        [flag] => warnings.push(format!("--{flag} has no effect on `{tool}`")),
        flags => warnings.push(format!("--{} have no effect on `{tool}`", flags.join(", --"))),
    }
    Ok(Arguments {
        matches,
        given,
        warnings,
        service,
        fits_both,
    })
}

/// Lets `--NAME` override the variable of `--NAME-file`, and the reverse, instead of conflicting with it.
fn without_overridden_variables(command: Command, arguments: &[OsString]) -> Command {
    let given = || {
        arguments
            .iter()
            .filter_map(|word| word.to_str()?.strip_prefix("--")?.split('=').next())
    };
    let is_file_of = |file: &str, inline: &str| file.strip_suffix("-file") == Some(inline);
    let is_overridden = |flag: &str| given().any(|other| is_file_of(flag, other) || is_file_of(other, flag));
    command
        .mut_args(|arg| {
            if arg.get_long().is_some_and(is_overridden) {
                arg.env(None)
            } else {
                arg
            }
        })
        .mut_subcommands(|subcommand| without_overridden_variables(subcommand, arguments))
}

/// Completes `command` with the help adjustments of `prepare`.
pub(super) fn prepared(command: Command) -> Command {
    prepare(command, &Settings::augment_args(Command::new("narthex"))).args_override_self(true)
}

/// Whether a tool accepts `flag` only because it shares a group of flags with other subcommands.
fn ignores(tool: &str, flag: &str) -> bool {
    if let Some(is_used) = settings::thanos::is_for(tool, flag) {
        return !is_used;
    }
    match tool {
        _ if settings::thanos::is_compat_flag(flag) => tool == "import",
        "sidecar" => !settings::sidecar::uses(flag),
        _ if settings::sidecar::is_sidecar_flag(flag) => true,
        "import" => !import::uses(flag),
        "compact" | "retention" | "cleanup" | "downsample" => !compact::uses(tool, flag),
        "query-frontend" => !settings::frontend::proxy_uses(flag),
        "mark" => flag == "output",
        "recover" => flag == "server",
        _ => false,
    }
}

/// Adjusts `command` and its subcommands: hides ignored flags and the values of environment variables from the help,
/// and adds `--config.file` to tools that share a setting with `server`.
fn prepare(mut command: Command, server: &Command) -> Command {
    let is_file = |arg: &Arg| arg.get_long() == Some("config.file");
    let is_shared =
        |arg: &Arg| arg.get_env().is_some() && server.get_arguments().any(|other| other.get_env() == arg.get_env());
    if command.get_arguments().any(is_shared) && !command.get_arguments().any(is_file) {
        let file = server.get_arguments().find(|arg| is_file(arg));
        command = command.args(file.map(|arg| arg.clone().id("settings_file")));
    }
    let name = command.get_name().to_owned();
    // A role accepts every flag, so that all roles can share a settings file, but its help lists only the flags it
    // uses.
    let role = Role::named(&name).filter(|_| command.get_arguments().any(|arg| arg.get_id() == "grpc_address"));
    let for_ring_or_queries = |flag: &str| {
        ["cluster.", "ring.", "endpoint", "query.", "store.", "selector."]
            .iter()
            .any(|prefix| flag.starts_with(prefix))
    };
    let is_foreign = |flag: &str| match role {
        Some(Role::Rule) => for_ring_or_queries(flag) && !settings::rules::is_rule_flag(flag),
        Some(role @ (Role::Receive | Role::Store | Role::Query)) => settings::unused_by_role(role, flag).is_some(),
        // For the other roles, `ignores` decides which flags are hidden.
        _ => false,
    };
    let adjust = |arg: Arg| {
        let hide = arg.is_hide_set()
            || arg
                .get_long()
                .is_some_and(|flag| ignores(&name, flag) || is_foreign(flag));
        let has_value = arg.get_action().takes_values();
        arg.hide(hide).hide_env_values(has_value)
    };
    help::shorten(command)
        .mut_args(adjust)
        .mut_subcommands(|subcommand| prepare(subcommand, server))
}

/// Hides the argument quoted in a usage error if it could be a configuration document or a URL with a secret.
fn redact(error: clap::Error) -> clap::Error {
    let quoted = match error.kind() {
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        ErrorKind::InvalidSubcommand | ErrorKind::ArgumentConflict => ContextKind::InvalidSubcommand,
        _ => ContextKind::InvalidValue,
    };
    match error.get(quoted) {
        Some(ContextValue::String(value)) if SECRET_SIGNS.iter().any(|sign| value.contains(sign)) => {
            let text = error
                .to_string()
                .replace(&format!("{value:?}"), "<hidden>")
                .replace(value, "<hidden>");
            clap::Error::raw(error.kind(), text.trim_start_matches("error: "))
        }
        _ => error,
    }
}
