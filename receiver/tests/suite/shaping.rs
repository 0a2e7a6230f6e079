//! Tests series that rewrite rules change, drop or move to another tenant, and tenant limits on whole requests.

use crate::common::{Fixture, NOW, V1, float, request, v1_floats};
use cluster::limits::Limits;
use model::{metadata::Metadata, sample::FloatSample, tenant::Tenant};
use proto::{
    compression::snappy,
    remote_write::encode::{Points, V2Encoder},
};
use receiver::{
    limits::LimitSource,
    series::relabel::{Relabel, RelabelRule},
    series::rewrite::RewriteRules,
};
use std::sync::atomic::{AtomicU64, Ordering};

fn relabel(json: &str) -> Relabel {
    let rules: Vec<RelabelRule> = serde_json::from_str(json).unwrap();
    Relabel::new(rules).unwrap()
}

fn series(team: &str, at: i64) -> Vec<u8> {
    v1_floats(&[
        (&[("__name__", "a"), ("pod", "x")], &[(at, 1.0)]),
        (&[("__name__", "b"), ("team", team)], &[(at, 2.0)]),
    ])
}

#[test]
fn new_rules_apply_to_already_cached_series() {
    let fixture = Fixture::default();
    assert_eq!(fixture.v1(&series("one", NOW)).status, 204);
    fixture.receiver.set_rewrite_rules(RewriteRules {
        relabel: relabel(
            r#"[{"regex":"pod","action":"labeldrop"},{"source_labels":["__name__"],"regex":"b","action":"drop"}]"#,
        ),
        tenant_label: None,
    });
    for at in [NOW + 1, NOW + 2] {
        assert_eq!(fixture.v1(&series("one", at)).status, 204);
    }
    assert_eq!(fixture.floats(&[("__name__", "a"), ("pod", "x")]), [(NOW, 1.0)]);
    assert_eq!(fixture.floats(&[("__name__", "a")]), [(NOW + 1, 1.0), (NOW + 2, 1.0)]);
    assert_eq!(fixture.floats(&[("__name__", "b"), ("team", "one")]), [(NOW, 2.0)]);
    assert_eq!(fixture.metric("narthex_receiver_samples_dropped_total"), 2.0);
    // Remove the rules again.
    fixture.receiver.set_rewrite_rules(RewriteRules::default());
    assert_eq!(fixture.v1(&series("one", NOW + 3)).status, 204);
    assert_eq!(fixture.floats(&[("__name__", "b"), ("team", "one")]).len(), 2);
}

#[test]
fn tenant_label_routes_a_series_to_that_tenant() {
    let fixture = Fixture::default();
    fixture.receiver.set_rewrite_rules(RewriteRules {
        tenant_label: Some("team".to_owned()),
        ..RewriteRules::default()
    });
    for round in 0..3 {
        assert_eq!(fixture.v1(&series("one", NOW + round)).status, 204);
        assert_eq!(fixture.v1(&series("two", NOW + round)).status, 204);
    }
    for tenant in ["one", "two"] {
        assert_eq!(fixture.floats_of(tenant, &[("__name__", "b")]).len(), 3, "{tenant}");
        assert!(fixture.floats_of(tenant, &[("__name__", "a"), ("pod", "x")]).is_empty());
    }
    assert_eq!(fixture.floats(&[("__name__", "a"), ("pod", "x")]).len(), 3);
    assert!(fixture.floats(&[("__name__", "b")]).is_empty());
}

#[test]
fn invalid_tenant_label_rejects_only_its_series() {
    let fixture = Fixture::default();
    fixture.receiver.set_rewrite_rules(RewriteRules {
        tenant_label: Some("team".to_owned()),
        ..RewriteRules::default()
    });
    let long = "x".repeat(300);
    for id in ["..", "a/b", "a\\b", "a\0b", "tеam", &long, "."] {
        let response = fixture.v1(&series(id, NOW));
        assert_eq!(response.status, 400, "{id:?}");
        assert!(response.body.contains("1 invalid_label"), "{}", response.body);
    }
    assert_eq!(fixture.floats(&[("__name__", "a"), ("pod", "x")]), [(NOW, 1.0)]);
    // A label cannot override a tenant set by credentials.
    let mut bound = request(V1, "snappy", snappy(&series("two", NOW)));
    bound.headers.insert("thanos-tenant", "one".parse().unwrap());
    bound.bound = true;
    let response = fixture.write(bound);
    assert_eq!(response.status, 400);
    assert!(response.body.contains("authenticated for"), "{}", response.body);
    assert!(fixture.floats_of("two", &[("__name__", "b")]).is_empty());
    assert_eq!(fixture.floats_of("one", &[("__name__", "a"), ("pod", "x")]).len(), 1);
}

#[test]
fn rules_apply_to_remote_write_2_0() {
    let fixture = Fixture::default();
    fixture.receiver.set_rewrite_rules(RewriteRules {
        relabel: relabel(r#"[{"source_labels":["__name__"],"regex":"(.*)_old","target_label":"__name__"}]"#),
        tenant_label: Some("team".to_owned()),
    });
    let floats: [FloatSample; 1] = [float(NOW, 7.0)];
    let mut encoder = V2Encoder::default();
    let points = Points {
        floats: &floats,
        ..Points::default()
    };
    encoder.series([("__name__", "x_old"), ("team", "one")], points, None);
    let response = fixture.v2(&encoder.finish());
    assert_eq!(response.status, 204);
    assert_eq!(crate::common::written(&response), [Some(1), Some(0), Some(0)]);
    assert_eq!(fixture.floats_of("one", &[("__name__", "x")]), [(NOW, 7.0)]);
}

#[test]
fn samples_dropped_by_rules_count_as_written() {
    let fixture = Fixture::default();
    fixture.receiver.set_rewrite_rules(RewriteRules {
        relabel: relabel(r#"[{"source_labels":["__name__"],"regex":"go_.*","action":"drop"}]"#),
        tenant_label: None,
    });
    for at in [NOW, NOW + 1] {
        let floats = [float(at, 7.0)];
        let mut encoder = V2Encoder::default();
        for name in ["go_threads", "up"] {
            let points = Points {
                floats: &floats,
                ..Points::default()
            };
            encoder.series([("__name__", name)], points, None);
        }
        let response = fixture.v2(&encoder.finish());
        assert_eq!(response.status, 204);
        // Prometheus reports an error if fewer samples are written than it sent.
        assert_eq!(crate::common::written(&response), [Some(2), Some(0), Some(0)]);
    }
    assert_eq!(fixture.floats(&[("__name__", "up")]).len(), 2);
    assert!(fixture.floats(&[("__name__", "go_threads")]).is_empty());
}

#[test]
fn metadata_follows_its_series_to_another_tenant() {
    let fixture = Fixture::default();
    fixture.receiver.set_rewrite_rules(RewriteRules {
        tenant_label: Some("team".to_owned()),
        ..RewriteRules::default()
    });
    let floats = [float(NOW, 7.0)];
    let metadata = Metadata {
        help: "Requests.".into(),
        ..Metadata::default()
    };
    let points = Points {
        floats: &floats,
        ..Points::default()
    };
    let mut encoder = V2Encoder::default();
    encoder.series([("__name__", "a_total"), ("team", "one")], points, Some(&metadata));
    // Consecutive series of the same family go to different tenants.
    encoder.series([("__name__", "b_total")], points, Some(&metadata));
    encoder.series([("__name__", "b_total"), ("team", "one")], points, Some(&metadata));
    assert_eq!(fixture.v2(&encoder.finish()).status, 204);
    let one = Tenant::new("one").unwrap();
    for (tenant, family) in [(&one, "a_total"), (&one, "b_total"), (&Tenant::default(), "b_total")] {
        let known = fixture.sink.metadata(tenant, family);
        assert_eq!(known.unwrap().help, "Requests.", "{family} of {tenant}");
    }
    assert!(fixture.sink.metadata(&Tenant::default(), "a_total").is_none());
}

/// Limits with a configurable sample rate for every tenant except `free`.
struct Adjustable(AtomicU64);

impl LimitSource for Adjustable {
    fn limits(&self, tenant: &Tenant) -> Limits {
        let limited = tenant.as_str() != "free";
        Limits {
            samples_per_second_max: limited.then(|| self.0.load(Ordering::Relaxed)),
            request_series_max: Some(2),
            ..Limits::default()
        }
    }

    fn nodes(&self) -> usize {
        1
    }
}

#[test]
fn request_over_the_series_limit_is_rejected() {
    let fixture = Fixture::limited_by(Adjustable(AtomicU64::new(0)));
    assert_eq!(fixture.v1(&series("one", NOW)).status, 204);
    let three = v1_floats(&[
        (&[("__name__", "a")], &[(NOW, 1.0)]),
        (&[("__name__", "b")], &[(NOW, 1.0)]),
        (&[("__name__", "c")], &[(NOW, 1.0)]),
    ]);
    let response = fixture.v1(&three);
    assert_eq!(response.status, 400);
    assert!(response.body.contains("limit of 2 series"), "{}", response.body);
}

#[test]
fn rate_limited_tenant_does_not_block_others_in_the_same_request() {
    let fixture = Fixture::limited_by(Adjustable(AtomicU64::new(1)));
    fixture.receiver.set_rewrite_rules(RewriteRules {
        tenant_label: Some("team".to_owned()),
        ..RewriteRules::default()
    });
    // The burst allows ten samples, and the test's clock is frozen.
    let mut statuses = Vec::new();
    for round in 0..12 {
        let body = v1_floats(&[
            (&[("__name__", "a"), ("team", "limited")], &[(NOW + round, 1.0)]),
            (&[("__name__", "a"), ("team", "free")], &[(NOW + round, 1.0)]),
        ]);
        let mut sent = request(V1, "snappy", snappy(&body));
        sent.headers.insert("thanos-tenant", "free".parse().unwrap());
        statuses.push(fixture.write(sent).status.as_u16());
    }
    assert_eq!(statuses, [[204; 10].as_slice(), [503; 2].as_slice()].concat());
    assert_eq!(fixture.floats_of("limited", &[("__name__", "a")]).len(), 10);
    assert_eq!(fixture.floats_of("free", &[("__name__", "a")]).len(), 12);
    assert_eq!(
        fixture.metric("narthex_receiver_tenant_requests_limited_total{tenant=\"limited\"}"),
        2.0
    );
}
