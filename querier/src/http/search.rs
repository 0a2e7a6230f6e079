//! Searches names of metrics, names of labels and their values. Experimental, as in Prometheus, and off unless the operator has switched it on.
//!
//! The answer is lines of JSON: results in batches, the first with what makes them incomplete, then whether there are more. All names are
//! looked through before the first line, so whatever goes wrong is an ordinary error with its status code.

mod best;
mod score;

use super::{
    answer::{Answer, ApiError, ErrorKind},
    json::Json,
    lookup::{list_names, selectors},
    params::{Asked, atoi, unescape_name},
    stream,
};
use crate::service::{Late, Querier};
use ::http::header;
use axum::{
    extract::State,
    response::{IntoResponse, Response},
};
use best::{Best, Found, Order};
use model::{
    label::METRIC_NAME,
    matcher::Matcher,
    metadata::Metadata,
    select::{Select, SelectError},
    time::TimeRange,
};
use promql::format::number::write_fixed;
use promql::format::quote;
use score::{Algorithm, Like, Sought};
use std::{collections::HashMap, mem::take, sync::Arc};
use tokio::task::yield_now;

/// Results of an answer and of a line when the request names no number.
const RESULTS: usize = 100;

/// Results of a line at most, whatever the request names: a line is made as a whole.
const LINE_RESULTS_MAX: usize = 10_000;

/// Texts that one request may look for, and the length of each: every name is compared with all of them.
const TEXTS_MAX: usize = 20;
const TEXT_BYTES_MAX: usize = 256;

/// Comparisons of a name with a text before others have their turn on this thread: about a millisecond's work at most. That of a client
/// that has left ends there.
const COMPARED_AT_ONCE: usize = 100;

/// What a series of a family may be called behind the family's name.
const SUFFIXES: [&str; 6] = ["_total", "_bucket", "_count", "_sum", "_created", "_info"];

pub(super) async fn metric_names(State(querier): State<Arc<Querier>>, asked: Asked) -> Result<Response, ApiError> {
    let with_metadata = asked.flag("include_metadata", false)?;
    answer(&querier, &asked, Some(METRIC_NAME.to_owned()), with_metadata).await
}

pub(super) async fn label_names(State(querier): State<Arc<Querier>>, asked: Asked) -> Result<Response, ApiError> {
    answer(&querier, &asked, None, false).await
}

pub(super) async fn label_values(State(querier): State<Arc<Querier>>, asked: Asked) -> Result<Response, ApiError> {
    let label = unescape_name(asked.first("label"));
    answer(&querier, &asked, Some(label), false).await
}

/// Searches the values of `label`, or the names of labels.
async fn answer(
    querier: &Arc<Querier>,
    asked: &Asked,
    label: Option<String>,
    with_metadata: bool,
) -> Result<Response, ApiError> {
    if !querier.settings.search {
        let text = "the search API is experimental and disabled; start with --enable-feature=search-api to enable it";
        return Err(ApiError::new(ErrorKind::Disabled, text));
    }
    if label.as_deref() == Some("") {
        return Err(ApiError::parameter("label", "a label name is required"));
    }
    let question = Question::read(querier, asked, label).await?;
    let batch = match number(asked, "batch_size")? {
        Some(0) => return Err(ApiError::parameter("batch_size", "must be greater than 0")),
        batch => batch.unwrap_or(RESULTS).min(LINE_RESULTS_MAX),
    };
    let with_score = asked.flag("include_score", false)?;
    let select = asked.select(querier)?;
    let permit = querier.enter_lookup(&asked.tenant).await?;
    let work = async {
        let mut results = question.ask(&*select).await?;
        if with_metadata {
            results.add_metadata(&*select).await?;
        }
        Ok::<_, SelectError>(results)
    };
    let done = querier.within(querier.settings.timeout, work).await;
    let mut results = done.ok_or(Late::InExecution)??;
    let body = stream::body(querier, async move |pieces| {
        let _in_turn = permit;
        let mut warnings = take(&mut results.warnings);
        let batches = results.found.chunks(batch);
        // Warnings need a line, even of nothing.
        let lone = (results.found.is_empty() && !warnings.is_empty()).then_some(&[][..]);
        for found in batches.chain(lone) {
            let line = results.line(found, take(&mut warnings), with_score);
            pieces.send(line).await?;
        }
        let end = format!("{{\"status\":\"success\",\"has_more\":{}}}\n", results.has_more);
        pieces.send(end.into_bytes()).await
    });
    let headers = [
        (header::CONTENT_TYPE, "application/x-ndjson; charset=utf-8"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    Ok((headers, body).into_response())
}

/// What a request wants to know.
struct Question {
    /// Whose values are searched; `None` for names of labels.
    label: Option<String>,
    selectors: Vec<Vec<Matcher>>,
    range: TimeRange,
    sought: Sought,
    order: Order,
    results_max: usize,
    /// Names that are looked at.
    names_max: usize,
}

impl Question {
    async fn read(querier: &Querier, asked: &Asked, label: Option<String>) -> Result<Self, ApiError> {
        let names_max = querier.settings.items_max;
        let by_score = word(asked, "sort_by", &[("alpha", false), ("score", true)])?;
        let descending = match asked.first("sort_dir") {
            "" => by_score,
            _ => word(asked, "sort_dir", &[("asc", false), ("dsc", true)])?,
        };
        Ok(Self {
            label,
            selectors: selectors(querier, asked).await?,
            range: asked.range()?,
            sought: sought(asked)?,
            order: Order { by_score, descending },
            results_max: match number(asked, "limit")?.unwrap_or(RESULTS) {
                0 => names_max,
                limit => limit.min(names_max),
            },
            names_max,
        })
    }

    async fn ask(self, select: &dyn Select) -> Result<Results, SelectError> {
        // Where names come in the order that is wanted and all fit, the first ones are enough.
        let first_will_do = self.sought.is_everything() && (self.order.by_score || !self.order.descending);
        let names_max = if first_will_do {
            self.results_max
        } else {
            self.names_max
        };
        let asked = names_max.saturating_add(1);
        let names = list_names(select, self.label, self.selectors, self.range, asked).await?;
        let mut warnings = names.warnings;
        let unseen = names.items.len() > self.names_max;
        if unseen {
            let text = format!(
                "this server searches at most {} names; narrow the selectors or the time",
                self.names_max
            );
            warnings.push(text);
        }
        let mut best = Best::new(self.order, self.results_max);
        let at_once = COMPARED_AT_ONCE / self.sought.texts().max(1);
        for (index, name) in names.items.into_iter().enumerate() {
            if index % at_once == at_once - 1 {
                yield_now().await;
            }
            if let Some(score) = self.sought.score(&name) {
                best.add(Found { name, score });
            }
        }
        let (found, some_left_out) = best.finish();
        Ok(Results {
            found,
            has_more: some_left_out || unseen,
            warnings,
            metadata: None,
        })
    }
}

/// What is looked for, and how near names must come to it.
fn sought(asked: &Asked) -> Result<Sought, ApiError> {
    let algorithm = word(
        asked,
        "fuzz_alg",
        &[
            ("subsequence", Algorithm::Subsequence),
            ("jarowinkler", Algorithm::JaroWinkler),
        ],
    )?;
    let like = match number(asked, "fuzz_threshold")? {
        Some(percent) if percent > 100 => {
            return Err(ApiError::parameter("fuzz_threshold", "must be between 0 and 100"));
        }
        percent => percent.map(|percent| Like {
            algorithm,
            score_min: percent as f64 / 100.0,
        }),
    };
    if asked.all("search[]").count() > TEXTS_MAX {
        return Err(ApiError::parameter(
            "search[]",
            format!("more than {TEXTS_MAX} search terms"),
        ));
    }
    if asked.all("search[]").any(|text| text.len() > TEXT_BYTES_MAX) {
        let text = format!("longer than {TEXT_BYTES_MAX} bytes");
        return Err(ApiError::parameter("search[]", text));
    }
    Ok(Sought::new(
        asked.all("search[]"),
        asked.flag("case_sensitive", true)?,
        like,
    ))
}

/// The meaning of a parameter that is one of a few words; the first when it is not given.
fn word<T: Copy>(asked: &Asked, name: &str, words: &[(&str, T)]) -> Result<T, ApiError> {
    let text = asked.first(name);
    words
        .iter()
        .find(|(word, _)| text.is_empty() || *word == text)
        .map(|(_, meaning)| *meaning)
        .ok_or_else(|| ApiError::parameter(name, format!("not supported value {}", quote(text))))
}

/// A number that is not negative, if given.
fn number(asked: &Asked, name: &str) -> Result<Option<usize>, ApiError> {
    let text = asked.first(name);
    if text.is_empty() {
        return Ok(None);
    }
    let number = atoi(text).map_err(|error| ApiError::parameter(name, error))?;
    let number = usize::try_from(number).map_err(|_| ApiError::parameter(name, "must be non-negative"))?;
    Ok(Some(number))
}

/// What was found.
struct Results {
    found: Vec<Found>,
    /// Whether a limit left some out.
    has_more: bool,
    warnings: Vec<String>,
    /// By family; `None` when it is not wanted.
    metadata: Option<HashMap<String, Metadata>>,
}

impl Results {
    /// Looks up what is known of the metrics that were found.
    async fn add_metadata(&mut self, select: &dyn Select) -> Result<(), SelectError> {
        let listed = select.metadata(None).await?;
        self.warnings.extend(listed.warnings);
        let families = listed.items.into_iter().map(|about| (about.family.clone(), about));
        self.metadata = Some(families.collect());
        Ok(())
    }

    /// What is known of a metric, by its own name or that of its family.
    fn metadata_of(&self, name: &str) -> Option<&Metadata> {
        let families = self.metadata.as_ref()?;
        let family = || {
            SUFFIXES
                .iter()
                .find_map(|suffix| families.get(name.strip_suffix(suffix)?))
        };
        families.get(name).or_else(family)
    }

    /// A line of the answer.
    fn line(&self, found: &[Found], mut warnings: Vec<String>, with_score: bool) -> Vec<u8> {
        let mut json = Json::new();
        json.raw("{").key("results").raw("[");
        for one in found {
            json.comma().raw("{").key("name").label_string(&one.name);
            if with_score {
                write_fixed(&mut json.key("score").out, one.score);
            }
            if let Some(about) = self.metadata_of(&one.name) {
                json.text_member("type", about.kind.as_str())
                    .text_member("help", &about.help)
                    .text_member("unit", &about.unit);
            }
            json.raw("}");
        }
        json.raw("]").out.extend(Answer::tail(&mut warnings, &mut Vec::new()));
        json.raw("\n");
        json.out
    }
}
