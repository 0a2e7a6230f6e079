//! Answers the requests that a querier sends in a read session, such as for the list of blocks or for a push-down.

use super::{
    HeldScan, Place, Replicas,
    loaded::Loaded,
    merge_copies,
    packed::{read_limit, read_series, trim, write_limit, write_page, write_series},
};
use crate::{
    dedup::{Downsampling, join_replicas},
    groups::SERIES_BYTES,
    guards::CancelOnDrop,
    replica_labels::ReplicaLabels,
    settings::Dedup,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use model::{
    env::{Clock, Env},
    matcher::compiles_quickly,
    quota::{self, Hold},
    select::{Hints, Resolution, SelectError, SelectRequest, SelectTenants, Series, Session},
    tenant::Tenant,
    time::TimeRange,
    trace::BucketUsage,
};
use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};
use promql::engine::{Cancel, PartialAggregation, Pool, Runner};
use proto::thanos::session::{
    CatalogResponse, Command, Downsampled, Fetch, Fetched, HashSpans, JoinSides, Open, OperatorShards, Page, Prefetch,
    Read, Request, Supplement, decode, encode, malformed, with_usage,
};
use std::sync::Arc;

/// Approximate size of one step of a partial result with histograms, as a multiple of its size with floats.
const HISTOGRAM_WEIGHT: usize = 32;

/// The memory pool, hash seed and metrics that all push-downs of a process share.
pub struct Scans {
    env: Env,
    pool: Arc<Pool>,
    /// The seed with which sources hash label sets for the push-downs that this process coordinates.
    pub(in crate::fanout) key: u64,
    sent: Counter,
    aggregated: Counter,
    /// Counts the distributed reads that were abandoned and repeated with a simpler plan.
    pub(in crate::fanout) fallbacks: Counter,
}

impl Scans {
    /// Creates the state that the push-downs of a process share. Together they may hold as much memory as `samples_max`
    /// samples take.
    pub fn new(env: Env, samples_max: usize, registry: &mut Registry) -> Arc<Self> {
        let series = Family::<[(&str, &str); 1], Counter>::default();
        let help = "Series that this process sent to queriers in distributed reads, or aggregated for them";
        registry.register("narthex_scan_series", help, series.clone());
        let fallbacks = Counter::default();
        let help = "Planned reads that this querier repeated in a plainer way";
        registry.register("narthex_scan_fallbacks", help, fallbacks.clone());
        let outcome = |name| series.get_or_create(&[("outcome", name)]).clone();
        Arc::new(Self {
            pool: Pool::new("distributed reads", samples_max),
            key: env.rng.next_u64(),
            sent: outcome("sent"),
            aggregated: outcome("aggregated"),
            fallbacks,
            env,
        })
    }

    pub(in crate::fanout) fn clock(&self) -> &dyn Clock {
        &*self.env.clock
    }

    /// Returns the memory pool and the clock for a scan.
    pub(in crate::fanout) fn resources(&self) -> (Arc<Pool>, Arc<dyn Clock>) {
        (self.pool.clone(), self.env.clock.clone())
    }

    async fn compile(&self, read: Read) -> Result<(SelectRequest, Resolution), SelectError> {
        let compiled = self.parse(read.compiles_quickly(), || read.into_request()).await;
        compiled.ok_or_else(malformed)?
    }

    /// Runs `parse` on this thread if `is_quick` is set, and otherwise on a blocking thread. Returns `None` if it
    /// panicked there.
    async fn parse<T: Send + 'static>(&self, is_quick: bool, parse: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        match is_quick {
            true => Some(parse()),
            false => quota::offload(&*self.env.spawn, "parse", parse).await,
        }
    }

    /// Creates the server side of a read session over the data of `tenant`.
    pub fn session(self: &Arc<Self>, data: Arc<dyn SelectTenants>, tenant: Tenant) -> Box<dyn Session> {
        Box::new(Served {
            scans: self.clone(),
            data,
            tenant,
            open: None,
            response: Hold::current(),
            usage: Arc::default(),
        })
    }
}

struct Served {
    scans: Arc<Scans>,
    data: Arc<dyn SelectTenants>,
    tenant: Tenant,
    open: Option<OpenScan>,
    /// The memory charge for the last response, which is copied once more when it is sent.
    response: Hold,
    /// The bucket requests that no response has reported yet. A read-ahead outlasts the request that started it.
    usage: Arc<BucketUsage>,
}

struct OpenScan {
    held: HeldScan,
    replicas: Option<Replicas>,
    /// The aggregation to evaluate here. `None` if none was requested or its version is unknown; the series are then
    /// sent.
    aggregation: Option<Arc<PartialAggregation>>,
    /// How to evaluate downsampled series; `None` if the querier must do that.
    downsampling: Option<Arc<Downsampling>>,
    /// The selector's hints and time range.
    selector: (Hints, TimeRange),
    /// The memory charge for the sides of its joins.
    sides: Hold,
}

impl Session for Served {
    fn exchange(&mut self, request: Bytes) -> BoxFuture<'_, Result<Bytes, SelectError>> {
        Box::pin(async move {
            self.response.shrink(usize::MAX);
            let usage = self.usage.clone();
            let response = usage.scope(self.respond(request)).await?;
            let response = with_usage(response, &usage.take());
            self.response.set(2 * response.len())?;
            Ok(response)
        })
    }
}

impl Served {
    async fn respond(&mut self, request: Bytes) -> Result<Bytes, SelectError> {
        let Some(command) = decode::<Request>(request.clone())?.command else {
            let scan = self.open.as_mut().ok_or_else(malformed)?;
            return Ok(encode(&scan.held.hash_spans(decode(request)?).await?));
        };
        Ok(match (command, &mut self.open) {
            (Command::Catalog(read), _) => {
                let (request, resolution) = self.scans.compile(read).await?;
                let source = self.data.tenant_at(&self.tenant, resolution);
                encode(&CatalogResponse::new(
                    source.catalog(&request).await?,
                    source.bucket_view(),
                ))
            }
            (Command::Open(open), None) => {
                let page = self.open(open, decode(request.clone())?).await?;
                // A querier of 0.5 uses neither unless it is announced.
                let (mut hashes, mut supplements) = (HashSpans::default(), Supplement::default());
                (hashes.is_supported, supplements.is_supported) = (true, true);
                let frontier = self.open.as_ref().and_then(|scan| scan.held.frontier());
                let ranges = frontier.map(write_limit).transpose()?;
                if ranges.is_some() && read_limit(request.clone())?.is_none() {
                    // Every querier since 0.5 reads ranges.
                    return Err(SelectError::unavailable(proto::grpc::release::TooOld.to_string()));
                }
                let mut prefetch = decode::<Prefetch>(request.clone())?;
                if let Some(scan) = self.open.as_mut().filter(|_| page.is_last)
                    && let Some(aggregate) = scan.held.positions_within(prefetch.bytes_max)
                {
                    // Prefetch errors are ignored: the querier then sends a fetch, in which a real error recurs.
                    let fetch = Fetch {
                        send: Vec::new(),
                        aggregate,
                    };
                    prefetch.fetched = scan.fetch(&fetch, request.clone(), &self.scans).await.ok();
                }
                let mut response = write_page(page, request)?;
                let shards = OperatorShards { are_kept: true };
                for part in [
                    encode(&hashes),
                    encode(&supplements),
                    encode(&shards),
                    encode(&prefetch),
                ]
                .iter()
                .chain(&ranges)
                {
                    response.extend_from_slice(part);
                }
                response.into()
            }
            (Command::List(()), Some(scan)) => match read_limit(request.clone())? {
                Some(limit) => {
                    let mut response = write_page(scan.held.next_range(limit.as_ref()).await?, request)?;
                    response.extend_from_slice(&write_limit(scan.held.frontier().flatten())?);
                    response.into()
                }
                None => write_page(scan.held.page(), request)?.into(),
            },
            (Command::Fetch(fetch), Some(scan)) => {
                let response = encode(&scan.fetch(&fetch, request, &self.scans).await?);
                match scan
                    .downsampling
                    .as_ref()
                    .map(|downsampling| downsampling.encountered())
                {
                    Some(encountered) if !encountered.is_empty() => [response, encountered].concat().into(),
                    _ => response,
                }
            }
            _ => return Err(malformed()),
        })
    }

    async fn open(&mut self, open: Open, downsampled: Downsampled) -> Result<Page, SelectError> {
        let (request, resolution) = self.scans.compile(open.read).await?;
        let (source, pool) = (self.data.tenant_at(&self.tenant, resolution), &self.scans.pool);
        let (is_quick, task_pool) = (compiles_quickly(&String::from_utf8_lossy(&open.task)), pool.clone());
        let prepare = move || PartialAggregation::new(&open.task, task_pool).ok().map(Arc::new);
        let aggregation = self.scans.parse(is_quick, prepare).await.flatten();
        // The querier appends the aggregation's `inseparable_label` to the replica labels, so that series differing
        // only in that label form one group. Remove it again here.
        let inseparable = aggregation.as_ref().and_then(|task| task.inseparable_label());
        let replica_labels = match open.replica_labels.split_last() {
            Some((last, others)) if Some(&**last) == inseparable => others,
            _ if inseparable.is_some() => return Err(malformed()),
            _ => &open.replica_labels,
        };
        let downsampling = downsampled.lookback_ms;
        let downsampling =
            downsampling.map(|lookback_ms| Downsampling::new(resolution, lookback_ms, downsampled.uses_starts));
        let (mut replicas, selector) = (None, (request.hints.clone(), request.range));
        if !replica_labels.is_empty() {
            let dedup = Dedup::named(&open.deduplication).ok_or_else(malformed)?;
            let (hints, mut range, downsampling) = (request.hints.clone(), request.needed(), downsampling.clone());
            if dedup == Dedup::Penalty {
                // The querier has extended the selector's range by the lead.
                range.min = range.min.saturating_add(hints.lead_ms);
            }
            let join = Arc::new(move |parts| match &downsampling {
                Some(downsampling) => downsampling.join(parts, dedup, (&hints, range)),
                None => join_replicas(parts, dedup, (&hints, range)),
            });
            let labels = ReplicaLabels::new(replica_labels.into(), dedup);
            replicas = Some(Replicas::new(labels, join, &request, inseparable));
        }
        let scan = HeldScan::open(
            source,
            request,
            (open.key, &open.replica_labels),
            self.scans.resources(),
        );
        let mut held = model::select::replicas::scope(replica_labels.into(), scan).await?;
        let page = held.page();
        self.open = Some(OpenScan {
            held,
            replicas,
            aggregation,
            downsampling,
            selector,
            sides: Hold::current(),
        });
        Ok(page)
    }
}

impl OpenScan {
    /// `request` is the whole message, to which the sides of joins and a supplement may be appended.
    async fn fetch(&mut self, fetch: &Fetch, request: Bytes, scans: &Scans) -> Result<Fetched, SelectError> {
        let (sides, supplement) = (
            decode::<JoinSides>(request.clone())?.encoded,
            decode::<Supplement>(request)?,
        );
        self.sides.grow(sides.len())?;
        self.aggregation.iter().for_each(|task| task.add_sides(&sides));
        let mut series = self.held.load(&fetch.send).await?.into_requested();
        if supplement.trims {
            series.iter_mut().try_for_each(|series| trim(series, self.selector.1))?;
        }
        let _supplied = Hold::of(supplement.series.len() + supplement.layout.len() * SERIES_BYTES)?;
        let supplied = read_series(&supplement.series, &"the querier".into()).ok_or_else(malformed)?;
        let loaded = self.held.load(&fetch.aggregate).await?;
        let is_downsampled = |series: &Series| series.samples.resolution() > 0;
        let has_windows = (loaded.has_other_than_floats && loaded.series.iter().any(is_downsampled))
            || supplied.iter().any(is_downsampled);
        let has_histograms = loaded.has_other_than_floats && !has_windows;
        let bytes = loaded.bytes / if has_histograms { HISTOGRAM_WEIGHT } else { 1 };
        let can_evaluate = !fetch.aggregate.is_empty() && (!has_windows || self.downsampling.is_some());
        let labels = loaded.series.iter().map(|series| &series.labels);
        let partial = match (self.aggregation.clone()).filter(|task| can_evaluate && task.pays_off(labels, bytes)) {
            Some(aggregation) => {
                let mut joined = self.join(loaded, &fetch.aggregate, (&supplement, supplied))?;
                if let (Some(downsampling), None, true) = (&self.downsampling, &self.replicas, has_windows) {
                    let project = |series| downsampling.project(series, (&self.selector.0, self.selector.1));
                    joined = joined.into_iter().map(project).collect();
                }
                let partial = evaluate(&aggregation, joined, &scans.env).await?;
                scans.aggregated.inc_by(fetch.aggregate.len() as u64);
                Some(partial.into())
            }
            None => {
                series.extend(loaded.into_requested());
                None
            }
        };
        scans.sent.inc_by(series.len() as u64);
        let series = write_series(&series)?;
        Ok(Fetched { series, partial })
    }

    /// Merges the series that were loaded from `positions` with the supplied copies, and then with their HA replicas.
    fn join(
        &mut self,
        loaded: Loaded,
        positions: &[u32],
        (supplement, supplied): (&Supplement, Vec<Series>),
    ) -> Result<Vec<Series>, SelectError> {
        if supplement.layout.is_empty() {
            return match &mut self.replicas {
                Some(replicas) => loaded.into_joined(self.held.group_sizes(positions), replicas),
                None => Ok(loaded.series),
            };
        }
        let (places, mut out) = (supplement.layout.iter().copied().map(Place::decode), Vec::new());
        let end_group = |members: &mut Vec<Series>| Replicas::end_group(self.replicas.as_mut(), members, &mut out);
        let votes = supplement.bucket_votes as usize;
        merge_copies(places, (loaded.into_requested(), supplied), votes, end_group)?;
        Ok(out)
    }
}

/// Evaluates a partial aggregation on blocking threads. Any error becomes `Unavailable`, so that the querier evaluates
/// the series itself and reports query errors in the usual way.
async fn evaluate(aggregation: &PartialAggregation, series: Vec<Series>, env: &Env) -> Result<Vec<u8>, SelectError> {
    let (cancel, spawn) = (Cancel::never(), env.spawn.clone());
    let _cancel_on_drop = CancelOnDrop(cancel.clone());
    let runner = Runner::new(cancel, move |work| {
        let spawn = spawn.clone();
        // A panic is ignored here, because the engine detects it by the missing result.
        Box::pin(async move { quota::offload(&*spawn, "partial aggregation", work).await.unwrap_or(()) })
    });
    let result = aggregation.evaluate_on(series, &runner).await;
    result.map_err(SelectError::unavailable)
}
