//! Serves `thanos.Rules` and `thanos.Targets`.

use super::{ResponseStream, StoreService, frames::check_partial_response, streaming};
use crate::thanos::convert::warning_to_wire;
use crate::thanos::{
    convert::status_of,
    inventory::{
        RulesAndTargets, TargetState,
        wire::{InventoryRequest, RulesResponse, TargetsResponse},
    },
};
use axum::Router;
use futures::{StreamExt as _, stream};
use model::{error::Warning, select::Listed};
use std::sync::Arc;
use tonic::{Request, Status};

/// Targets per message.
const BATCH_TARGETS: usize = 256;

impl StoreService {
    /// Sets the source of rule groups and scrape targets. Without one, both lists are empty.
    pub fn with_inventory(mut self, inventory: Arc<dyn RulesAndTargets>) -> Self {
        self.inventory = Some(inventory);
        self
    }
}

pub(super) fn routes(router: Router, service: &StoreService) -> Router {
    let router = streaming(router, "/thanos.Rules/Rules", service, rules);
    streaming(router, "/thanos.Targets/Targets", service, targets)
}

async fn rules(
    service: StoreService,
    request: Request<InventoryRequest>,
) -> Result<ResponseStream<RulesResponse>, Status> {
    let caller = service.caller(request.metadata())?;
    let request = request.into_inner();
    let Listed {
        mut items,
        mut warnings,
    } = match &service.inventory {
        Some(inventory) => inventory
            .rules(&caller.tenant)
            .await
            .map_err(|error| status_of(&error))?,
        None => Listed::default(),
    };
    check_partial_response(request.partial_response_strategy, &mut warnings)?;
    if let 1 | 2 = request.kind {
        items.retain_mut(|group| {
            group
                .rules
                .retain(|rule| rule.alerting.is_some() == (request.kind == 1));
            !group.rules.is_empty()
        });
    }
    let groups = items.into_iter().map(|group| (Some(group.into()), None, String::new()));
    let frames = groups.chain(warnings.into_iter().map(warning_frame));
    Ok(stream::iter(frames)
        .map(|(group, warning, warning_kind)| {
            Ok(RulesResponse {
                group,
                warning,
                warning_kind,
            })
        })
        .boxed())
}

async fn targets(
    service: StoreService,
    request: Request<InventoryRequest>,
) -> Result<ResponseStream<TargetsResponse>, Status> {
    let caller = service.caller(request.metadata())?;
    let request = request.into_inner();
    let state = match request.kind {
        1 => TargetState::Active,
        2 => TargetState::Dropped,
        _ => TargetState::Any,
    };
    let Listed { items, mut warnings } = match &service.inventory {
        Some(inventory) => inventory
            .targets(&caller.tenant, state)
            .await
            .map_err(|error| status_of(&error))?,
        None => Listed::default(),
    };
    check_partial_response(request.partial_response_strategy, &mut warnings)?;
    let batches = stream::iter(items)
        .chunks(BATCH_TARGETS)
        .map(|batch| (Some(batch[..].into()), None, String::new()));
    let frames = batches.chain(stream::iter(warnings).map(warning_frame));
    Ok(frames
        .map(|(targets, warning, warning_kind)| {
            Ok(TargetsResponse {
                targets,
                warning,
                warning_kind,
            })
        })
        .boxed())
}

/// Returns the fields of a frame that has only a warning.
fn warning_frame<T>(warning: Warning) -> (Option<T>, Option<String>, String) {
    let (text, kind) = warning_to_wire(warning);
    (None, Some(text), kind)
}
