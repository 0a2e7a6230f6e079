//! Runs each API call with its memory charged to the quota for reads, and under the limits of its tenants.

use super::{
    answer::{ApiError, ApiResult, ErrorType},
    catalogue::Call,
    params::tenants_of,
    result::PIECE_BYTES,
    stream,
};
use crate::{
    limits::{LIMITS_HEADER, Limits, ReadLimits},
    service::unless,
};
use axum::{
    body::{Body, HttpBody as _, to_bytes},
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use model::{env::Env, quota, tenant::Tenant};
use std::{sync::Arc, time::Duration};

/// A non-streamed response larger than this is charged to the memory quota, and must be read within the send timeout.
const UNCHARGED_BYTES_MAX: u64 = 256 << 10;

pub(super) struct Admission {
    pub(super) env: Env,
    pub(super) limits: ReadLimits,
    pub(super) send_timeout: Duration,
}

fn reads_series(call: &Call) -> bool {
    matches!(call.tag, "query" | "labels" | "remote" | "search")
        && !matches!(call.path, "/api/v1/format_query" | "/api/v1/parse_query")
}

/// Runs `work` within the timeout of the tenants, if they have one.
pub(super) async fn within_limit<T>(env: &Env, limits: &Limits, work: impl Future<Output = T> + Send) -> ApiResult<T> {
    let timed_out = || ApiError::new(ErrorType::Timeout, limits.timed_out().0);
    match limits.values.timeout {
        Some(timeout) => unless(work, env.clock.sleep(timeout)).await.ok_or_else(timed_out),
        None => Ok(work.await),
    }
}

pub(super) async fn admit(
    State((admission, call)): State<(Arc<Admission>, &'static Call)>,
    mut request: Request,
    next: Next,
) -> ApiResult<Response> {
    let Admission {
        env,
        limits,
        send_timeout,
    } = &*admission;
    // An invalid tenant is reported later, by the handlers that need one.
    let tenants = tenants_of(request.headers()).unwrap_or_else(|_| Tenant::default().into());
    let lease = limits.quota.lease(&tenants.as_slice()[0]);
    let purpose = request.extensions().get().copied().unwrap_or_default();
    let limits = match reads_series(call) {
        true => limits.of(tenants.as_slice(), purpose, request.headers(), env.clock.now()),
        false => Limits::default(),
    };
    if let Some(value) = limits.header() {
        request.headers_mut().insert(LIMITS_HEADER, value);
    }
    request.extensions_mut().insert(limits.clone());
    let respond = async {
        let response = within_limit(env, &limits, next.run(request)).await?;
        let length = response.body().size_hint().exact().unwrap_or(0);
        if length <= UNCHARGED_BYTES_MAX {
            return Ok(response);
        }
        quota::hold(length as usize)?;
        let (parts, body) = response.into_parts();
        let failed = |error: axum::Error| ApiError::new(ErrorType::Unavailable, error.to_string());
        let bytes = to_bytes(body, usize::MAX).await.map_err(failed)?;

        let body: Body = stream::body_within(env, *send_timeout, async move |pieces| {
            for piece in bytes.chunks(PIECE_BYTES) {
                pieces.send(piece.to_vec()).await?;
            }
            Ok(())
        });
        Ok(Response::from_parts(parts, body))
    };
    lease.scope(respond).await
}
