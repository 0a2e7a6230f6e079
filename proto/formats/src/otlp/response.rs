//! The bodies of OTLP responses.

use opentelemetry_proto::tonic::collector::metrics::v1::{ExportMetricsPartialSuccess, ExportMetricsServiceResponse};
use prost::Message;
use proto::protobuf::{put_bytes, put_integer};
use serde_json::json;

/// An `ExportMetricsServiceResponse`. With a `message` it reports a partial success.
pub fn success(rejected_points: u64, message: &str, as_json: bool) -> Vec<u8> {
    if as_json {
        let partial = json!({"rejectedDataPoints": rejected_points.to_string(), "errorMessage": message});
        let response = if message.is_empty() {
            json!({})
        } else {
            json!({"partialSuccess": partial})
        };
        return response.to_string().into_bytes();
    }
    let partial_success = (!message.is_empty()).then(|| ExportMetricsPartialSuccess {
        rejected_data_points: rejected_points as i64,
        error_message: message.to_owned(),
    });
    ExportMetricsServiceResponse { partial_success }.encode_to_vec()
}

/// A `google.rpc.Status` with a gRPC status code.
pub fn failure(code: u8, message: &str, as_json: bool) -> Vec<u8> {
    if as_json {
        return json!({"code": code, "message": message}).to_string().into_bytes();
    }
    let mut status = Vec::new();
    put_integer(&mut status, 1, code.into());
    put_bytes(&mut status, 2, message.as_bytes());
    status
}
