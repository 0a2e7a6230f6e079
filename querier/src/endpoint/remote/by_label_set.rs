//! One tenant's series behind a Thanos querier.
//!
//! That querier drops block matchers, and does not say whether `tenant_id` is an external or a series label. But it
//! announces the external labels of its sources, and each series carries all external labels of its source, so the
//! announced sets determine a series' tenant. If a series fits both kinds of source, or neither, the response has a
//! warning.

use super::lookup::Lookup;
use crate::{
    merge::{FailAlways, MergedSet},
    narrowed::Narrowed,
};
use futures::future::try_join_all;
use model::{
    error::Warning,
    external::{COPY_LABELS, TENANT_LABEL},
    label::Labels,
    matcher::{MatchOp, Matcher},
    select::{
        ExemplarSeries, LabelList, LabelQuery, Layer, Listed, Select, SelectError, SelectRequest, SelectResult, Series,
        SeriesSet, SetLayer,
    },
    tenant::Tenant,
    time::TimeRange,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Where a series with the tenant label comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// The series comes from a source that has the tenant label as an external label, so it belongs to the tenant named
    /// there.
    Labelled,
    /// The series comes from a source that has no external tenant label, so it belongs to the default tenant.
    Unlabelled,
    /// The series' labels match both a source with an external tenant label and a source without one. It is treated as
    /// [`Self::Labelled`].
    Either,
    /// A source that is not announced. No tenant gets the series.
    Unknown,
}

/// The external labels that a Thanos querier announces.
pub(super) struct LabelSets {
    /// Names the querier in warnings.
    endpoint: Arc<str>,
    /// The label sets that have a tenant label, keyed by tenant and with that label removed.
    labelled: BTreeMap<String, Vec<Labels>>,
    unlabelled: Vec<Labels>,
    /// Whether some source has no external labels, in which case any series may come from it.
    has_empty: bool,
}

impl LabelSets {
    pub(super) fn new(endpoint: Arc<str>, sets: &[Labels]) -> Self {
        // Ignore labels that all sets have in common: Thanos's querier adds its `--selector-label` values to every
        // announced set, but not to series.
        let is_common = |name: &str| {
            !COPY_LABELS.contains(&name) && sets.windows(2).all(|pair| pair[0].get(name) == pair[1].get(name))
        };
        let (mut labelled, mut unlabelled) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
        for set in sets.iter().filter(|set| !set.is_empty()) {
            let own = set.without(|name| name == TENANT_LABEL || is_common(name));
            match set.get(TENANT_LABEL) {
                Some(tenant) => labelled.entry(tenant.to_owned()).or_default().push(own),
                None => unlabelled.push(own),
            }
        }
        Self {
            endpoint,
            labelled,
            unlabelled,
            has_empty: sets.iter().any(Labels::is_empty),
        }
    }

    fn of(&self, tenant: &str) -> &[Labels] {
        self.labelled.get(tenant).map_or(&[], Vec::as_slice)
    }

    /// Determines the kind of source that `series` comes from. Returns `None` for a series without the tenant label.
    fn origin(&self, series: &Labels) -> Option<Origin> {
        let fits = |set: &Labels| set.iter().all(|(name, value)| series.get(name) == Some(value));
        let is_labelled = self.of(series.get(TENANT_LABEL)?).iter().any(fits);
        Some(match (is_labelled, self.unlabelled.iter().any(fits)) {
            (true, true) => Origin::Either,
            _ if self.has_empty => Origin::Either,
            (true, false) => Origin::Labelled,
            (false, true) => Origin::Unlabelled,
            (false, false) => Origin::Unknown,
        })
    }

    fn warning(&self, origin: Option<Origin>) -> Option<Warning> {
        let what = match origin? {
            Origin::Labelled | Origin::Unlabelled => return None,
            Origin::Either => "also fit a source without it, and may belong to the default tenant",
            Origin::Unknown => "fit no announced source, and were left out",
        };
        Some(format!(
            "{}: some series with the label {TENANT_LABEL} {what}; give each source of this Thanos querier an external \
             label of its own, or query the sources directly",
            self.endpoint
        ).into())
    }

    /// Returns selectors for the series in which the tenant label may be an ordinary series label rather than an
    /// external one.
    fn suspects(&self) -> Result<Vec<Vec<Matcher>>, SelectError> {
        let mut labelled = self.labelled.values().flatten();
        let Some(first) = labelled.next().filter(|_| !self.has_empty) else {
            return Ok(vec![Vec::new()]);
        };
        let mut shared = Vec::from_iter(first.iter().map(|(name, _)| name));
        labelled.for_each(|set| shared.retain(|name| set.get(name).is_some()));
        let mut suspects = selectors(&self.unlabelled)?;
        suspects.extend(shared.into_iter().map(|name| vec![Matcher::equal(name, "")]));
        Ok(suspects)
    }
}

/// Returns selectors that together match every series carrying one of the label `sets`. Sets with the same label names
/// share one selector.
fn selectors(sets: &[Labels]) -> Result<Vec<Vec<Matcher>>, SelectError> {
    let mut groups = BTreeMap::<Vec<&str>, Vec<&Labels>>::new();
    for set in sets {
        let names = set.iter().map(|(name, _)| name);
        groups.entry(names.collect()).or_default().push(set);
    }
    let escaped = |value: &str| -> String {
        let escape = |c: char| r"\.+*?()|[]{}^$".contains(c).then_some('\\').into_iter().chain([c]);
        value.chars().flat_map(escape).collect()
    };
    let matcher = |name: &str, sets: &[&Labels]| -> Result<Matcher, SelectError> {
        let values = BTreeSet::from_iter(sets.iter().filter_map(|set| set.get(name)).map(escaped));
        Ok(Matcher::new(MatchOp::Regex, name, &Vec::from_iter(values).join("|"))?)
    };
    (groups.iter())
        .map(|(names, sets)| names.iter().map(|name| matcher(name, sets)).collect())
        .collect()
}

/// A filter on a Thanos querier's series that keeps either those from its sources with an external tenant label, or
/// those from its sources without one.
#[derive(Clone)]
struct Part {
    all: Arc<dyn Select>,
    sets: Arc<LabelSets>,
    /// If true, keeps the series whose tenant label is an ordinary series label ([`Origin::Unlabelled`]). Otherwise
    /// keeps the series that lack the tenant label, and those in which it is (or may be) an external label.
    is_unlabelled: bool,
}

impl Part {
    fn has(&self, series: &Labels, warnings: &mut Vec<Warning>) -> bool {
        let origin = self.sets.origin(series);
        let warning = self.sets.warning(origin);
        warnings.extend(warning.filter(|warning| !warnings.contains(warning)));
        match origin {
            None | Some(Origin::Labelled | Origin::Either) => !self.is_unlabelled,
            Some(Origin::Unlabelled) => self.is_unlabelled,
            Some(Origin::Unknown) => false,
        }
    }
}

impl Layer for Part {
    const PERMITS_PUSH_DOWN: bool = false;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(self.all.clone())
    }

    async fn on_select(&self, mut request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
        // Drop the limit here, because the caller applies it after series of other origins are filtered out.
        request.limit = 0;
        let filter = PartFilter {
            part: self.clone(),
            warnings: Vec::new(),
        };
        Ok(filter.around(self.all.select(request).await?))
    }

    async fn on_exemplars(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> SelectResult<Listed<ExemplarSeries>> {
        let mut found = self.all.exemplars(selectors, range).await?;
        (found.items).retain(|series| self.has(&series.labels, &mut found.warnings));
        Ok(found)
    }
}

struct PartFilter {
    part: Part,
    warnings: Vec<Warning>,
}

impl SetLayer for PartFilter {
    async fn on_next(&mut self, inner: &mut Box<dyn SeriesSet>) -> Option<SelectResult<Vec<Series>>> {
        let mut batch = inner.next().await?;
        if let Ok(series) = &mut batch {
            series.retain(|series| self.part.has(&series.labels, &mut self.warnings));
        }
        Some(batch)
    }

    fn on_warnings(&self, inner: Vec<Warning>) -> Vec<Warning> {
        [inner, self.warnings.clone()].concat()
    }
}

pub(super) struct ByLabelSet {
    tenant: Tenant,
    is_default: bool,
    /// The series whose tenant label names this tenant, with that label removed. For the default tenant it also has the
    /// series without the label. Label lookups on this source do not check the origin of series.
    labelled: Arc<dyn Select>,
    unlabelled: Part,
}

impl ByLabelSet {
    /// Creates the source. `all` has the series of all tenants, and `metadata` has this tenant's metric metadata.
    pub(super) fn new(
        (all, metadata): (Arc<dyn Select>, Arc<dyn Select>),
        (tenant, default): (&Tenant, &Tenant),
        sets: LabelSets,
    ) -> Self {
        let sets = Arc::new(sets);
        let part = |is_unlabelled| Part {
            all: all.clone(),
            sets: sets.clone(),
            is_unlabelled,
        };
        Self {
            tenant: tenant.clone(),
            is_default: tenant == default,
            labelled: Arc::new(Narrowed::hiding((Arc::new(part(false)), metadata), (tenant, default))),
            unlabelled: part(true),
        }
    }

    /// Returns the selectors that find, in [`Self::unlabelled`], the series that match `matchers` and have the tenant
    /// label as an ordinary series label. Empty unless this is the default tenant.
    fn unlabelled_selectors(&self, matchers: &[Matcher]) -> Result<Vec<Vec<Matcher>>, SelectError> {
        if !self.is_default {
            return Ok(Vec::new());
        }
        let selector = |suspect: Vec<Matcher>| [matchers, &suspect, &[Matcher::not_equal(TENANT_LABEL, "")]].concat();
        Ok(self.unlabelled.sets.suspects()?.into_iter().map(selector).collect())
    }
}

impl Layer for ByLabelSet {
    const PERMITS_PUSH_DOWN: bool = false;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(self.labelled.clone())
    }

    async fn on_select(&self, request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
        let selectors = self.unlabelled_selectors(&request.matchers)?;
        if selectors.is_empty() {
            return self.labelled.select(request).await;
        }
        let sorted = |matchers| SelectRequest {
            matchers,
            sorted: true,
            ..request.clone()
        };
        let mut parts = vec![self.labelled.select(sorted(request.matchers.clone()))];
        for matchers in selectors {
            parts.push(self.unlabelled.select(sorted(matchers)));
        }
        let sets = try_join_all(parts).await?.into_iter().map(Some).collect();
        Ok(Box::new(MergedSet::new(sets, request.limit, FailAlways)))
    }

    async fn on_labels(&self, query: LabelQuery) -> SelectResult<LabelList> {
        let Part { all, sets, .. } = &self.unlabelled;
        let (on_label, others): (Vec<_>, Vec<_>) =
            (query.matchers.iter().cloned()).partition(|matcher| *matcher.name == *TENANT_LABEL);
        let label = match self.is_default {
            true => Matcher::not_equal(TENANT_LABEL, ""),
            false => Matcher::equal(TENANT_LABEL, self.tenant.as_str()),
        };
        let (mut found, mut has_foreign) = (Lookup::new(&query), false);
        for suspect in sets.suspects()? {
            let request = found.listing(others.iter().cloned().chain(suspect).chain([label.clone()]));
            let mut set = all.select(request).await?;
            while let Some(batch) = set.next().await {
                for Series { labels, .. } in batch? {
                    let (origin, value) = (sets.origin(&labels), labels.get(TENANT_LABEL).unwrap_or(""));
                    found.warnings.extend(sets.warning(origin));
                    has_foreign |= matches!(origin, Some(Origin::Unlabelled | Origin::Unknown));
                    let is_own = self.is_default && origin == Some(Origin::Unlabelled);
                    if is_own && on_label.iter().all(|matcher| matcher.matches(value)) {
                        found.add_series(&labels)?;
                    }
                }
            }
            found.warnings.extend(set.warnings());
        }
        // If some matching series have the tenant label only as a series label or come from an unknown source, restrict
        // the lookup to the tenant's own sources. The default tenant needs no restriction, because it owns everything
        // that the lookup matches.
        let sources = match has_foreign && !self.is_default {
            true => selectors(sets.of(self.tenant.as_str()))?,
            false => vec![Vec::new()],
        };
        for source in sources {
            let mut part = query.clone();
            part.matchers.extend(source);
            found.add_list(part.run(&*self.labelled).await?);
        }
        Ok(found.finish())
    }

    async fn on_exemplars(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> SelectResult<Listed<ExemplarSeries>> {
        let mut unlabelled = Vec::new();
        for matchers in &selectors {
            unlabelled.extend(self.unlabelled_selectors(matchers)?);
        }
        let mut found = self.labelled.exemplars(selectors, range).await?;
        if !unlabelled.is_empty() {
            let more = self.unlabelled.exemplars(unlabelled, range).await?;
            found.items.extend(more.items);
            found.warnings.extend(more.warnings);
        }
        Ok(found)
    }
}
