//! The JSON schemas of responses, as far as clients rely on them.

/// The shape of a JSON value.
#[derive(Debug, Clone, Copy)]
pub(in crate::http) enum Shape {
    Text,
    Integer,
    Number,
    Flag,
    /// Any value.
    Any,
    List(&'static Shape),
    /// An object with arbitrary keys and values of one shape.
    Map(&'static Shape),
    /// An object with these members and no others.
    Object(&'static [Member]),
    /// A fixed-length list with a shape for each element.
    Tuple(&'static [Shape]),
    /// One of several shapes.
    Either(&'static [Shape]),
    /// The shape, or null.
    OrNull(&'static Shape),
    /// One of the listed strings.
    Words(&'static [&'static str]),
}

/// A member of an object.
#[derive(Debug, Clone, Copy)]
pub(in crate::http) struct Member {
    pub(in crate::http) name: &'static str,
    pub(in crate::http) shape: Shape,
    /// Whether the member is always present.
    pub(in crate::http) always: bool,
}

pub(super) const fn always(name: &'static str, shape: Shape) -> Member {
    Member {
        name,
        shape,
        always: true,
    }
}

pub(super) const fn sometimes(name: &'static str, shape: Shape) -> Member {
    Member {
        name,
        shape,
        always: false,
    }
}

pub(super) const TEXTS: Shape = Shape::List(&Shape::Text);

pub(super) const LABELS: Shape = Shape::Map(&Shape::Text);

/// A list of label sets.
pub(super) const SERIES: Shape = Shape::List(&LABELS);

/// An error response.
pub(in crate::http) const ERROR: Shape = Shape::Object(&[
    always("status", Shape::Words(&["error"])),
    always(
        "errorType",
        Shape::Words(&[
            "bad_data",
            "execution",
            "canceled",
            "timeout",
            "internal",
            "unavailable",
        ]),
    ),
    always("error", Shape::Text),
]);

/// A native histogram bucket: boundary rule, lower bound, upper bound and count.
const BUCKET: Shape = Shape::Tuple(&[Shape::Integer, Shape::Text, Shape::Text, Shape::Text]);

const HISTOGRAM: Shape = Shape::Object(&[
    always("count", Shape::Text),
    always("sum", Shape::Text),
    sometimes("buckets", Shape::List(&BUCKET)),
]);

/// A timestamp in seconds, and a value as a string.
const POINT: Shape = Shape::Tuple(&[Shape::Number, Shape::Text]);

const HISTOGRAM_POINT: Shape = Shape::Tuple(&[Shape::Number, HISTOGRAM]);

const VECTOR_SAMPLE: Shape = Shape::Object(&[
    always("metric", LABELS),
    sometimes("value", POINT),
    sometimes("histogram", HISTOGRAM_POINT),
]);

const MATRIX_SERIES: Shape = Shape::Object(&[
    always("metric", LABELS),
    sometimes("values", Shape::List(&POINT)),
    sometimes("histograms", Shape::List(&HISTOGRAM_POINT)),
]);

const TIMINGS: Shape = Shape::Object(&[
    always("evalTotalTime", Shape::Number),
    always("resultSortTime", Shape::Number),
    always("queryPreparationTime", Shape::Number),
    always("innerEvalTime", Shape::Number),
    always("execQueueTime", Shape::Number),
    always("execTotalTime", Shape::Number),
]);

const STEP_COUNT: Shape = Shape::Tuple(&[Shape::Number, Shape::Integer]);

const SAMPLE_COUNTS: Shape = Shape::Object(&[
    always("totalQueryableSamples", Shape::Integer),
    always("samplesRead", Shape::Integer),
    always("seriesTouched", Shape::Integer),
    always("peakSamples", Shape::Integer),
    sometimes("totalQueryableSamplesPerStep", Shape::List(&STEP_COUNT)),
    sometimes("samplesReadPerStep", Shape::List(&STEP_COUNT)),
]);

const SOURCE_TIMES: Shape = Shape::List(&Shape::Object(&[
    always("name", Shape::Text),
    always("seconds", Shape::Number),
    sometimes("failed", Shape::Flag),
]));

/// An object with these members and the cost of a read.
macro_rules! with_cost {
    ($($member:expr),*) => {
        Shape::Object(&[
            $($member,)*
            always("seconds", Shape::Number),
            always("series", Shape::Integer),
            always("seriesPushedDown", Shape::Integer),
            always("bytes", Shape::Integer),
            always("assignedBlocks", Shape::Integer),
            always("resolution", Shape::Words(&["raw", "5m", "1h"])),
            always("bucketRequests", Shape::Integer),
            always("bucketBytes", Shape::Integer),
            sometimes("failed", Shape::Flag),
        ])
    };
}

const NAME: Member = always("name", Shape::Text);

const SOURCE_READ: Shape = with_cost!(NAME);

const SELECTOR_READ: Shape = with_cost!(
    always("selector", Shape::Text),
    always("tenant", Shape::Text),
    always("start", Shape::Number),
    always("end", Shape::Number),
    always("plan", Shape::Text),
    sometimes("notPushedDown", Shape::List(&Shape::Text)),
    sometimes("repeats", Shape::List(&Shape::Text)),
    always("sources", Shape::List(&SOURCE_READ))
);

const ANALYZED_SOURCE: Shape = with_cost!(
    always("endpointAddr", Shape::Text),
    always("duration", Shape::Text),
    always("bytesProcessed", Shape::Integer)
);

const ANALYZED_SELECTOR: Shape = with_cost!(
    NAME,
    always("executionTime", Shape::Text),
    always("plan", Shape::Text),
    sometimes("notPushedDown", Shape::List(&Shape::Text)),
    sometimes("repeats", Shape::List(&Shape::Text)),
    always("fanout", Shape::List(&ANALYZED_SOURCE))
);

const ANALYSIS: Shape = Shape::Object(&[
    NAME,
    always("executionTime", Shape::Text),
    always("peakSamples", Shape::Integer),
    always("totalSamples", Shape::Integer),
    always("children", Shape::List(&ANALYZED_SELECTOR)),
]);

const EXPLAINED_SELECTOR: Shape = Shape::Object(&[NAME, always("children", Shape::List(&Shape::Object(&[NAME])))]);

pub(super) const EXPLANATION: Shape = Shape::Object(&[NAME, always("children", Shape::List(&EXPLAINED_SELECTOR))]);

const STATS: Shape = Shape::Object(&[
    always("timings", TIMINGS),
    always("samples", SAMPLE_COUNTS),
    sometimes("sources", SOURCE_TIMES),
    sometimes("selectors", Shape::List(&SELECTOR_READ)),
]);

const fn result(kind: &'static [&'static str], shape: &'static Shape) -> [Member; 4] {
    [
        always("resultType", Shape::Words(kind)),
        always("result", *shape),
        sometimes("stats", STATS),
        sometimes("analysis", ANALYSIS),
    ]
}

const VECTOR: [Member; 4] = result(&["vector"], &Shape::List(&VECTOR_SAMPLE));
const MATRIX: [Member; 4] = result(&["matrix"], &Shape::List(&MATRIX_SERIES));
const SCALAR: [Member; 4] = result(&["scalar", "string"], &POINT);

/// The result of an instant query.
pub(super) const VALUE: Shape =
    Shape::Either(&[Shape::Object(&VECTOR), Shape::Object(&MATRIX), Shape::Object(&SCALAR)]);

/// The result of a range query.
pub(super) const RANGE: Shape = Shape::Object(&MATRIX);

const EXEMPLAR: Shape = Shape::Object(&[
    always("labels", LABELS),
    always("value", Shape::Text),
    always("timestamp", Shape::Number),
]);

pub(super) const EXEMPLARS: Shape = Shape::List(&Shape::Object(&[
    always("seriesLabels", LABELS),
    always("exemplars", Shape::List(&EXEMPLAR)),
]));

pub(super) const METADATA: Shape = Shape::Map(&Shape::List(&Shape::Object(&[
    always("type", Shape::Text),
    always("unit", Shape::Text),
    always("help", Shape::Text),
])));

pub(super) const BUILD: Shape = Shape::Object(&[
    always("version", Shape::Text),
    always("revision", Shape::Text),
    always("branch", Shape::Text),
    always("buildUser", Shape::Text),
    always("buildDate", Shape::Text),
    always("goVersion", Shape::Text),
    always("application", Shape::Text),
    always("narthexVersion", Shape::Text),
    sometimes("features", Shape::Object(&[always("ruler_config_api", Shape::Text)])),
]);

pub(super) const FLAGS: Shape = Shape::Map(&Shape::Text);

pub(super) const CONFIG: Shape = Shape::Object(&[always("yaml", Shape::Text)]);

pub(super) const RUNTIME: Shape = Shape::Object(&[
    always("startTime", Shape::Text),
    always("CWD", Shape::Text),
    always("hostname", Shape::Text),
    always("serverTime", Shape::Text),
    always("reloadConfigSuccess", Shape::Flag),
    always("lastConfigTime", Shape::Text),
    always("corruptionCount", Shape::Integer),
    always("goroutineCount", Shape::Integer),
    always("GOMAXPROCS", Shape::Integer),
    always("GOMEMLIMIT", Shape::Integer),
    always("GOGC", Shape::Text),
    always("GODEBUG", Shape::Text),
    always("storageRetention", Shape::Text),
]);

const COUNTS: Shape = Shape::List(&Shape::Object(&[
    always("name", Shape::Text),
    always("value", Shape::Integer),
]));

const HEAD: Shape = Shape::Object(&[
    always("numSeries", Shape::Integer),
    always("numLabelPairs", Shape::Integer),
    always("chunkCount", Shape::Integer),
    always("minTime", Shape::Integer),
    always("maxTime", Shape::Integer),
]);

pub(super) const CARDINALITY: Shape = Shape::Object(&[
    always("series", Shape::Integer),
    always("valueCountByLabelName", COUNTS),
    always("seriesCountByLabelValue", COUNTS),
]);

pub(super) const TSDB: Shape = Shape::Object(&[
    always("headStats", HEAD),
    always("seriesCountByMetricName", COUNTS),
    always("labelValueCountByLabelName", COUNTS),
    always("memoryInBytesByLabelName", COUNTS),
    always("seriesCountByLabelValuePair", COUNTS),
]);

pub(super) const BLOCKS: Shape = Shape::Object(&[always("blocks", Shape::List(&Shape::Any))]);

pub(super) const SELF_METRICS: Shape = Shape::List(&Shape::Object(&[
    always("name", Shape::Text),
    always("type", Shape::Text),
    always("help", Shape::Text),
    always("unit", Shape::Text),
    always("metrics", Shape::List(&METRIC)),
]));

const METRIC: Shape = Shape::Object(&[
    always("name", Shape::Text),
    always("labels", LABELS),
    always("value", Shape::Text),
]);

pub(super) const REPLAY: Shape = Shape::Object(&[
    always("min", Shape::Integer),
    always("max", Shape::Integer),
    always("current", Shape::Integer),
]);

pub(super) const FEATURES: Shape = Shape::Map(&Shape::Map(&Shape::Flag));

pub(super) const RULES: Shape = Shape::Object(&[
    always("groups", Shape::List(&Shape::Any)),
    sometimes("groupNextToken", Shape::Text),
]);

pub(super) const ALERTS: Shape = Shape::Object(&[always("alerts", Shape::List(&Shape::Any))]);

pub(super) const TARGETS: Shape = Shape::Object(&[
    always("activeTargets", Shape::List(&Shape::Any)),
    always("droppedTargets", Shape::List(&Shape::Any)),
    always("droppedTargetCounts", Shape::OrNull(&Shape::Map(&Shape::Integer))),
]);

pub(super) const POOLS: Shape = Shape::Object(&[always("scrapePools", TEXTS)]);

pub(super) const ALERTMANAGERS: Shape = Shape::Object(&[
    always("activeAlertmanagers", Shape::List(&Shape::Any)),
    always("droppedAlertmanagers", Shape::List(&Shape::Any)),
]);

pub(super) const DELETIONS: Shape = Shape::List(&Shape::Object(&[
    always("id", Shape::Text),
    always("created", Shape::Number),
    always("selectors", TEXTS),
    always("start", Shape::Number),
    always("end", Shape::Number),
    always("state", Shape::Words(&["pending", "applied", "cancelled"])),
    sometimes("cancellableUntil", Shape::Number),
    always("purge", Shape::Flag),
    sometimes("remains", TEXTS),
    always("pendingBlocks", Shape::Integer),
]));

/// The result of a dry run; empty for a deletion.
pub(super) const AFFECTED: Shape = Shape::Object(&[
    sometimes("series", Shape::Integer),
    sometimes("samples", Shape::Integer),
    sometimes("downsampledWindows", Shape::Integer),
    sometimes("start", Shape::Number),
    sometimes("end", Shape::Number),
]);

pub(super) const SNAPSHOT: Shape = Shape::Object(&[always("name", Shape::Text)]);
