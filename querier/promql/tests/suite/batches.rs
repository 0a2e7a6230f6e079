//! Tests the evaluation in batches, with series so large that each is a batch of its own.

use crate::shared;
use futures::executor::block_on;
use model::{
    error::Warning,
    label::Labels,
    sample::SampleBuffer,
    select::{Chunk, Layer, Samples, Select, SelectRequest, SelectResult, Series, SeriesSet},
    time::TimeRange,
};
use promql::{
    engine::{Cancel, Engine, EngineOptions, Query, QueryError, QueryResult, Runner, Times},
    script::{self, LoadedSeries, Memory, Target},
};
use std::sync::Arc;

/// Samples that claim to take 2 MiB, and so much when decoded that a few of them fill a run.
struct Large(Box<dyn Samples>);

impl Samples for Large {
    fn read(&self, range: TimeRange, buffer: &mut SampleBuffer) -> SelectResult<()> {
        self.0.read(range, buffer)
    }

    fn chunks(&self) -> SelectResult<Vec<Chunk>> {
        self.0.chunks()
    }

    fn for_each_size(&self, visit: &mut dyn FnMut(TimeRange, usize)) {
        let mut all = SampleBuffer::default();
        self.0.read(TimeRange::ALL, &mut all).unwrap();
        let times = all
            .timestamps
            .iter()
            .chain(all.histograms.iter().map(|sample| &sample.at));
        times.for_each(|at| visit(TimeRange::new(*at, *at), 700 << 10));
    }

    fn held_bytes(&self) -> usize {
        2 << 20
    }
}

/// Returns one series at a time.
struct Single(Box<dyn SeriesSet>, std::vec::IntoIter<Series>);

impl SeriesSet for Single {
    fn next(&mut self) -> futures::future::BoxFuture<'_, Option<SelectResult<Vec<Series>>>> {
        Box::pin(async {
            if self.1.len() == 0 {
                self.1 = self.0.next().await?.unwrap().into_iter();
            }
            let Series { labels, samples } = self.1.next()?;
            let samples = Box::new(Large(samples));
            Some(Ok(vec![Series { labels, samples }]))
        })
    }

    fn warnings(&self) -> Vec<Warning> {
        Vec::new()
    }
}

#[derive(Default)]
pub(crate) struct Source(pub(crate) Arc<Memory>);

impl Layer for Source {
    const PERMITS_PUSH_DOWN: bool = false;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(self.0.clone())
    }

    async fn on_select(&self, request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
        Ok(Box::new(Single(self.0.select(request).await?, Vec::new().into_iter())))
    }
}

struct Batched(Engine, Source);

impl Target for Batched {
    fn clear(&mut self) -> Result<(), String> {
        self.1 = Source::default();
        Ok(())
    }

    fn load(&mut self, series: Vec<LoadedSeries>) -> Result<(), String> {
        let memory = Arc::get_mut(&mut self.1.0).unwrap();
        series.into_iter().try_for_each(|series| memory.load(series))
    }

    fn evaluate(&mut self, query: &Query) -> Result<QueryResult, QueryError> {
        block_on(self.0.prepare(query)?.load(&self.1))?.evaluate(&Cancel::never())
    }
}

/// Returns the number of evaluations, which must all pass.
fn pass(scripts: impl IntoIterator<Item = (String, String)>) -> usize {
    let options = EngineOptions {
        bytes_max: 1 << 40,
        ..EngineOptions::everything()
    };
    let mut target = Batched(Engine::new(options), Source::default());
    let reports = Vec::from_iter(
        scripts
            .into_iter()
            .map(|(name, text)| script::run_on(&name, &text, &mut target)),
    );
    let failures = reports
        .iter()
        .flat_map(|of| of.failures.iter().map(|failure| format!("{}: {failure}", of.name)));
    assert_eq!(Vec::from_iter(failures), [""; 0]);
    reports.iter().map(|report| report.passed).sum()
}

#[test]
fn project_scripts_pass_in_batches() {
    let directory = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let paths = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    assert!(pass(paths.map(|path| (path.display().to_string(), std::fs::read_to_string(path).unwrap()))) >= 260);
}

#[test]
#[ignore = "needs NARTHEX_SHARED"]
fn prometheus_scripts_pass_in_batches() {
    assert!(pass(shared::scripts()) >= 1328);
}

/// Returns 200 series with values of very different magnitudes.
fn source() -> Source {
    let mut memory = Memory::new();
    for number in 0..200 {
        let mut samples = SampleBuffer::default();
        let value = |step: i64| f64::from(number * 37 % 101).mul_add(10f64.powi(number % 19), step as f64 / 7.0);
        (number as i64 % 9..20).for_each(|step| samples.push_float(step * 60_000, value(step)));
        let pairs = [
            ("__name__", "m".to_owned()),
            ("id", number.to_string()),
            ("le", (number % 4).to_string()),
        ];
        let labels = Labels::new(pairs).unwrap();
        memory.load(LoadedSeries { labels, samples }).unwrap();
    }
    Source(Arc::new(memory))
}

fn graph(text: &str) -> Query {
    Query {
        text: text.to_owned(),
        times: Times::Range {
            start: 0,
            end: 19 * 60_000,
            step_ms: 60_000,
        },
        lookback_ms: None,
        samples_max: None,
        use_start_timestamps: None,
        stats_by_step: false,
    }
}

#[test]
fn functions_and_aggregations_need_memory_for_their_result_only() {
    let options = EngineOptions {
        bytes_max: 16 << 20,
        ..EngineOptions::everything()
    };
    let (engine, source) = (Engine::new(options), source());
    for text in [
        "m",
        "avg_over_time(m[30d]) * 24",
        "quantile(0.5, rate(m[5m]))",
        "max(m) / max(m)",
        "topk(3, m)",
        "limit_ratio(0.5, m)",
        "count_values(\"v\", m > bool 1e9)",
        "absent_over_time(m[1s] offset 1s)",
        "count(rate({id=~\".+\"}[5m]))",
        "count(histogram_fraction(0, 1, rate(m[5m])))",
        "max(m * on (id) group_left m)",
    ] {
        let evaluate =
            |source: &dyn Select| block_on(engine.prepare(&graph(text))?.load(source))?.evaluate(&Cancel::never());
        let [found, expected] = [&source as &dyn Select, &*source.0].map(|source| evaluate(source).unwrap());
        assert_eq!(format!("{:?}", found.value), format!("{:?}", expected.value), "{text}");
        assert_eq!(
            found.stats.total_queryable_samples, expected.stats.total_queryable_samples,
            "{text}"
        );
    }
}

#[test]
fn results_of_several_selectors_do_not_count_against_the_sample_limit_at_once() {
    let text = Vec::from_iter((0..8).map(|minutes| format!("quantile(0.5, m offset {minutes}m)"))).join(" + ");
    let query = Query {
        samples_max: Some(200 * 20 * 3),
        ..graph(&text)
    };
    let loaded = block_on(Engine::default().prepare(&query).unwrap().load(&source())).unwrap();
    assert_eq!(loaded.evaluate(&Cancel::never()).unwrap().stats.series, 8 * 200);
}

#[test]
#[expect(clippy::disallowed_methods, reason = "batches must finish in any order")]
fn result_does_not_depend_on_the_number_of_threads() {
    let (engine, source) = (Engine::default(), source());
    let evaluate = |text: &str, threads: usize| {
        let runner = Runner::new(Cancel::never(), |work| {
            std::thread::spawn(work);
            Box::pin(async {})
        });
        let pool = rayon::ThreadPoolBuilder::new().num_threads(threads).build().unwrap();
        let loaded = pool.install(|| block_on(engine.prepare(&graph(text))?.load_on(&source, &runner)));
        format!("{:?}", loaded.unwrap().evaluate(&Cancel::never()).unwrap().value)
    };
    for text in ["sum by (le) (m)", "avg(m)", "stddev(rate(m[5m]))"] {
        assert_eq!(evaluate(text, 1), evaluate(text, 7), "{text}");
    }
}
