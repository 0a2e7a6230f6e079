//! The catalogue entries of the cluster-wide views and of the frontend's cache validation.

use super::{
    ADMIN_CALL, Call, GET_CALL, Kind, QUERY_CALL, ResponseKind,
    parameters::{LOOKBACK, MERGING, QUERY, RESOLUTION, STEP, TIMEOUT, parameter, repeated, required},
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
    about: "The tenant's running and recent slow queries, on this node and on those that it reads from.",
    response: ResponseKind::Data(Shape::Object(&[always("active", QUERIES), always("slow", QUERIES)])),
    ..GET_CALL
};

pub(super) const ALL_QUERIES: Call = Call {
    path: "/api/v1/cluster/queries",
    about: "The running and recent slow queries of all tenants.",
    ..TENANT_QUERIES
};

pub(super) const CANCEL_QUERY: Call = Call {
    path: "/api/v1/admin/queries/cancel",
    about: "Cancels a running query of the tenant, on whichever node it runs.",
    parameters: &[&[required(parameter(
        "id",
        Kind::Text,
        "The id of the query.",
        "5f0c2d9a41b7e386",
    ))]],
    response: ResponseKind::Data(Shape::Object(&[always("canceled", Shape::Flag)])),
    ..ADMIN_CALL
};

pub(super) const STORES: Call = Call {
    path: "/api/v1/stores",
    about: "The endpoints and the other ring members, by component, with their labels and last error.",
    response: ResponseKind::Data(Shape::Map(&Shape::List(&Shape::Object(&[
        always("name", Shape::Text),
        always("lastCheck", Shape::Text),
        always("lastError", Shape::OrNull(&Shape::Text)),
        always("labelSets", Shape::List(&LABELS)),
        always("minTime", Shape::Integer),
        always("maxTime", Shape::Integer),
    ])))),
    ..GET_CALL
};

pub(super) const QUERY_VERSIONS: Call = Call {
    path: "/api/v1/query_versions",
    about: "For ranges of steps of a range query, versions that change whenever the result may. For caches.",
    parameters: &[
        &[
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
        ],
        MERGING,
        &[RESOLUTION],
    ],
    response: ResponseKind::Data(Shape::Object(&[
        always(
            "state",
            Shape::Words(&["exact", "foreign", "unavailable", "unsplittable"]),
        ),
        sometimes("versions", TEXTS),
    ])),
    ..QUERY_CALL
};
