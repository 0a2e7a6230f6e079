//! Serves selectors of classic histograms, such as `x_bucket`, also from the native histograms `x` with custom buckets.
//!
//! The conversion lies below deduplication and the choice of an aggregate. A histogram that has changed its form is
//! therefore one series from there on, on each HA replica and at each resolution. Every bound gets one spelling, whatever
//! the selector's range holds, so that selectors, cached results and rule evaluations agree on it.

mod convert;

use crate::merge::selectors::list_names;
use convert::{BUCKET_LABEL, Converter, Part, in_any_spelling};
use model::{
    env::Spawn,
    error::Warning,
    label::{Labels, METRIC_NAME},
    matcher::{MatchOp, Matcher},
    quota::{self, Hold},
    select::{
        LabelList, LabelQuery, Layer, PushDown, PushedDown, ReadySet, Samples, Select, SelectError, SelectRequest,
        SelectResult, Series, SeriesSet, SetLayer,
    },
};
use std::{collections::BTreeMap, sync::Arc};

/// Estimated memory of a series apart from its label text and chunks.
const SERIES_BYTES: usize = 200;

/// A source whose native histograms also appear as classic ones.
pub(crate) struct AsClassic {
    pub(crate) inner: Arc<dyn Select>,
    pub(crate) spawn: Arc<dyn Spawn>,
    /// Told the selector of the native histograms that a read has converted.
    pub(crate) on_use: OnUse,
}

pub(crate) type OnUse = Box<dyn Fn(&Vec<Matcher>) + Send + Sync>;

/// Returns the selector of the native histograms that `matchers` may mean, and their converter.
fn native_selector(matchers: &[Matcher]) -> Option<(Vec<Matcher>, Converter)> {
    let on = |name: &'static str| matchers.iter().filter(move |matcher| &*matcher.name == name);
    let [name] = Vec::from_iter(on(METRIC_NAME))[..] else {
        return None;
    };
    let (base, part) = Part::of(&name.value).filter(|_| name.op == MatchOp::Equal)?;
    let bounds = Vec::from_iter(on(BUCKET_LABEL).cloned());
    if part != Part::Bucket && !bounds.iter().all(Matcher::matches_empty) {
        return None;
    }
    let others = matchers
        .iter()
        .filter(|matcher| ![METRIC_NAME, BUCKET_LABEL].contains(&&*matcher.name));
    let own = [Matcher::equal(METRIC_NAME, base), Matcher::equal(BUCKET_LABEL, "")];
    let name = name.value.to_string();
    Some((others.cloned().chain(own).collect(), Converter { name, part, bounds }))
}

/// Returns the matchers for the stored series of a classic selector. The converter applies the other ones on the bound.
fn stored_selector(matchers: &[Matcher]) -> Vec<Matcher> {
    let is_kept = |matcher: &&Matcher| &*matcher.name != BUCKET_LABEL || matcher.op == MatchOp::Equal;
    Vec::from_iter(matchers.iter().filter(is_kept).map(in_any_spelling))
}

/// Lets a selector of other series, such as those that rules have recorded from buckets, find a bound in any spelling.
fn tolerant(mut request: SelectRequest) -> SelectRequest {
    request.matchers = request.matchers.iter().map(in_any_spelling).collect();
    request
}

impl AsClassic {
    /// Whether the stored classic series of a selector need no change.
    async fn is_spelled(&self, request: &SelectRequest, converter: &Converter) -> SelectResult<bool> {
        if converter.part != Part::Bucket {
            return Ok(true);
        }
        let matchers = stored_selector(&request.matchers);
        let bounds = self
            .inner
            .label_values(BUCKET_LABEL.to_owned(), matchers, request.needed(), 0)
            .await?;
        Ok(bounds.items.iter().all(|bound| converter.keeps(bound)))
    }

    async fn offload<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> SelectResult<T> + Send + 'static,
    ) -> SelectResult<T> {
        let done = quota::offload(&*self.spawn, "convert", work).await;
        done.ok_or_else(|| SelectError::unavailable("the conversion of native histograms panicked"))?
    }
}

impl Layer for AsClassic {
    const PERMITS_PUSH_DOWN: bool = true;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(self.inner.clone())
    }

    async fn on_select(&self, request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
        let Some((matchers, converter)) = native_selector(&request.matchers) else {
            return self.inner.select(tolerant(request)).await;
        };
        // The two forms are joined by all their labels, and the newest sample of one may be a stale marker.
        let mut whole = request.clone();
        (whole.hints.labels, whole.hints.newest_only, whole.limit) = (None, false, 0);
        whole.margin.iter_mut().for_each(|margin| margin.newest_only = false);
        let native = SelectRequest {
            matchers: matchers.clone(),
            ..whole.clone()
        };
        let (range, converter) = (request.range, Arc::new(converter));
        let (mut successors, mut hold) = (Vec::new(), Hold::current());
        let mut set = self.inner.select(native).await?;
        while let Some(batch) = set.next().await {
            for series in batch? {
                let converter = converter.clone();
                let converted = self.offload(move || converter.convert(&series, range)).await?;
                hold.grow(converted.iter().map(bytes).sum())?;
                successors.extend(converted);
            }
        }
        let mut warnings = set.warnings();
        if successors.is_empty() && self.is_spelled(&request, &converter).await? {
            return Ok(Warned(warnings).around(self.inner.select(request).await?));
        }
        (self.on_use)(&matchers);
        whole.matchers = stored_selector(&whole.matchers);
        set = self.inner.select(whole).await?;
        let (mut forms, mut all) = (Vec::new(), BTreeMap::<Labels, Box<dyn Samples>>::new());
        while let Some(batch) = set.next().await {
            for mut series in batch? {
                let Some(bound) = converter.respell(series.labels.get(BUCKET_LABEL).unwrap_or_default()) else {
                    continue;
                };
                series.labels = series.labels.with(BUCKET_LABEL, &bound);
                hold.grow(bytes(&series))?;
                forms.push(series);
            }
        }
        for Series { labels, mut samples } in forms.into_iter().chain(successors) {
            if let Some(stored) = all.remove(&labels) {
                samples = self.offload(move || convert::join(&*stored, &*samples, range)).await?;
            }
            all.insert(labels, samples);
        }
        warnings.extend(set.warnings());
        let series = all.into_iter().map(|(labels, samples)| Series { labels, samples });
        Ok(Box::new(ReadySet::new(series.collect(), warnings)))
    }

    /// Other processes know nothing of the conversion, so they get the work only if there is nothing to convert.
    async fn on_push_down(&self, request: &SelectRequest, work: &PushDown) -> SelectResult<PushedDown> {
        let Some((matchers, converter)) = native_selector(&request.matchers) else {
            return self.inner.select_distributed(&tolerant(request.clone()), work).await;
        };
        let names = self
            .inner
            .label_values(METRIC_NAME.to_owned(), matchers, request.needed(), 1);
        if names.await? != LabelList::default() || !self.is_spelled(request, &converter).await? {
            return Ok(PushedDown::Declined);
        }
        self.inner.select_distributed(request, work).await
    }

    /// Deduplication asks for the values of replica labels, which both forms have.
    async fn on_labels(&self, mut query: LabelQuery) -> SelectResult<LabelList> {
        let native = native_selector(&query.matchers);
        query.matchers = query.matchers.iter().map(in_any_spelling).collect();
        let Some((native, _)) = native else {
            return query.run(&*self.inner).await;
        };
        list_names(
            &*self.inner,
            query.name,
            vec![query.matchers, native],
            query.range,
            query.limit,
        )
        .await
    }
}

fn bytes(series: &Series) -> usize {
    SERIES_BYTES + series.labels.text_len() + series.samples.held_bytes()
}

/// Adds warnings to a response.
struct Warned(Vec<Warning>);

impl SetLayer for Warned {
    const PERMITS_DEFERRING: bool = true;

    fn on_warnings(&self, inner: Vec<Warning>) -> Vec<Warning> {
        [inner, self.0.clone()].concat()
    }
}
