//! Tests which requests fail by default when their result would be incomplete.

use crate::common::{
    Memory, Tenants,
    api::{Api, encoded},
    fleet,
};
use model::{
    error::Warning,
    select::{Layer, ReadySet, Select, SelectError, SelectRequest, SelectResult, SeriesSet},
    tenant::Tenant,
};
use querier::{Fanout, Policy, QuerierSettings};
use std::sync::Arc;

fn settings(partial_response: Option<bool>) -> QuerierSettings {
    QuerierSettings {
        partial_response,
        ..QuerierSettings::default()
    }
}

#[tokio::test]
async fn failed_source_fails_all_but_open_lookups_unless_the_setting_or_the_request_decides() {
    for setting in [None, Some(false), Some(true)] {
        let failing = Memory::failing(SelectError::unavailable("connection refused"));
        let sources = vec![("good".into(), fleet().shared()), ("bad".into(), failing.shared())];
        let api = Api::with(
            Arc::new(Fanout::new(sources).with_policy(Policy::Partial)),
            settings(setting),
        );
        for (path, is_partial_by_default) in [
            ("query?query=up", false),
            ("query?query=absent(missing)", false),
            ("query_range?query=sum(up)&start=0&end=60&step=15", false),
            ("series?match[]=up&start=0", false),
            ("series?match[]=up&start=0&limit=1", false),
            ("labels?start=0", false),
            ("label/job/values?start=0", false),
            ("series?match[]=up", true),
            ("labels?end=2000000000", true),
            ("label/job/values?", true),
        ] {
            for asked in [None, Some(false), Some(true)] {
                let parameter = asked.map_or(String::new(), |asked| format!("&partial_response={asked}"));
                let reply = api.get(&format!("/api/v1/{path}{parameter}")).await;
                let is_partial = asked.or(setting).unwrap_or(is_partial_by_default);
                let (status, field) = if is_partial { (200, "warnings") } else { (503, "error") };
                let context = format!("{path}{parameter} with {setting:?}: {}", reply.text());
                assert_eq!(reply.status, status, "{context}");
                let message = reply.json()[field].to_string();
                assert!(message.contains("source bad failed"), "{context}");
                assert_eq!(message.contains("partial_response=true"), !is_partial, "{context}");
            }
        }
    }
}

/// A source whose histogram `cut_bucket` had buckets refused.
struct Limited;

impl Layer for Limited {
    const PERMITS_PUSH_DOWN: bool = false;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(Arc::new(Memory::new()))
    }

    async fn on_select(&self, request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
        let is_cut = request.matchers[0].matches("cut_bucket");
        let warnings = Vec::from_iter(is_cut.then(|| Warning::partial_histogram(Some("cut"))));
        Ok(Box::new(ReadySet::new(Vec::new(), warnings)))
    }
}

#[tokio::test]
async fn cut_histogram_fails_only_its_quantiles_and_fractions() {
    let tenants = Tenants::default().with(Tenant::default(), Limited);
    let api = Api::with(Arc::new(tenants), settings(None));
    for (query, status) in [
        ("histogram_quantile(0.9, cut_bucket)", 422),
        ("histogram_quantile(0.9, 2 * sum by (le) (rate(cut_bucket[5m])))", 422),
        ("histogram_fraction(0, 1, max_over_time(cut_bucket[5m:1m]))", 422),
        ("count(cut_bucket)", 200),
        ("histogram_quantile(0.9, whole_bucket) + count(cut_bucket)", 200),
    ] {
        let path = format!("/api/v1/query?query={}", encoded(query));
        let reply = api.get(&path).await;
        assert_eq!(reply.status, status, "{query}: {}", reply.text());
        assert!(reply.text().contains("may lack buckets"), "{query}: {}", reply.text());
        assert_eq!(
            api.get(&format!("{path}&partial_response=true")).await.status,
            200,
            "{query}"
        );
    }
}
