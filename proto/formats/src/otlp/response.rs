//! The bodies of OTLP responses.

use opentelemetry_proto::tonic::collector::metrics::v1::{ExportMetricsPartialSuccess, ExportMetricsServiceResponse};
use prost::Message;
use proto::protobuf::{put_bytes, put_integer};
use serde_json::json;

/// Encodes an `ExportMetricsServiceResponse`. A non-empty `message` makes it a partial success.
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

/// The same as [`failure`], with a `RetryInfo` that tells the sender how long to wait.
pub fn retryable_failure(code: u8, message: &str, seconds: u64, as_json: bool) -> Vec<u8> {
    const TYPE_URL: &str = "type.googleapis.com/google.rpc.RetryInfo";
    if as_json {
        let details = json!([{"@type": TYPE_URL, "retryDelay": format!("{seconds}s")}]);
        return json!({"code": code, "message": message, "details": details})
            .to_string()
            .into_bytes();
    }
    let (mut delay, mut info, mut any, mut status) =
        (Vec::new(), Vec::new(), Vec::new(), failure(code, message, false));
    put_integer(&mut delay, 1, seconds);
    put_bytes(&mut info, 1, &delay);
    put_bytes(&mut any, 1, TYPE_URL.as_bytes());
    put_bytes(&mut any, 2, &info);
    put_bytes(&mut status, 3, &any);
    status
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
