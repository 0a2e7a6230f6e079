//! The gRPC transport for replication and consensus.

mod order;
mod thanos;

use super::{Connect, Peer};
use crate::ring::Placement;
use bytes::Bytes;
use cluster::{
    member::MemberId,
    peers::{Destination, MESSAGE_BYTES_MAX, Peers},
};
use futures::future::BoxFuture;
use model::env::Env;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{counter::ConstCounter, gauge::ConstGauge},
    registry::Registry,
};
use proto::grpc::{
    identity::Verifier,
    push_client::{PushClient, PushClientSettings, SessionEpochs},
    security::Security,
    unary::UnaryClient,
};
use proto::peer::{self, Method};
use std::{
    fmt,
    sync::{Arc, Weak, atomic::Ordering},
};
use thanos::{MixedPeer, ThanosPeer};
use tracing_mutex::parkinglot::{Mutex, RwLock};

/// The gRPC transport for requests between nodes.
#[derive(Debug)]
pub struct GrpcPeers {
    client: Arc<UnaryClient>,
}

impl GrpcPeers {
    /// Creates a transport whose connections use `security`.
    pub fn new(security: Security) -> Self {
        Self {
            client: Arc::new(UnaryClient::new(MESSAGE_BYTES_MAX, security)),
        }
    }

    /// Like [`Self::new`], and accepts only responses that pass `verifier`.
    pub fn verified(security: Security, verifier: Arc<dyn Verifier>) -> Self {
        Self::new(security).verified_by(verifier)
    }

    /// Returns a transport over the same connections that accepts only responses that pass `verifier`.
    pub fn verified_by(&self, verifier: Arc<dyn Verifier>) -> Self {
        Self {
            client: Arc::new(UnaryClient::clone(&self.client).with_verifier(verifier)),
        }
    }
}

impl Peers for GrpcPeers {
    fn call(&self, to: Destination, method: Method, request: Bytes) -> BoxFuture<'static, Result<Bytes, peer::Error>> {
        let client = Arc::clone(&self.client);
        Box::pin(async move { client.send(&to.address, method, request).await })
    }
}

/// Opens gRPC push connections to other nodes and exports their metrics.
pub struct GrpcConnect {
    env: Env,
    /// The current placement.
    placement: Arc<RwLock<Option<Arc<Placement>>>>,
    session_epochs: Arc<SessionEpochs>,
    settings: PushClientSettings,
    verifier: Option<Arc<dyn Verifier>>,
    clients: Arc<Clients>,
}

/// The live push clients, for the metrics.
#[derive(Default)]
struct Clients(Mutex<Vec<Weak<PushClient>>>);

impl GrpcConnect {
    /// Creates a connector whose connections use `security`, and registers their metrics in `registry`.
    pub fn new(env: Env, security: Security, registry: &mut Registry) -> Self {
        let clients = Arc::<Clients>::default();
        registry.register_collector(Box::new(PeerMetrics(Arc::clone(&clients))));
        Self {
            env,
            placement: Arc::default(),
            session_epochs: Arc::default(),
            settings: PushClientSettings {
                security,
                ..PushClientSettings::default()
            },
            verifier: None,
            clients,
        }
    }

    /// Makes this connector push only to processes that pass `verifier`.
    pub fn with_verifier(self, verifier: Arc<dyn Verifier>) -> Self {
        let verifier = Some(verifier);
        Self { verifier, ..self }
    }
}

impl Connect for GrpcConnect {
    fn connect(&self, address: &str) -> Arc<dyn Peer> {
        let session_epochs = Arc::clone(&self.session_epochs);
        let founder = match self.placement.read().as_deref() {
            Some(Placement::Document(ring)) => ring.document().founder,
            Some(Placement::File(_)) | None => None,
        };
        let settings = PushClientSettings {
            ring: founder.map(MemberId::get),
            ..self.settings.clone()
        };
        let client = PushClient::verified(
            address.to_owned(),
            session_epochs,
            &self.env,
            settings,
            self.verifier.clone(),
        );
        let client = Arc::new(client);
        let mut clients = self.clients.0.lock();
        clients.retain(|client| client.strong_count() > 0);
        clients.push(Arc::downgrade(&client));
        drop(clients);
        let is_file = matches!(self.placement.read().as_deref(), Some(Placement::File(_)));
        // Only a ring file can list Thanos receivers. Members of a consensus ring are always Narthex.
        let security = &self.settings.security;
        let thanos =
            is_file.then(|| ThanosPeer::new(address, security, &self.env, &self.session_epochs, &self.placement));
        match thanos {
            Some(Ok(thanos)) => Arc::new(MixedPeer { client, thanos }),
            Some(Err(_)) | None => client,
        }
    }

    fn follow(&self, placement: &Arc<Placement>) {
        *self.placement.write() = Some(Arc::clone(placement));
    }
}

struct PeerMetrics(Arc<Clients>);

impl fmt::Debug for PeerMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PeerMetrics")
    }
}

impl Collector for PeerMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let clients: Vec<Arc<PushClient>> = self.0.0.lock().iter().filter_map(Weak::upgrade).collect();
        if clients.is_empty() {
            return Ok(());
        }
        type Read = fn(&PushClient) -> u64;
        let counters: [(&str, &str, Read); 5] = [
            ("sent_bytes", "Bytes of push messages sent to a peer", |client| {
                client.counts().bytes.load(Ordering::Relaxed)
            }),
            ("sent_samples", "Samples sent to a peer", |client| {
                client.counts().samples.load(Ordering::Relaxed)
            }),
            ("sent_labels", "Series sent to a peer with their labels", |client| {
                client.counts().labels.load(Ordering::Relaxed)
            }),
            ("sessions", "Push sessions opened to a peer", |client| {
                client.counts().sessions.load(Ordering::Relaxed)
            }),
            ("failures", "Pushes to a peer that failed", |client| {
                client.counts().failures.load(Ordering::Relaxed)
            }),
        ];
        for (name, help, read) in counters {
            let name = format!("narthex_receiver_peer_{name}");
            let mut family =
                encoder.encode_descriptor(&name, help, None, prometheus_client::metrics::MetricType::Counter)?;
            for client in &clients {
                let labels = [("peer", client.address())];
                ConstCounter::new(read(client)).encode(family.encode_family(&labels)?)?;
            }
        }
        let mut family = encoder.encode_descriptor(
            "narthex_receiver_peer_up",
            "Whether a peer accepts pushes",
            None,
            prometheus_client::metrics::MetricType::Gauge,
        )?;
        for client in &clients {
            let labels = [("peer", client.address())];
            ConstGauge::new(i64::from(client.is_up())).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}
