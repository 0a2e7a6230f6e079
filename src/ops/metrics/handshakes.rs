//! Exports the failed TLS handshakes of the listeners.

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric as _},
    metrics::{MetricType, counter::ConstCounter},
};
use std::fmt;

#[derive(Debug)]
pub(super) struct Failures;

impl Collector for Failures {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help =
            "Failed TLS handshakes, by reason: client_certificate, server_certificate, plain_text, protocol or other";
        let mut family =
            encoder.encode_descriptor("narthex_tls_handshake_failures", help, None, MetricType::Counter)?;
        proto::grpc::handshakes::failures().try_for_each(|(reason, count)| {
            ConstCounter::new(count).encode(family.encode_family(&[("reason", reason)])?)
        })
    }
}
