//! Decides about a command line that is valid for both Narthex and Thanos. Reading a Thanos component's line as native
//! would change answers.

use crate::settings::{ServerSettings, bucket};
use anyhow::Context as _;
use model::env::Env;

/// For a command that has no bucket to judge by.
pub(super) const WARNING: &str = "this command line is also valid for Thanos, and is read as native: labels and tenants \
    differ from Thanos's. Add --compat.thanos if the process replaces a Thanos component, or --compat.thanos=false if not";

/// Takes the line for Thanos's if Thanos has written to its bucket. The listeners keep their native defaults.
pub(super) async fn follow_bucket(settings: &mut ServerSettings, env: &Env) -> anyhow::Result<()> {
    if settings.objstore_config.is_none() && settings.objstore_config_file.is_none() {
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
