//! `/api/v1/admin/flush`: makes the whole ring upload its heads, so that a copy of the bucket has every sample.

use super::{Views, error, success};
use axum::{
    extract::State,
    http::{StatusCode, Uri},
    response::Response,
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use config::reload;
use membership::readers::Ring;
use querier::cluster::{Outcome, Report, Topic};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use storage::bucket::UndoBlocks;
use ulid::Ulid;

/// The timeout for a member's flush. It is long because the member writes and uploads its whole head.
const TIMEOUT: Duration = Duration::from_secs(15 * 60);

const STAGING_TIMEOUT: Duration = Duration::from_secs(4 * 60);

/// How far back the samples that are not uploaded yet normally reach, in milliseconds.
const HEAD_SPAN_MS: i64 = 4 * 3_600_000;

const DISABLED: &str = "the admin API is disabled; start with --web.enable-admin-api to enable it";

#[derive(Serialize, Deserialize)]
struct Flush;

impl Topic for Flush {
    const NAME: &'static str = "flush";
    /// The blocks that the process has uploaded.
    type Reply = Vec<Ulid>;
}

#[derive(Serialize, Deserialize)]
struct StageUndo;

impl Topic for StageUndo {
    const NAME: &'static str = "stage-undo";
    /// The undo blocks that the process has staged, by deletion.
    type Reply = BTreeMap<Ulid, UndoBlocks>;
}

/// The response of the route.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Flushed {
    pub(crate) blocks: Vec<Ulid>,
    /// The undo blocks in the bucket's staging area, by deletion.
    #[serde(default)]
    pub(crate) undo: BTreeMap<Ulid, UndoBlocks>,
    /// Why the bucket may lack acknowledged samples.
    pub(crate) problems: Vec<String>,
    /// Failures that other replicas make up for, and failures of processes outside the ring.
    pub(crate) warnings: Vec<String>,
    /// The content of `--limits.file`.
    pub(crate) limits_file: Option<String>,
    /// The Pushgateway groups of each tenant, in Base64. Release 0.5 sends none.
    pub(crate) pushgateway: Option<BTreeMap<String, String>>,
}

pub(super) fn serve(views: &Views) {
    let ingester = views.ingester.clone().filter(|_| views.admin_api);
    views.cluster.serve(move |StageUndo| {
        let ingester = ingester.clone();
        async move {
            match ingester {
                Some(ingester) => ingester.stage_undo_blocks().await.map_err(|error| error.to_string()),
                None => Ok(BTreeMap::new()),
            }
        }
    });
    let (ingester, is_enabled) = (views.ingester.clone(), views.admin_api);
    views.cluster.serve(move |Flush| {
        let ingester = ingester.clone();
        async move {
            let Some(ingester) = ingester else {
                return Ok(Vec::new());
            };
            if !is_enabled {
                return Err(DISABLED.to_owned());
            }
            let blocks = ingester.cut_now().await.map_err(|error| error.to_string())?;
            Ok(blocks.iter().map(|block| block.ulid).collect())
        }
    });
}

pub(super) async fn flush(State(views): State<Arc<Views>>, uri: Uri) -> Response {
    if !views.admin_api {
        return error(StatusCode::FORBIDDEN, "unavailable", DISABLED);
    }
    let Some(membership) = &views.membership else {
        let text = "this process does not ingest samples; send the request to a receiver";
        return error(StatusCode::NOT_FOUND, "not_found", text);
    };
    if let Err(reason) = membership.confirm_ring().await {
        return error(StatusCode::SERVICE_UNAVAILABLE, "unavailable", reason);
    }
    let limits_file = match views.limits_file.as_ref().map(|path| reload::read(&views.env, path)) {
        Some(Err(failure)) => return error(StatusCode::SERVICE_UNAVAILABLE, "unavailable", &format!("{failure:#}")),
        text => text.and_then(Result::ok),
    };
    let ring = Ring::Own(Arc::clone(membership));
    let members = ring.others();
    let tolerated = ring.tolerated_failures(views.env.clock.now().saturating_sub(HEAD_SPAN_MS));
    // Stage the undo blocks before flushing. If a deletion is cancelled in between, its samples are then in the undo
    // blocks or in the flushed head.
    let staged = views.cluster.gather(&StageUndo, STAGING_TIMEOUT).await;
    let staged = staged.into_iter().enumerate();
    let staged = staged.filter(|(index, report)| *index == 0 || members.contains(&report.node));
    let staged = staged.filter_map(|(_, report)| match report.outcome {
        Outcome::Reply(undo) => Some(undo),
        _ => None,
    });
    let records = views.ingester.iter().flat_map(|ingester| ingester.deletion_records());
    let holders = records.map(|record| (record.request.id(), record.request.members().count()));
    let undo = merge_undo(staged, &holders.collect(), members.len() + 1);
    let reports = views.cluster.gather(&Flush, TIMEOUT).await;
    let replied = reports
        .iter()
        .filter(|report| matches!(report.outcome, Outcome::Reply(_)));
    let replied = replied.map(|report| report.node.clone());
    let gaps = ring
        .upload_gaps(replied.filter(|node| members.contains(node)).collect())
        .await;
    let outcomes = reports.into_iter().map(|Report { node, outcome, .. }| (node, outcome));
    let mut flushed = Flushed {
        limits_file,
        undo,
        ..summarize(outcomes, members, tolerated)
    };
    flushed.problems.extend(gaps);
    let pushed = flushed.pushgateway.insert(BTreeMap::new());
    if let Some(gateway) = &views.pushgateway {
        match gateway.save().await {
            Ok(saved) => pushed.extend(
                (saved.into_iter()).map(|(tenant, groups)| (tenant.to_string(), BASE64_STANDARD.encode(groups))),
            ),
            Err(reason) => (flushed.problems).push(format!("the Pushgateway groups cannot be read: {reason}")),
        }
    }
    let allows_part = uri
        .query()
        .is_some_and(|query| query.split('&').any(|pair| pair == "partial_response=true"));
    if !flushed.problems.is_empty() && !allows_part {
        let text = format!(
            "the bucket may still lack samples: {}; repeat the request, or accept that with ?partial_response=true",
            flushed.problems.join("; ")
        );
        return error(StatusCode::SERVICE_UNAVAILABLE, "unavailable", &text);
    }
    let warnings = flushed.problems.clone();
    success(flushed, warnings)
}

/// Merges the undo blocks that the members have staged. A deletion's undo blocks are complete once enough members have
/// staged all of theirs: the number that `holders` gives for the deletion, or else all `members`.
fn merge_undo(
    staged: impl Iterator<Item = BTreeMap<Ulid, UndoBlocks>>,
    holders: &BTreeMap<Ulid, usize>,
    members: usize,
) -> BTreeMap<Ulid, UndoBlocks> {
    let (mut merged, mut counts) = (BTreeMap::<_, UndoBlocks>::new(), BTreeMap::<_, usize>::new());
    for (id, undo) in staged.flatten() {
        let (all, count) = (merged.entry(id).or_default(), counts.entry(id).or_default());
        *count += usize::from(undo.is_complete);
        all.is_complete = *count >= holders.get(&id).map_or(members, |holders| (*holders).max(1));
        all.tenant = undo.tenant;
        all.blocks.extend(undo.blocks);
    }
    merged
}

/// Combines the nodes' flush outcomes into the response. The first outcome is this process's; `members` are the other
/// members of its ring. Up to `tolerated` failed members are warnings rather than problems.
fn summarize(
    outcomes: impl Iterator<Item = (String, Outcome<Vec<Ulid>>)>,
    mut members: BTreeSet<String>,
    tolerated: usize,
) -> Flushed {
    let (mut flushed, mut failures) = (Flushed::default(), Vec::new());
    for (index, (node, outcome)) in outcomes.enumerate() {
        let is_member = members.remove(&node) || index == 0;
        let reason = match outcome {
            Outcome::Reply(blocks) if is_member => {
                flushed.blocks.extend(blocks);
                continue;
            }
            Outcome::Reply(_) => continue,
            Outcome::NotServed | Outcome::Foreign => "it does not support this request".to_owned(),
            Outcome::TimedOut => "it did not respond in time".to_owned(),
            Outcome::Failed(reason) => reason,
        };
        match is_member {
            true => failures.push(format!("member {node} did not upload its recent samples: {reason}")),
            false => (flushed.warnings).push(format!("endpoint {node} did not upload its recent samples: {reason}")),
        }
    }
    failures.extend(members.iter().map(|node| format!("member {node} was not reached")));
    match failures.len() <= tolerated {
        true => (flushed.warnings).extend(failures.iter().map(|failure| format!("{failure}; others have copies"))),
        false => flushed.problems = failures,
    }
    flushed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flush_reports_failed_members_as_problems_only_beyond_the_tolerated_number() {
        let block = Ulid::from_parts(1, 1);
        let summary = |tolerated| {
            let outcomes = [
                ("self", Outcome::Reply(vec![block])),
                ("old", Outcome::NotServed),
                ("sidecar", Outcome::Foreign),
                ("other site", Outcome::Reply(vec![Ulid::nil()])),
            ];
            let outcomes = outcomes.into_iter().map(|(node, outcome)| (node.to_owned(), outcome));
            let flushed = summarize(outcomes, ["old", "new"].map(str::to_owned).into(), tolerated);
            (flushed.blocks, flushed.problems.len(), flushed.warnings.len())
        };
        assert_eq!(summary(1), (vec![block], 2, 1));
        assert_eq!(summary(2), (vec![block], 0, 3));
    }
}
