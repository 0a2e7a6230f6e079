//! Reloads configuration files while the process runs.
//!
//! An invalid file stops start-up. Later, an invalid, emptied or truncated file is logged and the last good settings stay.

use crate::file;
use anyhow::Context;
use model::env::Env;
use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};
use std::{path::Path, time::Duration};
use tokio_util::sync::CancellationToken;

/// How often a file is looked at.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// A changed file must stay the same for this long, so that a write in progress is not applied.
const SETTLE: Duration = Duration::from_millis(250);

/// Reads a text file of at most [`crate::DOCUMENT_BYTES_MAX`].
pub fn read(env: &Env, path: &Path) -> anyhow::Result<String> {
    file::read(&*env.fs, path)
}

/// Follows such files until the process ends, and shows in its metrics whether their last change could be used.
#[derive(Clone)]
pub struct SettingsFiles {
    /// Where files are read.
    pub env: Env,
    stop: CancellationToken,
    usable: Family<Vec<(&'static str, &'static str)>, Gauge>,
    checks: Family<[(&'static str, &'static str); 2], Counter>,
}

impl SettingsFiles {
    /// Follows files until `stop` is cancelled.
    pub fn new(env: Env, stop: CancellationToken, registry: &mut Registry) -> Self {
        let usable = Family::default();
        registry.register(
            "narthex_config_last_reload_successful",
            "Whether the last reload of a configuration file succeeded; after a failure the previous settings stay \
             in use",
            usable.clone(),
        );
        let checks = Family::default();
        let help = "Checks of a configuration file for changes, by whether its last reload had succeeded";
        registry.register("narthex_config_checks", help, checks.clone());
        Self {
            env,
            stop,
            usable,
            checks,
        }
    }

    /// Hands what `read` gives to `apply`, now and whenever it changes. `what` names it in messages.
    pub fn follow(
        &self,
        what: &'static str,
        read: impl Fn(&Env) -> anyhow::Result<String> + Send + Sync + 'static,
        apply: impl Fn(&str) -> anyhow::Result<()> + Send + Sync + 'static,
    ) -> anyhow::Result<()> {
        let text = read(&self.env).with_context(|| what.to_owned())?;
        apply(&text).with_context(|| what.to_owned())?;
        let usable = self.usable.get_or_create_owned(&vec![("file", what)]);
        usable.set(1);
        let checks =
            ["failure", "success"].map(|result| self.checks.get_or_create_owned(&[("file", what), ("result", result)]));
        let (world, stop) = (self.env.clone(), self.stop.clone());
        let watch = async move {
            let read = || read(&world).map_err(|error| format!("{error:#}"));
            let (mut known, mut in_use) = (Ok(text.clone()), text);
            loop {
                tokio::select! { () = world.clock.sleep(LOOK_EVERY) => {}, () = stop.cancelled() => return }
                checks[usize::from(usable.get() == 1)].inc();
                let found = read();
                if found == known {
                    continue;
                }
                world.clock.sleep(SETTLE).await;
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
                usable.set(applied.is_ok().into());
                match applied {
                    Ok(()) => tracing::info!("{what}: reloaded"),
                    Err(error) => tracing::error!(error, "{what}: reload failed; keeping the previous settings"),
                }
                known = found;
            }
        };
        self.env.spawn.task("watch-file", Box::pin(watch));
        Ok(())
    }
}
