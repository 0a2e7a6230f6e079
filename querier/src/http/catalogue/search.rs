//! The catalogue entries of the search API. It is experimental in Prometheus, and may change with it.

use super::{
    BodyKind, Call, Kind, Parameter, ResponseKind,
    Verb::{Get, Post},
    parameters::{END, MATCH, MERGING, START, parameter, repeated, required},
};

const SEARCH: Parameter = repeated(parameter(
    "search[]",
    Kind::Text,
    "Search terms; a name must match one of them. Without it, all names match.",
    "job",
));
const SEARCH_EXPR: Parameter = parameter(
    "search_expr",
    Kind::Text,
    "Search terms combined with NOT, AND, OR and parentheses, instead of search[].",
    "",
);
const FUZZ_THRESHOLD: Parameter = parameter(
    "fuzz_threshold",
    Kind::Integer,
    "Minimum similarity from 0 to 100. With jarowinkler, 0 allows only substrings.",
    "80",
);
const FUZZ_ALG: Parameter = parameter(
    "fuzz_alg",
    Kind::OneOf(&["subsequence", "jarowinkler"]),
    "Similarity measure: subsequence or edit distance.",
    "jarowinkler",
);
const CASE_SENSITIVE: Parameter = parameter(
    "case_sensitive",
    Kind::Flag,
    "Whether matching is case-sensitive, which is the default.",
    "false",
);
const SORT_BY: Parameter = parameter(
    "sort_by",
    Kind::OneOf(&["alpha", "score"]),
    "Sort key, applied before the limit; alpha by default.",
    "score",
);
const SORT_DIR: Parameter = parameter(
    "sort_dir",
    Kind::OneOf(&["asc", "dsc"]),
    "Sort direction; by default ascending for names and descending for scores.",
    "dsc",
);
const INCLUDE_SCORE: Parameter = parameter(
    "include_score",
    Kind::Flag,
    "Whether to include each result's score, from 0 to 1.",
    "true",
);
const LIMIT: Parameter = parameter(
    "limit",
    Kind::Integer,
    "Maximum number of results, 100 by default; 0 for all.",
    "20",
);
const BATCH_SIZE: Parameter = parameter(
    "batch_size",
    Kind::Integer,
    "Results per line, 100 by default and at most 1000.",
    "10",
);

/// How names are matched and ranked.
const MATCHING: &[Parameter] = &[
    SEARCH,
    SEARCH_EXPR,
    FUZZ_THRESHOLD,
    FUZZ_ALG,
    CASE_SENSITIVE,
    SORT_BY,
    SORT_DIR,
    INCLUDE_SCORE,
];
/// Which series are searched, and how many results are sent.
const SCOPE: &[Parameter] = &[LIMIT, BATCH_SIZE, MATCH, START, END];

pub(super) const METRIC_NAMES: Call = Call {
    path: "/api/v1/search/metric_names",
    verbs: &[Get, Post],
    tag: "search",
    about: "Searches metric names, by default of the last hour. Experimental, as in Prometheus; needs --enable-feature=search-api. Each line of \
         the response is JSON: batches of results, then the status, their number and whether there are more.",
    body: BodyKind::Form,
    parameters: &[
        MATCHING,
        &[parameter(
            "include_metadata",
            Kind::Flag,
            "Whether to include type, help text and unit, if known.",
            "true",
        )],
        SCOPE,
        MERGING,
    ],
    response: ResponseKind::Raw("application/x-ndjson"),
};

pub(super) const LABEL_NAMES: Call = Call {
    path: "/api/v1/search/label_names",
    about: "Searches label names, like /api/v1/search/metric_names.",
    parameters: &[MATCHING, SCOPE, MERGING],
    ..METRIC_NAMES
};

pub(super) const LABEL_VALUES: Call = Call {
    path: "/api/v1/search/label_values",
    about: "Searches the values of a label, like /api/v1/search/metric_names.",
    parameters: &[
        &[required(parameter(
            "label",
            Kind::Text,
            "Name of the label.",
            "instance",
        ))],
        MATCHING,
        SCOPE,
        MERGING,
    ],
    ..METRIC_NAMES
};
