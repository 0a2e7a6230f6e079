//! Scopes a tenant's request to an endpoint: skips endpoints that cannot hold matching data, and excludes other
//! tenants' series.
//!
//! Narthex processes isolate tenants themselves. Thanos components return all data, with the tenant as an external
//! label, so a matcher on that label is added to each request and the label is removed from the response.

use super::EndpointSettings;
use crate::{
    fanout::{EndpointKind, Holdings},
    narrowed::tenant_matcher,
};
use model::{
    external::COPY_LABELS,
    label::{Labels, METRIC_NAME},
    matcher::Matcher,
    select::SelectError,
    tenant::Tenant,
    time::TimeRange,
};
use proto::thanos::EndpointInfo;

/// A request adapted to one endpoint.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Scope {
    /// The request's matchers, plus the one that excludes other tenants.
    pub(super) matchers: Vec<Matcher>,
    /// The labels to remove from the response.
    pub(super) without: Vec<String>,
}

/// Adapts a request for `matchers` in `range` to an endpoint; `None` if the endpoint cannot hold matching data.
pub(super) fn scope(
    info: &EndpointInfo,
    settings: &EndpointSettings,
    tenant: &Tenant,
    matchers: &[Matcher],
    range: TimeRange,
) -> Result<Option<Scope>, SelectError> {
    // Never skip a ring member by its time range: it may have acknowledged a new tenant or older samples since its last
    // `Info` response.
    let is_member = settings.between_nodes.is_some();
    if !info.serves_series || !(is_member || info.range.overlaps(range)) {
        return Ok(None);
    }
    let without = match tenant.is_all() {
        true => Vec::new(),
        false => hidden_labels(info, settings),
    };
    let is_hidden = |matcher: &Matcher| without.iter().any(|name| **name == *matcher.name);
    let (on_hidden, mut scoped): (Vec<Matcher>, Vec<Matcher>) = matchers.iter().cloned().partition(is_hidden);
    if !on_hidden.iter().all(Matcher::matches_empty) {
        return Ok(None);
    }
    let label = &settings.tenant_label;
    if without.contains(label) {
        scoped.push(tenant_matcher(
            label,
            std::slice::from_ref(tenant),
            Some(&settings.default_tenant),
        )?);
    } else if !info.isolates_tenants && !tenant.is_all() && *tenant != settings.default_tenant {
        return Ok(None);
    }
    if !info.isolates_tenants && is_unanchored(info, &scoped) {
        scoped.push(Matcher::not_equal(METRIC_NAME, ""));
    }
    let may_hold = |set: &Labels| {
        let fits = |matcher: &Matcher| set.get(&matcher.name).is_none_or(|value| matcher.matches(value));
        // Ignore matchers on labels that an endpoint with tenant isolation announces but does not return: the tenant
        // label and, for a single tenant, the receiver replica labels.
        let hides_copies = !tenant.is_all() && set.get(label).is_some();
        let is_unshown = |name: &str| name == label || (hides_copies && COPY_LABELS.contains(&name));
        let concerns = |matcher: &&Matcher| !(info.isolates_tenants && is_unshown(&matcher.name));
        scoped.iter().filter(concerns).all(fits)
    };
    if !is_member && !info.label_sets.is_empty() && !info.label_sets.iter().any(may_hold) {
        return Ok(None);
    }
    Ok(Some(Scope {
        matchers: scoped,
        without,
    }))
}

/// Returns the part of what an endpoint announced that a read may select. In doubt, a label set is included.
pub(super) fn holdings(
    info: &EndpointInfo,
    settings: &EndpointSettings,
    tenant: &Tenant,
    matchers: &[Matcher],
) -> Holdings {
    let kind = match &*info.component {
        "sidecar" => EndpointKind::Sidecar,
        "query" => EndpointKind::Querier(info.label_sets.iter().cloned().collect()),
        _ => EndpointKind::Other,
    };
    let (label, announced) = (&*settings.tenant_label, &info.label_sets);
    let has_tenants = may_have_tenants(announced, label);
    let may_select = |set: &&Labels| {
        let owner = set
            .get(label)
            .or((!has_tenants).then(|| settings.default_tenant.as_str()));
        let is_foreign = !info.isolates_tenants && !tenant.is_all() && owner.is_some_and(|id| id != tenant.as_str());
        // Responses may lack the tenant label and the replica labels of receivers.
        let hides_copies = !matches!(kind, EndpointKind::Sidecar) && set.get(label).is_some();
        let is_shown = |name: &str| name != label && !(hides_copies && COPY_LABELS.contains(&name));
        let excludes = |matcher: &Matcher| {
            is_shown(&matcher.name) && set.get(&matcher.name).is_some_and(|value| !matcher.matches(value))
        };
        !is_foreign && !matchers.iter().any(excludes)
    };
    let label_sets = match announced.is_empty() {
        _ if !info.serves_series => Vec::new(),
        true => vec![Labels::empty()],
        false => announced.iter().filter(may_select).cloned().collect(),
    };
    Holdings {
        kind,
        label_sets,
        range: info.range,
    }
}

/// Returns the external labels that a Thanos component adds to series and that must be hidden, as [`model::external`]
/// does.
///
/// Receiver replica labels are hidden only for ring members. A store gateway or querier does not say whether its
/// `replica` label comes from receivers or from an HA pair, so that label is left for deduplication to handle.
fn hidden_labels(info: &EndpointInfo, settings: &EndpointSettings) -> Vec<String> {
    if info.isolates_tenants {
        return Vec::new();
    }
    let sets = &info.label_sets;
    let is_announced = |name: &str| sets.iter().any(|set| set.get(name).is_some());
    let has_tenants = may_have_tenants(sets, &settings.tenant_label);
    let copies = COPY_LABELS
        .into_iter()
        .filter(|name| settings.between_nodes.is_some() && is_announced(name));
    let tenant = has_tenants.then_some(&*settings.tenant_label);
    copies.chain(tenant).map(str::to_owned).collect()
}

/// Whether a Thanos component with these label sets may hold data of other tenants than the default one.
pub(super) fn may_have_tenants(sets: &[Labels], label: &str) -> bool {
    sets.is_empty() || sets.iter().any(|set| set.is_empty() || set.get(label).is_some())
}

/// Returns whether a sidecar behind the endpoint could send Prometheus only matchers that match the empty string, which
/// Prometheus rejects. That can happen because a sidecar removes the matchers on its external labels.
fn is_unanchored(info: &EndpointInfo, matchers: &[Matcher]) -> bool {
    let is_external = |matcher: &Matcher| info.label_sets.iter().any(|set| set.get(&matcher.name).is_some());
    matches!(&*info.component, "sidecar" | "query")
        && matchers.iter().any(Matcher::matches_empty)
        && matchers
            .iter()
            .all(|matcher| matcher.matches_empty() || is_external(matcher))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::narrowed::escaped;

    fn info(isolates_tenants: bool, sets: &[&[(&str, &str)]]) -> EndpointInfo {
        EndpointInfo {
            component: "store".into(),
            label_sets: sets
                .iter()
                .map(|set| Labels::new(set.iter().copied()).unwrap())
                .collect(),
            range: TimeRange::new(100, 200),
            serves_series: true,
            serves_exemplars: false,
            serves_metadata: false,
            strips_labels: true,
            isolates_tenants,
        }
    }

    fn scope_for(info: &EndpointInfo, tenant: &str, matchers: &[Matcher], range: TimeRange) -> Option<Scope> {
        let tenant = Tenant::new(tenant).unwrap();
        scope(info, &EndpointSettings::default(), &tenant, matchers, range).unwrap()
    }

    #[test]
    fn endpoint_is_skipped_if_its_labels_or_range_cannot_match() {
        let eu = info(true, &[&[("region", "eu")], &[("region", "us")]]);
        let up = Matcher::equal("__name__", "up");
        let region = |value| [up.clone(), Matcher::equal("region", value)];
        assert!(scope_for(&eu, "a", &region("us"), TimeRange::ALL).is_some());
        assert!(scope_for(&eu, "a", &region("asia"), TimeRange::ALL).is_none());
        assert!(scope_for(&eu, "a", &region("us"), TimeRange::new(0, 99)).is_none());
        assert!(scope_for(&eu, "a", &region("us"), TimeRange::new(200, 300)).is_some());
        assert!(scope_for(&info(true, &[]), "a", &region("asia"), TimeRange::ALL).is_some());
    }

    #[test]
    fn receiver_replica_labels_of_thanos_ring_members_are_neither_returned_nor_matched() {
        let receive = info(false, &[&[("receive_replica", "1"), ("tenant_id", "a")]]);
        let member = EndpointSettings {
            between_nodes: Some(Default::default()),
            ..EndpointSettings::default()
        };
        let new_tenant = Tenant::new("b").unwrap();
        let scope_for = |matcher| scope(&receive, &member, &new_tenant, &[matcher], TimeRange::ALL).unwrap();
        let scoped = scope_for(Matcher::not_equal("receive_replica", "1")).unwrap();
        assert_eq!(scoped.without, ["receive_replica", "tenant_id"]);
        assert_eq!(scoped.matchers, [Matcher::equal("tenant_id", "b")]);
        assert_eq!(scope_for(Matcher::equal("receive_replica", "1")), None);
        assert_eq!(scope_for(Matcher::equal("replica", "db1")).unwrap().matchers.len(), 2);
    }

    #[test]
    fn lookup_through_a_thanos_querier_adds_a_name_matcher_if_sidecars_need_one() {
        let mut querier = info(false, &[&[("cluster", "x")], &[("tenant_id", "a")]]);
        querier.component = "query".into();
        let last = |matchers: &[Matcher]| {
            scope_for(&querier, "default-tenant", matchers, TimeRange::ALL)
                .unwrap()
                .matchers
                .pop()
        };
        let anchor = Some(Matcher::not_equal("__name__", ""));
        assert_eq!(
            [last(&[]), last(&[Matcher::equal("cluster", "x")])],
            [anchor.clone(), anchor.clone()]
        );
        assert_ne!(last(&[Matcher::equal("job", "j")]), anchor);
        let all = scope(
            &querier,
            &EndpointSettings::default(),
            &Tenant::all(),
            &[],
            TimeRange::ALL,
        );
        assert!(
            all.unwrap()
                .is_some_and(|all| all.matchers.is_empty() && all.without.is_empty())
        );
    }

    #[test]
    fn request_to_a_thanos_component_is_restricted_to_the_requesting_tenant() {
        let up = [Matcher::equal("__name__", "up")];
        let receive = info(false, &[&[("tenant_id", "a")], &[("tenant_id", "b")]]);
        let scoped = scope_for(&receive, "a", &up, TimeRange::ALL).unwrap();
        assert_eq!(scoped.matchers, [up[0].clone(), Matcher::equal("tenant_id", "a")]);
        assert_eq!(scoped.without, ["tenant_id"]);
        assert!(scope_for(&receive, "c", &up, TimeRange::ALL).is_none());
        let sidecar = info(false, &[&[("cluster", "x")]]);
        assert!(scope_for(&sidecar, "a", &up, TimeRange::ALL).is_none());
        let scoped = scope_for(&sidecar, "default-tenant", &up, TimeRange::ALL).unwrap();
        assert_eq!((scoped.matchers.len(), scoped.without.len()), (1, 0));
        let mixed = info(false, &[&[("cluster", "x")], &[("tenant_id", "default-tenant")]]);
        let scoped = scope_for(&mixed, "default-tenant", &up, TimeRange::ALL).unwrap();
        let own = &scoped.matchers[1];
        assert!(own.matches("") && own.matches("default-tenant") && !own.matches("a"));
        assert_eq!(escaped("a.b(*)"), "a\\.b\\(\\*\\)");
    }
}
