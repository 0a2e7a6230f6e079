//! Code shared by the querier's built-in frontend and `narthex query-frontend`: detecting the cache bypass header, and
//! writing a merged response.

use super::{
    answer::{ApiResponse, json_response},
    result::PIECE_BYTES,
    stream,
};
use crate::frontend::Merged;
use ::http::{HeaderMap, StatusCode, header};
use axum::{body::Body, response::Response};
use model::{env::Env, error::WarningKind};
use std::{sync::Arc, time::Duration};

/// Whether a request or a response says `Cache-Control: no-store`.
pub(super) fn is_no_store(headers: &HeaderMap) -> bool {
    let values = headers.get_all(header::CACHE_CONTROL).iter();
    let mut directives = values.flat_map(|value| value.to_str().unwrap_or("").split(','));
    directives.any(|directive| directive.trim().eq_ignore_ascii_case("no-store"))
}

/// Builds the response for a merged result. A large one is streamed, and must be read within `send_timeout`.
pub(super) fn respond(env: &Env, send_timeout: Duration, merged: Arc<Merged>) -> Response {
    let mut head = ApiResponse::new().json;
    head.raw("{\"resultType\":\"matrix\",\"result\":[");
    let (mut out, mut next) = (head.out, 0);
    // Appends the next piece of the response to `out`, and returns whether it was the last.
    let mut fill = move |out: &mut Vec<u8>| {
        while let Some(series) = merged.series.get(next) {
            if out.len() >= PIECE_BYTES {
                return false;
            }
            out.extend((next > 0).then_some(b','));
            series.write(out);
            next += 1;
        }
        out.extend_from_slice(b"]}");
        out.extend(ApiResponse::tail(
            &mut Vec::new(),
            &mut merged
                .infos
                .iter()
                .map(|info| WarningKind::Remark.because(info))
                .collect(),
        ));
        true
    };
    let body = match fill(&mut out) {
        true => Body::from(out),
        false => stream::body_within(env, send_timeout, async move |pieces| {
            loop {
                pieces.send(std::mem::take(&mut out)).await?;
                if fill(&mut out) {
                    return pieces.send(out).await;
                }
            }
        }),
    };
    json_response(StatusCode::OK, body, false)
}
