//! The search API for metric names, label names and label values. Experimental, as in Prometheus, and disabled by
//! default.
//!
//! The response is newline-delimited JSON: batches of results, the first with any warnings, then a line that says
//! whether there are more. The search finishes before the first line is sent, so any failure is an ordinary error with
//! a status code.

mod best;
mod expression;
mod score;

use super::{
    answer::{ApiError, ApiResponse, ApiResult, ErrorType},
    json::Json,
    lookup::selectors,
    params::{ApiRequest, atoi, unescape_name},
    stream,
};
use crate::{
    merge::selectors::list_names,
    service::{NotFinished, Querier},
};
use ::http::header;
use axum::{
    extract::State,
    response::{IntoResponse, Response},
};
use best::{Best, Found, Order};
use expression::{Expression, TERMS_MAX};
use model::{
    error::Warning,
    label::METRIC_NAME,
    matcher::Matcher,
    metadata::{Metadata, MetricType},
    select::{Select, SelectError},
    time::TimeRange,
};
use promql::format::number::write_fixed;
use promql::format::quote;
use score::{Algorithm, SearchTerms};
use std::{mem::take, sync::Arc};
use tokio::task::yield_now;

/// The default number of results per response and per line.
const RESULTS: usize = 100;

/// The most results per line, because a line is built in memory.
const LINE_RESULTS_MAX: usize = 1000;

/// The default time range, which ends now.
const RANGE_MS: i64 = 3_600_000;

/// The maximum length of a term in `search[]`; every name is compared with all of them.
const TEXT_BYTES_MAX: usize = 256;

/// The number of comparisons, about a millisecond's work at most, after which the task yields. A search whose client
/// has disconnected ends there.
const COMPARED_AT_ONCE: usize = 100;

pub(super) async fn metric_names(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult<Response> {
    let with_metadata = request.flag("include_metadata", false)?;
    respond(
        &querier,
        &request,
        (Some(METRIC_NAME.to_owned()), "name"),
        with_metadata,
    )
    .await
}

pub(super) async fn label_names(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult<Response> {
    respond(&querier, &request, (None, "name"), false).await
}

pub(super) async fn label_values(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult<Response> {
    let label = unescape_name(request.first("label"));
    respond(&querier, &request, (Some(label), "value"), false).await
}

/// Searches the values of `label`, or label names if it is `None`. A result has its text under `key`.
async fn respond(
    querier: &Arc<Querier>,
    request: &ApiRequest,
    (label, key): (Option<String>, &'static str),
    with_metadata: bool,
) -> ApiResult<Response> {
    if !querier.settings.search {
        let text = "the search API is experimental and disabled; start with --enable-feature=search-api to enable it";
        return Err(ApiError::new(ErrorType::Disabled, text));
    }
    if label.as_deref() == Some("") {
        return Err(ApiError::parameter("label", "a label name is required"));
    }
    let search = SearchRequest::read(querier, request, label).await?;
    let batch = match number(request, "batch_size")? {
        Some(0) => return Err(ApiError::parameter("batch_size", "must be greater than 0")),
        batch => batch.unwrap_or(RESULTS).min(LINE_RESULTS_MAX),
    };
    let with_score = request.flag("include_score", false)?;
    let select = request.select(querier)?;
    let permit = querier.enter_lookup(&request.tenant).await?;
    let work = async {
        let mut results = search.run(&*select).await?;
        if with_metadata {
            results.add_metadata(&*select).await?;
        }
        Ok::<_, SelectError>(results)
    };
    let done = querier.within(querier.settings.timeout, work).await;
    let mut results = done.ok_or(NotFinished::InExecution)??;
    let body = stream::body(querier, async move |pieces| {
        let _permit = permit;
        let mut warnings = take(&mut results.warnings);
        let lone = results.found.is_empty().then_some(&[][..]);
        for found in results.found.chunks(batch).chain(lone) {
            let line = results.line(found, key, take(&mut warnings), with_score);
            pieces.send(line).await?;
        }
        let (has_more, returned) = (results.has_more, results.found.len());
        let end = format!("{{\"status\":\"success\",\"has_more\":{has_more},\"returned\":{returned}}}\n");
        pieces.send(end.into_bytes()).await
    });
    let headers = [
        (header::CONTENT_TYPE, "application/x-ndjson; charset=utf-8"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    Ok((headers, body).into_response())
}

/// A parsed search request.
struct SearchRequest {
    /// The label whose values are searched; `None` to search label names.
    label: Option<String>,
    selectors: Vec<Vec<Matcher>>,
    /// The time range, and a warning if it was narrowed.
    range: (TimeRange, Option<Warning>),
    terms: SearchTerms,
    order: Order,
    results_max: usize,
    /// The most names to examine.
    names_max: usize,
}

impl SearchRequest {
    async fn read(querier: &Querier, request: &ApiRequest, label: Option<String>) -> ApiResult<Self> {
        let names_max = querier.settings.items_max;
        let by_score = word(request, "sort_by", &[("alpha", false), ("score", true)])?;
        let descending = match request.first("sort_dir") {
            "" => by_score,
            _ => word(request, "sort_dir", &[("asc", false), ("dsc", true)])?,
        };
        let now = querier.env.clock.now();
        let range = request.range_or(TimeRange::new(now - RANGE_MS, now))?;
        if range.0.is_empty() {
            return Err(ApiError::bad_data("end timestamp must not be before start timestamp"));
        }
        Ok(Self {
            label,
            selectors: selectors(querier, request).await?,
            range,
            terms: terms(request)?,
            order: Order { by_score, descending },
            results_max: match number(request, "limit")?.unwrap_or(RESULTS) {
                0 => names_max,
                limit => limit.min(names_max),
            },
            names_max,
        })
    }

    async fn run(self, select: &dyn Select) -> Result<Results, SelectError> {
        // If every name matches and sources return names in the requested order, only the first few need to be read.
        let first_will_do = self.terms.expression.is_none() && (self.order.by_score || !self.order.descending);
        let names_max = if first_will_do {
            self.results_max
        } else {
            self.names_max
        };
        let request = names_max.saturating_add(1);
        let names = list_names(select, self.label, self.selectors, self.range.0, request).await?;
        let mut warnings = names.warnings;
        warnings.extend(self.range.1);
        let unseen = names.items.len() > self.names_max;
        if unseen {
            let text = format!(
                "this server searches at most {} names; narrow the selectors or the time",
                self.names_max
            );
            warnings.push(text.into());
        }
        let mut best = Best::new(self.order, self.results_max);
        let at_once = COMPARED_AT_ONCE / self.terms.expression.as_ref().map_or(1, Expression::terms);
        for (index, name) in names.items.into_iter().enumerate() {
            if index % at_once == at_once - 1 {
                yield_now().await;
            }
            if let Some(score) = self.terms.score(&name) {
                best.add(Found { name, score });
            }
        }
        let (found, some_left_out) = best.finish();
        Ok(Results {
            found,
            has_more: some_left_out || unseen,
            warnings,
            metadata: Vec::new(),
        })
    }
}

/// Parses the search terms and the fuzzy matching options.
fn terms(request: &ApiRequest) -> ApiResult<SearchTerms> {
    let algorithm = word(
        request,
        "fuzz_alg",
        &[
            ("subsequence", Algorithm::Subsequence),
            ("jarowinkler", Algorithm::JaroWinkler),
        ],
    )?;
    let percent = number(request, "fuzz_threshold")?.unwrap_or(0);
    if percent > 100 {
        return Err(ApiError::parameter("fuzz_threshold", "must be between 0 and 100"));
    }
    let case_sensitive = request.flag("case_sensitive", true)?;
    let folded = |text: &str| {
        if case_sensitive {
            text.to_owned()
        } else {
            text.to_lowercase()
        }
    };
    let texts = Vec::from_iter(request.all("search[]").filter(|text| !text.is_empty()));
    let invalid = |text| Err(ApiError::parameter("search[]", text));
    let expression = match request.first("search_expr") {
        "" if texts.is_empty() => None,
        "" if texts.len() > TERMS_MAX => return invalid(format!("more than {TERMS_MAX} search terms")),
        "" if texts.iter().any(|text| text.len() > TEXT_BYTES_MAX) => {
            return invalid(format!("longer than {TEXT_BYTES_MAX} bytes"));
        }
        "" => Some(Expression::Any(
            texts.into_iter().map(folded).map(Expression::Has).collect(),
        )),
        _ if !texts.is_empty() => return Err(ApiError::bad_data("search[] and search_expr are mutually exclusive")),
        text => Some(Expression::parse(&folded(text)).map_err(|error| ApiError::parameter("search_expr", error))?),
    };
    Ok(SearchTerms {
        expression,
        case_sensitive,
        algorithm,
        score_min: percent as f64 / 100.0,
    })
}

/// Parses a parameter that takes one of `words`; the first is the default.
fn word<T: Copy>(request: &ApiRequest, name: &str, words: &[(&str, T)]) -> ApiResult<T> {
    let text = request.first(name);
    words
        .iter()
        .find(|(word, _)| text.is_empty() || *word == text)
        .map(|(_, meaning)| *meaning)
        .ok_or_else(|| ApiError::parameter(name, format!("not supported value {}", quote(text))))
}

/// Parses an optional non-negative integer parameter.
fn number(request: &ApiRequest, name: &str) -> ApiResult<Option<usize>> {
    let text = request.first(name);
    if text.is_empty() {
        return Ok(None);
    }
    let number = atoi(text).map_err(|error| ApiError::parameter(name, error))?;
    let number = usize::try_from(number).map_err(|_| ApiError::parameter(name, "must be non-negative"))?;
    Ok(Some(number))
}

/// The results of a search.
struct Results {
    found: Vec<Found>,
    /// Whether a limit excluded some matches.
    has_more: bool,
    warnings: Vec<Warning>,
    /// Metadata, sorted by family; empty if it was not requested.
    metadata: Vec<Metadata>,
}

impl Results {
    /// Loads the metric metadata.
    async fn add_metadata(&mut self, select: &dyn Select) -> Result<(), SelectError> {
        let listed = select.metadata(None).await?;
        self.warnings.extend(listed.warnings);
        self.metadata = listed.items;
        self.metadata.sort_by(|a, b| a.family.cmp(&b.family));
        Ok(())
    }

    /// Returns the metadata of a metric, by its own name or that of a family whose type has such a series.
    fn metadata_of(&self, name: &str) -> Option<&Metadata> {
        use MetricType::{Counter, GaugeHistogram, Histogram, Info, Summary};
        let of = |family| {
            let rest = &self.metadata[self.metadata.partition_point(|about| &*about.family < family)..];
            rest.iter().take_while(move |about| about.family == family)
        };
        let (family, suffix) = name.split_at(name.rfind('_').unwrap_or(0));
        let kinds: &[MetricType] = match suffix {
            "_total" if !family.ends_with(suffix) => &[Counter],
            "_info" if !family.ends_with(suffix) => &[Info],
            "_bucket" => &[Histogram, GaugeHistogram],
            "_sum" | "_count" => &[Histogram, GaugeHistogram, Summary],
            "_gsum" | "_gcount" => &[GaugeHistogram],
            _ => &[],
        };
        of(name)
            .chain(of(family).filter(|about| kinds.contains(&about.kind)))
            .next()
    }

    /// Encodes one line of the response.
    fn line(&self, found: &[Found], key: &str, mut warnings: Vec<Warning>, with_score: bool) -> Vec<u8> {
        let mut json = Json::new();
        json.raw("{").key("results").raw("[");
        for one in found {
            json.comma().raw("{").key(key).label_string(&one.name);
            if with_score {
                write_fixed(&mut json.key("score").out, one.score);
            }
            if let Some(about) = self.metadata_of(&one.name) {
                let members = [
                    ("type", about.kind.as_str()),
                    ("help", &about.help),
                    ("unit", &about.unit),
                ];
                for (name, text) in members.into_iter().filter(|(_, text)| !text.is_empty()) {
                    json.text_member(name, text);
                }
            }
            json.raw("}");
        }
        json.raw("]")
            .out
            .extend(ApiResponse::tail(&mut warnings, &mut Vec::new()));
        json.raw("\n");
        json.out
    }
}
