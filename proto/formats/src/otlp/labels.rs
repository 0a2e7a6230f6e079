//! Builds the labels and the metadata of a series from its resource, scope, metric and data point.

use super::{
    attributes::{self, Attributes},
    index::{DELTA, Metric, Span},
    instance, names,
    options::{Delta, Options},
    point::{Kind, Point},
};
use crate::sink::{Pair, Series, quoted};
use model::{
    label::METRIC_NAME,
    metadata::{Metadata, MetricType},
};
use std::collections::BTreeMap;

/// Values of `Locator::detail`, which select one of the series that a data point produces.
pub(super) const PLAIN: u32 = 0;
pub(super) const SUM: u32 = 1;
pub(super) const COUNT: u32 = 2;
pub(super) const INFINITE_BUCKET: u32 = 3;
/// The `Locator::detail` of a point's first bucket or quantile series. Later buckets or quantiles count up from it.
pub(super) const FIRST_BOUND: u32 = 4;
/// The `Locator::detail` of a resource's `target_info` series. `Locator::offset` then points at the data of one of the
/// resource's metrics.
pub(crate) const TARGET_INFO: u32 = u32::MAX;

const INSTANCE: &str = "instance";
const SERVICE_NAME: &str = "service.name";
const SERVICE_NAMESPACE: &str = "service.namespace";
const SERVICE_INSTANCE: &str = "service.instance.id";
pub(super) const HOST_NAME: &str = "host.name";
pub(super) const IDENTIFYING: [&str; 3] = [SERVICE_NAME, SERVICE_NAMESPACE, SERVICE_INSTANCE];

/// Maximum length of a metric's name or unit.
const NAME_BYTES_MAX: usize = 64 << 10;

/// Caches the most recent result of a computation by its key. One entry is enough, because consecutive series mostly
/// share their resource, scope and metric.
struct Memo<K, V>(Option<(K, Result<V, String>)>);

impl<K, V> Default for Memo<K, V> {
    fn default() -> Self {
        Self(None)
    }
}

impl<K: PartialEq, V> Memo<K, V> {
    fn get(&mut self, key: K, compute: impl FnOnce() -> Result<V, String>) -> Result<&V, String> {
        self.0.take_if(|(known, _)| *known != key);
        let (_, result) = self.0.get_or_insert_with(|| (key, compute()));
        result.as_ref().map_err(String::clone)
    }
}

/// The labels that a resource gives to its series.
struct Resource {
    /// The resource's `job` and `instance` labels, which replace attributes of the same name.
    identity: Attributes,
    /// Promoted resource attributes and the derived `instance`. A data point's attribute of the same name takes
    /// precedence.
    defaults: Attributes,
    /// The derived `instance`, if the series of the resource get it.
    derived_instance: Option<String>,
}

#[derive(Default)]
pub(super) struct Labeller {
    resource: Memo<Span, Resource>,
    scope: Memo<(Span, Span), Attributes>,
    metric: Memo<Span, Metadata>,
    /// The labels and the bucket bounds or quantiles of the most recent data point.
    point: Memo<Span, (Attributes, Vec<f64>)>,
}

impl Labeller {
    /// Builds the labels and metadata of one series of the data point at `point`, and passes them to `read`. `detail`
    /// selects the series, such as the sum or a bucket.
    pub(super) fn series<R>(
        &mut self,
        (body, options): (&[u8], &Options),
        metric: &Metric,
        (point, detail): (Span, u32),
        read: impl FnOnce(Series<'_>) -> R,
    ) -> Result<R, String> {
        let metadata = self.metric.get(metric.data, || metadata(metric, body, options))?;
        let within = |cause: String| format!("metric {}: {cause}", quoted(metric.name.get(body)));
        let resource = self.resource.get(metric.resource, || {
            resource(&attributes::decode(metric.resource.get(body), 1)?, options)
        });
        let resource = resource.map_err(|cause| within(format!("resource: {cause}")))?;
        let scope = self
            .scope
            .get((metric.scope, metric.schema_url), || scope(metric, body, options));
        let scope = scope.map_err(|cause| within(format!("scope: {cause}")))?;
        let point = self.point.get(point, || {
            let (message, mut point) = (point.get(body), Point::default());
            point
                .read(metric.kind, message, |_| {})
                .map_err(|fault| fault.to_string())?;
            let own = attributes::decode(message, metric.kind.attributes_field())?;
            let mut labels = translate(own, options)?;
            for (name, value) in &resource.defaults {
                labels.entry(name.clone()).or_insert_with(|| value.clone());
            }
            labels.extend(resource.identity.iter().chain(scope).cloned());
            labels.remove(METRIC_NAME);
            Ok((labels.into_iter().collect(), point.bounds))
        });
        let (labels, bounds) = point.map_err(within)?;
        let bound = || {
            bounds
                .get((detail - FIRST_BOUND) as usize)
                .map_or_else(String::new, bound_text)
        };
        let (suffix, extra) = match detail {
            PLAIN => ("", None),
            SUM => ("_sum", None),
            COUNT => ("_count", None),
            INFINITE_BUCKET => ("_bucket", Some(("le", "+Inf".to_owned()))),
            _ if metric.kind == Kind::Summary => ("", Some(("quantile", bound()))),
            _ => ("_bucket", Some(("le", bound()))),
        };
        let name = [&metadata.family, suffix].concat();
        let mut pairs: Vec<Pair<'_>> = Vec::with_capacity(labels.len() + 2);
        pairs.push((METRIC_NAME.as_bytes(), name.as_bytes()));
        pairs.extend(labels.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())));
        if let Some((name, value)) = &extra {
            pairs.retain(|(own, _)| *own != name.as_bytes());
            pairs.push((name.as_bytes(), value.as_bytes()));
        }
        Ok(read(Series {
            labels: &pairs,
            metadata: Some(metadata),
            is_typed: true,
        }))
    }
}

fn bound_text(bound: &f64) -> String {
    match *bound {
        f64::INFINITY => "+Inf".to_owned(),
        f64::NEG_INFINITY => "-Inf".to_owned(),
        bound => bound.to_string(),
    }
}

/// Passes the `target_info` of a resource to `read`.
pub(super) fn target_info<R>(
    message: &[u8],
    options: &Options,
    read: impl FnOnce(Series<'_>) -> R,
) -> Result<R, String> {
    let within = |cause| format!("target_info: {cause}");
    let mut attributes = attributes::decode(message, 1).map_err(within)?;
    let resource = resource(&attributes, options).map_err(within)?;
    attributes.retain(|(name, _)| options.keep_identifying_attributes || !IDENTIFYING.contains(&&**name));
    let mut labels = translate(attributes, options).map_err(within)?;
    labels.extend(resource.identity);
    labels.extend(resource.derived_instance.map(|value| (INSTANCE.to_owned(), value)));
    labels.insert(METRIC_NAME.to_owned(), "target_info".to_owned());
    let pairs = labels.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
    let metadata = Metadata {
        family: "target_info".to_owned(),
        kind: MetricType::Gauge,
        unit: String::new(),
        help: "Target metadata".to_owned(),
    };
    Ok(read(Series {
        labels: &pairs.collect::<Vec<_>>(),
        metadata: Some(&metadata),
        is_typed: false,
    }))
}

/// Turns attributes into labels. The values of attributes that get the same name are joined with semicolons.
fn translate(mut attributes: Attributes, options: &Options) -> Result<BTreeMap<String, String>, String> {
    attributes.sort_by(|(one, _), (other, _)| one.cmp(other));
    let mut labels = BTreeMap::<String, String>::new();
    for (name, value) in attributes {
        let name = if options.escape_names {
            names::label(&name, options)?
        } else {
            name
        };
        match labels.get_mut(&name) {
            Some(joined) => joined.extend([";", &value]),
            None if value.is_empty() => {}
            None => drop(labels.insert(name, value)),
        }
    }
    Ok(labels)
}

fn resource(attributes: &Attributes, options: &Options) -> Result<Resource, String> {
    let get = |wanted: &str| {
        attributes
            .iter()
            .find(|(name, _)| name == wanted)
            .map(|(_, value)| value)
    };
    let job = get(SERVICE_NAME).map(|name| match get(SERVICE_NAMESPACE) {
        Some(namespace) => format!("{namespace}/{name}"),
        None => name.clone(),
    });
    let host = get(HOST_NAME).filter(|_| options.host_as_instance);
    let instance = get(SERVICE_INSTANCE).filter(|id| !id.is_empty()).or(host);
    let identity = [("job", job), (INSTANCE, instance.cloned())].into_iter();
    let identity = identity.filter_map(|(name, value)| Some((name.to_owned(), value.filter(|text| !text.is_empty())?)));
    let mut promoted = BTreeMap::new();
    for (name, value) in attributes.iter().filter(|(name, _)| options.promoted.contains(name)) {
        promoted.insert(names::label(name, options)?, value.clone());
    }
    let has_instance = (instance.into_iter().chain(promoted.get(INSTANCE))).any(|value| !value.is_empty());
    let derived_instance = (options.derive_instance && !has_instance).then(|| instance::derive(attributes));
    let derived_instance = derived_instance.flatten();
    promoted.extend(derived_instance.clone().map(|value| (INSTANCE.to_owned(), value)));
    Ok(Resource {
        identity: identity.collect(),
        defaults: promoted.into_iter().collect(),
        derived_instance,
    })
}

fn scope(metric: &Metric, body: &[u8], options: &Options) -> Result<Attributes, String> {
    let message = metric.scope.get(body);
    let field = |number| {
        let mut last = &[][..];
        attributes::for_each_field(message, number, |bytes| {
            last = bytes;
            Ok(())
        })?;
        text(last, "name or version").map(str::to_owned)
    };
    if !options.promote_scope || field(1)?.is_empty() {
        return Ok(Vec::new());
    }
    let mut labels = Vec::new();
    for (name, value) in attributes::decode(message, 3)? {
        labels.push((names::label(&format!("otel_scope_{name}"), options)?, value));
    }
    let schema_url = text(metric.schema_url.get(body), "schema URL")?.to_owned();
    labels.push(("otel_scope_name".to_owned(), field(1)?));
    labels.push(("otel_scope_version".to_owned(), field(2)?));
    labels.push(("otel_scope_schema_url".to_owned(), schema_url));
    Ok(labels)
}

fn metadata(metric: &Metric, body: &[u8], options: &Options) -> Result<Metadata, String> {
    let name = text(metric.name.get(body), "metric name")?;
    let unit = text(metric.unit.get(body), "unit")?;
    let type_suffix = match metric.kind {
        Kind::Sum if metric.is_monotonic => Some("total"),
        Kind::Gauge if unit == "1" => Some("ratio"),
        _ => None,
    };
    let kind = match metric.kind {
        _ if metric.temporality == DELTA && options.delta == Delta::Native => MetricType::Unknown,
        Kind::Sum if metric.is_monotonic => MetricType::Counter,
        Kind::Gauge | Kind::Sum => MetricType::Gauge,
        Kind::Histogram | Kind::Exponential => MetricType::Histogram,
        Kind::Summary => MetricType::Summary,
    };
    Ok(Metadata {
        family: names::metric(name, unit, type_suffix, options)?,
        kind,
        unit: names::unit(unit),
        help: String::from_utf8_lossy(metric.description.get(body)).into_owned(),
    })
}

fn text<'a>(bytes: &'a [u8], what: &str) -> Result<&'a str, String> {
    if bytes.len() > NAME_BYTES_MAX {
        return Err(format!("the {what} {} exceeds {NAME_BYTES_MAX} bytes", quoted(bytes)));
    }
    str::from_utf8(bytes).map_err(|_| format!("the {what} {} is not UTF-8", quoted(bytes)))
}
