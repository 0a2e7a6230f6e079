//! Lookups, the calls that evaluate no PromQL: label names and values, series, metadata and exemplars.

use super::{
    answer::{ApiError, ApiResponse, ApiResult, json_response},
    json::Json,
    params::{ApiRequest, atoi, unescape_name},
    result::PIECE_BYTES,
    stream::{self, Aborted},
};
use crate::{
    merge::selectors::{list_names, select_any},
    service::{NotFinished, Querier, evaluate::hold_syntax},
};
use ::http::StatusCode;
use axum::{
    body::Body,
    extract::{Path, State},
    response::Response,
};
use model::{
    error::{Warning, WarningKind},
    matcher::{Matcher, compiles_quickly},
    metadata::Metadata,
    quota,
    select::{Account, LabelList, Listed, Select, SelectError, SelectRequest, SeriesSet},
    time::TimeRange,
};
use promql::{
    ast::Expr,
    format::quote,
    parse::{ParseError, parse, parse_selector},
};
use std::sync::Arc;

/// The warning of a response truncated by `limit`.
pub(super) const TRUNCATED: &str = "results truncated due to limit";

/// The most selectors in one request.
const SELECTORS_MAX: usize = 1000;

/// Parses the `match[]` selectors, each of which needs a matcher that does not match the empty string.
pub(super) async fn selectors(querier: &Querier, request: &ApiRequest) -> ApiResult<Vec<Vec<Matcher>>> {
    selectors_that(querier, request, |set| !set.iter().all(Matcher::matches_empty)).await
}

/// Parses the `match[]` selectors, each of which must satisfy `is_enough`.
pub(super) async fn selectors_that(
    querier: &Querier,
    request: &ApiRequest,
    is_enough: impl Fn(&[Matcher]) -> bool,
) -> ApiResult<Vec<Vec<Matcher>>> {
    let texts: Vec<String> = request
        .all("match[]")
        .map(str::to_owned)
        .take(SELECTORS_MAX + 1)
        .collect();
    if texts.len() > SELECTORS_MAX {
        return Err(ApiError::parameter(
            "match[]",
            format!("more than {SELECTORS_MAX} selectors"),
        ));
    }
    for text in &texts {
        hold_syntax(text)?.keep();
    }
    let is_long = !compiles_quickly(&texts.concat());
    let read = move || {
        texts
            .iter()
            .map(|text| parse_selector(text))
            .collect::<Result<Vec<_>, _>>()
    };
    let sets = match is_long {
        true => querier.lookup(&request.tenant, async move { read() }).await?,
        false => read(),
    };
    let sets = sets.map_err(|error| ApiError::unparsed("match[]", &error))?;
    if !sets.iter().all(|set| is_enough(set)) {
        return Err(ApiError::parameter(
            "match[]",
            "match[] must contain at least one non-empty matcher",
        ));
    }
    Ok(sets)
}

/// Parses the `query` parameter on a blocking thread, so that a long one delays no other request.
pub(super) async fn parsed(querier: &Querier, request: &ApiRequest) -> ApiResult<Result<Expr, ParseError>> {
    let (text, parser) = (request.first("query").to_owned(), querier.parser);
    hold_syntax(&text)?.keep();
    let parsed = querier.lookup(&request.tenant, async move { parse(&text, parser) });
    Ok(parsed.await?)
}

/// The limit on the items of a response. Sources are asked for one more, to detect truncation.
struct Bound {
    wanted: usize,
    by_client: bool,
}

impl Bound {
    fn new(limit: usize, items_max: usize) -> Self {
        let by_client = limit != 0 && limit <= items_max;
        Self {
            wanted: if by_client { limit } else { items_max },
            by_client,
        }
    }

    fn fetch_limit(&self) -> usize {
        self.wanted.saturating_add(1)
    }

    /// Returns the truncation warning for `found` items; `None` if all fit.
    fn warning(&self, found: usize) -> Option<Warning> {
        let wanted = self.wanted;
        (found > wanted).then(|| {
            WarningKind::Remark.because(if self.by_client {
                TRUNCATED.to_owned()
            } else {
                format!("{TRUNCATED}: this server returns at most {wanted} items; narrow the selectors or the time")
            })
        })
    }
}

pub(super) async fn label_names(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult {
    list(&querier, &request, None).await
}

pub(super) async fn label_values(
    State(querier): State<Arc<Querier>>,
    Path(name): Path<String>,
    request: ApiRequest,
) -> ApiResult {
    let name = unescape_name(&name);
    if name.is_empty() {
        return Err(ApiError::bad_data(format!("invalid label name: {}", quote(&name))));
    }
    list(&querier, &request, Some(name)).await
}

/// Responds with the values of the label `name`, or with label names if it is `None`.
async fn list(querier: &Querier, request: &ApiRequest, name: Option<String>) -> ApiResult {
    let bound = Bound::new(request.limit()?, querier.settings.items_max);
    let (range, narrowed) = request.range()?;
    let sets = selectors(querier, request).await?;
    if name.is_some() {
        request.record_lookup(querier, name.as_deref(), &sets);
    }
    let select = request.select(querier)?;
    let fetch_limit = bound.fetch_limit();
    let names = async move { list_names(&*select, name, sets, range, fetch_limit).await };
    let LabelList {
        mut items,
        mut warnings,
    } = querier.lookup(&request.tenant, names).await??;
    warnings.extend(bound.warning(items.len()).into_iter().chain(narrowed));
    items.truncate(bound.wanted);
    let json = quota::Hold::of(items.iter().map(|item| item.len() + 3).sum())?;
    let mut response = ApiResponse::new().warned(warnings);
    // The extra bytes are for the end of the response.
    response.json.out.reserve(json.bytes() + 64);
    response.json.strings(items);
    Ok(response)
}

pub(super) async fn series(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult<Response> {
    if request.all("match[]").next().is_none() {
        return Err(ApiError::bad_data("no match[] parameter provided"));
    }
    let bound = Bound::new(request.limit()?, querier.settings.items_max);
    let (range, narrowed) = request.range()?;
    let sets = selectors(&querier, &request).await?;
    request.record_lookup(&querier, None, &sets);
    let select = request.select(&querier)?;
    let permit = querier.enter_lookup(&request.tenant).await?;
    let mut json = ApiResponse::new().json;
    json.raw("[");
    let account = querier.evaluator.account(&request.tenant);
    let first = async {
        let mut writer = SeriesWriter::open(&*select, sets, (range, narrowed), bound, account).await?;
        let mut state = writer.write(&mut json).await?;
        // With a series or byte limit, buffer the whole response: a limit error cannot be reported once streaming has
        // begun.
        while request.limits.counts_data() && matches!(state, Written::Part) {
            let before = json.out.len();
            state = writer.write(&mut json).await?;
            quota::hold(2 * (json.out.len() - before))?;
        }
        Ok::<_, SelectError>((writer, state))
    };
    let done = querier.within(querier.settings.timeout, first).await;
    let (mut writer, state) = done.ok_or(NotFinished::InExecution)??;
    if let Written::All { warned } = state {
        return Ok(json_response(StatusCode::OK, Body::from(json.out), warned));
    }
    let body = stream::body(&querier, async move |pieces| {
        let _permit = permit;
        let mut state = state;
        loop {
            pieces.send(std::mem::take(&mut json.out)).await?;
            if let Written::All { .. } = state {
                return Ok(());
            }
            let written = writer.write(&mut json).await;
            state = written.map_err(|error| Aborted::Failed(error.to_string()))?;
        }
    });
    // Mark the response as not cacheable, because warnings may still turn up while it is streamed.
    Ok(json_response(StatusCode::OK, body, true))
}

/// Writes the label sets of series piece by piece, so that a response of a million series is never in memory at once.
struct SeriesWriter {
    set: Box<dyn SeriesSet>,
    bound: Bound,
    found: usize,
    /// The warning that the time range was narrowed.
    narrowed: Option<Warning>,
}

/// The outcome of [`SeriesWriter::write`].
enum Written {
    /// A piece was written, and more follows.
    Part,
    /// The last piece of the response has been written, including the JSON that closes it.
    All {
        /// Whether the response has warnings.
        warned: bool,
    },
}

impl SeriesWriter {
    async fn open(
        select: &dyn Select,
        sets: Vec<Vec<Matcher>>,
        (range, narrowed): (TimeRange, Option<Warning>),
        bound: Bound,
        account: Arc<dyn Account>,
    ) -> Result<Self, SelectError> {
        let request = |matchers| SelectRequest {
            labels_only: true,
            account: Some(account.clone()),
            limit: bound.fetch_limit(),
            ..SelectRequest::new(matchers, range)
        };
        Ok(Self {
            set: select_any(select, sets.into_iter().map(request)).await?,
            bound,
            found: 0,
            narrowed,
        })
    }

    async fn write(&mut self, json: &mut Json) -> Result<Written, SelectError> {
        while let Some(batch) = self.set.next().await {
            let mut batch = batch?.into_iter();
            while let Some(series) = batch.next() {
                batch.as_slice().get(4).inspect(|ahead| ahead.labels.prefetch());
                self.found += 1;
                if self.found > self.bound.wanted {
                    break;
                }
                if self.found > 1 {
                    json.raw(",");
                }
                json.labels(&series.labels);
            }
            if self.found > self.bound.wanted {
                break;
            }
            if json.out.len() >= PIECE_BYTES {
                return Ok(Written::Part);
            }
        }
        let mut warnings = self.set.warnings();
        warnings.extend(self.bound.warning(self.found));
        warnings.extend(self.narrowed.take());
        let warned = !warnings.is_empty();
        json.raw("]")
            .out
            .extend(ApiResponse::tail(&mut warnings, &mut Vec::new()));
        Ok(Written::All { warned })
    }
}

pub(super) async fn metadata(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult {
    let number = |name: &str| match request.first(name) {
        "" => Ok(usize::MAX),
        text => match atoi(text) {
            // As in Prometheus, a negative number means no limit.
            Ok(number) => Ok(usize::try_from(number).unwrap_or(usize::MAX)),
            Err(_) => Err(ApiError::bad_data(format!("{name} must be a number"))),
        },
    };
    let (families_max, entries_max) = (number("limit")?, number("limit_per_metric")?);
    // As in Prometheus, `limit=0` returns no families, but `limit_per_metric=0` means no limit.
    let entries_max = if entries_max == 0 { usize::MAX } else { entries_max };
    let family = Some(request.first("metric").to_owned()).filter(|family| !family.is_empty());
    let (querier, request, family) = (&querier, &request, &family);
    let read = |tenants| async move {
        let select = request.select_with(tenants, &request.list_options(&querier.settings)?, querier)?;
        let family = family.clone();
        let metadata = async move { select.metadata(family).await };
        Ok(querier.lookup(&request.tenant, metadata).await??)
    };
    let Listed { mut items, warnings } = request.list(read).await?;
    items.sort_by(|a, b| a.family.cmp(&b.family));
    let mut response = ApiResponse::new().warned(warnings);
    response.json.raw("{");
    for entries in items.chunk_by(|a, b| a.family == b.family).take(families_max) {
        write_metadata(&mut response, entries, entries_max);
    }
    response.json.raw("}");
    Ok(response)
}

/// Appends the metadata entries of one family.
fn write_metadata(response: &mut ApiResponse, entries: &[Metadata], entries_max: usize) {
    let json = &mut response.json;
    json.comma().string(&entries[0].family).raw(":[");
    for entry in entries.iter().take(entries_max) {
        json.comma().raw("{").text_member("type", entry.kind.as_str());
        json.text_member("unit", &entry.unit)
            .text_member("help", &entry.help)
            .raw("}");
    }
    json.raw("]");
}

pub(super) async fn exemplars(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult {
    let (range, narrowed) = request.range()?;
    if range.is_empty() {
        return Err(ApiError::bad_data("end timestamp must not be before start timestamp"));
    }
    let parsed = parsed(&querier, &request).await?;
    let expr = parsed.map_err(ApiError::bad_data)?;
    let selectors = expr.selectors();
    request.record_read(&querier, &selectors);
    let Listed { items, mut warnings } = if selectors.is_empty() {
        Listed::default()
    } else {
        let (querier, request, selectors) = (&querier, &request, &selectors);
        let read = |tenants| async move {
            let (select, selectors) = (request.select_of(tenants, querier)?, selectors.clone());
            let exemplars = async move { select.exemplars(selectors, range).await };
            Ok(querier.lookup(&request.tenant, exemplars).await??)
        };
        request.list(read).await?
    };
    warnings.extend(narrowed);
    let mut response = ApiResponse::new().warned(warnings);
    let json = response.json.raw("[");
    for series in items.iter().filter(|series| !series.exemplars.is_empty()) {
        json.comma()
            .raw("{")
            .key("seriesLabels")
            .labels(&series.labels)
            .key("exemplars")
            .raw("[");
        for exemplar in &series.exemplars {
            json.comma()
                .raw("{")
                .key("labels")
                .labels(&exemplar.labels)
                .key("value")
                .value(exemplar.value);
            json.key("timestamp").timestamp(exemplar.at).raw("}");
        }
        json.raw("]}");
    }
    json.raw("]");
    Ok(response)
}
