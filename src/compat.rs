//! Names that earlier releases published. An alias inside a module has to stay there, as a hidden re-export.

pub use crate::{
    ops::{admin, banner, metrics, status},
    server::{self as serve, auth as web, grpc_tls as between, tenancy, tls},
    settings::{bucket as objstore, endpoints as discover, ring},
};
pub use config::{reload as watch, role};
pub use membership::{limits, readers as members};

use crate::server::auth::Guard;
use axum::{extract::Request, middleware::Next, response::Response};
use std::sync::Arc;

impl Guard {
    #[doc(hidden)]
    pub async fn stand(guard: Arc<Self>, request: Request, next: Next) -> Response {
        Self::handle(guard, request, next).await
    }
}
