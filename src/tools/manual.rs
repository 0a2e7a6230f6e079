//! Prints the man page and shell completions, for packages.

use anyhow::Context as _;
use clap::{Command, Subcommand};
use clap_complete::Shell;
use std::{io::Write as _, path::PathBuf, process::ExitCode};

#[derive(Debug, Subcommand)]
pub(crate) enum Manual {
    /// Print the completion script for a shell
    Completions {
        /// The shell
        shell: Shell,
    },
    /// Print the man page, or write those of all commands
    Man {
        /// Write a page for each command into this directory
        #[arg(long, value_name = "DIR")]
        output_dir: Option<PathBuf>,
    },
}

impl Manual {
    pub(crate) fn print(&self, mut command: Command) -> anyhow::Result<ExitCode> {
        let mut text = Vec::new();
        match self {
            Self::Completions { shell } => clap_complete::generate(*shell, &mut command, "narthex", &mut text),
            Self::Man { output_dir: None } => clap_mangen::Man::new(command).render(&mut text)?,
            Self::Man { output_dir: Some(dir) } => {
                clap_mangen::generate_to(command, dir)
                    .with_context(|| format!("write man pages to {}", dir.display()))?;
            }
        }
        std::io::stdout().write_all(&text)?;
        Ok(ExitCode::SUCCESS)
    }
}
