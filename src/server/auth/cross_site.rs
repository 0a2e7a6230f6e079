//! Protection against cross-site request forgery: another site's page can make a browser send a request here, with the
//! credentials and the network access that the browser has.

use super::{
    denial::{Denial, Reason},
    routes::Permission,
};
use axum::{extract::Request, http::header};

pub(super) fn check(request: &Request, permission: Option<Permission>) -> Result<(), Denial> {
    let may_change_state = !request.method().is_safe() && permission != Some(Permission::Read);
    match may_change_state && is_cross_site(request) {
        true => Err(Reason::CrossSite.because("requests from another site's page may not change data or settings")),
        false => Ok(()),
    }
}

/// Returns whether a browser sent the request from another site's page. Browsers send `Sec-Fetch-Site` only over HTTPS
/// and to localhost, so `Origin` is the fallback. Other clients send neither.
pub(crate) fn is_cross_site(request: &Request) -> bool {
    let headers = request.headers();
    if let Some(site) = headers.get("sec-fetch-site") {
        return site != "same-origin" && site != "none";
    }
    headers.get(header::ORIGIN).is_some_and(|origin| {
        let origin = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
        let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
        let host = host.or(request.uri().authority().map(|authority| authority.as_str()));
        !origin
            .zip(host)
            .is_some_and(|((_, origin), host)| origin.eq_ignore_ascii_case(host))
    })
}
