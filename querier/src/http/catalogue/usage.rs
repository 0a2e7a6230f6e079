//! The catalogue entries of the usage reports.

use super::{
    BodyKind, Call, Kind, ResponseKind,
    Verb::{Get, Post},
    parameters::{LIMIT, parameter, repeated},
    shapes::{Shape, TEXTS, always, sometimes},
};

const TIME: Shape = Shape::OrNull(&Shape::Integer);

/// An object with the given members and those of a cost.
macro_rules! with_cost {
    ($($member:expr),* $(,)?) => {
        Shape::Object(&[
            $($member,)*
            always("series", Shape::Integer),
            always("samplesPerSecond", Shape::Number),
            always("newSeriesPerHour", Shape::Number),
            always("bytesPerDay", Shape::Integer),
        ])
    };
}

const TOTAL: Shape = with_cost![always("metrics", Shape::Integer)];

const TEAM: Shape = with_cost![always("tenant", Shape::Text), always("team", Shape::Text)];

const METRIC: Shape = with_cost![
    always("tenant", Shape::Text),
    always("name", Shape::Text),
    always("state", Shape::Words(&["used", "unused", "unknown"])),
    always("lastRead", TIME),
    always("lastReadBy", Shape::OrNull(&Shape::Text)),
    always("lastQuery", TIME),
    always("lastRule", TIME),
    always("lastLookup", TIME),
    always("labels", TEXTS),
    always("neededLabels", TEXTS),
];

const CONFIGURATION: Shape = Shape::Object(&[
    always("kind", Shape::Words(&["relabel", "rules", "retention"])),
    always("target", Shape::Text),
    always("yaml", Shape::Text),
]);

const ADVICE: Shape = Shape::Object(&[
    always("tenant", Shape::Text),
    always("metric", Shape::Text),
    always("action", Shape::Words(&["drop", "aggregate"])),
    always("reason", Shape::Text),
    always("savedSeries", Shape::Integer),
    always("savedActiveSeries", Shape::Integer),
    sometimes("tenantLabel", Shape::Text),
    always("savedBytesPerDay", Shape::Integer),
    always("configuration", Shape::List(&CONFIGURATION)),
]);

pub(super) const OF_TENANT: Call = Call {
    path: "/api/v1/usage/metrics",
    verbs: &[Get, Post],
    tag: "status",
    about: "What each of the tenant's metrics and teams costs, who reads each metric, and what could be saved.",
    body: BodyKind::Form,
    parameters: &[&[
        parameter("unused", Kind::Flag, "List only unused metrics.", "false"),
        parameter(
            "metric",
            Kind::Text,
            "A regular expression for the metrics to report on.",
            ".+",
        ),
        parameter("by", Kind::Text, "The label by which costs are split.", "job"),
        parameter(
            "window",
            Kind::Duration,
            "The time over which costs are measured.",
            "10m",
        ),
        parameter(
            "unused_for",
            Kind::Duration,
            "Disregard reads and gaps older than this.",
            "30d",
        ),
        parameter(
            "min_observed",
            Kind::Duration,
            "The age that the record and a metric need for advice.",
            "7d",
        ),
        repeated(parameter(
            "protect[]",
            Kind::Text,
            "An expression whose metrics get no advice.",
            "up",
        )),
        LIMIT,
    ]],
    response: ResponseKind::Data(Shape::Object(&[
        always("since", Shape::Integer),
        always("completeSince", TIME),
        always("windowSeconds", Shape::Number),
        always("total", TOTAL),
        always("unused", TOTAL),
        always("metrics", Shape::List(&METRIC)),
        always("costLabel", Shape::OrNull(&Shape::Text)),
        always("teams", Shape::List(&TEAM)),
        always("adviceWithheld", TEXTS),
        always("advice", Shape::List(&ADVICE)),
    ])),
};

pub(super) const OF_ALL: Call = Call {
    path: "/api/v1/cluster/usage",
    about: "The usage report for all tenants.",
    ..OF_TENANT
};
