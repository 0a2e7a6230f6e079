//! Every read API returns the same result wherever the data is stored and whichever processes serve it.
//!
//! One seeded data set has series labels that collide with external labels, HA pairs, two tenants, native histograms
//! and late samples. The head's responses are checked against a model, and are the reference for every other read
//! path. To cover a new path, start its processes and call [`Reference::check`]. `NARTHEX_SEED` selects other data.
#![expect(clippy::disallowed_methods, reason = "tests run real processes in real time")]

pub(crate) mod deployment;
mod data;
mod reads;
mod external_labels;
mod compaction;
mod distributed;
mod starts;
mod exemplars;
mod purge;

use anyhow::{Context, ensure};
use data::{DataSet, SELECTORS, promql};
use deployment::{Deployment, client, cut, grpc};
use loadtest::harness::{http::form, process::Server, wait::eventually};
use reads::{Responses, api, check_model, read_everything};

fn data_set() -> DataSet {
    DataSet::generate(std::env::var("NARTHEX_SEED").map_or(1, |seed| seed.parse().unwrap()))
}

struct Reference {
    data: DataSet,
    responses: Responses,
}

impl Reference {
    /// Writes the data set to an empty `server` and records the responses of its head.
    fn record(server: &Server) -> anyhow::Result<Self> {
        let data = data_set();
        data.write(server, false)?;
        data.write(server, true)?;
        wait_until_complete(server)?;
        SELECTORS
            .iter()
            .try_for_each(|selector| check_model(server, &data, selector))?;
        let responses = read_everything(server, &data)?;
        ensure!(
            responses.values().any(|response| response.contains("trace_id")),
            "no exemplars"
        );
        ensure!(
            responses.values().any(|response| response.contains("Requests of acme")),
            "no metadata"
        );
        Ok(Self { data, responses })
    }

    fn check(&self, path: &str, server: &Server) -> anyhow::Result<()> {
        wait_until_complete(server).context(path.to_owned())?;
        for (request, response) in read_everything(server, &self.data).context(path.to_owned())? {
            let expected = &self.responses[&request];
            ensure!(
                response == *expected,
                "{path}: {request}\nexpected {expected}\ngot {response}"
            );
        }
        Ok(())
    }
}

/// Waits until start-up warnings end. From then on, responses must be correct.
fn wait_until_complete(server: &Server) -> anyhow::Result<()> {
    eventually(|| api(&mut client(server, "main"), "query", &[("query", "none[2h]")]).map(drop))
}

#[test]
fn head_local_block_bucket_and_store_gateway_return_the_same_responses() -> anyhow::Result<()> {
    let deployment = Deployment::new()?;
    // This process ignores the bucket's blocks, so that its queries can read only the head and local blocks.
    let launch = deployment.process("", 0)?.with("--store.max-time=2000-01-01T00:00:00Z");
    let node = launch.start()?;
    let reference = Reference::record(&node)?;
    reference.check("querier over head", &deployment.querier(0, &[&node])?)?;
    cut(&node)?;
    node.kill()?;
    let node = launch.start()?;
    reference.check("local block", &node)?;
    reference.check("bucket alone", &deployment.process("", 1)?.start()?)?;
    let store = deployment.process("store", 0)?.start()?;
    let querier = deployment.querier(1, &[&store])?;
    reference.check("store and querier", &querier)?;
    let frontend = deployment.frontend(0, &querier)?.start()?;
    reference.check("frontend", &frontend)?;
    reference.check("frontend with a warm cache", &frontend)?;
    let metrics = frontend.api().get("/metrics")?.text();
    ensure!(metrics.contains("frontend_cache_hits_total") && !metrics.contains("frontend_cache_hits_total 0\n"));
    reference.check("stacked queriers", &deployment.querier(2, &[&querier, &node])?)
}

#[test]
fn ring_with_a_node_down_returns_the_same_responses_as_a_single_node() -> anyhow::Result<()> {
    let reference = Reference::record(&Deployment::new()?.process("", 0)?.start()?)?;
    let deployment = Deployment::new()?;
    let mut ring = deployment.ring(|_| Vec::new())?;
    reference.data.write(&ring[0], false)?;
    ring.remove(2).kill()?;
    reference.data.write(&ring[1], true)?;
    reference.check("ring member", &ring[0])?;
    let frontend = deployment.frontend(0, &ring[1])?.start()?;
    reference.check("frontend over a ring with holes", &frontend)?;
    cut(&ring[0])?;
    let querier = deployment
        .process("query", 0)?
        .with(&format!("--cluster.join={}", grpc(ring[1].launch())));
    reference.check("querier over a partly cut ring", &querier.start()?)?;
    cut(&ring[1])?;
    drop(ring);
    reference.check("copies in the bucket", &deployment.process("", 3)?.start()?)
}

#[test]
fn series_deletion_removes_exactly_the_series_that_its_selector_matches() -> anyhow::Result<()> {
    let (single, cluster) = (Deployment::new()?, Deployment::new()?);
    for servers in [vec![single.process("", 0)?.start()?], cluster.ring(|_| Vec::new())?] {
        let mut data = data_set();
        // Write the data through every member, so that no replicated copy is still in flight during a deletion.
        for server in &servers {
            data.write(server, false)?;
            data.write(server, true)?;
            wait_until_complete(server)?;
        }
        for selector in &SELECTORS[1..] {
            let path = format!(
                "/api/v1/admin/tsdb/delete_series?{}",
                form(&[("match[]", &promql(selector))])
            );
            let response = client(&servers[0], "acme").post(&path, "", &[])?;
            ensure!(response.status == 204, "{path}: {}", response.text());
            data.delete("acme", selector);
            check_model(&servers[servers.len() - 1], &data, SELECTORS[0]).context(path)?;
        }
        ensure!(data.select("acme", SELECTORS[0]).is_empty());
    }
    Ok(())
}
