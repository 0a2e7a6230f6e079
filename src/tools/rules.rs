//! `narthex check rules`, `narthex tools rules-check` and `narthex tools rules`.

mod backfill;

use crate::{env, ops::banner::say};
use clap::{Args, Subcommand, builder::PossibleValuesParser};
use promql::engine::EngineOptions;
use rules::metadata::Features;
use std::{path::PathBuf, process::ExitCode};

/// The files that a command works on.
#[derive(Debug, Args)]
pub(crate) struct Files {
    /// The files
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,

    /// Features to enable, as for the server (repeatable or comma-separated)
    #[arg(long = "enable-feature", value_name = "NAME", value_delimiter = ',', value_parser = PossibleValuesParser::new(FEATURES.iter().chain(RULE_FEATURES).copied()))]
    features: Vec<String>,
}

/// The flags of `thanos tools rules-check`.
#[derive(Debug, Args)]
pub(crate) struct Patterns {
    /// Rule files, or a glob that matches at least one (repeatable)
    #[arg(long, required = true, value_name = "GLOB")]
    rules: Vec<PathBuf>,
}

const FEATURES: [&str; 4] = [
    "promql-experimental-functions",
    "promql-delayed-name-removal",
    "promql-extended-range-selectors",
    "promql-binop-fill-modifiers",
];

/// The features of recorded metadata, and those of promtool that change no result.
const RULE_FEATURES: &[&str] = &[
    "type-and-unit-labels",
    "auto-recording-metadata",
    "promql-duration-expr",
    "promql-unquoted-utf8-names",
];

/// `narthex tools rules …`
#[derive(Debug, Subcommand)]
pub(crate) enum RulesTool {
    /// Run rule unit tests in promtool's format
    Test {
        #[command(flatten)]
        files: Files,

        /// Run only the tests whose name matches this regular expression (repeatable)
        #[arg(long, value_name = "REGEX")]
        run: Vec<regex::Regex>,
    },
    /// Compute recording rules over history, and store the samples that are missing
    Backfill(Box<backfill::Flags>),
}

impl Files {
    fn options(&self) -> EngineOptions {
        let [experimental_functions, delayed_name_removal, _always_on, fill_modifiers] =
            FEATURES.map(|feature| self.features.iter().any(|enabled| enabled == feature));
        EngineOptions {
            experimental_functions,
            delayed_name_removal,
            fill_modifiers,
            type_and_unit_labels: self.metadata().is_labelled,
            ..EngineOptions::default()
        }
    }

    fn metadata(&self) -> Features {
        Features::new(|feature| self.features.iter().any(|enabled| enabled == feature))
    }

    /// Prints the outcome of `check` for each file. Fails if any fails.
    async fn each(&self, check: impl AsyncFn(&PathBuf) -> anyhow::Result<String>) -> ExitCode {
        let mut code = ExitCode::SUCCESS;
        for path in &self.files {
            match check(path).await {
                Ok(summary) => say(format_args!("{}: {summary}", path.display())),
                Err(error) => {
                    eprintln!("{}: {error:#}", path.display());
                    code = ExitCode::FAILURE;
                }
            }
        }
        code
    }

    /// Validates rule files.
    pub(crate) async fn check(self) -> ExitCode {
        let check = async |path: &PathBuf| {
            let text = config::read(&storage::disk::Disk, path)?;
            let groups = rules::spec::parse_file("", &text, self.options().parser_options())?;
            let count: usize = groups.iter().map(|group| group.rule_count()).sum();
            Ok(format!("ok, {count} rules in {} groups", groups.len()))
        };
        self.each(check).await
    }
}

impl Patterns {
    /// Validates the files that match. A pattern without a match fails too.
    pub(crate) async fn check(self) -> ExitCode {
        let (mut files, mut is_complete) = (Vec::new(), true);
        for pattern in &self.rules {
            match rules::files::expand(&storage::disk::Disk, pattern) {
                Ok(found) if !found.is_empty() => files.extend(found),
                found => {
                    let reason = found.map_or_else(|error| format!("{error:#}"), |_| "no file matches".to_owned());
                    eprintln!("{}: {reason}", pattern.display());
                    is_complete = false;
                }
            }
        }
        let features = Vec::new();
        let code = Files { files, features }.check().await;
        if is_complete { code } else { ExitCode::FAILURE }
    }
}

impl RulesTool {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let env = env::real(tokio::runtime::Handle::current());
        let (files, run) = match self {
            Self::Test { files, run } => (files, run),
            Self::Backfill(flags) => return flags.run(&env).await.map(|()| ExitCode::SUCCESS),
        };
        let selected = |name: &str| run.is_empty() || run.iter().any(|pattern| pattern.is_match(name));
        let test = async |path: &PathBuf| {
            let failures = rules::unit_test::run(path, &selected, &files.options(), files.metadata(), &env).await?;
            anyhow::ensure!(failures.is_empty(), "FAILED\n{}", failures.join("\n"));
            Ok("ok".to_owned())
        };
        Ok(files.each(test).await)
    }
}
