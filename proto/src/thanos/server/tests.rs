use super::{super::message::SeriesResult, *};
use futures::future::BoxFuture;
use model::{
    error::Warning,
    sample::SampleBuffer,
    select::{BLOCK_ID, Chunk, LabelList, ReadySet, Samples, Series},
};

/// A source with two blocks and no series.
struct TwoBlocks;

struct NoSeries(Vec<String>);

impl SeriesSet for NoSeries {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async { None })
    }

    fn warnings(&self) -> Vec<Warning> {
        vec!["one".to_owned().into()]
    }

    fn blocks(&self) -> Vec<String> {
        self.0.clone()
    }
}

impl Select for TwoBlocks {
    fn select(&self, request: SelectRequest) -> BoxFuture<'_, Result<Box<dyn SeriesSet>, SelectError>> {
        let mut blocks = vec!["01A".to_owned(), "01B".to_owned()];
        let matches = |block: &String| {
            let mut matchers = request.blocks.iter();
            matchers.all(|matcher| &*matcher.name == BLOCK_ID && matcher.matches(block))
        };
        blocks.retain(matches);
        Box::pin(async { Ok(Box::new(NoSeries(blocks)) as Box<dyn SeriesSet>) })
    }

    fn label_names(&self, _: Vec<Matcher>, _: TimeRange, _: usize) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        Box::pin(async { Ok(LabelList::default()) })
    }

    fn label_values(
        &self,
        _: String,
        _: Vec<Matcher>,
        _: TimeRange,
        _: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        Box::pin(async { Ok(LabelList::default()) })
    }
}

impl SelectTenants for TwoBlocks {
    fn tenant(&self, _tenant: &Tenant) -> Arc<dyn Select> {
        Arc::new(TwoBlocks)
    }

    fn tenants(&self) -> Vec<Tenant> {
        Vec::new()
    }
}

fn matcher(name: &str, value: &str) -> wire::LabelMatcher {
    wire::LabelMatcher {
        kind: wire::MatcherType::Equal as i32,
        name: name.to_owned(),
        value: value.to_owned(),
    }
}

/// Returns the response frames for a request with these hints.
async fn frames(hints: Option<wire::Any>) -> Result<Vec<SeriesResult>, Status> {
    let service = StoreService::new(Arc::new(TwoBlocks), || None, |_| Ok(Vec::new()));
    let request = wire::SeriesRequest {
        matchers: vec![matcher("job", "x")],
        max_time: 1,
        hints,
        ..wire::SeriesRequest::default()
    };
    let mut response = serve_series(service, Request::new(request)).await?;
    let mut frames = Vec::new();
    while let Some(frame) = response.next().await {
        frames.extend(frame?.result);
    }
    Ok(frames)
}

fn request_hints(value: Vec<u8>) -> wire::Any {
    wire::Any {
        type_url: "type.googleapis.com/hintspb.SeriesRequestHints".to_owned(),
        value: value.into(),
    }
}

fn blocks_of(frame: Option<&SeriesResult>) -> Vec<String> {
    let Some(SeriesResult::Hints(hints)) = frame else {
        panic!("no hints but {frame:?}");
    };
    assert_eq!(hints.type_url, wire::RESPONSE_HINTS);
    let response_hints = wire::SeriesResponseHints::decode(hints.value.clone()).unwrap();
    response_hints
        .queried_blocks
        .into_iter()
        .map(|block| block.id)
        .collect()
}

#[tokio::test]
async fn request_hints_select_blocks_and_the_response_lists_them() {
    assert_eq!(
        frames(None).await.unwrap(),
        [SeriesResult::Warning("one".to_owned())],
        "no hints are returned without request hints"
    );
    let all = frames(Some(request_hints(Vec::new()))).await.unwrap();
    assert_eq!(blocks_of(all.last()), ["01A", "01B"]);
    assert_eq!(all.len(), 2);
    let one = wire::SeriesRequestHints {
        block_matchers: vec![matcher(BLOCK_ID, "01B")],
        enable_query_stats: false,
    };
    let one = frames(Some(request_hints(one.encode_to_vec()))).await.unwrap();
    assert_eq!(blocks_of(one.last()), ["01B"]);
}

#[tokio::test]
async fn unknown_hints_are_ignored_and_malformed_ones_rejected() {
    let other = wire::Any {
        type_url: "type.googleapis.com/hintspb.OfTheFuture".to_owned(),
        value: vec![0xff].into(),
    };
    assert_eq!(frames(Some(other)).await.unwrap().len(), 1);
    let broken = frames(Some(request_hints(vec![0xff]))).await.unwrap_err();
    assert_eq!(broken.code(), tonic::Code::InvalidArgument, "{broken}");
}

/// A mock source with an endless stream of series. Each series has one label, whose name is this struct's field, and
/// reports 64 MiB of chunks.
struct Endless(&'static str);

struct Large;

impl Samples for Large {
    fn read(&self, _: TimeRange, _: &mut SampleBuffer) -> Result<(), SelectError> {
        Ok(())
    }

    fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
        Ok(vec![Chunk {
            min_time: 0,
            max_time: 1,
            encoding: 1,
            data: b"bits"[..].into(),
        }])
    }

    fn held_bytes(&self) -> usize {
        64 << 20
    }
}

impl SeriesSet for Endless {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        let series = Series {
            labels: Labels::new([(self.0, "x")]).unwrap(),
            samples: Box::new(Large),
        };
        Box::pin(async { Some(Ok(vec![series])) })
    }

    fn warnings(&self) -> Vec<Warning> {
        Vec::new()
    }
}

impl Select for Endless {
    fn select(&self, _: SelectRequest) -> BoxFuture<'_, Result<Box<dyn SeriesSet>, SelectError>> {
        Box::pin(async { Ok(Box::new(Endless(self.0)) as Box<dyn SeriesSet>) })
    }

    fn label_names(&self, _: Vec<Matcher>, _: TimeRange, _: usize) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        Box::pin(async { Ok(vec![self.0.to_owned()].into()) })
    }

    fn label_values(
        &self,
        _: String,
        _: Vec<Matcher>,
        _: TimeRange,
        _: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        Box::pin(async { Ok(LabelList::default()) })
    }
}

impl SelectTenants for Endless {
    fn tenant(&self, _tenant: &Tenant) -> Arc<dyn Select> {
        Arc::new(Endless(self.0))
    }

    fn tenants(&self) -> Vec<Tenant> {
        Vec::new()
    }
}

#[tokio::test]
async fn removing_a_replica_label_buffers_series_up_to_a_limit_only_if_series_have_that_label() {
    let request_series = async |name: &'static str| {
        let service = StoreService::new(Arc::new(Endless(name)), || None, |_| Ok(Vec::new()));
        let request = wire::SeriesRequest {
            matchers: vec![matcher("job", "x")],
            max_time: 1,
            without_replica_labels: vec!["replica".to_owned()],
            ..wire::SeriesRequest::default()
        };
        serve_series(service, Request::new(request)).await
    };
    let mut response = request_series("job").await.unwrap();
    assert!(response.next().await.unwrap().is_ok(), "the response is streamed");
    let refusal = request_series("replica")
        .await
        .unwrap()
        .next()
        .await
        .unwrap()
        .unwrap_err();
    assert_eq!(refusal.code(), tonic::Code::ResourceExhausted);
    assert!(refusal.message().contains("without replica"), "{refusal}");
}

#[tokio::test]
async fn deprecated_partial_response_disabled_flag_turns_warnings_into_errors() {
    let service = StoreService::new(Arc::new(TwoBlocks), || None, |_| Ok(Vec::new()));
    let request = wire::SeriesRequest {
        matchers: vec![matcher("job", "x")],
        partial_response_disabled: true,
        ..wire::SeriesRequest::default()
    };
    let mut response = serve_series(service, Request::new(request)).await.unwrap();
    assert_eq!(response.next().await.unwrap().unwrap_err().code(), tonic::Code::Aborted);
}

#[tokio::test]
async fn xor2_chunks_are_reencoded_unless_the_caller_requests_stored_chunks() {
    fn chunks(encoding: u8) -> Vec<Chunk> {
        vec![Chunk {
            min_time: 0,
            max_time: 0,
            encoding,
            data: Default::default(),
        }]
    }
    struct Xor2;
    impl Samples for Xor2 {
        fn read(&self, _: TimeRange, _: &mut SampleBuffer) -> Result<(), SelectError> {
            Ok(())
        }
        fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
            Ok(chunks(4))
        }
    }
    for (stored_chunks, encoding) in [(false, 1), (true, 4)] {
        let request = wire::SeriesRequest {
            stored_chunks,
            ..wire::SeriesRequest::default()
        };
        let series = Series {
            labels: Labels::empty(),
            samples: Box::new(Xor2),
        };
        let set = Box::new(ReadySet::remade(vec![series], &NoSeries(Vec::new())));
        let permit = SeriesGate::new(1).enter(&Tenant::default()).await.unwrap();
        let frames = Frames::new(set, &request, None, false, permit, Some(|_| chunks(1)));
        let (frame, _) = step(frames).await.unwrap().unwrap();
        let expected = crate::thanos::series::encode(&Labels::empty(), &chunks(encoding));
        assert_eq!(frame.result, Some(SeriesResult::Series(expected)));
    }
}
