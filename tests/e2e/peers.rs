//! History that moves in from other systems has the same samples as at its source.
#![expect(clippy::disallowed_methods, reason = "tests run real processes in real time")]

mod adoption;
mod migrate;
pub(crate) mod mimir;
mod vmctl;

use anyhow::{Result, ensure};
use std::process::Command;

/// Runs a command that must succeed, and returns all that it printed.
pub(crate) fn run(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "{command:?}: {text}");
    Ok(text)
}

pub(crate) fn narthex(arguments: &[&str]) -> Result<String> {
    run(Command::new(loadtest::harness::process::narthex_binary()?).args(arguments))
}
