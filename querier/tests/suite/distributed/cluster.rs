//! Processes with heads, local blocks and a bucket in memory, each behind a real gRPC server.
#![expect(clippy::disallowed_methods, reason = "test servers")]

use crate::common::{collect, env};
use bytes::Bytes;
use futures::future::BoxFuture;
use model::{
    error::{ErrorKind, Warning},
    label::Labels,
    matcher::Matcher,
    sample::SampleBuffer,
    select::{
        BucketStatus, BucketView, Catalog, CatalogBlock, IdentifiedSet, LabelList, Origin, Pending, Select,
        SelectError, SelectRequest, SelectTenants, Series, SeriesSet, Session,
    },
    tenant::Tenant,
    time::TimeRange,
};
use prometheus_client::registry::Registry;
use promql::engine::{Cancel, Engine, Query, QueryError, QueryResult};
use proto::{
    grpc::security::Security,
    thanos::{
        Description, StoreService,
        session::{Command, Request, decode},
    },
};
use querier::{
    Endpoint, EndpointSettings, FailureTolerance, Fanout, Policy, ReadOptions, Scans, Source, endpoint::selectors_of,
};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};
use storage::chunk::{ChunkSamples, encode_samples};
use tokio::{net::TcpListener, sync::watch};
use tracing_mutex::parkinglot::Mutex;

pub(super) type Data = Vec<(Labels, SampleBuffer)>;

/// A test block: its ID, the index of the two-hour window that catalogs report for it, and its series.
pub(super) type Block = (String, i64, Data);

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Fault {
    /// Every read fails.
    Down,
    /// The node lists blocks as available, but does not find them when it is asked to read them.
    MissesBlocks,
    /// The node deletes its local blocks after it has listed them.
    DeletesLocalBlocks,
    /// The node deletes its local blocks after its gateway has skipped their copies once.
    Evicts,
    /// The node finishes draining after it has listed its data, so it refuses to read only local data.
    HandsOver,
    /// Every read fails after its first series.
    FailsMidway,
    /// A push-down fails when series are fetched, after their summaries were listed.
    FailsFetch,
}

#[derive(Default)]
pub(super) struct Node {
    pub head: Mutex<Data>,
    local: Vec<Block>,
    bucket: Vec<Block>,
    is_member: bool,
    /// Whether it is the querier's own process. Only the first node may be.
    pub is_local: bool,
    pub serves_sessions: bool,
    /// Whether it reports that the ring's members still have all the blocks of its bucket.
    pub is_covered: bool,
    /// Whether push-downs load its series on demand, which lets the first response carry the data.
    has_inventory: bool,
    pub view: AtomicU64,
    pub fault: Mutex<Option<Fault>>,
    block_reads: Mutex<Vec<String>>,
    has_evicted: AtomicBool,
}

impl Node {
    pub(super) fn member(head: Data) -> Self {
        Self {
            head: head.into(),
            is_member: true,
            ..Self::store(&[])
        }
    }

    pub(super) fn store(bucket: &[Block]) -> Self {
        Self {
            bucket: bucket.to_vec(),
            serves_sessions: true,
            ..Self::default()
        }
    }

    pub(super) fn with_local(mut self, block: Block) -> Self {
        self.local.push(block);
        self
    }

    pub(super) fn with_bucket(mut self, bucket: &[Block]) -> Self {
        self.bucket = bucket.to_vec();
        self
    }

    pub(super) fn with_inventory(mut self, has_inventory: bool) -> Self {
        self.has_inventory = has_inventory;
        self
    }

    fn has(&self, fault: Fault) -> bool {
        *self.fault.lock() == Some(fault)
    }

    pub(super) fn fanout(self: &Arc<Self>) -> Arc<Fanout> {
        let own = Fanout::new(Vec::new());
        own.set_sources(self.sources(), 0);
        Arc::new(own)
    }

    /// Returns the node's head (if it is a ring member) and bucket as fan-out sources, as in a real process.
    fn sources(self: &Arc<Self>) -> Vec<Source> {
        let head = Source::replica("head", Arc::new(Part(self.clone(), Origin::Local)));
        let bucket = Source::sole("bucket", Arc::new(Part(self.clone(), Origin::Bucket)));
        Some(head)
            .filter(|_| self.is_member)
            .into_iter()
            .chain([bucket])
            .collect()
    }
}

fn broken() -> SelectError {
    SelectError::unavailable("broken")
}

/// A source for either the local data or the bucket of a node.
#[derive(Clone)]
struct Part(Arc<Node>, Origin);

impl Part {
    fn read(&self, request: &SelectRequest) -> Result<Box<dyn SeriesSet>, SelectError> {
        let Self(node, origin) = self;
        let (head, is_local) = (node.head.lock(), *origin == Origin::Local);
        if node.has(Fault::HandsOver) && is_local && request.origin() == Some(Origin::Local) {
            return Err(SelectError::unavailable(ErrorKind::HandedOver.because("handed over")));
        }
        let is_missed = (node.has(Fault::MissesBlocks) && request.origin().is_some())
            || (node.has(Fault::DeletesLocalBlocks) && is_local)
            || (node.has(Fault::Evicts) && (is_local || !node.has_evicted.swap(true, Ordering::SeqCst)));
        let blocks = if is_local { &node.local } else { &node.bucket };
        let is_requested = |id: &str| {
            if is_local {
                request.includes_block(id)
            } else {
                request.includes_bucket_block(id)
            }
        };
        let blocks: Vec<_> = blocks
            .iter()
            .filter(|block| is_requested(&block.0) && !is_missed)
            .collect();
        let ids: Vec<_> = blocks.iter().map(|block| block.0.clone()).collect();
        node.block_reads.lock().extend(ids.clone());
        let head = head.iter().filter(|_| is_local && request.includes_block(""));
        let mut found: BTreeMap<&Labels, Vec<_>> = BTreeMap::new();
        for (labels, samples) in head.chain(blocks.iter().flat_map(|block| &block.2)) {
            let matches = |matcher: &Matcher| matcher.matches(labels.get(&matcher.name).unwrap_or(""));
            if request.matchers.iter().all(matches) {
                let mut chunks = encode_samples(samples);
                chunks.retain(|chunk| request.range.overlaps(TimeRange::new(chunk.min_time, chunk.max_time)));
                found.entry(labels).or_default().extend(chunks);
            }
        }
        found.retain(|_, chunks| !chunks.is_empty());
        let series = found.into_iter().map(|(labels, chunks)| Series {
            labels: labels.clone(),
            samples: Box::new(ChunkSamples::new(chunks, "test".into())),
        });
        let mut batches: Vec<_> = series.map(|series| Ok(vec![series])).collect();
        if node.has(Fault::FailsMidway) && !batches.is_empty() {
            batches.splice(1.., [Err(broken())]);
        }
        match node.has(Fault::Down) {
            true => Err(broken()),
            false => Ok(Box::new(Batches(batches.into_iter(), ids))),
        }
    }
}

struct Batches(std::vec::IntoIter<Result<Vec<Series>, SelectError>>, Vec<String>);

impl SeriesSet for Batches {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(std::future::ready(self.0.next()))
    }

    fn warnings(&self) -> Vec<Warning> {
        Vec::new()
    }

    fn blocks(&self) -> Vec<String> {
        self.1.clone()
    }
}

impl Select for Part {
    fn select(&self, request: SelectRequest) -> BoxFuture<'_, Result<Box<dyn SeriesSet>, SelectError>> {
        Box::pin(std::future::ready(self.read(&request)))
    }

    fn select_identified(&self, request: &SelectRequest, _: u64) -> Option<Pending<'_, Box<dyn IdentifiedSet>>> {
        let set = (self.0.has_inventory && request.origin() == Some(Origin::Local)).then(|| self.read(request))?;
        Some(Box::pin(async { super::inventory::with_inventory(set?).await }))
    }

    fn catalog<'a>(&'a self, _: &'a SelectRequest) -> BoxFuture<'a, Result<Option<Catalog>, SelectError>> {
        let (Self(node, origin), mut catalog) = (self, Catalog::default());
        if *origin == Origin::Local {
            catalog.has_local = true;
            catalog.local_blocks = node.local.iter().map(|block| block.0.clone()).collect();
        } else {
            catalog.bucket_blocks = Vec::from_iter(node.bucket.iter().map(|(id, window, _)| CatalogBlock {
                id: id.clone(),
                stream: 0,
                range: TimeRange::new(window * 7_200_000, (window + 1) * 7_200_000 - 1),
            }));
            catalog.bucket = node.is_covered.then(|| {
                let mut status = BucketStatus::default();
                (status.is_covered, status.is_current, status.is_whole) = (true, true, true);
                status.ring_blocks = node.bucket.iter().map(|block| block.0.clone()).collect();
                status
            });
        }
        Box::pin(std::future::ready(Ok(Some(catalog))))
    }

    fn bucket_view(&self) -> Option<BucketView> {
        let id = self.0.view.load(Ordering::Relaxed);
        (self.1 == Origin::Bucket).then_some(BucketView { id, is_all: true })
    }

    fn label_names(&self, _: Vec<Matcher>, _: TimeRange, _: usize) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        Box::pin(async { Err(broken()) })
    }

    fn label_values(
        &self,
        _: String,
        m: Vec<Matcher>,
        r: TimeRange,
        l: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        self.label_names(m, r, l)
    }
}

impl SelectTenants for Part {
    fn tenant(&self, _: &Tenant) -> Arc<dyn Select> {
        Arc::new(self.clone())
    }

    fn tenants(&self) -> Vec<Tenant> {
        vec![Tenant::default()]
    }

    fn evicted_until(&self) -> Option<i64> {
        self.0.has_evicted.load(Ordering::SeqCst).then_some(0)
    }
}

/// A read session that fails according to the fault injected into its node.
struct FaultySession(Box<dyn Session>, Arc<Node>);

impl Session for FaultySession {
    fn exchange(&mut self, request: Bytes) -> BoxFuture<'_, Result<Bytes, SelectError>> {
        let command = decode::<Request>(request.clone()).unwrap().command;
        let is_fetch = matches!(command, Some(Command::Fetch(_)));
        match self.1.has(Fault::Down) || (self.1.has(Fault::FailsFetch) && is_fetch) {
            true => Box::pin(async { Err(broken()) }),
            false => self.0.exchange(request),
        }
    }
}

pub(super) struct Cluster {
    pub nodes: Vec<Arc<Node>>,
    /// Two fan-outs: first the reference, which reads everything directly from every node, then the distributed one
    /// under test.
    fanouts: [Fanout; 2],
    registry: Registry,
}

impl Cluster {
    /// Starts servers for the nodes, which run until the runtime ends. The fan-outs tolerate one failed ring member.
    pub(super) async fn start(nodes: Vec<Node>) -> Self {
        let (nodes, mut registry): (Vec<_>, _) = (nodes.into_iter().map(Arc::new).collect(), Registry::default());
        let scans = Scans::new(env(), 1 << 26, &mut registry);
        let (mut local, mut remote, mut direct) = (Vec::new(), Vec::new(), Vec::new());
        for (number, node) in nodes.iter().enumerate() {
            if node.is_local {
                local = node.sources();
                continue;
            }
            let endpoint = Arc::new(serve(node, &scans).await);
            let source = if node.is_member { Source::replica } else { Source::sole };
            remote.push(source(&format!("node{number}"), endpoint));
            direct.push(source(&format!("node{number}"), node.fanout()));
        }
        let distributed = Fanout::new(Vec::new()).with_distribution(scans);
        let fanouts = [(Fanout::new(Vec::new()), direct), (distributed, remote)].map(|(fanout, remote)| {
            fanout.set_sources(local.clone(), 0);
            fanout.set_group("remote", remote);
            fanout.set_failure_tolerance(FailureTolerance { now: 1, thin: None });
            fanout.with_policy(Policy::Partial)
        });
        Self {
            nodes,
            fanouts,
            registry,
        }
    }

    pub(super) async fn evaluate(
        &self,
        engine: &Engine,
        query: &Query,
        reading: &ReadOptions,
        distributed: bool,
    ) -> Result<QueryResult, QueryError> {
        let source = reading.of(self.fanouts[usize::from(distributed)].tenant(&Tenant::default()));
        engine.prepare(query)?.load(&*source).await?.evaluate(&Cancel::never())
    }

    /// Reads all series in label order, as remote read does. Returns the number of series, the number of samples and
    /// the warnings.
    pub(super) async fn read_sorted(&self) -> (usize, usize, Vec<String>) {
        let request = SelectRequest::new(vec![Matcher::not_equal("__name__", "")], TimeRange::ALL);
        let source = self.fanouts[1].tenant(&Tenant::default());
        let mut set = source.select(request).await.unwrap();
        let all = collect(&mut *set).await.unwrap();
        assert!(all.is_sorted_by(|a, b| a.0 < b.0));
        (
            all.len(),
            all.iter().map(|series| series.1.timestamps.len()).sum(),
            set.warnings().into_iter().map(|warning| warning.text).collect(),
        )
    }

    /// The number of series that a lookup of everything returns, in label order.
    pub(super) async fn count_series(&self) -> usize {
        let mut request = SelectRequest::new(vec![Matcher::not_equal("__name__", "")], TimeRange::ALL);
        request.labels_only = true;
        let source = self.fanouts[1].tenant(&Tenant::default());
        let all = collect(&mut *source.select(request).await.unwrap()).await.unwrap();
        assert!(all.is_sorted_by(|a, b| a.0 < b.0));
        all.len()
    }

    /// Returns the value of the push-down metric whose line contains `name`, such as `sent` or `fallbacks`, summed over
    /// all nodes.
    pub(super) fn count(&self, name: &str) -> u64 {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry).unwrap();
        let line = text.lines().find(|line| !line.starts_with('#') && line.contains(name));
        line.unwrap().rsplit(' ').next().unwrap().parse().unwrap()
    }

    /// The blocks that were read since the last call, sorted.
    pub(super) fn take_block_reads(&self) -> Vec<String> {
        let reads = self
            .nodes
            .iter()
            .flat_map(|node| std::mem::take(&mut *node.block_reads.lock()));
        let mut reads: Vec<_> = reads.collect();
        reads.sort();
        reads
    }

    pub(super) fn set_block_reads(&self, reads: Vec<String>) {
        self.take_block_reads();
        *self.nodes[0].block_reads.lock() = reads;
    }
}

async fn serve(node: &Arc<Node>, scans: &Arc<Scans>) -> Endpoint {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let description = Description {
        component: if node.is_member { "receive" } else { "store" },
        label_sets: Vec::new(),
        range: TimeRange::ALL,
    };
    let mut service = StoreService::new(node.fanout(), move || Some(description.clone()), selectors_of);
    if node.serves_sessions {
        let (scans, node) = (scans.clone(), node.clone());
        service = service
            .with_sessions(move |data, tenant| Box::new(FaultySession(scans.session(data, tenant), node.clone())));
    }
    tokio::spawn(async move {
        let (_ready, ready) = watch::channel(true);
        let routes = proto::thanos::routes(service).into();
        proto::grpc::serve(listener, ready, routes, &Security::default(), std::future::pending()).await
    });
    let endpoint = Endpoint::new(&address, EndpointSettings::default(), &env()).unwrap();
    endpoint.probe().await.unwrap();
    endpoint
}
