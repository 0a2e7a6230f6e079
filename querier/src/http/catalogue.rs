//! The catalogue of API calls: the one table that drives both routing and the OpenAPI document.
//!
//! A call that is not in the table is not served. In debug builds, reading a parameter that the call does not declare
//! panics, so that the document cannot fall behind the code.

mod parameters;
mod shapes;
mod search;
mod cluster;
mod usage;
mod calls;

pub(super) use calls::CALLS;
pub(super) use shapes::{ERROR, Shape};

/// One API call: a path with its methods, parameters and response.
#[derive(Debug)]
pub(super) struct Call {
    /// The path, with variable segments in braces.
    pub(super) path: &'static str,
    /// The HTTP methods that the call accepts. All of them behave the same.
    pub(super) verbs: &'static [Verb],
    /// The OpenAPI tag under which the call is listed.
    pub(super) tag: &'static str,
    /// A one-sentence description.
    pub(super) about: &'static str,
    /// The body of a POST or PUT.
    pub(super) body: BodyKind,
    /// The parameters, in groups that calls share and in the order of the OpenAPI document.
    pub(super) parameters: &'static [&'static [Parameter]],
    /// The successful response.
    pub(super) response: ResponseKind,
}

/// The defaults of an entry: a status call without parameters.
const GET_CALL: Call = Call {
    path: "",
    verbs: &[Verb::Get],
    tag: "status",
    about: "",
    body: BodyKind::Form,
    parameters: &[],
    response: ResponseKind::Nothing,
};

const QUERY_CALL: Call = Call {
    verbs: &[Verb::Get, Verb::Post],
    tag: "query",
    ..GET_CALL
};

const ADMIN_CALL: Call = Call {
    verbs: &[Verb::Post, Verb::Put],
    tag: "admin",
    ..GET_CALL
};

/// An HTTP method. GET implies HEAD, and every path serves OPTIONS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verb {
    Get,
    Post,
    Put,
}

impl Verb {
    /// Returns the method's name in OpenAPI.
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Verb::Get => "get",
            Verb::Post => "post",
            Verb::Put => "put",
        }
    }
}

/// A parameter of a call.
#[derive(Debug, Clone, Copy)]
pub(super) struct Parameter {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    /// Whether a request without this parameter is rejected.
    pub(super) required: bool,
    /// Whether the parameter may be given more than once.
    pub(super) repeated: bool,
    pub(super) about: &'static str,
    /// An example value; empty if there is none.
    pub(super) example: &'static str,
}

/// The type of a parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Free text; the parameter's description gives the format.
    Text,
    /// A path segment.
    Path,
    /// Unix seconds or RFC 3339.
    Time,
    /// Seconds or a Prometheus duration.
    Duration,
    /// An integer.
    Integer,
    /// `true` or `false`.
    Flag,
    /// One of the listed values.
    OneOf(&'static [&'static str]),
}

/// The type of a request body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyKind {
    /// Form-encoded parameters, which may also be given in the URL.
    Form,
    /// A message of this media type; parameters are in the URL.
    Message(&'static str),
}

/// The type of a successful response.
#[derive(Debug, Clone, Copy)]
pub(super) enum ResponseKind {
    /// 200 with the envelope, whose `data` has this shape.
    Data(Shape),
    /// 200 with a body of this media type, without the envelope.
    Raw(&'static str),
    /// 204.
    Nothing,
    /// 204, or 200 with the envelope when there are warnings or data of this shape.
    NothingOr(Shape),
}

impl Call {
    /// Returns the parameters of all groups.
    pub(super) fn parameters(&self) -> impl Iterator<Item = &'static Parameter> {
        self.parameters.iter().copied().flatten()
    }

    /// Whether a request may name several tenants.
    pub(super) fn takes_several_tenants(&self) -> bool {
        let route = self.path.trim_start_matches("/api/v1");
        let prefixes = [
            "/query",
            "/label",
            "/series",
            "/metadata",
            "/search/",
            "/status/cardinality",
            "/read",
            "/federate",
        ];
        prefixes.iter().any(|prefix| route.starts_with(prefix))
            || route.ends_with("_query")
            || route.contains("/queries")
    }

    /// Whether it lists or counts label names, label values or series.
    pub(super) fn is_label_lookup(&self) -> bool {
        ["/api/v1/label", "/api/v1/search/"]
            .iter()
            .any(|prefix| self.path.starts_with(prefix))
            || ["/api/v1/series", "/api/v1/status/cardinality"].contains(&self.path)
    }

    /// Returns whether the call declares `parameter`.
    pub(super) fn names(&self, parameter: &str) -> bool {
        self.parameters().any(|known| known.name == parameter)
    }
}

/// Returns the catalogue entry of `path`. Panics if there is none, which happens at start-up when the routes are built.
pub(super) fn call(path: &str) -> &'static Call {
    CALLS
        .iter()
        .find(|call| call.path == path)
        .unwrap_or_else(|| panic!("{path} is not in the catalogue"))
}
