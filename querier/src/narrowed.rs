//! Sources that change the matchers of each read before they pass it on.

use model::{
    external::{TENANT_LABEL, rewrite_matchers},
    label::{Labels, METRIC_NAME},
    matcher::{MatchOp, Matcher},
    metadata::Metadata,
    select::{
        ExemplarSeries, LabelList, LabelQuery, Layer, Listed, PushDown, PushedDown, ReadySet, Regroup, Resolution,
        Select, SelectError, SelectRequest, SelectResult, SelectTenants, SeriesSet,
    },
    tenant::Tenant,
    time::TimeRange,
};
use std::sync::Arc;
use storage::merge::MergedSamples;

/// Returns the matcher on `label` that selects the series of `tenants`. Series without `label` belong to the tenant
/// `unlabelled`.
pub(crate) fn tenant_matcher(
    label: &str,
    tenants: &[Tenant],
    unlabelled: Option<&Tenant>,
) -> Result<Matcher, SelectError> {
    let has_unlabelled = unlabelled.is_some_and(|owner| tenants.contains(owner));
    if let ([tenant], false) = (tenants, has_unlabelled) {
        return Ok(Matcher::equal(label, tenant.as_str()));
    }
    let ids = tenants.iter().map(|tenant| escaped(tenant.as_str()));
    let pattern = Vec::from_iter(has_unlabelled.then(String::new).into_iter().chain(ids)).join("|");
    Ok(Matcher::new(MatchOp::Regex, label, &pattern)?)
}

/// Escapes a tenant ID for use in a regular expression.
pub(crate) fn escaped(id: &str) -> String {
    let special = |c: char| ".()*".contains(c);
    id.chars()
        .flat_map(|c| special(c).then_some('\\').into_iter().chain([c]))
        .collect()
}

/// The way in which a `Narrowed` source rewrites the matchers of a request.
enum Change {
    /// The matchers are passed on unchanged.
    None,
    /// Adds this matcher on the tenant label to the request's matchers.
    Within(Result<Matcher, SelectError>),
    /// This matcher replaces all matchers on the tenant label, as with Thanos's `--query.enforce-tenancy`.
    Enforced(Matcher),
    /// Adds this matcher on the tenant label, and hides that label from results and from the request's matchers.
    Hiding(Result<Matcher, SelectError>),
    /// A request's matchers on these labels are checked against the values here instead of being passed on. The labels
    /// are not added to series.
    Selector(Labels),
}

/// A view of another source that is restricted by rewriting matchers.
pub(crate) struct Narrowed {
    inner: Arc<dyn Select>,
    change: Change,
    /// The sources for metric metadata, which has no labels and so cannot be restricted by matchers.
    metadata: Vec<Arc<dyn Select>>,
}

impl Narrowed {
    /// Returns a view of the series of `tenants`, labelled as in a read of all tenants.
    pub(crate) fn within(
        source: &dyn SelectTenants,
        (tenants, unlabelled): (&[Tenant], Option<&Tenant>),
        resolution: Resolution,
    ) -> Self {
        Self {
            inner: source.tenant_at(&Tenant::all(), resolution),
            change: match (tenants, unlabelled) {
                ([tenant], None) => Change::Enforced(Matcher::equal(TENANT_LABEL, tenant.as_str())),
                _ => Change::Within(tenant_matcher(TENANT_LABEL, tenants, unlabelled)),
            },
            metadata: tenants.iter().map(|tenant| source.tenant(tenant)).collect(),
        }
    }

    /// Returns a view of one tenant's series among `all`, with the tenant label removed.
    pub(crate) fn hiding(
        (all, metadata): (Arc<dyn Select>, Arc<dyn Select>),
        (tenant, default): (&Tenant, &Tenant),
    ) -> Self {
        let tenants = std::slice::from_ref(tenant);
        Self {
            inner: all,
            change: Change::Hiding(tenant_matcher(TENANT_LABEL, tenants, Some(default))),
            metadata: vec![metadata],
        }
    }

    /// Returns a view that passes reads to `inner` unchanged, but takes metric metadata from `metadata`.
    pub(crate) fn with_metadata(inner: Arc<dyn Select>, metadata: Arc<dyn Select>) -> Self {
        Self {
            inner,
            change: Change::None,
            metadata: vec![metadata],
        }
    }

    fn hides_tenant(&self) -> bool {
        matches!(self.change, Change::Hiding(_))
    }

    /// Applies the change to `matchers`. Returns `None` if no series can match.
    fn rewrite(&self, mut matchers: Vec<Matcher>) -> Result<Option<Vec<Matcher>>, SelectError> {
        match &self.change {
            Change::None => {}
            Change::Within(own) => matchers.push(own.clone()?),
            Change::Enforced(own) => {
                matchers.retain(|matcher| matcher.name != own.name);
                matchers.push(own.clone());
            }
            Change::Hiding(own) => {
                let hidden = Vec::from_iter(matchers.extract_if(.., |matcher| *matcher.name == *TENANT_LABEL));
                if !hidden.iter().all(Matcher::matches_empty) {
                    return Ok(None);
                }
                matchers.push(own.clone()?);
            }
            Change::Selector(labels) => {
                let Some(mut left) = rewrite_matchers(&matchers, labels) else {
                    return Ok(None);
                };
                if left.len() < matchers.len() && left.iter().all(Matcher::matches_empty) {
                    left.push(Matcher::not_equal(METRIC_NAME, ""));
                }
                matchers = left;
            }
        }
        Ok(Some(matchers))
    }
}

impl Layer for Narrowed {
    const PERMITS_PUSH_DOWN: bool = true;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(self.inner.clone())
    }

    async fn on_select(&self, mut request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
        let Some(matchers) = self.rewrite(std::mem::take(&mut request.matchers))? else {
            return Ok(Box::new(ReadySet::new(Vec::new(), Vec::new())));
        };
        request.matchers = matchers;
        if !self.hides_tenant() {
            return self.inner.select(request).await;
        }
        let sorted = SelectRequest {
            sorted: true,
            limit: 0,
            ..request.clone()
        };
        let change = Regroup::without(&[TENANT_LABEL.to_owned()], request.sorted).joining(MergedSamples::join);
        Ok(change.apply(self.inner.select(sorted).await?, &request))
    }

    async fn on_push_down(&self, request: &SelectRequest, work: &PushDown) -> SelectResult<PushedDown> {
        let Some(matchers) = self.rewrite(request.matchers.clone())?.filter(|_| !self.hides_tenant()) else {
            return Ok(PushedDown::Declined);
        };
        // A dropped matcher may be part of an access selector, which can then be checked only on whole series.
        if let Change::Selector(labels) = &self.change
            && request
                .matchers
                .iter()
                .any(|matcher| labels.get(&matcher.name).is_some())
        {
            return Ok(PushedDown::Declined);
        }
        let request = SelectRequest {
            matchers,
            ..request.clone()
        };
        self.inner.select_distributed(&request, work).await
    }

    async fn on_labels(&self, mut query: LabelQuery) -> SelectResult<LabelList> {
        let Some(matchers) = self.rewrite(query.matchers)? else {
            return Ok(LabelList::default());
        };
        query.matchers = matchers;
        match query.name.as_deref() {
            Some(TENANT_LABEL) if self.hides_tenant() => Ok(LabelList::default()),
            None if self.hides_tenant() => {
                let limit = query.limit;
                query.limit = limit.saturating_add(usize::from(limit > 0));
                let mut list = query.run(&*self.inner).await?;
                list.items.retain(|name| name != TENANT_LABEL);
                list.items.truncate(if limit == 0 { usize::MAX } else { limit });
                Ok(list)
            }
            _ => query.run(&*self.inner).await,
        }
    }

    async fn on_exemplars(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> SelectResult<Listed<ExemplarSeries>> {
        let rewritten = selectors
            .into_iter()
            .filter_map(|matchers| self.rewrite(matchers).transpose());
        let selectors = rewritten.collect::<Result<Vec<_>, _>>()?;
        if selectors.is_empty() {
            return Ok(Listed::default());
        }
        let mut found = self.inner.exemplars(selectors, range).await?;
        for series in found.items.iter_mut().filter(|_| self.hides_tenant()) {
            series.labels = series.labels.without(|name| name == TENANT_LABEL);
        }
        Ok(found)
    }

    async fn on_metadata(&self, family: Option<String>) -> SelectResult<Listed<Metadata>> {
        let mut all = Listed::default();
        for source in &self.metadata {
            let found = source.metadata(family.clone()).await?;
            let known = all.items.len();
            for item in found.items {
                if !all.items[..known].contains(&item) {
                    all.items.push(item);
                }
            }
            all.warnings.extend(found.warnings);
        }
        Ok(all)
    }
}

/// A source that answers only reads whose matchers accept `labels`, like a Thanos querier with `--selector-label`.
pub fn with_selector_labels(source: Arc<dyn SelectTenants>, labels: Labels) -> Arc<dyn SelectTenants> {
    match labels.is_empty() {
        true => source,
        false => Arc::new(Selected(source, labels)),
    }
}

struct Selected(Arc<dyn SelectTenants>, Labels);

impl SelectTenants for Selected {
    fn tenant(&self, tenant: &Tenant) -> Arc<dyn Select> {
        self.tenant_at(tenant, Resolution::RAW)
    }

    fn tenant_at(&self, tenant: &Tenant, resolution: Resolution) -> Arc<dyn Select> {
        let inner = self.0.tenant_at(tenant, resolution);
        Arc::new(Narrowed {
            change: Change::Selector(self.1.clone()),
            ..Narrowed::with_metadata(inner.clone(), inner)
        })
    }

    fn tenants(&self) -> Vec<Tenant> {
        self.0.tenants()
    }
}
