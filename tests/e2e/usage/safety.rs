//! Advice must not break what has not been read yet, or what exists already.

use super::{advice, file_flag, get, query, report, row, section, tool, write};
use crate::equivalence::deployment::{Deployment, client};
use anyhow::{Result, ensure};
use loadtest::harness::clock::now_ms;
use loadtest::harness::wait::eventually;
use serde_json::json;

#[test]
fn what_alerts_templates_and_variables_may_need_is_not_dropped() -> Result<()> {
    let deployment = Deployment::new()?;
    let template = r#"{{ query "{__name__=~'shown.*'}" }} {{ printf "disk_%s" $labels.kind | query }} idle"#;
    let alert = json!({"alert": "A", "expr": "{__name__=~'http.*', code='500'}", "annotations": {"a": template}});
    let rules = json!({"groups": [{"name": "g", "rules": [alert]}]}).to_string();
    let rules = file_flag(&deployment, "--rule-file", &rules)?;
    let node = deployment.process("", 0)?.with(&rules).start()?;
    write(
        &node,
        "main",
        &["disk_free", "http", "idle", "listed", "rpc", "shown", "variable"],
    )?;
    query(&node, "{__name__=~'rpc.*', code='500'}")?;
    get(&node, "main", "series", &[("match[]", "listed")])?;
    get(&node, "main", "label/pod/values", &[("match[]", "variable")])?;
    let report = report(&node)?;
    ensure!(advice(&report) == ["drop idle"], "{report}");
    for row in ["listed", "variable"].map(|name| row(&report, name)) {
        ensure!(row["state"] == "unused" && row["lastLookup"].is_i64(), "{row}");
    }
    for selector in ["{__name__=~'id.*', code='500'}", "{code='500'}"] {
        let report = get(
            &node,
            "main",
            "usage/metrics",
            &[("min_observed", "0s"), ("protect[]", selector)],
        )?;
        ensure!(advice(&report).is_empty(), "{report}");
    }
    ensure!(get(&node, "main", "usage/metrics", &[("metric", "a"), ("metric", "b")]).is_err());
    Ok(())
}

#[test]
fn aggregation_respects_existing_names_and_retention() -> Result<()> {
    let deployment = Deployment::new()?;
    let rules = "groups: [{name: g, rules: [{record: 'all:m_ruled:sum', expr: sum(m_ruled) * 8}, \
                 {record: 'all:m_applied:sum', expr: sum by () (m_applied)}]}]";
    let node = (deployment.process("", 0)?)
        .with(&file_flag(&deployment, "--rule-file", rules)?)
        .with("--retention.config=series: [{selector: m_short, retention: 2d}, {selector: m_ruled, retention: 30d}]")
        .start()?;
    let metrics = ["m_applied", "m_matched", "m_ruled", "m_short", "m_stored"];
    write(&node, "main", &metrics)?;
    node.probe().push_one("all:m_stored:sum", now_ms(), 1.0)?;
    query(&node, &metrics.map(|metric| format!("sum({metric})")).join(" + "))?;
    query(&node, "{__name__=~'all:m_matched.*'}")?;
    let report = get(
        &node,
        "main",
        "usage/metrics",
        &[("min_observed", "0s"), ("metric", "m_.*")],
    )?;
    ensure!(
        advice(&report) == ["aggregate m_applied", "aggregate m_ruled", "aggregate m_stored"],
        "{report}"
    );
    let text = report["advice"].to_string();
    ensure!(
        text.contains("all:m_ruled:sum_2") && text.contains("all:m_stored:sum_2"),
        "{text}"
    );
    ensure!(!text.contains("all:m_applied"), "{text}");
    Ok(())
}

#[test]
fn a_new_metric_or_tenant_gets_no_advice() -> Result<()> {
    let deployment = Deployment::new()?;
    let node = deployment.process("", 0)?.start()?;
    write(&node, "main", &["old", "shared"])?;
    query(&node, "up")?;
    let observed = now_ms();
    eventually(|| {
        let (name, now) = (format!("new_{}", now_ms()), now_ms());
        node.probe().push_one(&name, now, 1.0)?;
        write(&node, &name, &["shared"])?;
        // The period begins between the first read and the new sample, unless the request is delayed.
        let period = (now_ms() - observed) / 2 + 1;
        let path = format!("/api/v1/cluster/usage?min_observed={period}ms&metric=old|shared|{name}");
        let text = client(&node, "main").get(&path)?.text();
        let report = &serde_json::from_str::<serde_json::Value>(&text)?["data"];
        ensure!(advice(report) == ["drop old", "drop shared"], "{text}");
        ensure!(text.matches("--write.relabel-config-file").count() == 1, "{text}");
        ensure!(
            text.contains("no samples from") && text.contains("nothing read the tenant"),
            "{text}"
        );
        Ok(())
    })
}

#[test]
fn reads_of_unrelated_processes_on_the_bucket_count() -> Result<()> {
    let deployment = Deployment::new()?;
    let [node, other] = [deployment.process("", 0)?.start()?, deployment.process("", 1)?.start()?];
    write(&node, "main", &["idle", "read", "read_through_gateway"])?;
    query(&other, "read")?;
    let gateway = deployment.process("store", 0)?.start()?;
    let querier = deployment.querier(0, &[&gateway])?;
    query(&querier, "read_through_gateway")?;
    eventually(|| {
        let report = report(&node)?;
        ensure!(advice(&report) == ["drop idle"], "{report}");
        Ok(())
    })
}

#[test]
fn a_drop_rule_for_a_shared_sender_spares_its_other_tenants() -> Result<()> {
    let deployment = Deployment::new()?;
    let launch = |number| anyhow::Ok(deployment.process("", number)?.with("--tenant.series-label=team"));
    let body = b"m{team=\"main\"} 1\nm{team=\"other\"} 1\n";
    let node = launch(0)?.start()?;
    client(&node, "main").post("/api/v1/import/prometheus", "", body)?;
    query(&node, "m")?;
    let output = tool(&node, &["--min-observed=0s", "--all-tenants"])?;
    let rules = file_flag(
        &deployment,
        "--write.relabel-config-file",
        section(&output, "write_relabel")?,
    )?;
    let node = launch(1)?.with(&rules).start()?;
    client(&node, "main").post("/api/v1/import/prometheus", "", body)?;
    for (tenant, expected) in [("main", json!(["m"])), ("other", json!([]))] {
        ensure!(
            get(&node, tenant, "label/__name__/values", &[])? == expected,
            "{tenant}: {output}"
        );
    }
    Ok(())
}
