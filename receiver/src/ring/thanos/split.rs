//! Takes a series' tenant from one of its labels rather than from the request.

use model::tenant::{Tenant, TenantError};

/// Returns the tenant named by the label `name`, and removes that label and all empty-valued ones, preserving order. If
/// the label is absent or empty, returns `None` and changes nothing, so the request's tenant applies.
pub fn split_tenant(name: &str, labels: &mut Vec<(&str, &str)>) -> Option<Result<Tenant, TenantError>> {
    let tenant = labels
        .iter()
        .find(|(label, _)| *label == name)
        .map(|(_, value)| *value)?;
    if tenant.is_empty() {
        return None;
    }
    labels.retain(|(label, value)| *label != name && !value.is_empty());
    Some(Tenant::new(tenant))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_label_is_removed_and_its_value_becomes_the_tenant() {
        let mut labels = vec![("tenant_id", "team-a"), ("zz", "1"), ("gone", ""), ("__name__", "up")];
        assert_eq!(split_tenant("tenant_id", &mut labels), Some(Tenant::new("team-a")));
        assert_eq!(labels, [("zz", "1"), ("__name__", "up")]);
    }

    #[test]
    fn labels_are_unchanged_if_the_tenant_label_is_missing_or_empty() {
        for labels in [vec![("a", ""), ("__name__", "up")], vec![("tenant_id", ""), ("a", "")]] {
            let mut kept = labels.clone();
            assert_eq!(split_tenant("tenant_id", &mut kept), None);
            assert_eq!(kept, labels);
        }
    }

    #[test]
    fn invalid_tenant_name_is_an_error() {
        for hostile in ["a/b", "..", "/"] {
            assert!(split_tenant("t", &mut vec![("t", hostile)]).unwrap().is_err());
        }
    }
}
