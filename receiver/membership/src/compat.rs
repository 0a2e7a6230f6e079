//! Adapters that keep the methods of earlier releases working.

use crate::member::Membership;
use bytes::Bytes;
use cluster::peers::Peers;
use futures::FutureExt as _;
use model::{admin::Administer, push::Push, time::Timestamp};
use std::{future::ready, sync::Arc};
use tokio_util::sync::CancellationToken;
use tracing_mutex::parkinglot::Mutex;

impl Membership {
    #[doc(hidden)]
    pub fn serve(&self, prefix: &'static [u8], respond: impl Fn(&[u8]) -> Bytes + Send + 'static) {
        let respond = Mutex::new(respond);
        let handler = move |request: Bytes| ready(Ok(respond.lock()(&request))).boxed();
        self.handlers.prefixed.serve(prefix, Arc::new(handler));
    }

    /// Does nothing, because [`Self::follow`] already shares the limits.
    #[doc(hidden)]
    pub fn share_limits(self: &Arc<Self>, _: Arc<dyn Peers>, _: CancellationToken) {}

    #[doc(hidden)]
    pub fn set_bucket_deleter(&self, deleter: Arc<dyn Administer>) {
        *self.deleter.with_bucket.lock() = Some(deleter);
    }

    #[doc(hidden)]
    pub fn hindrance(&self) -> Option<&'static str> {
        self.unavailable_reason()
    }

    #[doc(hidden)]
    pub fn no_group(&self) -> &'static str {
        self.no_group_reason()
    }

    #[doc(hidden)]
    pub fn near(&self) -> Arc<dyn Push> {
        self.replica_sink()
    }

    #[doc(hidden)]
    pub fn file_thin_until(&self) -> Timestamp {
        self.file_under_replicated_until()
    }

    #[doc(hidden)]
    pub fn away(&self) -> usize {
        self.unreachable_count()
    }
}
