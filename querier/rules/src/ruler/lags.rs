//! Finds out what the recorded input of a group lacks, on whichever member records it.

use super::{Ruler, wait::Wait};
use crate::{
    group::{Group, next_time},
    outage::{HOLD_MAX_MS, Ingestion, Lag, Lags},
};
use model::tenant::Tenant;
use std::collections::BTreeSet;

fn raise(lags: &mut Lags, output: &str, lag: Lag) {
    let known = lags.entry(output.to_owned()).or_insert(lag);
    *known = lag.max(*known);
}

impl Ruler {
    /// Returns the lags of those `outputs` of `tenant` that this process records.
    pub fn lags(&self, tenant: &Tenant, outputs: &BTreeSet<String>) -> Lags {
        self.lags_for(None, tenant, outputs)
    }

    /// Like [`Self::lags`], as the group `reader` will find them in its next evaluation.
    fn lags_for(&self, reader: Option<u64>, tenant: &Tenant, outputs: &BTreeSet<String>) -> Lags {
        let now = self.env.clock.now();
        let (outage, mut lags) = (self.outages().interrupting(now), Lags::new());
        let state = self.state.lock();
        for (id, running) in state.running.iter().filter(|(_, running)| running.tenant == *tenant) {
            let progress = running.progress.lock();
            let interval = progress.interval_ms;
            let was_due = next_time(*id, interval, now) - interval;
            let has_missed = outage.is_some_and(|outage| {
                let missed = was_due - if reader == Some(*id) { interval } else { 0 };
                progress.evaluated < Some(outage.ended) && missed >= outage.earliest()
            });
            // A slower group would not catch up in time.
            let most = match (interval <= HOLD_MAX_MS / 2, reader == Some(*id)) {
                (false, _) => Lag::None,
                (true, true) => Lag::Past,
                (true, false) => Lag::Present,
            };
            for (output, lag) in progress.lags(outputs) {
                let lag = match lag {
                    Lag::Refused(_) => lag,
                    _ if has_missed => most,
                    _ => lag.min(most),
                };
                raise(&mut lags, output, lag);
            }
        }
        lags
    }

    /// Tells the group `id` which of its recorded input is incomplete. Only a refusal counts, unless an outage is recent.
    pub(super) async fn find_lags(&self, (id, tenant): (u64, &Tenant), group: &mut Group, wait: &mut Wait) {
        let outage = self.outages().interrupting(self.env.clock.now());
        let outage = outage.filter(|_| group.has_offset());
        let awaited = outage.filter(|outage| wait.caught_up != Some(outage.ended));
        let outputs = group.recorded_inputs().await;
        if outputs.is_empty() {
            return group.expect(Lags::new(), outage);
        }
        let mut lags = self.lags_for(Some(id), tenant, &outputs);
        if let Ingestion::Local(ring) = &self.ingestion
            && (awaited.is_some() || lags.len() < outputs.len())
        {
            for (output, lag) in ring.lags(tenant, &outputs).await.into_iter().flatten() {
                raise(&mut lags, &output, lag);
            }
            // No member has started the group that records such an output.
            for output in outputs {
                lags.entry(output).or_insert(Lag::Present);
            }
        }
        let is_behind = |lag: &Lag| matches!(lag, Lag::Past | Lag::Present);
        match awaited {
            Some(outage) if !lags.values().any(is_behind) => wait.caught_up = Some(outage.ended),
            Some(_) => {}
            None => lags.retain(|_, lag| !is_behind(lag)),
        }
        group.expect(lags, outage);
    }
}
