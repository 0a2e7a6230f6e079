//! Names that earlier releases published. An alias inside a module has to stay there, as a hidden re-export.

use crate::grpc::{
    push_client::PushClient,
    unary::{Topic, UnaryClient, UnaryError},
};
use bytes::Bytes;
use model::push::SeriesRef;
use std::time::Duration;

impl PushClient {
    #[doc(hidden)]
    pub fn away_because(&self) -> Option<String> {
        self.down_reason()
    }

    #[doc(hidden)]
    pub fn life(&self) -> u32 {
        self.epoch()
    }

    #[doc(hidden)]
    pub fn life_of(number: SeriesRef) -> u32 {
        Self::epoch_of(number)
    }

    #[doc(hidden)]
    pub fn patience(&self) -> Duration {
        self.hedge_delay()
    }

    #[doc(hidden)]
    pub fn is_late(&self) -> bool {
        self.is_slow()
    }
}

impl UnaryClient {
    #[doc(hidden)]
    pub async fn ask(&self, address: &str, topic: Topic, payload: Bytes) -> Result<Bytes, UnaryError> {
        self.request(address, topic, payload).await
    }
}
