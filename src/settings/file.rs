//! The settings file: its keys become flags that precede those of the command line, so one parser checks both.

use super::Settings;
use anyhow::Context;
use clap::{Arg, ArgAction, Args as _, Command};
use config::{self, Error, Node};
use std::{collections::BTreeMap, ffi::OsString, path::PathBuf};

/// The maximum number of values that one key of the settings file may list.
const VALUES_MAX: usize = 10_000;

/// The list whose default an empty value turns off.
const REPLICA_LABEL: &str = "query.replica-label";

/// Inserts the settings of `--config.file` into `arguments`, leaving out those that a variable overrides and those that
/// the subcommand does not have. Adds warnings about values that have no effect.
pub(crate) fn merge(
    mut command: &Command,
    mut arguments: Vec<OsString>,
    warnings: &mut Vec<String>,
) -> anyhow::Result<Vec<OsString>> {
    let mut start = arguments.len().min(1);
    while let Some(subcommand) = arguments.get(start).and_then(|word| command.find_subcommand(word)) {
        (command, start) = (subcommand, start + 1);
    }
    let asks_help = arguments
        .get(start)
        .is_some_and(|word| ["help", "--help", "-h"].iter().any(|help| word == help));
    let from_env = |key: &str| std::env::var_os(flag(command, key)?.get_env()?);
    let paths = values_of(&arguments, "config.file");
    let path = paths.first().cloned().or_else(|| from_env("config.file"));
    let Some(path) = path
        .map(PathBuf::from)
        .filter(|_| !asks_help && flag(command, "config.file").is_some())
    else {
        return Ok(arguments);
    };
    anyhow::ensure!(
        !config::is_document(&path),
        "--config.file takes a path, not the content of a file"
    );
    if paths.len() > 1 {
        warnings.push("--config.file is repeated; only the first file is read".to_owned());
    }
    let read = config::read_stream(&path).and_then(|text| Ok(parse(&text)?));
    let mut flags = Vec::new();
    for (key, values) in read.with_context(|| format!("settings file {}", path.display()))? {
        let Some(arg) = flag(command, &key) else { continue };
        // The keys `X` and `X-file` are two forms of one setting, so an override of either form also overrides the
        // other.
        let twin = key
            .strip_suffix("-file")
            .map_or_else(|| format!("{key}-file"), str::to_owned);
        if from_env(&key).or(from_env(&twin)).is_some() || !values_of(&arguments, &twin).is_empty() {
            continue;
        }
        if key == REPLICA_LABEL && values_of(&arguments, &key).iter().any(|value| value.is_empty()) {
            continue;
        }
        // The file is written for the servers, so it must not rule out a flag of a tool.
        let is_tool = arguments.get(1).is_some_and(|word| word == "tools");
        if let Some(other) = conflicting_flag(command, arg, &arguments).filter(|_| is_tool) {
            warnings.push(format!("{key} of the settings file has no effect with --{other}"));
            continue;
        }
        if values.len() > 1 && !matches!(arg.get_action(), ArgAction::Append) {
            warnings.push(format!("{key} takes one value; only the last in its list is used"));
        }
        flags.extend(values.iter().map(|value| format!("--{key}={value}").into()));
    }
    arguments.splice(start..start, flags);
    Ok(arguments)
}

fn flag<'c>(command: &'c Command, long: &str) -> Option<&'c Arg> {
    command.get_arguments().find(|arg| arg.get_long() == Some(long))
}

/// Returns a flag of the command line with which `arg` cannot be used.
fn conflicting_flag<'a>(command: &Command, arg: &Arg, arguments: &'a [OsString]) -> Option<&'a str> {
    let excludes = |one: &Arg, other: &Arg| command.get_arg_conflicts_with(one).contains(&other);
    let mut given = (arguments.iter()).filter_map(|word| word.to_str()?.strip_prefix("--")?.split('=').next());
    given.find(|long| flag(command, long).is_some_and(|other| excludes(arg, other) || excludes(other, arg)))
}

/// The values that the command line gives to a flag.
fn values_of(arguments: &[OsString], long: &str) -> Vec<OsString> {
    let value = |(index, word): (usize, &OsString)| match word.to_str()?.strip_prefix("--")?.strip_prefix(long)? {
        "" => arguments.get(index + 1).cloned(),
        rest => rest.strip_prefix('=').map(OsString::from),
    };
    arguments.iter().enumerate().filter_map(value).collect()
}

/// Values by flag name.
type Flags = BTreeMap<String, Vec<String>>;

fn parse(text: &str) -> Result<Flags, Error> {
    let mut flags = Flags::new();
    flatten(
        &Settings::augment_args(Command::new("narthex")),
        "",
        &Node::parse(text)?,
        &mut flags,
    )?;
    Ok(flags)
}

fn flatten(schema: &Command, prefix: &str, map: &Node, flags: &mut Flags) -> Result<(), Error> {
    let known = schema.get_arguments().filter_map(Arg::get_long);
    let known: Vec<&str> = known.filter(|long| *long != "config.file").collect();
    for (key, value) in map.entries()? {
        let name = format!("{prefix}{}", key.text()?);
        let section = format!("{name}.");
        if value.entries().is_ok() && known.iter().any(|long| long.starts_with(&section)) {
            flatten(schema, &section, value, flags)?;
            continue;
        }
        let Some(arg) = flag(schema, &name).filter(|_| known.contains(&&*name)) else {
            return Err(key.unknown_key(&name, value, &known));
        };
        let mut values = values(arg, value).map_err(|error| error.under_key(&name))?;
        if name == REPLICA_LABEL && values.is_empty() {
            values.push(String::new());
        }
        if !values.is_empty() && flags.insert(name.clone(), values).is_some() {
            return Err(key.error(format_args!("{name} is set twice, once with dots and once nested")));
        }
    }
    Ok(())
}

/// A key's values as the command line would have them; none if it is blank.
fn values(arg: &Arg, value: &Node) -> Result<Vec<String>, Error> {
    let kind = arg
        .get_value_names()
        .and_then(<[_]>::first)
        .map_or("", |name| name.as_str());
    let is_bool = arg.get_value_parser().type_id() == clap::value_parser!(bool).type_id();
    let single = |node: &Node| {
        let text = node.text()?;
        let normalized = match kind {
            _ if is_bool => config::parse_bool(text).map(|value| value.to_string()),
            "COUNT" | "WEIGHT" => config::parse_integer(text).map(|value| value.to_string()),
            _ => Ok(text.to_owned()),
        };
        normalized.map_err(|message| node.error(message))
    };
    let pair = |(name, value): &(Node, Node)| Ok(format!("{}={}", name.text()?, value.text()?));
    let values: Vec<String> = match (value.items(), value.entries()) {
        _ if kind == "YAML" && value.text().is_err() => vec![value.to_yaml()],
        (Ok(items), _) => items.iter().map(single).collect::<Result<_, _>>()?,
        (_, Ok(entries)) if kind == "NAME=VALUE" || entries.is_empty() => {
            entries.iter().map(pair).collect::<Result<_, _>>()?
        }
        _ => vec![single(value)?],
    };
    match values.len() <= VALUES_MAX {
        true => Ok(values),
        false => Err(value.error(format_args!("list exceeds the limit of {VALUES_MAX} values"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_file_keys_are_converted_to_flags_and_values() {
        for (text, key, expected) in [
            ("data: {dir: /x}", "data.dir", &["/x"][..]),
            ("label: [a=b, c=d]", "label", &["a=b", "c=d"]),
            ("label: {a: 1.10}", "label", &["a=1.10"]),
            ("query.concurrency: 3_000", "query.concurrency", &["3000"]),
            ("endpoint: {tls: Yes}", "endpoint.tls", &["true"]),
            ("cluster: {zone: no}", "cluster.zone", &["no"]),
            ("tenant: {default: 0123}", "tenant.default", &["0123"]),
            (
                "objstore: {config: {a: {b: 0123, c: true, d: }}}",
                "objstore.config",
                &[r#"{"a": {"b": "0123", "c": true, "d": null}}"#],
            ),
            (
                "selector.relabel-config: [{action: drop}]",
                "selector.relabel-config",
                &[r#"[{"action": "drop"}]"#],
            ),
        ] {
            assert_eq!(parse(text).unwrap()[key], expected, "{text}");
        }
        assert!(
            parse("data:\nquery: {timeout: }\nobjstore.config:\n")
                .unwrap()
                .is_empty()
        );
    }

    #[test]
    fn invalid_settings_file_errors_name_the_problem() {
        for (text, phrase) in [
            (
                "query: {timeout: 1m}\nquery.timeout: 2m\n",
                "query.timeout is set twice",
            ),
            ("label: [{region: eu}]\n", "label: expected a single value"),
            (
                "data: {dri: /x}",
                "unknown key \"data.dri\"; did you mean \"data.dir\"?",
            ),
            ("config.file: other.yml", "unknown key"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(phrase), "{error}");
        }
    }
}
