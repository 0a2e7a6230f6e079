//! `narthex tools cut`: makes a running process cut its head into blocks and upload them now.

use super::server::{Credentials, call, server};
use crate::ops::banner::say;
use clap::Args;
use std::{process::ExitCode, time::Duration};

/// The timeout of the cut request. It is long because a cut writes and uploads the whole head.
const CUT_TIME_MAX: Duration = Duration::from_secs(15 * 60);

/// Flags of `cut`.
#[derive(Debug, Args)]
pub struct Cut {
    /// HTTP address of the process: HOST:PORT or a URL, optionally with user:password@. It must run with
    /// --web.enable-admin-api
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:10902", value_parser = server)]
    server: String,

    #[command(flatten)]
    credentials: Credentials,
}

impl Cut {
    /// Requests the cut and prints one line per block.
    pub async fn run(self) -> anyhow::Result<ExitCode> {
        let url = format!("{}/api/v1/admin/cut", self.server);
        let client = self.credentials.client(&self.server, CUT_TIME_MAX)?;
        let response = call(client.post(&url), &url).await?;
        let blocks = response["data"]["blocks"].as_array().cloned().unwrap_or_default();
        for block in &blocks {
            let text = |key: &str| block[key].as_str().unwrap_or_default().to_owned();
            say(format_args!(
                "{}  tenant {}  {} series  {} samples",
                text("ulid"),
                text("tenant"),
                block["series"],
                block["samples"]
            ));
        }
        match blocks.len() {
            1 => say("1 block cut and uploaded"),
            count => say(format_args!("{count} blocks cut and uploaded")),
        }
        Ok(ExitCode::SUCCESS)
    }
}
