//! OpenAPI descriptions of the routes outside the querier. An end-to-end test calls each of them.

use querier::status::OtherCall;
use receiver::api::{otlp, text};

const JSON: &str = "application/json";
const PLAIN: &str = "text/plain";
const PROTOBUF: &str = "application/x-protobuf";

/// The defaults of a route that only serves GET.
const GET: OtherCall = OtherCall {
    path: "",
    methods: &["get"],
    tag: "process",
    about: "",
    body: "",
    answers: &[],
};

/// The routes that every process serves.
const ALWAYS: &[OtherCall] = &[
    OtherCall {
        path: "/",
        about: "How to send samples and run queries. Browsers get the web UI.",
        answers: &[("200", "A short introduction.", PLAIN)],
        ..GET
    },
    OtherCall {
        path: "/-/healthy",
        about: "Liveness check.",
        answers: &[("200", "The process is running.", PLAIN)],
        ..GET
    },
    OtherCall {
        path: "/-/ready",
        about: "Readiness check.",
        answers: &[
            ("200", "The process is ready.", PLAIN),
            ("503", "Not ready; the body reports start-up progress.", PLAIN),
        ],
        ..GET
    },
    OtherCall {
        path: "/metrics",
        about: "The metrics of the process itself.",
        answers: &[(
            "200",
            "Text format 0.0.4, or OpenMetrics if the client accepts it.",
            PLAIN,
        )],
        ..GET
    },
    OtherCall {
        path: "/api/v1/blocks",
        about: "The blocks in the bucket, of all tenants, and those that are quarantined.",
        answers: &[
            ("200", "The meta.json of each block.", JSON),
            ("404", "This process has no bucket.", JSON),
            ("503", "The bucket cannot be listed.", JSON),
        ],
        ..GET
    },
    OtherCall {
        path: "/api/v1/admin/flush",
        methods: &["post"],
        tag: "admin",
        about: "Makes every ring member cut and upload its head, as a backup needs. Needs --web.enable-admin-api.",
        body: "",
        answers: &[
            (
                "200",
                "The uploaded blocks and undo blocks, the limits file and the Pushgateway groups. With `?partial_response=true`, `problems` says why the bucket may still lack samples.",
                JSON,
            ),
            ("403", "The admin API is disabled.", JSON),
            ("404", "This process does not ingest samples.", JSON),
            (
                "503",
                "The ring is not known yet, or the bucket may still lack samples.",
                JSON,
            ),
        ],
    },
    OtherCall {
        path: "/api/v1/admin/cut",
        methods: &["post", "put"],
        tag: "admin",
        about: "Cuts the head into blocks, uploads them and lists them. Needs --web.enable-admin-api.",
        body: "",
        answers: &[
            ("200", "The uploaded blocks.", JSON),
            ("403", "The admin API is disabled.", JSON),
            ("404", "This process does not ingest samples.", JSON),
            ("503", "The cut or upload is incomplete; it is safe to retry.", JSON),
        ],
    },
];

/// The path and description of each route that the web UI reads.
const VIEWS: &[(&str, &str)] = &[
    (
        "/api/v1/senders",
        "The tenant's senders on all nodes, with rates, lag and recent rejections.",
    ),
    ("/api/v1/cluster/senders", "The senders of all tenants."),
    (
        "/api/v1/status/usage",
        "The tenant's series, sample rate, churn and limits.",
    ),
    ("/api/v1/cluster/tenants", "The usage of all tenants."),
    (
        "/api/v1/cluster/nodes",
        "The version, series, free disk space, last upload and problems of each node.",
    ),
    (
        "/api/v1/cluster/trends",
        "Ingestion, rejections, query latency and memory in each minute of the last hour.",
    ),
    ("/api/v1/cluster/rings", "The rings that this process reads from."),
    (
        "/api/v1/cluster/blocks",
        "The blocks that this process and its sources serve from buckets.",
    ),
    (
        "/api/v1/status/alertmanagers",
        "The queue and the last error of the tenant's alerts, by ruler and Alertmanager.",
    ),
    (
        "/api/v1/status/locate",
        "The heads and blocks that hold the series of the selector in `match[]`.",
    ),
    (
        "/api/v1/blocks/timeline",
        "All blocks in brief with their marks, the compactor's plan, and deletion requests.",
    ),
    (
        "/api/v1/status/session",
        "The pages that this process serves, and what the caller may do.",
    ),
];

/// The routes of a ring member.
const RING: &[OtherCall] = &[
    OtherCall {
        path: "/ring",
        tag: "ring",
        about: "The ring as a table.",
        answers: &[("200", "A page.", "text/html")],
        ..GET
    },
    OtherCall {
        path: "/api/v1/cluster/ring",
        tag: "ring",
        about: "The ring: its epoch, replication factor, members and replica groups.",
        answers: &[("200", "The ring.", JSON)],
        ..GET
    },
    OtherCall {
        path: "/api/v1/cluster/ring/{change}",
        methods: &["post"],
        tag: "ring",
        about: "Changes the ring, as `narthex tools ring` does.",
        body: JSON,
        answers: &[
            ("200", "The ring after the change.", JSON),
            ("default", "Why the change was refused.", JSON),
        ],
    },
];

/// The description shared by all remote write paths.
const WRITE: OtherCall = OtherCall {
    path: "",
    methods: &["get", "post"],
    tag: "write",
    about: "Remote write 1.0 and 2.0, compressed with snappy, zstd or gzip. GET returns usage instructions.",
    body: PROTOBUF,
    answers: &[
        ("200", "For GET: usage instructions.", PLAIN),
        ("204", "Every sample is stored, and synced to disk.", ""),
        (
            "400",
            "The samples named in the body were rejected permanently; the others are stored.",
            PLAIN,
        ),
        ("415", "Unsupported content encoding or type.", PLAIN),
        ("503", "Temporary failure; retry the request.", PLAIN),
    ],
};

const TEXT: OtherCall = OtherCall {
    path: text::IMPORT_PATH,
    methods: &["get", "post", "put"],
    about: "Prometheus or OpenMetrics text. Takes the parameters extra_label and timestamp.",
    body: PLAIN,
    ..WRITE
};

const JSON_LINES: OtherCall = OtherCall {
    path: text::JSON_PATH,
    about: "The JSON lines of VictoriaMetrics. Takes the parameter extra_label.",
    ..TEXT
};

const INFLUX: OtherCall = OtherCall {
    about: "Influx line protocol. Takes the parameters precision, db, bucket and extra_label.",
    body: PLAIN,
    answers: &[
        ("200", "For GET: usage instructions.", PLAIN),
        ("204", "Every sample is stored, and synced to disk.", ""),
        (
            "400",
            "The lines named in the body were rejected; the others are stored.",
            JSON,
        ),
        ("413", "The request is too large.", JSON),
        ("503", "Temporary failure; retry the request.", JSON),
    ],
    ..WRITE
};

const PING: OtherCall = OtherCall {
    path: text::PING_PATH,
    methods: &["get"],
    about: "The connection check of Influx clients.",
    body: "",
    answers: &[("204", "The process is running.", "")],
    ..WRITE
};

const HEALTH: OtherCall = OtherCall {
    path: text::HEALTH_PATH,
    about: "The health check of Influx clients.",
    answers: &[("200", "The process is running.", JSON)],
    ..PING
};

const INFLUX_QUERY: OtherCall = OtherCall {
    path: text::INFLUX_QUERY_PATH,
    methods: &["get", "post"],
    about: "The InfluxQL statements, in the parameter q, that clients send before they write, such as CREATE DATABASE.",
    answers: &[
        ("200", "A result for each statement.", JSON),
        ("400", "A statement is missing or not supported.", JSON),
    ],
    ..PING
};

const PUSH: OtherCall = OtherCall {
    path: "",
    methods: &["put", "post", "delete"],
    tag: "write",
    about: "Replaces, updates or deletes a Pushgateway group. The key is the job, then any /LABEL/VALUE pairs.",
    body: PLAIN,
    answers: &[
        ("200", "The group and its samples are stored.", ""),
        ("202", "The group is deleted.", ""),
        ("400", "The push is invalid, inconsistent or over a limit.", PLAIN),
        ("413", "The request is too large.", PLAIN),
        ("503", "Temporary failure; retry the request.", PLAIN),
    ],
};

const GROUPS: OtherCall = OtherCall {
    path: receiver::pushgateway::LIST_PATH,
    methods: &["get"],
    about: "The tenant's Pushgateway groups.",
    body: "",
    answers: &[
        ("200", "The groups.", JSON),
        ("503", "Temporary failure; retry the request.", PLAIN),
    ],
    ..PUSH
};

/// The Pushgateway's push routes, in OpenAPI path syntax.
const PUSH_PATHS: [&str; 4] = [
    "/metrics/job/{key}",
    "/metrics/job@base64/{key}",
    "/api/v1/import/prometheus/metrics/job/{key}",
    "/api/v1/import/prometheus/metrics/job@base64/{key}",
];

const OTLP: OtherCall = OtherCall {
    about: "OTLP metrics in protobuf or JSON. The response has the content type of the request.",
    answers: &[
        (
            "200",
            "The points are stored, except those counted in partial_success.",
            PROTOBUF,
        ),
        ("400", "The request is malformed or too large.", PROTOBUF),
        ("415", "Unsupported content type or encoding.", PLAIN),
        ("503", "Temporary failure; retry the request.", PROTOBUF),
    ],
    ..WRITE
};

const RULES: OtherCall = OtherCall {
    path: "",
    methods: &["get"],
    tag: "rules",
    about: "Lists, stores or deletes the tenant's rule groups in the bucket, as in Mimir. Needs --rule.enable-api.",
    body: "application/yaml",
    answers: &[
        ("200", "The groups.", "application/yaml"),
        ("202", "The change is stored.", JSON),
        ("400", "The group is invalid.", JSON),
        ("404", "There is no such group, or the API is disabled.", JSON),
        ("503", "The bucket is unavailable; retry the request.", JSON),
    ],
};

const RELOAD: OtherCall = OtherCall {
    path: rules::api::RELOAD_PATH,
    methods: &["post", "put"],
    tag: "rules",
    about: "Reloads the rule files.",
    body: "",
    answers: &[
        ("200", "The files are in use.", ""),
        ("500", "A file is invalid; the previous rules keep running.", JSON),
    ],
};

/// Returns the descriptions of all these routes; write, ring and rule routes only if `takes_samples`.
pub(crate) fn other_calls(takes_samples: bool) -> Vec<OtherCall> {
    let mut calls = ALWAYS.to_vec();
    calls.extend(VIEWS.iter().map(|&(path, about)| OtherCall {
        path,
        methods: &["get"],
        tag: "status",
        about,
        body: "",
        answers: &[(
            "200",
            "The envelope of the query API, with warnings for nodes that did not respond.",
            JSON,
        )],
    }));
    if takes_samples {
        let paths = receiver::api::http::PATHS
            .into_iter()
            .chain(receiver::api::http::TENANT_PATHS);
        calls.extend(paths.map(|path| OtherCall { path, ..WRITE }));
        calls.extend(otlp::PATHS.map(|path| OtherCall { path, ..OTLP }));
        calls.extend(text::INFLUX_PATHS.map(|path| OtherCall { path, ..INFLUX }));
        calls.extend([TEXT, JSON_LINES, PING, HEALTH, INFLUX_QUERY, GROUPS]);
        calls.extend(PUSH_PATHS.map(|path| OtherCall { path, ..PUSH }));
        calls.extend(RING);
        let methods: [&[&str]; 3] = [&["get"], &["get", "post", "delete"], &["get", "delete"]];
        calls.extend(
            rules::api::PATHS
                .into_iter()
                .zip(methods)
                .map(|(path, methods)| OtherCall { path, methods, ..RULES }),
        );
        calls.push(RELOAD);
    }
    calls
}
