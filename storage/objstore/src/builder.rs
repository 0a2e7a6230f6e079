//! The common set-up of every outgoing HTTP client.

use reqwest::{Client, ClientBuilder, redirect::Policy};
use rustls::ClientConfig;

/// Returns a builder with Narthex's user agent and the environment's proxy. Without `tls`, the client trusts
/// the system's root certificates.
///
/// Each caller chooses its `redirects`, because a redirect can turn a write into a `GET` or leave TLS.
pub fn http_client(tls: Option<ClientConfig>, redirects: Policy) -> ClientBuilder {
    let builder = Client::builder()
        .user_agent(concat!("narthex/", env!("CARGO_PKG_VERSION")))
        .redirect(redirects);
    let builder = match crate::proxy::of_environment() {
        Some(proxy) => builder.proxy(proxy),
        None => builder.no_proxy(),
    };
    match tls {
        Some(tls) => builder.tls_backend_preconfigured(tls),
        None => builder,
    }
}
