//! Prints the man page and shell completions, for packages.

use clap::{Command, Subcommand};
use clap_complete::Shell;
use std::{io::Write as _, process::ExitCode};

#[derive(Debug, Subcommand)]
pub(crate) enum Manual {
    /// Print the completion script for a shell
    Completions {
        /// The shell
        shell: Shell,
    },
    /// Print the man page
    Man,
}

impl Manual {
    pub(crate) fn print(&self, mut command: Command) -> anyhow::Result<ExitCode> {
        let mut text = Vec::new();
        match self {
            Self::Completions { shell } => clap_complete::generate(*shell, &mut command, "narthex", &mut text),
            Self::Man => clap_mangen::Man::new(command).render(&mut text)?,
        }
        std::io::stdout().write_all(&text)?;
        Ok(ExitCode::SUCCESS)
    }
}
