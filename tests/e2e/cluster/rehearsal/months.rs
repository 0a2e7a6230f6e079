//! Checks 30-day graphs and rules against the known samples of the aged bucket that the ring starts from.

use crate::{
    cluster::rehearsal::{
        dashboards::repeat,
        observe::{Stop, TIMEOUT, all, until},
        plan::{Plan, ring_size},
        site::{AGE_HOURS, OPERATOR_TOKEN, Site, TENANT, bearer, put},
    },
    long_term::aged::{
        bucket::hand_over,
        graphs::{Graph, check_deletions},
        rules,
        samples::{Age, HOUR, MINUTE, Past},
    },
};
use anyhow::Result;
use loadtest::harness::{api::Api, clock::now_ms, http::Url, s3::Bucket};
use std::{fs, ops::Range};

/// This many tenants have the rules, among them the one that the pair writes to. All tenants get graphs.
const TENANTS_WITH_RULES: usize = 3;

/// Fills the bucket with a history that ends before the ring's own begins.
pub(super) fn age_bucket(plan: &Plan, bucket: &Bucket) -> Result<Past> {
    let age = Age {
        days: plan.aged_days,
        tenants: plan.aged_tenants,
        members: ring_size(),
    };
    let past = Past::new(age, TENANT, now_ms() - (AGE_HOURS + 1) * HOUR);
    hand_over(&bucket.document, &past)?;
    Ok(past)
}

pub(super) struct Months<'a> {
    plan: &'a Plan,
    past: Past,
    ring: Url,
    /// When the rules were added.
    added: i64,
    /// From this time on, no evaluation may be missed.
    running: i64,
}

impl<'a> Months<'a> {
    /// Adds the rules, and waits for their first output.
    pub(super) fn start(plan: &'a Plan, site: &Site, past: Past) -> Result<Self> {
        let mut months = Self {
            plan,
            past,
            ring: site.proxy.plain.clone(),
            // The output is dated back by the query offset.
            added: now_ms() - plan.interval.as_millis() as i64,
            running: i64::MAX,
        };
        for tenant in months.tenants_with_rules() {
            let dir = site.dir.join("rules").join(&months.past.tenants[tenant]);
            fs::create_dir_all(&dir)?;
            put(&dir.join("aged.yml"), rules::file())?;
        }
        for tenant in months.tenants_with_rules() {
            until("the 30-day rules run", || rules::check_health(&mut months.api(tenant)))?;
        }
        months.running = now_ms();
        Ok(months)
    }

    fn tenants_with_rules(&self) -> Range<usize> {
        0..self.past.tenants.len().min(TENANTS_WITH_RULES)
    }

    fn api(&self, tenant: usize) -> Api {
        let [token] = bearer(OPERATOR_TOKEN);
        let headers = [token, ("X-Scope-OrgID".to_owned(), self.past.tenants[tenant].clone())];
        Api::new(&self.ring, &headers, TIMEOUT)
    }

    /// Draws each tenant's graphs, without and with `max_source_resolution=auto`, and reads the newest output of the
    /// rules, until `stop` is set. Then fails if any query did, or had a wrong value.
    pub(super) fn watch(&self, stop: &Stop) -> Result<()> {
        let tenants = self.past.tenants.len();
        repeat("checks of 30 days", 4 * self.plan.query_pause, stop, |round| {
            let (tenant, resolution) = (round % tenants, ["", "auto"][round / tenants % 2]);
            let mut api = self.api(tenant).with("max_source_resolution", resolution);
            Graph::MONTH.check(&mut api, &self.past, tenant, round)?;
            let tenant = round % self.tenants_with_rules().len();
            rules::check_values(&mut self.api(tenant), &self.past, tenant, now_ms() - MINUTE).map(drop)
        })
    }

    /// Fails unless the rules have recorded the right value for every interval up to now, if need be by catching up,
    /// and the whole history and the deletions of every tenant are unchanged.
    pub(super) fn check_all(&self) -> Result<()> {
        let (past, times) = (&self.past, self.running..now_ms());
        let of_rules = self.tenants_with_rules().map(|tenant| {
            let mut api = self.api(tenant);
            until(
                "the 30-day rules have recorded every evaluation",
                || match rules::check_values(&mut api, past, tenant, self.added) {
                    Ok(recorded) => rules::check_none_missed(&recorded, times.clone(), self.plan.interval).map(Ok),
                    Err(error) => Ok(Err(error)),
                },
            )??;
            rules::check_health(&mut api)
        });
        let of_history = (0..past.tenants.len()).map(|tenant| {
            let mut api = self.api(tenant);
            Graph::whole(past).check(&mut api, past, tenant, 0)?;
            check_deletions(&mut api, past, tenant)
        });
        all(of_rules.chain(of_history))
    }
}
