//! Warns of the ways in which a Thanos querier in distributed mode can return a wrong result.
//!
//! Thanos tells a site neither which other sites it has nor its lookback, so a site warns whenever either could matter.
//! No announced time range makes the result exact. If a site announced the range of its data, Thanos would silently
//! leave it out of windows that start earlier. If it announces all time, it is always queried, but Thanos then leaves
//! out its oldest Thanos site in the same way. The operator can declare that neither risk applies, which turns these
//! warnings off. That matters because Thanos caches no result that has a warning, and its ruler alerts on warnings.
//!
//! Thanos adds the labels that its sites announce to the grouping of each aggregation that it sends them. Of results
//! with equal labels it keeps only one, so a result that has none of those labels may replace that of another site. If
//! only one site matches, Thanos sends the query unchanged, and nothing can be lost.

use crate::{
    http::{answer::ApiResult, params::ApiRequest},
    service::{Querier, evaluate::hold_syntax},
};
use model::label::Labels;
use promql::{
    ast::{Expr, ParserOptions},
    value::MatrixSeries,
};
use proto::thanos::QueryCall;
use std::collections::BTreeSet;

const UNKNOWN_SITES: &str = "this site cannot see the other sites; the result may be incomplete if one is a Thanos \
                             querier or two have the same labels; give Thanos --query.mode=local, or see \
                             --compat.disjoint-sites";

const UNLABELLED: &str = "this site has series without an external label, so Thanos may have kept the result of only \
                          one such site; give each site an external label of its own";

/// The labels of this querier.
pub(super) struct Site<'a> {
    pub(super) announced: &'a [Labels],
    /// Announced labels that series do not have.
    pub(super) selector: &'a Labels,
    /// The labels that the query's deduplication has removed.
    pub(super) replica_labels: &'a [String],
    /// Whether the operator has declared that all sites are Narthex queriers with distinct external labels and the same
    /// lookback as Thanos.
    pub(super) is_declared_safe: bool,
}

impl Site<'_> {
    /// Returns the warnings for a request with the result `series`.
    pub(super) async fn warnings(
        &self,
        querier: &Querier,
        request: &ApiRequest,
        series: &[MatrixSeries],
    ) -> ApiResult<Vec<String>> {
        let (text, partition) = (request.first("query"), self.partition_at_risk(request, series));
        let (syntax, text, is_empty) = (hold_syntax(text)?, text.to_owned(), series.is_empty());
        let risks = querier.compute("parse", move || {
            let _syntax = syntax;
            let expr = promql::parse::parse(&text, ParserOptions::ALL).ok()?;
            let (mut selects, mut looks_back) = (false, false);
            expr.walk(&mut |node| {
                selects |= matches!(node, Expr::Vector(_) | Expr::Matrix(_));
                looks_back |= matches!(node, Expr::Vector(_))
                    || matches!(node, Expr::Matrix(matrix) if matrix.selector.extension.is_some());
            });
            let is_unlabelled = partition.is_some_and(|names| depends_on_partition(&expr, &names, is_empty));
            Some((selects, looks_back, is_unlabelled))
        });
        let (selects, looks_back, is_unlabelled) = risks.await.flatten().unwrap_or((true, true, true));
        let mut warnings = Vec::from_iter((selects && !self.is_declared_safe).then(|| UNKNOWN_SITES.to_owned()));
        warnings.extend(is_unlabelled.then(|| UNLABELLED.to_owned()));
        if looks_back && !self.is_declared_safe && request.lookback()?.is_none() {
            let own = promql::format::duration(querier.settings.lookback.as_millis() as i64);
            warnings.push(format!(
                "this site used its own lookback of {own}, because Thanos sends none; give Thanos --query.mode=local, or \
                 see --compat.disjoint-sites"
            ));
        }
        Ok(warnings)
    }

    /// Returns the labels by which Thanos keeps sites apart, if the result may lack them.
    fn partition_at_risk(&self, request: &ApiRequest, series: &[MatrixSeries]) -> Option<BTreeSet<String>> {
        let text = request.first("query");
        let is_shown = |name: &str| {
            name != QueryCall::PLACEHOLDER
                && self.selector.get(name).is_none()
                && !self.replica_labels.iter().any(|label| label == name)
        };
        let is_bare = |set: &Labels| !set.iter().any(|(name, _)| is_shown(name));
        // The query text contains the placeholder label if Thanos planned it from an earlier announcement of this site.
        if !self.announced.iter().any(is_bare) && !text.contains(QueryCall::PLACEHOLDER) {
            return None;
        }
        let names = self.announced.iter().flat_map(|set| set.iter().map(|(name, _)| name));
        let mut names = BTreeSet::from_iter(names.map(str::to_owned));
        let is_kept_apart = |one: &MatrixSeries| one.labels.iter().any(|(name, _)| names.contains(name));
        // If the site has no labels, an empty result is at risk too: its series might have matched those of another
        // site.
        if series.iter().all(is_kept_apart) && !(series.is_empty() && self.announced.iter().all(is_bare)) {
            return None;
        }
        // Thanos does not group by its own replica labels.
        names.retain(|name| !request.all("replicaLabels[]").any(|label| label == name));
        names.extend(
            text.contains(QueryCall::PLACEHOLDER)
                .then(|| QueryCall::PLACEHOLDER.to_owned()),
        );
        Some(names)
    }
}

/// Whether `expr` combines series, and may be a part of a query that Thanos has divided by the labels `partition`.
fn depends_on_partition(expr: &Expr, partition: &BTreeSet<String>, is_empty: bool) -> bool {
    let (mut combines, mut is_whole) = (false, false);
    expr.walk(&mut |node| {
        let (labels, keeps_them, matters) = match node {
            Expr::Aggregate(node) => (&node.grouping, !node.without, !is_empty),
            Expr::Binary(node) => match &node.matching {
                Some(matching) => (&matching.labels, matching.on, true),
                None => return,
            },
            _ => return,
        };
        combines |= matters;
        // Thanos sends a part only if every operation in it keeps the partition's labels. Otherwise this is a whole
        // query.
        is_whole |= !partition.is_empty() && labels.iter().any(|name| partition.contains(name)) != keeps_them;
    });
    combines && !is_whole
}
