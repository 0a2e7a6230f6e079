//! Parameters shared by several calls, and constructors for parameters.

use super::{Kind, Parameter};

pub(super) const fn parameter(name: &'static str, kind: Kind, about: &'static str, example: &'static str) -> Parameter {
    Parameter {
        name,
        kind,
        required: false,
        repeated: false,
        about,
        example,
    }
}

pub(super) const fn required(parameter: Parameter) -> Parameter {
    Parameter {
        required: true,
        ..parameter
    }
}

pub(super) const fn repeated(parameter: Parameter) -> Parameter {
    Parameter {
        repeated: true,
        ..parameter
    }
}

/// An empty example value, for parameters whose value can only come from an earlier response.
pub(super) const NO_EXAMPLE: &str = "";

pub(super) const QUERY: Parameter = required(parameter(
    "query",
    Kind::Text,
    "The PromQL expression.",
    "up{job=\"node\"}",
));
pub(super) const AT: Parameter = parameter(
    "time",
    Kind::Time,
    "Evaluation time; now by default.",
    "2024-03-01T00:00:00Z",
);
pub(super) const START: Parameter = parameter("start", Kind::Time, "Start of the time range, inclusive.", "1709247600");
pub(super) const END: Parameter = parameter("end", Kind::Time, "End of the time range, inclusive.", "1709251200");
pub(super) const STEP: Parameter = required(parameter("step", Kind::Duration, "Time between evaluations.", "15s"));
pub(super) const TIMEOUT: Parameter = parameter(
    "timeout",
    Kind::Duration,
    "Timeout. It cannot exceed the server's.",
    "30s",
);
pub(super) const LIMIT: Parameter = parameter("limit", Kind::Integer, "Maximum number of results; 0 for all.", "100");
pub(super) const LOOKBACK: Parameter = parameter(
    "lookback_delta",
    Kind::Duration,
    "How far back an instant selector looks for a sample.",
    "5m",
);
pub(super) const STATS: Parameter = parameter(
    "stats",
    Kind::Text,
    "`true` adds statistics to the response; `all` adds how each selector was read, and per-step statistics if the server collects them.",
    "all",
);
pub(super) const SOURCE_STATS: Parameter = parameter(
    "source_stats",
    Kind::Flag,
    "With `stats`, adds how long the query waited for each source.",
    "true",
);
pub(super) const ANALYZE: Parameter = parameter(
    "analyze",
    Kind::Flag,
    "Adds how each selector was read, in Thanos's format.",
    "true",
);
pub(super) const MATCH: Parameter = repeated(parameter(
    "match[]",
    Kind::Text,
    "A series selector; the result is the union of all selectors.",
    "{__name__=~\"up|http_.*\"}",
));
pub(super) const PARTIAL: Parameter = parameter(
    "partial_response",
    Kind::Flag,
    "Whether an incomplete result is returned with a warning, instead of an error.",
    "true",
);
pub(super) const HISTOGRAM_LAYOUT: Parameter = parameter(
    "histogram_layout",
    Kind::Flag,
    "Whether each native histogram of a vector comes with its schema, zero threshold and custom bounds.",
    "false",
);
pub(super) const DEDUP: Parameter = parameter(
    "dedup",
    Kind::Flag,
    "Whether to deduplicate the series of HA replicas.",
    "true",
);
pub(super) const REPLICA_LABELS: Parameter = repeated(parameter(
    "replicaLabels[]",
    Kind::Text,
    "A label that distinguishes HA replicas; overrides the server's setting.",
    "replica",
));
pub(super) const STORE_MATCH: Parameter = repeated(parameter(
    "storeMatch[]",
    Kind::Text,
    "A selector on `__address__`; only the endpoints that match one are read.",
    NO_EXAMPLE,
));
pub(super) const RESOLUTION: Parameter = parameter(
    "max_source_resolution",
    Kind::Text,
    "The coarsest downsampled data to use, such as 0s, 5m or 1h, or auto for a fifth of the step.",
    "0s",
);
pub(super) const METRIC: Parameter = parameter("metric", Kind::Text, "Name of one metric family.", "up");

/// The options of an evaluation.
pub(super) const EVALUATION: &[Parameter] = &[TIMEOUT, LIMIT, LOOKBACK, STATS, SOURCE_STATS, ANALYZE];
/// How the responses of the sources are merged.
pub(super) const MERGING: &[Parameter] = &[PARTIAL, DEDUP, REPLICA_LABELS];
/// [`MERGING`], and which sources are read.
pub(super) const SOURCES: &[Parameter] = &[PARTIAL, DEDUP, REPLICA_LABELS, STORE_MATCH];
