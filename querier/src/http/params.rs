//! Parses an API request: its parameters, tenants and headers.

use super::{
    answer::{ApiError, ApiResult},
    catalogue::Call,
    time::{TIME_MAX, TIME_MIN, format_rfc3339, parse_duration, parse_nanoseconds, parse_time},
};
use crate::{
    dedup::ReadOptions,
    limits::Limits,
    service::Querier,
    settings::{Dedup, QuerierSettings},
    tenants::{IfUnnamed, TenantSet},
};
use ::http::{HeaderMap, Method, header, request::Parts};
use axum::{
    body::Body,
    extract::{FromRequest, Request},
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use model::{
    error::{ErrorKind, Warning, WarningKind},
    matcher::{Matcher, compiles_quickly},
    quota,
    select::{Listed, Resolution, Select, SelectTenants},
    tenant::{PLACEHOLDER_ORG_ID, TENANT_HEADERS, Tenant, tenant_of},
    time::{TimeRange, Timestamp},
};
use multer::Multipart;
use promql::{format::quote, parse::parse_selector};
use std::{convert::Infallible, fmt::Display, sync::Arc, time::Duration};

/// The maximum size of a form; the same as in Go.
pub(super) const FORM_BYTES_MAX: usize = 10 << 20;

/// The most parameters in one request; each costs memory, and a selector costs an index lookup.
const PARAMETERS_MAX: usize = 10_000;

/// The number of copies of a request body that are charged to memory: as received, as decoded, and those made during
/// evaluation.
const BODY_COPIES: usize = 4;

const STORE_MATCH: &str = "storeMatch[]";

pub(super) const START_TIMESTAMPS_HEADER: &str = "x-prometheus-use-start-timestamps";

/// Prometheus's error text for invalid UTF-8.
const INVALID_UTF8: &str = "invalid UTF-8 rune";

/// Changes how a source shows its series.
pub(super) type View = Arc<dyn Fn(Arc<dyn SelectTenants>) -> Arc<dyn SelectTenants> + Send + Sync>;

/// An API request, with the parsing and validation common to all calls done.
pub(crate) struct ApiRequest {
    /// The parameters in Go's order of precedence: URL-encoded form, URL, multipart form.
    pairs: Vec<(String, String)>,
    /// The tenant to read. If the request names several, this is the first one, which is charged for the request.
    pub(crate) tenant: Tenant,
    /// All tenants that the request names.
    pub(crate) tenants: TenantSet,
    if_unnamed: Option<IfUnnamed>,
    /// All headers, for the log of slow queries.
    pub(crate) headers: HeaderMap,
    /// The query limits of the tenants.
    pub(crate) limits: Limits,
    /// The step to use if a range query has none. If `None`, the `step` parameter is required.
    default_step: Option<DefaultStep>,
    /// The time range to use if a label or series lookup has no `start` or `end`.
    default_range: Option<DefaultRange>,
    /// This route's entry in the table of API calls, which declares its parameters.
    call: Option<&'static Call>,
    /// How a query over gRPC sees the sources.
    view: Option<View>,
}

/// A request extension with the full query string of a URL too long for the HTTP library. The listener adds it.
#[derive(Debug, Clone)]
pub struct WholeQuery(pub Arc<str>);

/// A request extension that makes the step optional. A range query without one then has 250 steps of at least this
/// length, as in Thanos.
#[derive(Debug, Clone, Copy)]
pub struct DefaultStep(pub Duration);

/// A request extension with the default start and end for a label or series lookup that omits them.
#[derive(Debug, Clone, Copy)]
pub enum DefaultRange {
    /// As in Thanos, each missing bound is that of this range.
    Fixed(TimeRange),
    /// As in Prometheus, the range moves to end at the given `end`, and the response has a warning.
    Sliding(TimeRange),
}

impl<S: Send + Sync> FromRequest<S> for ApiRequest {
    type Rejection = ApiError;

    async fn from_request(request: Request, _state: &S) -> ApiResult<Self> {
        let (parts, body) = request.into_parts();
        let body = match Form::of(&parts) {
            Some(_) => receive(body, FORM_BYTES_MAX, |error| form_error(error)).await?,
            None => Bytes::new(),
        };
        Self::with_body(parts, body).await
    }
}

/// Reads a body of at most `limit` bytes, charging it to the current read. `unreadable` builds the error if that fails.
pub(super) async fn receive(body: Body, limit: usize, unreadable: fn(&str) -> ApiError) -> ApiResult<Bytes> {
    let unreadable = |error: &dyn Display| unreadable(&format!("{error} (the limit is {limit} bytes)"));
    let (mut chunks, mut bytes) = (body.into_data_stream(), Vec::new());
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|error| unreadable(&error))?;
        if bytes.len() + chunk.len() > limit {
            return Err(unreadable(&"length limit exceeded"));
        }
        quota::hold(chunk.len() * BODY_COPIES)?;
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes.into())
}

/// The encoding of a form body.
enum Form {
    /// `application/x-www-form-urlencoded`.
    Encoded,
    /// `multipart/form-data` with this boundary, as sent by `curl -F` and some client libraries.
    Parts(String),
}

impl Form {
    /// Returns the form encoding that the headers declare; `None` if the body is not a form.
    fn of(parts: &Parts) -> Option<Self> {
        // As in Go, only a form body of a POST or PUT is read. vmalert, for one, posts an empty body declared as JSON.
        if !matches!(parts.method, Method::POST | Method::PUT) {
            return None;
        }
        let value = parts.headers.get(header::CONTENT_TYPE)?.to_str().ok()?;
        let media_type = value.split(';').next()?.trim();
        if media_type.eq_ignore_ascii_case("application/x-www-form-urlencoded") {
            return Some(Self::Encoded);
        }
        multer::parse_boundary(value).ok().map(Self::Parts)
    }
}

impl ApiRequest {
    /// Parses the parameters from the URL and the form body. Fails if a query or selector is blocked for the tenant.
    pub(super) async fn with_body(parts: Parts, body: Bytes) -> ApiResult<Self> {
        let request = match Form::of(&parts) {
            None => Self::new(parts, &[])?,
            Some(Form::Encoded) => Self::new(parts, &body)?,
            Some(Form::Parts(boundary)) => {
                let mut request = Self::new(parts, &[])?;
                read_parts(body, boundary, &mut request.pairs).await?;
                request
            }
        };
        let mut texts = request
            .pairs
            .iter()
            .filter(|(name, _)| name == "query" || name == "match[]");
        texts.try_for_each(|(_, text)| request.limits.check_text(text))?;
        Ok(request)
    }

    /// Parses a request with the URL-encoded body `form`, which may be empty.
    pub(crate) fn new(parts: Parts, form: &[u8]) -> ApiResult<Self> {
        let call = parts.extensions.get::<&'static Call>().copied();
        let restricted = |tenants: TenantSet| tenants.restricted(parts.extensions.get().cloned());
        let tenants = restricted(tenants_of(&parts.headers)?.showing(parts.extensions.get().cloned()));
        let takes_several = tenants.stored_labels().is_some() || call.is_some_and(Call::takes_several_tenants);
        if tenants.as_slice().len() > 1 && !takes_several {
            return Err(ApiError::bad_data("this route takes only one tenant"));
        }
        let mut pairs = Vec::new();
        read_pairs(form, &mut pairs)?;
        let whole = parts.extensions.get::<WholeQuery>().map(|query| &*query.0);
        // Charge only a query string that was too long for the URL; a short one is covered by the connection's charge.
        quota::hold(whole.map_or(0, str::len) * BODY_COPIES)?;
        read_pairs(whole.or(parts.uri.query()).unwrap_or("").as_bytes(), &mut pairs)?;
        Ok(Self {
            pairs,
            tenant: tenants.as_slice()[0].clone(),
            tenants,
            if_unnamed: (parts.extensions.get().cloned()).map(|IfUnnamed(wider)| IfUnnamed(restricted(wider))),
            limits: parts.extensions.get().cloned().unwrap_or_default(),
            default_step: parts.extensions.get().copied(),
            default_range: (parts.extensions.get::<DefaultRange>())
                .filter(|_| call.is_some_and(Call::is_label_lookup))
                .copied(),
            call,
            headers: parts.headers,
            view: None,
        })
    }

    /// Creates the request for a query that arrived over gRPC. Fails if it is blocked for the tenant.
    pub(super) fn of_call(
        (pairs, headers): (Vec<(String, String)>, HeaderMap),
        tenants: TenantSet,
        limits: Limits,
        view: View,
    ) -> ApiResult<Self> {
        if pairs.len() > PARAMETERS_MAX {
            return Err(ApiError::bad_data(format!("more than {PARAMETERS_MAX} parameters")));
        }
        let request = Self {
            pairs,
            tenant: tenants.as_slice()[0].clone(),
            tenants,
            if_unnamed: None,
            headers,
            limits,
            default_step: None,
            default_range: None,
            call: None,
            view: Some(view),
        };
        request.limits.check_text(request.first("query"))?;
        Ok(request)
    }
}

/// The tenants that the headers name. If both headers are present, they must agree.
pub(super) fn tenants_of(headers: &HeaderMap) -> ApiResult<TenantSet> {
    let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or("\u{fffd}"));
    let [thanos, org] = TENANT_HEADERS.map(header);
    let invalid = |text: String| ApiError::bad_data(ErrorKind::InvalidTenant.because(text));
    if !thanos.into_iter().chain(org).any(|ids| ids.contains('|')) {
        let tenant = tenant_of(header).map_err(|error| invalid(error.to_string()))?;
        return Ok(tenant.into());
    }
    let parse = |ids| TenantSet::parse(ids).map_err(|error| invalid(error.to_string()));
    let tenants = parse(thanos.or(org).unwrap_or_default())?;
    match org.filter(|ids| *ids != PLACEHOLDER_ORG_ID).map(parse).transpose()? {
        Some(others) if others != tenants => Err(ApiError::bad_data(format!(
            "the request names different tenants: {tenants} and {others}"
        ))),
        _ => Ok(tenants),
    }
}

fn form_error(what: impl Display) -> ApiError {
    ApiError::bad_data(format!("error parsing form values: {what}"))
}

fn read_pairs(encoded: &[u8], pairs: &mut Vec<(String, String)>) -> ApiResult<()> {
    for pair in encoded.split(|byte| *byte == b'&') {
        for (name, value) in form_urlencoded::parse(pair) {
            if had_invalid_utf8(pair, &value) {
                return Err(ApiError::parameter(&name, INVALID_UTF8));
            }
            add_pair(pairs, name.into_owned(), value.into_owned())?;
        }
    }
    Ok(())
}

/// Returns whether decoding `encoded` replaced invalid UTF-8, which would make a selector match another value than the
/// client sent.
fn had_invalid_utf8(encoded: &[u8], decoded: &str) -> bool {
    if !decoded.contains(char::REPLACEMENT_CHARACTER) {
        return false;
    }
    let (mut bytes, mut rest) = (Vec::with_capacity(encoded.len()), encoded);
    while let Some((&first, after)) = rest.split_first() {
        let digits = after.first_chunk::<2>().and_then(|digits| str::from_utf8(digits).ok());
        let escaped = digits.and_then(|digits| u8::from_str_radix(digits, 16).ok());
        let (byte, left) = match escaped.filter(|_| first == b'%') {
            Some(escaped) => (escaped, &after[2..]),
            None => (first, after),
        };
        bytes.push(byte);
        rest = left;
    }
    str::from_utf8(&bytes).is_err()
}

/// Reads the fields of a multipart form. File parts are skipped, since no call uses them.
async fn read_parts(body: Bytes, boundary: String, pairs: &mut Vec<(String, String)>) -> ApiResult<()> {
    let body = stream::iter([Ok::<_, Infallible>(body)]);
    let mut parts = Multipart::new(body, boundary);
    while let Some(part) = parts.next_field().await.map_err(form_error)? {
        let Some(name) = part.name().map(str::to_owned).filter(|_| part.file_name().is_none()) else {
            continue;
        };
        let value = part.bytes().await.map_err(form_error)?;
        let value = String::from_utf8(value.into()).map_err(|_| ApiError::parameter(&name, INVALID_UTF8))?;
        add_pair(pairs, name, value)?;
    }
    Ok(())
}

fn add_pair(pairs: &mut Vec<(String, String)>, name: String, value: String) -> ApiResult<()> {
    if pairs.len() == PARAMETERS_MAX {
        return Err(form_error(format_args!("more than {PARAMETERS_MAX} parameters")));
    }
    pairs.push((name, value));
    Ok(())
}

impl ApiRequest {
    /// Asserts in debug builds that the catalogue declares the parameter, so that the OpenAPI document is complete.
    fn known(&self, name: &str) {
        if let Some(call) = self.call {
            debug_assert!(call.names(name), "{} reads the undeclared parameter {name}", call.path);
        }
    }

    /// All parameters, in order.
    pub(crate) fn pairs(&self) -> &[(String, String)] {
        &self.pairs
    }

    /// Returns the first value of a parameter, or the empty string.
    pub(crate) fn first(&self, name: &str) -> &str {
        self.known(name);
        self.pairs
            .iter()
            .find(|(n, _)| n == name)
            .map_or("", |(_, value)| value)
    }

    /// Returns all values of a parameter.
    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> + 'a {
        self.known(name);
        self.pairs
            .iter()
            .filter(move |(n, _)| n == name)
            .map(|(_, value)| value.as_str())
    }

    /// Parses a required time parameter.
    pub(crate) fn time(&self, name: &str) -> ApiResult<Timestamp> {
        parse_time(self.first(name)).map_err(|error| ApiError::parameter(name, error))
    }

    /// Parses a time parameter, or returns `default` if it is absent.
    pub(crate) fn time_or(&self, name: &str, default: Timestamp) -> ApiResult<Timestamp> {
        match self.first(name) {
            "" => Ok(default),
            text => parse_time(text)
                .map_err(|error| ApiError::parameter(name, format!("invalid time value for '{name}': {error}"))),
        }
    }

    /// Parses `start` and `end`. A missing bound comes from the default range, or else is unbounded. A range that is
    /// longer than the tenant may read is an error if it has a `start`, and is otherwise narrowed, with a warning.
    pub(crate) fn range(&self) -> ApiResult<(TimeRange, Option<Warning>)> {
        self.range_or(TimeRange::new(TIME_MIN, TIME_MAX))
    }

    /// Like [`Self::range`], with the range to use if the server has no default.
    pub(super) fn range_or(&self, default: TimeRange) -> ApiResult<(TimeRange, Option<Warning>)> {
        let default = self.default_range().unwrap_or(default);
        let range = TimeRange::new(self.time_or("start", default.min)?, self.time_or("end", default.max)?);
        let has_end = range.max != TIME_MAX;
        if self.first("start").is_empty()
            && let Some((range, warning)) = self.limits.narrow(range, has_end)
        {
            return Ok((range, Some(warning)));
        }
        self.limits.check_range(range, has_end)?;
        let is_defaulted = matches!(self.default_range, Some(DefaultRange::Sliding(_)))
            && ["start", "end"].iter().any(|name| self.first(name).is_empty());
        let [start, end] = [range.min, range.max].map(format_rfc3339);
        let text = format!("start or end not given, applied a default: start={start}, end={end}");
        Ok((range, is_defaulted.then(|| WarningKind::Remark.because(text))))
    }

    fn default_range(&self) -> Option<TimeRange> {
        Some(match self.default_range? {
            DefaultRange::Fixed(range) => range,
            DefaultRange::Sliding(range) => {
                let end = self.time("end").unwrap_or(range.max);
                TimeRange::new(end.saturating_sub(range.max - range.min), end)
            }
        })
    }

    /// Returns `start=…` and `end=…` from `narrowed` or the [`DefaultRange`], for each bound that the request omits.
    pub(crate) fn defaulted_bounds(&self, narrowed: Option<TimeRange>) -> Vec<String> {
        let bounds = narrowed
            .or(self.default_range())
            .into_iter()
            .flat_map(|range| [("start", range.min), ("end", range.max)]);
        let missing = bounds.filter(|(name, _)| self.first(name).is_empty());
        let mut pairs = Vec::from_iter(missing.map(|(name, at)| format!("{name}={}", at as f64 / 1000.0)));
        // The added start must not make the lookup strict.
        if !pairs.is_empty() && self.first("start").is_empty() && self.all("partial_response").next().is_none() {
            pairs.push("partial_response=true".to_owned());
        }
        pairs
    }

    /// Returns `step` in nanoseconds.
    pub(crate) fn step(&self) -> ApiResult<i64> {
        if let (Some(DefaultStep(least)), "") = (self.default_step, self.first("step")) {
            let seconds = self.time("end")?.saturating_sub(self.time("start")?) / 1000 / 250;
            return Ok(seconds.max(least.as_secs() as i64).saturating_mul(1_000_000_000));
        }
        parse_nanoseconds(self.first("step")).map_err(|error| ApiError::parameter("step", error))
    }

    /// Returns `timeout`, if given.
    pub(crate) fn timeout(&self) -> ApiResult<Option<Duration>> {
        let invalid = |error| ApiError::parameter("timeout", error);
        match self.first("timeout") {
            "" => Ok(None),
            text => match parse_nanoseconds(text).map_err(invalid)? {
                ..=0 => Err(invalid(format!("timeout must be positive, got {text}"))),
                nanoseconds => Ok(Some(Duration::from_nanos(nanoseconds as u64))),
            },
        }
    }

    /// Returns whether the query is to use start timestamps, if the request says.
    pub(super) fn uses_start_timestamps(&self) -> ApiResult<Option<bool>> {
        let text = self.headers.get(START_TIMESTAMPS_HEADER).map(|value| value.as_bytes());
        parse_flag(&String::from_utf8_lossy(text.unwrap_or_default())).map_err(|error| {
            ApiError::bad_data(format!(
                "error parsing X-Prometheus-Use-Start-Timestamps header: {error}"
            ))
        })
    }

    /// Returns `lookback_delta` in milliseconds, if given.
    pub(crate) fn lookback(&self) -> ApiResult<Option<i64>> {
        match self.first("lookback_delta") {
            "" => Ok(None),
            text => {
                let wrap = |error| ApiError::bad_data(format!("error parsing lookback delta duration: {error}"));
                // As in Prometheus, zero or less means the default.
                Ok(Some(parse_duration(text).map_err(wrap)?).filter(|millis| *millis > 0))
            }
        }
    }

    /// Parses `max_source_resolution`. An explicit duration is a strict limit. Otherwise coarser data is used where
    /// nothing finer exists.
    pub(crate) fn resolution(&self, step_ms: i64, is_auto_by_default: bool) -> ApiResult<Resolution> {
        const NAME: &str = "max_source_resolution";
        let preferred = match self.first(NAME) {
            "" if !is_auto_by_default => 0,
            // As in Thanos: at least five samples for each step.
            "" | "auto" => step_ms / 5,
            text => {
                return match parse_duration(text) {
                    Ok(limit) if limit >= 0 => Ok(Resolution::at_most(limit)),
                    Ok(_) => Err(ApiError::parameter(NAME, "the duration must not be negative")),
                    Err(error) => Err(ApiError::parameter(NAME, error)),
                };
            }
        };
        Ok(Resolution::at_most(preferred).with_fallback(i64::MAX))
    }

    /// Whether `max_source_resolution` is a duration, by which the caller accepts what that resolution gives.
    pub(crate) fn names_resolution(&self) -> bool {
        !matches!(self.first("max_source_resolution"), "" | "auto")
    }

    /// Returns `limit`; 0 means no limit.
    pub(crate) fn limit(&self) -> ApiResult<usize> {
        let text = self.first("limit");
        if text.is_empty() {
            return Ok(0);
        }
        let number = atoi(text).map_err(|error| ApiError::parameter("limit", error))?;
        usize::try_from(number).map_err(|_| ApiError::parameter("limit", "limit must be non-negative"))
    }

    /// Returns the read options from `partial_response`, `dedup` and `replicaLabels[]`, as in Thanos. `dedup` also
    /// accepts the name of an algorithm.
    pub(crate) fn read_options(&self, settings: &QuerierSettings) -> ApiResult<ReadOptions> {
        self.read_options_or(settings, settings.partial_response.unwrap_or(false))
    }

    /// Like [`Self::read_options`], for a list that people browse, which is most needed during an outage.
    pub(crate) fn list_options(&self, settings: &QuerierSettings) -> ApiResult<ReadOptions> {
        self.read_options_or(settings, settings.partial_response.unwrap_or(true))
    }

    /// Like [`Self::read_options`], for a lookup. One without a start covers all history, so any fault would fail it.
    pub(crate) fn lookup_options(&self, settings: &QuerierSettings) -> ApiResult<ReadOptions> {
        match self.first("start") {
            "" => self.list_options(settings),
            _ => self.read_options(settings),
        }
    }

    /// Like [`Self::read_options`] for responses that cannot carry warnings: only the parameter allows a gap.
    pub(crate) fn strict_read_options(&self, settings: &QuerierSettings) -> ApiResult<ReadOptions> {
        self.read_options_or(settings, false)
    }

    /// Whether `dedup` allows deduplication.
    pub(super) fn deduplicates(&self) -> ApiResult<bool> {
        Ok(Dedup::named(self.first("dedup")).is_some() || self.flag("dedup", true)?)
    }

    fn read_options_or(&self, settings: &QuerierSettings, partial: bool) -> ApiResult<ReadOptions> {
        let partial = self.flag("partial_response", partial)?;
        let request: Vec<String> = self.all("replicaLabels[]").map(str::to_owned).collect();
        let named = Dedup::named(self.first("dedup"));
        let replica_labels = match (self.deduplicates()?, request.is_empty()) {
            (false, _) => Vec::new(),
            (true, true) => settings.replica_labels.clone(),
            (true, false) => request,
        };
        Ok(ReadOptions {
            partial,
            replica_labels: replica_labels.into(),
            dedup: named.unwrap_or(settings.dedup),
        })
    }

    /// The selectors of `storeMatch[]`. As in Thanos, only their matchers on `__address__` count.
    pub(crate) fn store_selectors(&self) -> ApiResult<Vec<Vec<Matcher>>> {
        let texts = self.pairs.iter().filter(|(name, _)| name == STORE_MATCH);
        let texts = Vec::from_iter(texts.map(|(_, text)| text.as_str()));
        if !compiles_quickly(&texts.concat()) {
            return Err(ApiError::parameter(
                STORE_MATCH,
                "the selectors are too long or too complex",
            ));
        }
        let parse = |text| {
            let mut matchers = parse_selector(text).map_err(|error| ApiError::unparsed(STORE_MATCH, &error))?;
            matchers.retain(|matcher| &*matcher.name == "__address__");
            Ok(matchers)
        };
        texts.into_iter().map(parse).collect()
    }

    /// Returns the series of `source` that a PromQL query may read, before its read options and limits apply.
    pub(super) fn visible(&self, source: Arc<dyn SelectTenants>, resolution: Resolution) -> Arc<dyn Select> {
        match &self.view {
            Some(view) => self.tenants.select(&*view(source), resolution),
            None => self.tenants.select(&*source, resolution),
        }
    }

    /// Returns the source for this request, with its tenants, store selectors, read options and limits applied.
    pub(crate) fn select(&self, querier: &Querier) -> ApiResult<Arc<dyn Select>> {
        self.select_of(&self.tenants, querier)
    }

    /// Runs `read` for the tenants of the request. If Thanos's query frontend may have added the tenant header
    /// ([`IfUnnamed`]), adds a warning when the request might have returned more without that header.
    pub(crate) async fn list<'a, T, F>(&'a self, read: impl Fn(&'a TenantSet) -> F) -> ApiResult<Listed<T>>
    where
        F: Future<Output = Result<Listed<T>, ApiError>>,
    {
        let mut list = read(&self.tenants).await?;
        let wider = self.if_unnamed.as_ref().filter(|wider| wider.0 != self.tenants);
        if let Some(IfUnnamed(wider)) = wider
            && !read(wider).await.is_ok_and(|all| all.items.len() <= list.items.len())
        {
            list.warnings.push(format!(
                "only tenant {0} was read, and other tenants may have more: Thanos's query frontend names it for clients \
                 that name none; name the tenants in THANOS-TENANT, or confirm this one with X-Scope-OrgID: {0}",
                self.tenant
            ).into());
        }
        Ok(list)
    }

    /// Like [`Self::select`], but for `tenants`, which is one of the tenant sets that [`Self::list`] passes to its
    /// callback.
    pub(crate) fn select_of(&self, tenants: &TenantSet, querier: &Querier) -> ApiResult<Arc<dyn Select>> {
        self.select_with(tenants, &self.lookup_options(&querier.settings)?, querier)
    }

    /// Like [`Self::select_of`], with other read options than those of a lookup.
    pub(crate) fn select_with(
        &self,
        tenants: &TenantSet,
        read_options: &ReadOptions,
        querier: &Querier,
    ) -> ApiResult<Arc<dyn Select>> {
        let sources = querier.sources(&self.store_selectors()?);
        let is_exact = tenants.selector().is_some() && querier.has_exact_lookups.as_ref().is_some_and(|has| has());
        let source = tenants.select_trusting(&*sources, Resolution::RAW, is_exact);
        Ok(self.limits.source(source, |source| read_options.of(source)))
    }

    /// Parses a boolean parameter, or returns `default` if it is absent.
    pub(crate) fn flag(&self, name: &str, default: bool) -> ApiResult<bool> {
        let flag = parse_flag(self.first(name)).map_err(|error| ApiError::parameter(name, error))?;
        Ok(flag.unwrap_or(default))
    }
}

/// Parses a boolean in the forms that Go accepts; `None` if `text` is empty.
fn parse_flag(text: &str) -> Result<Option<bool>, String> {
    match text {
        "" => Ok(None),
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(Some(true)),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(Some(false)),
        other => Err(format!("cannot parse {} to a bool", quote(other))),
    }
}

/// Parses an integer, with the error texts of Go's `strconv.Atoi`.
pub(crate) fn atoi(text: &str) -> Result<i64, String> {
    text.parse::<i64>().map_err(|error| {
        use std::num::IntErrorKind::{NegOverflow, PosOverflow};
        let what = match error.kind() {
            PosOverflow | NegOverflow => "value out of range",
            _ => "invalid syntax",
        };
        format!("strconv.Atoi: parsing {}: {what}", quote(text))
    })
}

/// Decodes a label name in the escaped form `U__…`: `__` is an underscore, and `_2e_` the character with that code
/// point. Any other name is returned unchanged.
pub(crate) fn unescape_name(name: &str) -> String {
    let unescape = |escaped: &str| -> Option<String> {
        let mut plain = String::with_capacity(escaped.len());
        let mut rest = escaped;
        while let Some(at) = rest.find('_') {
            plain.push_str(&rest[..at]);
            let code = &rest[at + 1..];
            let end = code.find('_')?;
            if end == 0 {
                plain.push('_');
            } else if end <= 6 && code[..end].bytes().all(|b| b.is_ascii_hexdigit()) {
                plain.push(char::from_u32(u32::from_str_radix(&code[..end], 16).ok()?)?);
            } else {
                return None;
            }
            rest = &code[end + 1..];
        }
        plain.push_str(rest);
        Some(plain)
    };
    name.strip_prefix("U__")
        .and_then(unescape)
        .unwrap_or_else(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_label_names_are_decoded() {
        let cases = [
            ("job", "job"),
            ("U__my_2e_name", "my.name"),
            ("U__a__b", "a_b"),
            ("U___1f600_x", "😀x"),
            ("U__", ""),
            ("U__plain", "plain"),
            ("U__broken_", "U__broken_"),
            ("U__broken_zz_", "U__broken_zz_"),
            ("U__surrogate_d800_", "U__surrogate_d800_"),
            ("U__long_0000000_", "U__long_0000000_"),
            ("U__日_2e_本", "日.本"),
        ];
        for (escaped, expected) in cases {
            assert_eq!(unescape_name(escaped), expected);
        }
    }

    #[test]
    fn atoi_errors_match_those_of_go() {
        assert_eq!(atoi("42"), Ok(42));
        assert_eq!(atoi("+1"), Ok(1));
        assert_eq!(atoi("x").unwrap_err(), "strconv.Atoi: parsing \"x\": invalid syntax");
        assert_eq!(
            atoi("1.5").unwrap_err(),
            "strconv.Atoi: parsing \"1.5\": invalid syntax"
        );
        let huge = "99999999999999999999";
        assert_eq!(
            atoi(huge).unwrap_err(),
            format!("strconv.Atoi: parsing \"{huge}\": value out of range")
        );
    }
}
