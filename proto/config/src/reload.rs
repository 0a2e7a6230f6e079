//! Reloads configuration files while the process runs.
//!
//! An invalid file stops start-up. Later, an invalid, emptied or truncated file is logged and the last good settings
//! stay.

use crate::file;
use anyhow::Context;
use model::env::Env;
use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};
use std::{path::Path, time::Duration};
use tokio_util::sync::CancellationToken;

/// Interval between checks of a file for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// How long a changed file must stay the same before it is applied, so that a write in progress is not picked up.
const SETTLE_TIME: Duration = Duration::from_millis(250);

/// Reads a text file of at most [`crate::DOCUMENT_BYTES_MAX`].
pub fn read(env: &Env, path: &Path) -> anyhow::Result<String> {
    file::read(&*env.fs, path)
}

/// Watches configuration files and exports whether each file's last reload succeeded.
#[derive(Clone)]
pub struct SettingsFiles {
    /// The environment through which files are read.
    pub env: Env,
    stop: CancellationToken,
    last_reload_ok: Family<Vec<(&'static str, &'static str)>, Gauge>,
    checks: Family<[(&'static str, &'static str); 2], Counter>,
}

impl SettingsFiles {
    /// Creates a watcher that runs until `stop` is cancelled, and registers its metrics.
    pub fn new(env: Env, stop: CancellationToken, registry: &mut Registry) -> Self {
        let last_reload_ok = Family::default();
        registry.register(
            "narthex_config_last_reload_successful",
            "Whether the last reload of a configuration file succeeded; after a failure the previous settings stay \
             in use",
            last_reload_ok.clone(),
        );
        let checks = Family::default();
        let help = "Checks of a configuration file for changes, by whether its last reload had succeeded";
        registry.register("narthex_config_checks", help, checks.clone());
        Self {
            env,
            stop,
            last_reload_ok,
            checks,
        }
    }

    /// Passes the result of `read` to `apply`, once immediately and then whenever it changes. `what` names the file in
    /// logs and metrics.
    pub fn follow(
        &self,
        what: &'static str,
        read: impl Fn(&Env) -> anyhow::Result<String> + Send + Sync + 'static,
        apply: impl Fn(&str) -> anyhow::Result<()> + Send + Sync + 'static,
    ) -> anyhow::Result<()> {
        let text = read(&self.env).with_context(|| what.to_owned())?;
        apply(&text).with_context(|| what.to_owned())?;
        let last_reload_ok = self.last_reload_ok.get_or_create_owned(&vec![("file", what)]);
        last_reload_ok.set(1);
        let checks =
            ["failure", "success"].map(|result| self.checks.get_or_create_owned(&[("file", what), ("result", result)]));
        let (env, stop) = (self.env.clone(), self.stop.clone());
        let watch = async move {
            let read = || read(&env).map_err(|error| format!("{error:#}"));
            let (mut last_seen, mut in_use) = (Ok(text.clone()), text);
            loop {
                tokio::select! { () = env.clock.sleep(POLL_INTERVAL) => {}, () = stop.cancelled() => return }
                checks[usize::from(last_reload_ok.get() == 1)].inc();
                let found = read();
                if found == last_seen {
                    continue;
                }
                env.clock.sleep(SETTLE_TIME).await;
                if read() != found {
                    continue;
                }
                let applied = match &found {
                    Ok(text) => file::check_complete(&in_use, text)
                        .and_then(|()| apply(text))
                        .map(|()| in_use.clone_from(text))
                        .map_err(|error| format!("{error:#}")),
                    Err(error) => Err(error.clone()),
                };
                last_reload_ok.set(applied.is_ok().into());
                match applied {
                    Ok(()) => tracing::info!("{what}: reloaded"),
                    Err(error) => tracing::error!(error, "{what}: reload failed; keeping the previous settings"),
                }
                last_seen = found;
            }
        };
        self.env.spawn.service("watch-file", Box::pin(watch));
        Ok(())
    }
}
