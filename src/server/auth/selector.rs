//! Label-based access: parses selectors, and decides which routes a request with a selector may call.
//!
//! Series are filtered below the routes: reads by `querier::access`, and writes where the receiver decodes new series.

use super::{
    denial::{Denial, Reason},
    routes::{Permission, QUERY_PATHS, route_of},
};
use anyhow::{Context as _, anyhow, ensure};
use axum::{extract::Request, http::HeaderValue};
use model::{
    access::Selector, error::ErrorKind::RestrictedCredential, external::TENANT_LABEL, label::METRIC_NAME,
    matcher::compiles_quickly,
};
use querier::access::SELECTOR_HEADER;
use receiver::api::{http, otlp, text};
use regex::Regex;
use std::sync::LazyLock;

/// The routes that apply a selector, or whose responses do not depend on any series. All others are denied.
const FILTERED: &[&[&str]] = &[
    &http::PATHS,
    &http::TENANT_PATHS,
    &otlp::PATHS,
    &text::INFLUX_PATHS,
    &[
        otlp::GRPC_PATH,
        text::IMPORT_PATH,
        text::JSON_PATH,
        text::INFLUX_QUERY_PATH,
    ],
    QUERY_PATHS,
    &[
        "/",
        "/api/v1/alerts",
        "/api/v1/rules",
        "/api/v1/features",
        "/api/v1/openapi.yaml",
        "/api/v1/status/buildinfo",
        "/api/v1/status/cardinality",
        "/api/v1/status/runtimeinfo",
        "/api/v1/status/session",
        "/api/v1/status/tsdb",
        "/api/v1/usage/metrics",
        "/api/v1/admin/tsdb/delete_series",
    ],
];

/// Each alternative of a selector costs a read of its own.
const ALTERNATIVES_MAX: usize = 32;

/// Parses selectors such as `{team="a"}` or `{team="a"} or {shared="true"}`, and returns their union.
pub(super) fn parse(texts: &[impl AsRef<str>]) -> anyhow::Result<Selector> {
    let parts = Vec::from_iter(texts.iter().flat_map(|text| alternatives(text.as_ref())));
    ensure!(
        parts.len() <= ALTERNATIVES_MAX,
        "it has more than {ALTERNATIVES_MAX} alternatives"
    );
    ensure!(compiles_quickly(&parts.concat()), "it is too long or too complex");
    let selectors: anyhow::Result<Vec<_>> = parts.into_iter().map(parse_one).collect();
    Selector::any_of(selectors?).context("the list is empty")
}

/// Splits `text` at each `or` that follows a closing brace outside strings and comments.
fn alternatives(text: &str) -> Vec<&str> {
    static TOKEN: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r#""(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|`[^`]*`|#.*|\}\s*or\b"#).expect("it is valid")
    });
    let (mut parts, mut start) = (Vec::new(), 0);
    for token in TOKEN.find_iter(text).filter(|token| token.as_str().starts_with('}')) {
        parts.push(&text[start..=token.start()]);
        start = token.end();
    }
    parts.push(&text[start..]);
    parts
}

fn parse_one(text: &str) -> anyhow::Result<Selector> {
    // Without this check, a bare `team` would be taken as a metric name.
    ensure!(text.contains('{'), "expected label matchers, such as '{{team=\"a\"}}'");
    let matchers = promql::parse::parse_selector(text).map_err(|error| anyhow!("{error}"))?;
    for name in matchers.iter().map(|matcher| &*matcher.name) {
        // These labels exist in some reads only, so a matcher on them would not restrict the others.
        ensure!(
            name != TENANT_LABEL && (name == METRIC_NAME || !name.starts_with("__")),
            "the label {name:?} is reserved; to limit a credential to tenants, list them in tenants"
        );
    }
    Selector::new(matchers).context("it has no matcher")
}

/// Combines the selector of the credentials with any that a query frontend has sent, and attaches the result to the
/// request. Denies the request if its route cannot apply the selector.
pub(super) fn attach(
    request: &mut Request,
    permission: Option<Permission>,
    granted: Option<Selector>,
) -> Result<(), Denial> {
    let sent = sent(request, permission);
    let sent = sent.map_err(|error| Reason::Selector.because(format!("the header {SELECTOR_HEADER}: {error:#}")))?;
    let Some(selector) = Selector::all_of(granted.into_iter().chain(sent)) else {
        return Ok(());
    };
    if selector.alternatives().len() > ALTERNATIVES_MAX {
        return Err(Reason::Selector.because(format!(
            "the selectors combine to more than {ALTERNATIVES_MAX} alternatives"
        )));
    }
    // A request that matches no route gets 404.
    if route_of(request).is_some_and(|route| !FILTERED.iter().any(|routes| routes.contains(&route))) {
        let text = format!("the credential is limited to the series {selector}, and this route cannot be filtered");
        return Err(Reason::Selector.because(RestrictedCredential.because(text)));
    }
    let value = HeaderValue::try_from(selector.to_string()).expect("a selector's text has no control characters");
    request.headers_mut().insert(SELECTOR_HEADER, value);
    request.extensions_mut().insert(selector);
    Ok(())
}

/// Returns the selector in the request's header. It needs no trust, because it can only narrow the request.
fn sent(request: &Request, permission: Option<Permission>) -> anyhow::Result<Option<Selector>> {
    let mut values = request.headers().get_all(SELECTOR_HEADER).iter();
    let Some(value) = values.next() else { return Ok(None) };
    ensure!(values.next().is_none(), "it is repeated");
    ensure!(permission != Some(Permission::Write), "it does not apply to writes");
    parse(&[str::from_utf8(value.as_bytes())?]).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::matcher::Matcher;
    use proptest::{prelude::*, test_runner::RngSeed};

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn selector_survives_the_header(name in "[a-z:.\"é ]{1,4}", value in "([\"\\\\,}\n\0\u{fffd}]|(?s:.)){0,8}") {
            let selector = Selector::new([Matcher::equal(&name, &value), Matcher::not_equal("on", &value)]).unwrap();
            let selector = Selector::any_of([selector, parse(&["{x='} or {'}"]).unwrap()]).unwrap();
            let mut request = Request::default();
            prop_assert!(attach(&mut request, None, Some(selector.clone())).is_ok());
            prop_assert_eq!(sent(&request, None).unwrap(), Some(selector));
        }
    }
}
