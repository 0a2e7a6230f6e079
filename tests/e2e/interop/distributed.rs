//! A Narthex querier in distributed mode above Thanos components.

use crate::{
    interop::fleet::Node,
    sites::{Scrapes, api, only_value},
};
use anyhow::{Result, ensure};
use loadtest::harness::wait::eventually;

/// Waits for a result with one value, and for a warning that contains `warning`, or none if that is empty.
fn expect(root: &Node, (query, at): (&str, i64), value: f64, warning: &str) -> Result<()> {
    eventually(|| {
        let result = api(root).instant(query, at)?;
        let warnings = result.warnings.concat();
        let is_warned = warnings.contains(warning) && warnings.is_empty() == warning.is_empty();
        ensure!(only_value(&result) == Some(value) && is_warned, "{query}: {result:?}");
        Ok(())
    })
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn narthex_in_distributed_mode_warns_of_a_thanos_site_until_it_has_replica_labels() -> Result<()> {
    let (scrapes, node) = (Scrapes::new(), Node::narthex(None)?.start(&["--label=site=eu"])?);
    scrapes.write_pair(&node)?;
    let site = Node::thanos("query")?.start(&[&node.endpoint(), "--query.replica-label=replica"])?;
    let root = |flags: &[&str]| {
        Node::narthex(Some("query"))?.start(&[&[&*site.endpoint(), "--query.mode=distributed"], flags].concat())
    };
    let count = ("count(latency)", scrapes.end);
    expect(&root(&[])?, count, 2.0, "does not announce its replica labels")?;
    expect(&root(&["--query.replica-label=replica"])?, count, 1.0, "")
}
