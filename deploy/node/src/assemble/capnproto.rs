//! Wiring of the listener for Cap'n Proto replication.

use super::{Assembly, warn_if_exposed};
use anyhow::Context as _;
use model::env::Env;
use tokio::{net::TcpListener, runtime::Handle};
use tokio_util::sync::CancellationToken;

impl Assembly {
    /// Accepts copies from Thanos receivers until `stop`. Call it inside the runtime.
    pub(crate) fn serve_capnproto(
        &self,
        listener: TcpListener,
        env: &Env,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let Some((take, membership)) = self.take_write.clone().zip(self.membership.as_ref()) else {
            return Ok(());
        };
        warn_if_exposed(
            "Cap'n Proto",
            listener.local_addr()?,
            false,
            "let only other receivers reach it",
        );
        let (runtime, metrics, own_env) = (Handle::current(), membership.capnproto_metrics.clone(), env.clone());
        let serve = move || {
            let served = receiver::api::capnproto::serve(listener, take, metrics, own_env);
            runtime.block_on(stop.run_until_cancelled(served));
        };
        (env.spawn.thread("capnproto", Box::new(serve))).context("start the Cap'n Proto listener")
    }
}
