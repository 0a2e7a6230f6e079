use super::*;
use crate::{
    bucket::faulty::{FaultyBucket, Injector, Outcome, Request},
    chunk::{decode, encode_floats},
};
use futures::executor::block_on;
use model::{label::Labels, sample::SampleBuffer};
use object_store::{ObjectStoreExt as _, PutMode, PutPayload, memory::InMemory};

fn block(number: u128, sources: &[u128]) -> BlockMeta {
    let labels = [("zone", "a"), ("replica", "1")].map(|(name, value)| (name.into(), value.into()));
    let mut meta = BlockMeta::new(Ulid(number), 0, 1_000_000).with_thanos(labels.into(), "receive");
    meta.compaction.sources = sources.iter().copied().map(Ulid).collect();
    meta
}

fn request(selector: &[(&str, &str)], range: TimeRange, covered: &BlockMeta) -> Arc<DeletionRequest> {
    let matchers = selector.iter().map(|(name, value)| Matcher::equal(name, value));
    let mut request = DeletionRequest::new(Ulid(99), &Tenant::default(), &[matchers.collect()], range);
    request.cover(covered, BTreeSet::from(["zone".to_owned()]));
    Arc::new(request)
}

#[test]
fn request_applies_to_blocks_compacted_from_its_blocks_but_not_to_later_uploads() {
    let requests = [request(&[("job", "x")], TimeRange::ALL, &block(3, &[1, 2]))];
    assert!(requests[0].is_pending_for(&block(3, &[1, 2])));
    assert!(!requests[0].is_pending_for(&block(4, &[4])));
    let mut merged = block(5, &[1, 2, 4]);
    assert!(requests[0].is_pending_for(&merged));
    record_deletions(&mut merged, &requests);
    let merged = BlockMeta::from_json(&merged.to_json()).unwrap();
    assert!(!requests[0].is_pending_for(&merged));
    assert!(BlockDeletions::new(&requests, &merged).unwrap().is_empty());
}

#[test]
fn request_applies_to_the_inputs_of_its_blocks_but_not_to_other_streams_times_or_later_uploads() {
    let covering = |request: DeletionRequest| {
        let mut request = request;
        request.cover(&block(30, &[10, 20]), BTreeSet::from(["zone".to_owned()]));
        serde_json::from_slice::<DeletionRequest>(&serde_json::to_vec(&request).unwrap()).unwrap()
    };
    let new = |name| {
        let selectors = [vec![Matcher::equal(name, "")]];
        DeletionRequest::new(
            Ulid::from_parts(5000, 0),
            &Tenant::default(),
            &selectors,
            TimeRange::ALL,
        )
    };
    let input = |labels: &[(&str, &str)], source: &str, uploaded: &str| {
        let labels = labels.iter().map(|(name, value)| (name.to_string(), value.to_string()));
        let mut meta = block(15, &[15]).with_thanos(labels.collect(), source);
        meta.thanos.as_mut().unwrap().upload_time = Some(format!("1970-01-01T00:00:{uploaded}Z"));
        meta
    };
    let (request, copy) = (covering(new("job").with_purge()), [("zone", "a"), ("replica", "2")]);
    let returned = input(&copy, "receive", "04");
    assert!(request.is_pending_for(&returned) && !request.names(&returned));
    assert!(!covering(new("job")).covers(&returned), "a cancellation's request");
    let by_replica = covering(new("replica").with_purge());
    assert!(by_replica.covers(&returned) && !by_replica.covers(&input(&copy, "sidecar", "04")));
    let mut later = returned.clone();
    (later.min_time, later.max_time) = (1_000_000, 2_000_000);
    for spared in [
        input(&copy, "receive", "06"),
        input(&[("zone", "b")], "receive", "04"),
        input(&[("zone", "a"), ("tenant_id", "other")], "receive", "04"),
        block(9, &[9]),
        block(21, &[21]),
        later,
    ] {
        assert!(!request.covers(&spared), "{spared:?}");
    }
}

#[test]
fn deletion_selectors_match_series_labels_and_visible_but_not_hidden_external_labels() {
    let meta = block(1, &[1]);
    let series = Labels::new([("job", "x"), ("replica", "own")]).unwrap();
    let deletes = |selector: &[(&str, &str)]| {
        let deletions = BlockDeletions::new(&[request(selector, TimeRange::ALL, &meta)], &meta);
        !deletions.unwrap().intervals(&series).is_empty()
    };
    assert!(deletes(&[("zone", "a")]) && deletes(&[("replica", "own")]));
    assert!(!deletes(&[("zone", "b")]) && !deletes(&[("replica", "1")]) && !deletes(&[("job", "y")]));
}

#[test]
fn deletion_in_a_downsampled_block_extends_to_whole_windows() {
    let mut meta = block(1, &[1]);
    meta.thanos.as_mut().unwrap().downsample.resolution = 300_000;
    let requests = [request(&[], TimeRange::new(300_001, 600_000), &meta)];
    let intervals = BlockDeletions::new(&requests, &meta)
        .unwrap()
        .intervals(&Labels::empty());
    assert_eq!(intervals, [TimeRange::new(300_000, 899_999)]);
}

#[test]
fn a_range_that_ends_before_it_starts_deletes_nothing() {
    let (meta, reversed) = (block(1, &[1]), TimeRange::new(9, 3));
    let requests = [request(&[], reversed, &meta)];
    assert!(!requests[0].is_pending_for(&meta));
    assert!(BlockDeletions::new(&requests, &meta).unwrap().is_empty());
    let mut intervals = vec![TimeRange::new(5, 6)];
    crate::block::add_interval(&mut intervals, reversed);
    assert_eq!(intervals, [TimeRange::new(5, 6)]);
}

#[test]
fn deleting_intervals_from_a_chunk_keeps_all_other_samples() {
    let chunk = encode_floats(&[1, 2, 3, 4, 5], &[1.0; 5]);
    let (mut left, mut samples) = (Vec::new(), SampleBuffer::default());
    remove_intervals(chunk, &[TimeRange::new(2, 3), TimeRange::new(5, 9)], &mut left).unwrap();
    decode(left[0].encoding, &left[0].data, TimeRange::ALL, &mut samples).unwrap();
    assert_eq!((left.len(), &samples.timestamps[..]), (1, &[1, 4][..]));
}

#[test]
fn requests_round_trip_and_a_corrupt_one_fails_the_listing() {
    let (store, meta) = (InMemory::new(), block(1, &[1]));
    let written = request(&[("job", "a\"b")], TimeRange::new(-5, 7), &meta);
    block_on(write_deletion(&store, &written)).unwrap();
    let listed = block_on(list_deletions(&store)).unwrap();
    assert_eq!(format!("{listed:?}"), format!("{:?}", [written]));
    block_on(store.put(&object_of(Ulid(7)), PutPayload::from("{"))).unwrap();
    let error = block_on(list_deletions(&store)).unwrap_err().to_string();
    assert!(error.starts_with(object_of(Ulid(7)).as_ref()), "{error}");
}

/// Responds to every conditional put as if the object existed.
#[derive(Debug)]
struct WithoutConditions;

impl Injector for WithoutConditions {
    async fn before(&self, request: Request<'_>) -> Outcome {
        match request {
            Request::Put(path, mode) if *mode != PutMode::Overwrite => {
                Outcome::Failure(object_store::Error::AlreadyExists {
                    path: path.to_string(),
                    source: "412".into(),
                })
            }
            _ => Outcome::Success,
        }
    }
}

#[test]
fn first_decision_to_cancel_or_finalize_wins_even_without_conditional_puts() {
    let store = FaultyBucket::new(&Arc::default(), WithoutConditions);
    for decision in [Decision::cancel(1, Corrections::default()), Decision::finalize(2)] {
        let stored = block_on(decide_deletion(&*store, Ulid(7), &decision)).unwrap();
        assert_eq!((stored.state, stored.at), (DeletionState::Cancelled, 1));
    }
}
