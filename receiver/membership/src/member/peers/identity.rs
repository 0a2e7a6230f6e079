//! The identity that a node sends with every gRPC response, and its check by callers.
//!
//! A member of a consensus ring is known by its id. One of a ring file is known by its disk and its [position in the
//! file](crate::member::records::file_identity).

use crate::member::{
    Membership,
    records::{
        disks::Disks,
        file_identity::{FileIdentity, hash, is_foreign},
    },
};
use axum::{
    Router,
    extract::Request,
    middleware::{Next, from_fn},
};
use cluster::{
    document::Document,
    follow::Follower,
    member::{MemberId, is_same_address},
};
use model::env::within;
use prometheus_client::{metrics::counter::Counter, registry::Registry};
use proto::grpc::identity::{Check, IDENTITY_KEY, Verifier, unavailable};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};
use tracing_mutex::parkinglot::Mutex;

/// Path prefixes of the gRPC services that return stored data.
const READ_SERVICES: [&str; 5] = [
    "/thanos.Store/",
    "/narthex.v1.Reads/",
    "/thanos.info.Info/",
    "/thanos.Exemplars/",
    "/thanos.Metadata/",
];

/// How long a read waits for this node to finish joining. Other members list a joining node before it has the ring
/// itself, so if reads failed at once, several nodes that join together would exceed the tolerated failures.
const JOIN_WAIT: Duration = Duration::from_secs(5);

/// A node's identity, sent as JSON in a header of each gRPC response.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Identity {
    /// The id of the member that bootstrapped the node's consensus ring.
    #[serde(skip_serializing_if = "Option::is_none")]
    ring: Option<MemberId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    member: Option<MemberId>,
    disk: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<FileIdentity>,
}

impl Identity {
    fn describe(&self, document: &Document) -> String {
        match (self.member, self.ring) {
            (None, _) if self.file.is_some() => "a node of a ring file".to_owned(),
            (None, _) => "a standalone node".to_owned(),
            (Some(_), ring) if !document.may_be_ring_of(ring) => "a node of another ring".to_owned(),
            (Some(member), _) if document.member(member).is_some() => format!("member {member}"),
            (Some(_), _) => "a node with a new data directory".to_owned(),
        }
    }
}

impl Membership {
    /// Adds this node's identity to all responses of the gRPC `services`. While a ring member cannot serve its samples,
    /// reads fail at once, so that the caller uses the other copies. Reads wait only while the member is joining.
    pub fn identify(self: &Arc<Self>, services: Router) -> Router {
        let node = Arc::clone(self);
        services.layer(from_fn(move |request: Request, next: Next| {
            let node = Arc::clone(&node);
            async move {
                let is_read = READ_SERVICES.iter().any(|path| request.uri().path().starts_with(path));
                if is_read && !node.is_placed() {
                    let mut joining = node.standing.joining.subscribe();
                    within(&*node.env.clock, JOIN_WAIT, joining.wait_for(|joining| !joining)).await;
                }
                let mut response = match is_read.then(|| node.read_refusal()).flatten() {
                    Some(reason) => unavailable(reason),
                    None => next.run(request).await,
                };
                let identity = Identity {
                    ring: node.founder(),
                    member: node.id(),
                    disk: node.gossip.id(),
                    file: node.gossip.file_identity(),
                };
                if let Some(value) = serde_json::to_string(&identity).ok().and_then(|text| text.parse().ok()) {
                    response.headers_mut().insert(IDENTITY_KEY, value);
                }
                response
            }
        }))
    }

    pub(crate) fn read_refusal(&self) -> Option<&'static str> {
        if !self.has_ring() {
            None
        } else if !self.ingester.is_ready() {
            Some("the member is starting and has not replayed its write-ahead log yet")
        } else if self.ingester.is_disk_hanging() {
            Some("the member's disk does not respond")
        } else {
            self.unavailable_reason()
        }
    }

    /// Returns a verifier that checks that responses come from members of this node's ring.
    pub fn verifier(&self) -> Arc<dyn Verifier> {
        self.verifier.clone()
    }
}

/// Returns a verifier that checks that responses come from members of the ring that `follower` follows.
pub fn follower_verifier(follower: Follower) -> Arc<dyn Verifier> {
    let verifier = MemberVerifier::new(&mut Registry::default());
    verifier.ring.get_or_init(|| Ring::Followed(follower));
    verifier
}

enum Ring {
    Own(Weak<Membership>),
    Followed(Follower),
}

pub(crate) struct MemberVerifier {
    ring: OnceLock<Ring>,
    identified: Mutex<Identified>,
    rejections: Counter,
}

/// The members of a ring file that have sent an identity at least once. Their later responses must include one too.
#[derive(Default)]
struct Identified {
    addresses: BTreeSet<String>,
    /// The hash of the ring file that was in use when `addresses` were recorded. They are valid only for that file,
    /// because a new file may assign one of them to a Thanos receiver, which sends no identity.
    file_hash: i64,
}

impl MemberVerifier {
    pub(crate) fn new(registry: &mut Registry) -> Arc<Self> {
        let rejections = Counter::default();
        let help = "Responses that were discarded because another process answered at a ring member's address";
        registry.register("narthex_ring_identity_mismatches", help, rejections.clone());
        Arc::new(Self {
            ring: OnceLock::new(),
            identified: Mutex::default(),
            rejections,
        })
    }

    pub(crate) fn attach(&self, membership: &Arc<Membership>) {
        self.ring.get_or_init(|| Ring::Own(Arc::downgrade(membership)));
    }

    fn check(&self, address: &str, identity: Option<&Identity>) -> Check {
        let document = match self.ring.get() {
            Some(Ring::Followed(follower)) => Some(follower.document()),
            Some(Ring::Own(node)) => match node.upgrade() {
                Some(node) if node.from_file => {
                    let is_member = node.gossip.file_name().is_some();
                    let (disks, mut identified) = (node.gossip.disks.read(), self.identified.lock());
                    if std::mem::replace(&mut identified.file_hash, node.file.hash()) != identified.file_hash {
                        identified.addresses.clear();
                    }
                    return identified.check_listed(&disks, is_member, address, identity);
                }
                node => node.and_then(|node| node.document()),
            },
            None => None,
        };
        match document {
            Some(document) => Identified::check_member(&document, address, identity),
            None => Check::Reject("this process is not part of a ring".to_owned()),
        }
    }
}

impl Identified {
    /// Checks a response's identity against a consensus ring. An address that the ring does not list is treated as a
    /// former member's.
    fn check_member(document: &Document, address: &str, identity: Option<&Identity>) -> Check {
        let expected = document.present().find(|member| member.address == address);
        let expected = expected.or_else(|| {
            document
                .present()
                .find(|member| is_same_address(&member.address, address))
        });
        let expected = expected.map(|member| member.id);
        let found = match identity {
            None => "a process without identity".to_owned(),
            Some(identity) => {
                let is_expected = match expected {
                    Some(_) => identity.member == expected && document.may_be_ring_of(identity.ring),
                    None => {
                        identity.member.is_some() && document.founder.is_none_or(|ring| identity.ring == Some(ring))
                    }
                };
                if is_expected {
                    return Check::Accept;
                }
                identity.describe(document)
            }
        };
        let expected = expected.map_or_else(|| "a node of this ring".to_owned(), |id| format!("member {id}"));
        Check::Reject(format!("expected {expected} at this address, but found {found}"))
    }

    /// Checks a response's identity against a ring file. `is_member` says whether the file lists this node.
    fn check_listed(&mut self, disks: &Disks, is_member: bool, address: &str, identity: Option<&Identity>) -> Check {
        let reject = |found: &str| Check::Reject(format!("expected a ring member at this address, but found {found}"));
        let Some(identity) = identity else {
            return match self.addresses.contains(address) {
                true => reject("a process without identity"),
                false => Check::Accept,
            };
        };
        let name = identity.file.as_ref().and_then(|place| place.name);
        let other = name.filter(|name| *name != hash(address));
        if let Some(other) = other.and_then(|name| disks.members().find(|member| hash(member) == name)) {
            return reject(&format!("member {other}"));
        }
        if is_foreign(disks, is_member, address, identity.disk, identity.file.as_ref()) {
            return reject("a node of another ring, or a standalone one");
        }
        // Reject a member's new disk until its record has arrived by gossip, because only then does the previous disk
        // count as lost.
        if disks.disk_of(address).is_some_and(|known| known != identity.disk) {
            return reject("a node with another data directory, which has not reported it yet");
        }
        if !self.addresses.contains(address) {
            self.addresses.insert(address.to_owned());
        }
        Check::Accept
    }
}

impl Verifier for MemberVerifier {
    fn verify(&self, address: &str, identity: Option<&[u8]>) -> Check {
        let check = match identity.map(serde_json::from_slice::<Identity>).transpose() {
            Ok(identity) => self.check(address, identity.as_ref()),
            Err(error) => Check::Reject(format!("the process at this address sent an invalid identity: {error}")),
        };
        if matches!(check, Check::Reject(_)) {
            self.rejections.inc();
        }
        check
    }
}

impl fmt::Debug for MemberVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MemberVerifier")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::records::disks::Disk;

    fn outcome(check: Check) -> String {
        match check {
            Check::Accept => "accept".to_owned(),
            Check::Reject(reason) => reason.split_once("found ").unwrap().1.to_owned(),
        }
    }

    #[test]
    fn consensus_ring_accepts_only_the_listed_member_of_the_same_ring() {
        let ring = r#"{"epoch":7,"founder":1,"replication_factor":1,"members":[
            {"id":1,"address":"a:1","state":"ACTIVE"},{"id":2,"address":"b:1","state":"ACTIVE"}]}"#;
        let ring = Document::from_json(ring.as_bytes()).unwrap();
        for (address, sent, expected) in [
            ("a:1", "null", "a process without identity"),
            ("a:1", r#"{"ring":1,"member":1}"#, "accept"),
            ("a:1", "null", "a process without identity"),
            ("b:1", "null", "a process without identity"),
            ("a:1", r#"{"ring":1,"member":2}"#, "member 2"),
            ("a:1", r#"{"ring":9,"member":1}"#, "a node of another ring"),
            ("a:1", r#"{"member":9}"#, "a node with a new data directory"),
            ("a:1", r#"{"disk":4}"#, "a standalone node"),
            ("a:1", r#"{"file":{"neighbours":[]}}"#, "a node of a ring file"),
            ("former:1", r#"{"ring":1,"member":5}"#, "accept"),
            ("former:1", r#"{"ring":9,"member":5}"#, "a node of another ring"),
        ] {
            let identity: Option<Identity> = serde_json::from_str(sent).unwrap();
            let check = Identified::check_member(&ring, address, identity.as_ref());
            assert_eq!(outcome(check), expected, "{sent} at {address}");
        }
    }

    #[test]
    fn ring_file_member_is_recognised_by_its_disk_id_or_by_addresses_common_to_both_files() {
        let mut disks = Disks::default();
        disks.set_members(["a", "b", "c"].map(String::from).into(), 0);
        let member = "b".to_owned();
        disks.publish(
            2,
            Disk {
                member,
                ..Disk::default()
            },
            0,
        );
        let check = |is_member, address, disk, name, file: &str| {
            let file = (!file.is_empty()).then(|| FileIdentity::new(file.split(' '), Some(name)));
            let identity = Identity {
                disk,
                file,
                ..Identity::default()
            };
            outcome(Identified::default().check_listed(&disks, is_member, address, Some(&identity)))
        };
        let foreign = "a node of another ring, or a standalone one";
        assert_eq!(check(true, "b", 2, "b", "b"), "accept", "its file is outdated");
        assert_eq!(check(true, "c", 3, "c", "a c d"), "accept");
        assert_eq!(check(true, "c", 2, "b", "a b c"), "member b");
        assert_eq!(check(true, "c", 3, "c", "c x y"), foreign);
        assert_eq!(check(true, "c", 3, "", ""), foreign);
        assert!(check(true, "b", 9, "b", "a b c").contains("another data directory"));
        assert_eq!(check(false, "c", 3, "", ""), "accept", "an ingester behind a router");
        assert_eq!(check(false, "b", 9, "b", "b x y"), foreign);
    }
}
