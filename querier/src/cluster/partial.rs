//! The gRPC route for cluster-wide requests in a process that has data, but handles only some kinds of request.

use super::{Cluster, Envelope, Outcome, text};
use bytes::Bytes;
use proto::grpc::inspect;
use std::sync::Arc;

impl Cluster {
    /// Like [`Self::routes`], but does not relay requests. A topic without a handler gets [`Outcome::Foreign`], because
    /// [`Outcome::NotServed`] would claim that the process has no data to report on.
    pub fn partial_routes(self: Arc<Self>) -> axum::Router {
        inspect::routes(Arc::new(move |payload| {
            let cluster = Arc::clone(&self);
            Box::pin(async move {
                let envelope: Envelope = serde_json::from_slice(&payload).map_err(text)?;
                let mut report = cluster.here(&envelope).await;
                if matches!(report.outcome, Outcome::NotServed) {
                    (report.outcome, report.process) = (Outcome::Foreign, None);
                }
                serde_json::to_vec(&[report]).map(Bytes::from).map_err(text)
            })
        }))
    }
}
