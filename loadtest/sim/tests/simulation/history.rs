//! One tenant's backfill: old samples that the compactor downsamples, and that soon exist only in the bucket.

use crate::{
    cluster::{Cluster, TENANTS},
    ledger::points,
    wire::{Series, form_request, seconds, write_request},
    world::{self, EPOCH, MINUTE},
};
use anyhow::{Result, ensure};
use axum::{extract::Request, http::StatusCode};
use node::Role;
use serde_json::Value;
use std::{cell::Cell, time::Duration};

const DAY: i64 = 24 * 60 * MINUTE;

/// The start of the day that holds the backfilled samples, five days before the run.
const START: i64 = (EPOCH / DAY - 5) * DAY;

const SAMPLES: i64 = 12;

pub(crate) struct History {
    tenant: usize,
    acknowledged: Cell<Option<Duration>>,
}

impl History {
    pub(crate) fn new(tenant: usize) -> Self {
        Self {
            tenant,
            acknowledged: Cell::new(None),
        }
    }

    /// Returns the samples. Each value is a different power of two times a tenant's factor, so the sum reveals a
    /// missing or duplicated sample.
    fn samples(&self) -> impl Iterator<Item = (i64, f64)> {
        let scale = f64::from(1 + 2 * self.tenant as u32);
        (0..SAMPLES).map(move |number| {
            (
                START + 2 * 60 * MINUTE + (1 + 3 * number) * MINUTE,
                scale * f64::from(1 << number),
            )
        })
    }

    /// Sends all samples in one request, repeated until it is acknowledged, so that every replica has all of them or
    /// none.
    pub(crate) async fn write(&self, cluster: &Cluster) -> Result<()> {
        let series = [Series::float(
            "old",
            ("series", "0".to_owned()),
            self.samples().collect(),
        )];
        loop {
            world::sleep_ms(500..3000).await;
            let machine = world::pick(&cluster.with_role(&[Role::Receive]));
            let response = machine.call(write_request(TENANTS[self.tenant], &series)).await;
            match response {
                Some((StatusCode::NO_CONTENT, _)) => break self.acknowledged.set(Some(world::elapsed())),
                Some((status, text)) => ensure!(status.is_server_error(), "backfill is rejected: {text}"),
                None => {}
            }
        }
        Ok(())
    }

    /// A range query whose first step covers all samples.
    pub(crate) fn request(&self) -> Request {
        let fields = [
            ("query", "sum(sum_over_time(old[1d]))".to_owned()),
            ("start", seconds(START + DAY)),
            ("end", seconds(START + 3 * DAY)),
            ("step", seconds(DAY)),
            ("max_source_resolution", world::pick(&["0s", "5m", "1h"]).to_owned()),
        ];
        form_request(TENANTS[self.tenant], "/api/v1/query_range", &fields)
    }

    pub(crate) fn check(&self, matrix: &[Value], started: Duration, warns: bool) -> Result<()> {
        let found = matrix.first().map(points).transpose()?.unwrap_or_default();
        let expected = [(START + DAY, self.samples().map(|(_, value)| value).sum::<f64>())];
        let may_be_empty = warns || self.acknowledged.get().is_none_or(|when| when >= started);
        let is_right = found == expected || (found.is_empty() && may_be_empty);
        ensure!(is_right, "the sum of the history is {found:?}, not {expected:?}");
        Ok(())
    }
}
