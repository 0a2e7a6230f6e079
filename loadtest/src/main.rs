//! The `loadtest` binary; see [`loadtest::command`]. Exits with 1 if the server failed a check or the run could not
//! complete.

use clap::Parser;
use loadtest::command::Command;
use std::process::ExitCode;

pub(crate) fn main() -> ExitCode {
    match Command::parse().run() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("loadtest: {error:#}");
            ExitCode::FAILURE
        }
    }
}
