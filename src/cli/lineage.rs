//! Decides whether a command line that is valid for both Narthex and Thanos is meant for Thanos. Reading a Thanos
//! command line as a native one would change query results.

use crate::settings::{Settings, bucket};
use anyhow::Context as _;
use model::env::Env;

/// The warning for an ambiguous command line when there is no bucket to inspect.
pub(super) const WARNING: &str = "this command line is also valid for Thanos, and is read as native: labels and tenants \
    differ from Thanos's. Add --compat.thanos if the process replaces a Thanos component, or --compat.thanos=false if not";

/// Switches `settings` to Thanos's behaviour if the bucket has blocks written by Thanos. The listeners keep their
/// native defaults.
pub(super) async fn follow_bucket(settings: &mut Settings, env: &Env) -> anyhow::Result<()> {
    if !settings.has_bucket() {
        return Ok(());
    }
    let store = bucket::open_to_read(settings, env)?.store;
    let found = storage::compact::block_of_thanos(&*store).await.context(
        "read the bucket to tell whether this process replaces a Thanos component; \
         --compat.thanos or --compat.thanos=false says so instead",
    )?;
    if let Some(block) = found {
        tracing::warn!(
            %block,
            "the command line is also valid for Thanos and the bucket has its blocks, so labels and tenants follow \
             Thanos; add --compat.thanos to confirm that, or --compat.thanos=false for the native behaviour"
        );
        settings.thanos.is_thanos = true;
        settings.compact.deduplicate_as_thanos();
    }
    Ok(())
}
