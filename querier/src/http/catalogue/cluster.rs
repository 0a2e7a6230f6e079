//! The catalogue entries of the cluster-wide views and of the frontend's cache validation.

use super::{
    BodyKind, Call, Kind, ResponseKind,
    Verb::{Get, Post, Put},
    parameters::{
        DEDUP, LOOKBACK, PARTIAL, QUERY, REPLICA_LABELS, RESOLUTION, STEP, TIMEOUT, parameter, repeated, required,
    },
    shapes::{LABELS, Shape, TEXTS, always, sometimes},
};

const QUERIES: Shape = Shape::List(&Shape::Object(&[
    always("id", Shape::Text),
    always("node", Shape::Text),
    always("tenant", Shape::Text),
    always("query", Shape::Text),
    always("start", Shape::Integer),
    always("end", Shape::Integer),
    always("stepMs", Shape::Integer),
    always("caller", Shape::Text),
    always("startedAt", Shape::Integer),
    always("seconds", Shape::Number),
    sometimes("succeeded", Shape::Flag),
]));

pub(super) const TENANT_QUERIES: Call = Call {
    path: "/api/v1/status/queries",
    verbs: &[Get],
    tag: "status",
    about: "The tenant's running and recent slow queries, on this node and on those that it reads from.",
    body: BodyKind::Form,
    parameters: &[],
    response: ResponseKind::Data(Shape::Object(&[always("active", QUERIES), always("slow", QUERIES)])),
};

pub(super) const ALL_QUERIES: Call = Call {
    path: "/api/v1/cluster/queries",
    about: "The running and recent slow queries of all tenants.",
    ..TENANT_QUERIES
};

pub(super) const CANCEL_QUERY: Call = Call {
    path: "/api/v1/admin/queries/cancel",
    verbs: &[Post, Put],
    tag: "admin",
    about: "Cancels a running query of the tenant, on whichever node it runs.",
    body: BodyKind::Form,
    parameters: &[required(parameter(
        "id",
        Kind::Text,
        "The id of the query.",
        "5f0c2d9a41b7e386",
    ))],
    response: ResponseKind::Data(Shape::Object(&[always("canceled", Shape::Flag)])),
};

pub(super) const STORES: Call = Call {
    path: "/api/v1/stores",
    verbs: &[Get],
    tag: "status",
    about: "The endpoints and the other ring members, by component, with their labels and last error.",
    body: BodyKind::Form,
    parameters: &[],
    response: ResponseKind::Data(Shape::Map(&Shape::List(&Shape::Object(&[
        always("name", Shape::Text),
        always("lastCheck", Shape::Text),
        always("lastError", Shape::OrNull(&Shape::Text)),
        always("labelSets", Shape::List(&LABELS)),
        always("minTime", Shape::Integer),
        always("maxTime", Shape::Integer),
    ])))),
};

pub(super) const QUERY_VERSIONS: Call = Call {
    path: "/api/v1/query_versions",
    verbs: &[Get, Post],
    tag: "query",
    about: "For ranges of steps of a range query, versions that change whenever the result may. For caches.",
    body: BodyKind::Form,
    parameters: &[
        QUERY,
        STEP,
        repeated(parameter(
            "steps[]",
            Kind::Text,
            "The first and last evaluation time of a range, in milliseconds.",
            "1709247600000,1709251200000",
        )),
        TIMEOUT,
        LOOKBACK,
        PARTIAL,
        DEDUP,
        REPLICA_LABELS,
        RESOLUTION,
    ],
    response: ResponseKind::Data(Shape::Object(&[
        always(
            "state",
            Shape::Words(&["exact", "foreign", "unavailable", "unsplittable"]),
        ),
        sometimes("versions", TEXTS),
    ])),
};
