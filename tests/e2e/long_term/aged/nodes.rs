//! Two nodes that start on an aged bucket whose listing takes more than one page.

use crate::{
    interop::fleet::{Node, TIMEOUT},
    long_term::{
        aged::{
            bucket::{fill, scratch},
            graphs::{Graph, check_deletions},
            rules,
            samples::{Age, Past},
        },
        site::Site,
    },
};
use anyhow::{Context, Result, ensure};
use loadtest::harness::{
    api::{Api, Labels, seconds},
    clock::now_ms,
    wait::eventually,
};
use std::{collections::BTreeSet, fs, path::Path, time::Duration};

const AGE: Age = Age {
    days: 365,
    tenants: 7,
    members: 6,
};

/// The tenants that have rules and are queried. The first has the deletions.
const CHECKED: [usize; 3] = [0, 1, AGE.tenants - 1];

const INTERVAL: Duration = Duration::from_secs(2);

fn count_objects(dir: &Path) -> Result<usize> {
    let count = |path: &Path| if path.is_dir() { count_objects(path) } else { Ok(1) };
    fs::read_dir(dir)?.map(|entry| count(&entry?.path())).sum()
}

fn api(node: &Node, tenant: &str) -> Api {
    let header = [("X-Scope-OrgID".to_owned(), tenant.to_owned())];
    Api::new(&node.launch.url, &header, TIMEOUT)
}

/// Fails unless the tenant sees the series of exactly these owners.
fn check_owners(node: &Node, past: &Past, tenant: &str, owners: &[&str]) -> Result<()> {
    let (mut api, start, now) = (api(node, tenant), seconds(past.times.start), now_ms());
    let (series, warnings): (Vec<Labels>, _) =
        api.call("/api/v1/series", &[("match[]", r#"{owner!=""}"#), ("start", &start)])?;
    let listed = BTreeSet::from_iter(series.iter().map(|labels| &*labels["owner"]));
    ensure!(
        listed.iter().eq(owners) && warnings.is_empty(),
        "{tenant} lists {listed:?}: {warnings:?}"
    );
    let result = api.instant("count by (owner) (count_over_time(aged_level[1y]))", now)?;
    let read = result.series.iter().map(|series| &*series.labels["owner"]);
    ensure!(
        read.eq(owners.iter().copied()) && result.warnings.is_empty(),
        "{tenant} reads {result:?}"
    );
    Ok(())
}

fn check_tenant(node: &Node, past: &Past, tenant: usize, started: i64) -> Result<()> {
    let name = &past.tenants[tenant];
    for graph in [Graph::MONTH, Graph::whole(past)] {
        graph.check(&mut api(node, name), past, tenant, 0)?;
        let mut coarse = api(node, name).with("max_source_resolution", "auto");
        graph.check(&mut coarse, past, tenant, 0).context("at 1h")?;
    }
    check_owners(node, past, name, &[name])?;
    let mut api = api(node, name);
    check_deletions(&mut api, past, tenant)?;
    // Retry only while there is no output. A wrong value fails at once.
    eventually(|| match rules::check_values(&mut api, past, tenant, started) {
        Ok(recorded) => {
            let first = recorded.first().context("nothing is recorded")?.samples[0].0;
            rules::check_none_missed(&recorded, first..first + 2 * INTERVAL.as_millis() as i64, INTERVAL).map(Ok)
        }
        Err(error) => Ok(Err(error)),
    })??;
    rules::check_health(&mut api)
}

#[test]
fn two_nodes_answer_graphs_and_rules_of_each_tenant_from_a_year_of_blocks() -> Result<()> {
    let (dir, past) = (scratch()?, Past::new(AGE, "acme", now_ms()));
    let site = Site::new(dir.path(), "aged")?;
    fill(&site, &past)?;
    let objects = count_objects(&site.bucket)?;
    ensure!(objects > 1000, "the bucket has only {objects} objects");

    let rules_dir = dir.path().join("rules");
    for tenant in CHECKED {
        let own = rules_dir.join(&past.tenants[tenant]);
        fs::create_dir_all(&own)?;
        fs::write(own.join("aged.yml"), rules::file().to_string())?;
    }
    let flags = [
        &*site.flag("objstore"),
        &format!("--rule.tenant-dir={}", rules_dir.display()),
        &format!("--eval-interval={}s", INTERVAL.as_secs()),
    ];
    let started = now_ms();
    let nodes = [Node::narthex(None)?.start(&flags)?, Node::narthex(None)?.start(&flags)?];
    for (node, name) in nodes.iter().zip(["first", "second"]) {
        for tenant in CHECKED {
            check_tenant(node, &past, tenant, started).with_context(|| format!("on the {name} node"))?;
        }
        check_owners(node, &past, "stranger", &[]).with_context(|| format!("on the {name} node"))?;
    }
    Ok(())
}
