//! The table of API calls.

use super::{
    ADMIN_CALL, BodyKind, Call, GET_CALL, Kind, Parameter, QUERY_CALL, ResponseKind,
    Verb::{Get, Post},
    cluster,
    parameters::{
        AT, END, EVALUATION, HISTOGRAM_LAYOUT, LIMIT, LOOKBACK, MATCH, MERGING, METRIC, NO_EXAMPLE, PARTIAL, QUERY,
        RESOLUTION, SOURCES, START, STEP, TIMEOUT, parameter, repeated, required,
    },
    search,
    shapes::{self, Shape},
    usage,
};

/// Every call, in the order of the OpenAPI document.
pub(in crate::http) const CALLS: &[Call] = &[
    Call {
        path: "/api/v1/query",
        about: "Evaluates an expression at one time.",
        parameters: &[&[QUERY, AT], EVALUATION, SOURCES, &[RESOLUTION, HISTOGRAM_LAYOUT]],
        response: ResponseKind::Data(shapes::VALUE),
        ..QUERY_CALL
    },
    Call {
        path: "/api/v1/query_range",
        about: "Evaluates an expression at every step of a time range.",
        parameters: &[
            &[QUERY, required(START), required(END), STEP],
            EVALUATION,
            SOURCES,
            &[
                RESOLUTION,
                parameter(
                    "cells",
                    Kind::Text,
                    "For caches: the first time and the width in milliseconds, and the number, of ranges of steps. The \
                     response then ends with `narthexVersions`, the data versions that the evaluation has read for them.",
                    "1709247600000,3600000,1",
                ),
            ],
        ],
        response: ResponseKind::Data(shapes::RANGE),
        ..QUERY_CALL
    },
    Call {
        path: "/api/v1/query_explain",
        about: "Shows how an instant query would read its selectors, without reading them.",
        parameters: &[&[QUERY, AT, TIMEOUT, LOOKBACK], SOURCES, &[RESOLUTION]],
        response: ResponseKind::Data(shapes::EXPLANATION),
        ..QUERY_CALL
    },
    Call {
        path: "/api/v1/query_range_explain",
        about: "Shows how a range query would read its selectors, without reading them.",
        parameters: &[
            &[QUERY, required(START), required(END), STEP, TIMEOUT, LOOKBACK],
            SOURCES,
            &[RESOLUTION],
        ],
        response: ResponseKind::Data(shapes::EXPLANATION),
        ..QUERY_CALL
    },
    Call {
        path: "/api/v1/query_exemplars",
        about: "Exemplars of the series that an expression selects.",
        parameters: &[
            &[
                Parameter {
                    example: "http_requests_total",
                    ..QUERY
                },
                START,
                END,
            ],
            MERGING,
        ],
        response: ResponseKind::Data(shapes::EXEMPLARS),
        ..QUERY_CALL
    },
    Call {
        path: "/api/v1/format_query",
        about: "The expression, formatted.",
        parameters: &[&[QUERY]],
        response: ResponseKind::Data(Shape::Text),
        ..QUERY_CALL
    },
    Call {
        path: "/api/v1/parse_query",
        about: "The expression as a tree.",
        parameters: &[&[QUERY]],
        response: ResponseKind::Data(Shape::Map(&Shape::Any)),
        ..QUERY_CALL
    },
    Call {
        path: "/api/v1/labels",
        verbs: &[Get, Post],
        tag: "labels",
        about: "Label names.",
        body: BodyKind::Form,
        parameters: &[&[START, END, MATCH, LIMIT], SOURCES],
        response: ResponseKind::Data(shapes::TEXTS),
    },
    Call {
        path: "/api/v1/label/{name}/values",
        tag: "labels",
        about: "Values of a label.",
        parameters: &[
            &[
                required(parameter(
                    "name",
                    Kind::Path,
                    "Label name; a UTF-8 name may be escaped as U__….",
                    "job",
                )),
                START,
                END,
                MATCH,
                LIMIT,
            ],
            SOURCES,
        ],
        response: ResponseKind::Data(shapes::TEXTS),
        ..GET_CALL
    },
    Call {
        path: "/api/v1/series",
        verbs: &[Get, Post],
        tag: "labels",
        about: "Labels of series.",
        body: BodyKind::Form,
        parameters: &[&[required(MATCH), START, END, LIMIT], SOURCES],
        response: ResponseKind::Data(shapes::SERIES),
    },
    Call {
        path: "/api/v1/metadata",
        tag: "labels",
        about: "Type, unit and help text of metric families, as received.",
        parameters: &[
            &[
                METRIC,
                LIMIT,
                parameter(
                    "limit_per_metric",
                    Kind::Integer,
                    "Maximum number of entries per family.",
                    "1",
                ),
            ],
            MERGING,
        ],
        response: ResponseKind::Data(shapes::METADATA),
        ..GET_CALL
    },
    search::METRIC_NAMES,
    search::LABEL_NAMES,
    search::LABEL_VALUES,
    Call {
        path: "/api/v1/read",
        verbs: &[Post],
        tag: "remote",
        about: "Remote read: raw series as samples or streamed chunks. The body is a snappy-compressed \
             prometheus.ReadRequest. By default a possibly incomplete response is an error.",
        body: BodyKind::Message("application/x-protobuf"),
        parameters: &[
            MERGING,
            &[parameter(
                crate::raw_only::PARAMETER,
                Kind::Flag,
                "Whether to fail if selected samples exist only in downsampled form, instead of omitting them. It does by \
                 default, unless partial responses are allowed.",
                "true",
            )],
        ],
        response: ResponseKind::Raw("application/x-protobuf"),
    },
    Call {
        path: "/federate",
        tag: "remote",
        about: "The newest sample of each selected series, for a Prometheus server to scrape. By default a possibly \
             incomplete response is an error.",
        parameters: &[&[MATCH], MERGING],
        response: ResponseKind::Raw("text/plain"),
        ..GET_CALL
    },
    Call {
        path: "/api/v1/rules",
        tag: "rules",
        about: "The rule groups of this process, its ring and its endpoints.",
        parameters: &[
            &[
                parameter(
                    "type",
                    Kind::OneOf(&["alert", "record"]),
                    "Which kind of rules.",
                    "alert",
                ),
                repeated(parameter("rule_name[]", Kind::Text, "Name of a rule.", "TooSlow")),
                repeated(parameter("rule_group[]", Kind::Text, "Name of a group.", "latency")),
                repeated(parameter("file[]", Kind::Text, "Name of a file.", "rules.yml")),
                MATCH,
                parameter("exclude_alerts", Kind::Flag, "Whether to omit active alerts.", "true"),
                parameter("group_limit", Kind::Integer, "Maximum number of groups.", "10"),
                parameter(
                    "group_next_token",
                    Kind::Text,
                    "Continuation token from the previous response; needs group_limit.",
                    NO_EXAMPLE,
                ),
            ],
            MERGING,
        ],
        response: ResponseKind::Data(shapes::RULES),
        ..GET_CALL
    },
    Call {
        path: "/api/v1/alerts",
        tag: "rules",
        about: "Pending and firing alerts.",
        parameters: &[MERGING],
        response: ResponseKind::Data(shapes::ALERTS),
        ..GET_CALL
    },
    Call {
        path: "/api/v1/alertmanagers",
        tag: "rules",
        about: "The Alertmanagers that this process notifies.",
        response: ResponseKind::Data(shapes::ALERTMANAGERS),
        ..GET_CALL
    },
    Call {
        path: "/api/v1/targets",
        tag: "targets",
        about: "The scrape targets of the Prometheus servers behind sidecars.",
        parameters: &[
            &[
                parameter(
                    "state",
                    Kind::OneOf(&["active", "dropped", "any"]),
                    "Which targets.",
                    "active",
                ),
                parameter("scrapePool", Kind::Text, "Name of a pool.", "node"),
            ],
            MERGING,
        ],
        response: ResponseKind::Data(shapes::TARGETS),
        ..GET_CALL
    },
    Call {
        path: "/api/v1/targets/metadata",
        tag: "targets",
        about: "Metadata by target. There are no targets, so there is none; see /api/v1/metadata.",
        parameters: &[&[
            parameter("match_target", Kind::Text, "A selector of targets.", "{job=\"node\"}"),
            METRIC,
            LIMIT,
        ]],
        response: ResponseKind::Data(Shape::List(&Shape::Any)),
        ..GET_CALL
    },
    Call {
        path: "/api/v1/scrape_pools",
        tag: "targets",
        about: "Names of the scrape pools that have active targets.",
        parameters: &[MERGING],
        response: ResponseKind::Data(shapes::POOLS),
        ..GET_CALL
    },
    Call {
        path: "/api/v1/status/buildinfo",
        about: "The Prometheus API version and the version of Narthex.",
        response: ResponseKind::Data(shapes::BUILD),
        ..GET_CALL
    },
    Call {
        path: "/api/v1/status/runtimeinfo",
        about: "Runtime information.",
        response: ResponseKind::Data(shapes::RUNTIME),
        ..GET_CALL
    },
    Call {
        path: "/api/v1/status/flags",
        about: "Settings, without secrets.",
        response: ResponseKind::Data(shapes::FLAGS),
        ..GET_CALL
    },
    Call {
        path: "/api/v1/status/config",
        about: "Settings as YAML, without secrets.",
        response: ResponseKind::Data(shapes::CONFIG),
        ..GET_CALL
    },
    Call {
        path: "/api/v1/status/cardinality",
        verbs: &[Get, Post],
        tag: "status",
        about: "The number of matching series, of each label's values, and of the series with each value of one label.",
        body: BodyKind::Form,
        parameters: &[
            &[
                required(MATCH),
                parameter("label", Kind::Text, "The label whose values are listed.", "job"),
                START,
                END,
                LIMIT,
            ],
            SOURCES,
        ],
        response: ResponseKind::Data(shapes::CARDINALITY),
    },
    Call {
        path: "/api/v1/status/tsdb",
        about: "Cardinality statistics of the tenant's active series on all nodes, counting each series once.",
        parameters: &[&[parameter(
            "limit",
            Kind::Integer,
            "Entries per list, 10 by default.",
            "10",
        )]],
        response: ResponseKind::Data(shapes::TSDB),
        ..GET_CALL
    },
    Call {
        path: "/api/v1/status/tsdb/blocks",
        about: "The tenant's blocks on this node's disk.",
        response: ResponseKind::Data(shapes::BLOCKS),
        ..GET_CALL
    },
    Call {
        path: "/api/v1/status/self_metrics",
        about: "The metrics of /metrics as JSON. Prometheus has this route too, with another format.",
        response: ResponseKind::Data(shapes::SELF_METRICS),
        ..GET_CALL
    },
    Call {
        path: "/api/v1/status/walreplay",
        about: "Progress of the WAL replay, which is complete when this route responds.",
        response: ResponseKind::Data(shapes::REPLAY),
        ..GET_CALL
    },
    Call {
        path: "/api/v1/features",
        about: "Supported features, by category.",
        response: ResponseKind::Data(shapes::FEATURES),
        ..GET_CALL
    },
    Call {
        path: "/api/v1/notifications",
        about: "Notifications for the web UI; there are none.",
        response: ResponseKind::Data(Shape::List(&Shape::Any)),
        ..GET_CALL
    },
    Call {
        path: "/api/v1/notifications/live",
        about: "Live notifications. There are none, and the response tells browsers not to reconnect.",
        response: ResponseKind::Nothing,
        ..GET_CALL
    },
    Call {
        path: "/api/v1/openapi.yaml",
        about: "This document.",
        response: ResponseKind::Raw("application/yaml"),
        ..GET_CALL
    },
    cluster::QUERY_VERSIONS,
    cluster::STORES,
    cluster::TENANT_QUERIES,
    cluster::ALL_QUERIES,
    cluster::CANCEL_QUERY,
    usage::OF_TENANT,
    usage::OF_ALL,
    Call {
        path: "/api/v1/admin/tsdb/delete_series",
        about: "Deletes samples of series, and returns the id of the deletion in the header X-Narthex-Deletion-Id. \
             Unreachable copies are reported as warnings. Needs --web.enable-admin-api.",
        parameters: &[&[
            required(MATCH),
            START,
            END,
            parameter(
                "dry_run",
                Kind::Flag,
                "Whether to only count what would be deleted.",
                "false",
            ),
            parameter(
                "purge",
                Kind::Flag,
                "Whether to erase the samples at once, so that the deletion cannot be cancelled.",
                "false",
            ),
        ]],
        response: ResponseKind::NothingOr(shapes::AFFECTED),
        ..ADMIN_CALL
    },
    Call {
        path: "/api/v1/admin/tsdb/cancel_deletion",
        about: "Restores the samples of a deletion whose delete delay has not passed. Needs --web.enable-admin-api.",
        parameters: &[&[required(parameter(
            "id",
            Kind::Text,
            "The id of the deletion.",
            "01JGFJJZ000000000000000000",
        ))]],
        response: ResponseKind::NothingOr(Shape::Object(&[])),
        ..ADMIN_CALL
    },
    Call {
        path: "/api/v1/admin/tsdb/deletions",
        tag: "admin",
        about: "Lists the tenant's deletions and until when each can be cancelled. Served with --web.enable-admin-api.",
        response: ResponseKind::Data(shapes::DELETIONS),
        ..GET_CALL
    },
    Call {
        path: "/api/v1/admin/tsdb/clean_tombstones",
        about: "Frees the space of deleted samples. Needs --web.enable-admin-api.",
        response: ResponseKind::Nothing,
        ..ADMIN_CALL
    },
    Call {
        path: "/api/v1/admin/tsdb/snapshot",
        about: "Copies this process's blocks into a new directory under snapshots/ in the data directory. Needs \
             --web.enable-admin-api.",
        parameters: &[&[
            parameter(
                "skip_head",
                Kind::Flag,
                "Whether to omit data that is only in the head.",
                "true",
            ),
            PARTIAL,
        ]],
        response: ResponseKind::Data(shapes::SNAPSHOT),
        ..ADMIN_CALL
    },
];
