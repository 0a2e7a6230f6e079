//! The forms in which releases up to 0.3.0 send requests. They share a few gRPC methods, and are told apart by their
//! content. The replies are the same as today's. A new topic needs nothing here.

use super::{Error, Method};
use crate::grpc::unary::{Topic, UnaryHandler};
use bytes::Bytes;
use futures::future::BoxFuture;
use serde::de::IgnoredAny;
use std::collections::BTreeMap;
use tracing_mutex::parkinglot::RwLock;

const RING: &str = Topic::Ring.path();
const DELETE: &str = Topic::Deletion.path();
const ADD: &str = "/narthex.v1.Deltas/Add";
const LOOK_UP: &str = "/narthex.v1.Deltas/LookUp";
pub(super) const PATHS: [&str; 4] = [RING, DELETE, ADD, LOOK_UP];

/// Each method's name, path and framing. Of those on one path, the first that matches a request applies.
const FORMS: [(&str, &str, Framing); 14] = [
    ("heartbeat", RING, Framing::Between("heartbeat:", "")),
    ("limits", RING, Framing::Between("limits:", "")),
    ("rates", RING, Framing::Between("rates:", "")),
    ("holes", RING, Framing::Between("holes:", "")),
    ("pushgateway", RING, Framing::Between("pushgateway/1:", "")),
    ("rule-groups", RING, Framing::Between("rule-groups-1:", "")),
    ("bucket-mark", RING, Framing::Between(r#"{"holds_mark":"#, "}")),
    ("bucket-shared", RING, Framing::Unit(r#""is_shared""#)),
    ("disks", RING, Framing::WithKey("disks")),
    ("consensus", RING, Framing::Plain),
    ("deletions", DELETE, Framing::WithKey("action")),
    ("delete-series", DELETE, Framing::Plain),
    ("deltas-add", ADD, Framing::Plain),
    ("deltas-look-up", LOOK_UP, Framing::Plain),
];

/// The prefixes of the errors that an earlier release returns when it cannot decode an unknown request.
const UNKNOWN_REQUEST: [&str; 3] = ["read a message: ", "missing field `tenant`", "unknown variant"];

#[derive(Clone, Copy, PartialEq)]
enum Framing {
    /// The request, between a prefix and a suffix.
    Between(&'static str, &'static str),
    /// A fixed text in place of a request without fields.
    Unit(&'static str),
    /// The request itself, which is a JSON object with this key.
    WithKey(&'static str),
    /// The request itself.
    Plain,
}

/// How earlier releases send a method.
pub(super) struct Form {
    pub(super) path: &'static str,
    framing: Framing,
}

impl Form {
    pub(super) fn of(method: Method) -> Option<Self> {
        let (_, path, framing) = FORMS.into_iter().find(|(name, ..)| *name == method.name)?;
        Some(Self { path, framing })
    }

    pub(super) fn encode(&self, request: Bytes) -> Bytes {
        match self.framing {
            Framing::Between(prefix, suffix) => [prefix.as_bytes(), &request, suffix.as_bytes()].concat().into(),
            Framing::Unit(text) => text.into(),
            Framing::WithKey(_) | Framing::Plain => request,
        }
    }

    /// Maps an error to [`Error::Unsupported`] if an earlier release mistook the request for the plain request on the
    /// same path.
    pub(super) fn interpret(&self, error: Error) -> Error {
        let is_unknown = |reason: &str| UNKNOWN_REQUEST.iter().any(|start| reason.starts_with(start));
        match error {
            Error::Refused(reason) if self.framing != Framing::Plain && is_unknown(&reason) => Error::Unsupported,
            error => error,
        }
    }
}

/// Encodes a request for a transport that can call only [`Topic::Ring`]. Returns `None` if it has no such form.
pub fn ring_request(method: Method, request: Bytes) -> Option<Bytes> {
    Some(Form::of(method).filter(|form| form.path == RING)?.encode(request))
}

/// Returns the method and the present form of a request that arrived on `path`.
pub(super) fn decode(path: &str, request: &Bytes) -> Option<(Method, Bytes)> {
    let mut forms = FORMS.into_iter().filter(|form| form.1 == path);
    forms.find_map(|(name, _, framing)| {
        let request = match framing {
            Framing::Between(prefix, suffix) => {
                let rest = request.strip_prefix(prefix.as_bytes())?;
                request.slice_ref(rest.strip_suffix(suffix.as_bytes())?)
            }
            Framing::Unit(text) => (request == text).then(|| "null".into())?,
            Framing::WithKey(key) => {
                let object: BTreeMap<&str, IgnoredAny> = serde_json::from_slice(request).ok()?;
                object.contains_key(key).then(|| request.clone())?
            }
            Framing::Plain => request.clone(),
        };
        Some((Method::new(name), request))
    })
}

/// Handlers of the requests on [`Topic::Ring`] that begin with a prefix.
#[derive(Default)]
pub struct Prefixed(RwLock<Vec<(&'static [u8], UnaryHandler)>>);

impl Prefixed {
    /// Adds a handler, which receives requests without the prefix.
    pub fn serve(&self, prefix: &'static [u8], handler: UnaryHandler) {
        self.0.write().push((prefix, handler));
    }

    pub(super) fn handle(&self, path: &str, request: &Bytes) -> Option<BoxFuture<'static, Result<Bytes, String>>> {
        let handlers = self.0.read();
        let (prefix, handler) = handlers.iter().find(|(prefix, _)| request.starts_with(prefix))?;
        (path == RING).then(|| handler(request.slice(prefix.len()..)))
    }
}
