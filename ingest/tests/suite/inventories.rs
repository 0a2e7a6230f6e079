//! Tests of inventories, which list series with digests before loading them. Loading must return what a select does,
//! and different samples must have different digests.

use crate::{
    histograms::{batch_of_histograms, histogram},
    support::*,
};
use ingest::Ingester;
use model::{
    admin::Administer as _,
    env::memory::MemoryFs,
    identity::Identity,
    label::Labels,
    matcher::Matcher,
    sample::SampleBuffer,
    select::{Contents, Listing, SelectRequest, SelectTenants as _, SeriesListing, Summary},
    tenant::Tenant,
    time::{TimeRange, Timestamp, block_start},
};
use std::{collections::HashMap, sync::Arc};
use storage::chunk::digest;

const KEY: u64 = 0x5eed_0123_4567_89ab;
const START: Timestamp = block_start(NOW);
const STEP: i64 = 15_000;

/// Enough samples for a sealed chunk and an open one.
fn samples() -> Vec<(Timestamp, f64)> {
    (0..200).map(|step| (START + step * STEP, step as f64 / 7.0)).collect()
}

fn listing() -> Listing {
    Listing {
        key: KEY,
        replica_labels: ["job".to_owned()].into(),
        shown: None,
    }
}

type Listed = Vec<(Box<dyn SeriesListing>, Vec<Summary>)>;

async fn list(ingester: &Ingester, range: TimeRange, newest_only: bool) -> Listed {
    let mut request = SelectRequest::new(vec![Matcher::not_equal("__name__", "")], range);
    request.hints.newest_only = newest_only;
    let select = ingester.tenant(&Tenant::default());
    let mut set = select.select_identified(&request, KEY).unwrap().await.unwrap();
    let inventories = set.inventories(&listing());
    assert!(set.next().await.is_none(), "a series would be read twice");
    let list = |mut inventory: Box<dyn SeriesListing>| {
        let mut summaries = Vec::new();
        while inventory.list(&mut summaries).unwrap() {}
        (inventory, summaries)
    };
    inventories.into_iter().map(list).collect()
}

/// Returns the digest of the samples in `range` for each of the first `count` test series.
async fn contents(ingester: &Ingester, count: usize, range: TimeRange, newest_only: bool) -> Vec<Contents> {
    let mut all: HashMap<Identity, Contents> = HashMap::new();
    for summary in list(ingester, range, newest_only).await.iter().flat_map(|of| &of.1) {
        all.entry(summary.labels.identity).or_default().add(summary.contents);
    }
    Vec::from_iter((0..count).map(|number| all[&Identity::of(&series(number), KEY)]))
}

/// Loads all listed series, first the odd and then the even positions, and returns their samples. Asserts that each
/// summary matches the loaded labels.
fn load(listed: Listed, range: TimeRange) -> Content {
    let mut content = Content::new();
    for (mut inventory, summaries) in listed {
        for first in [1, 0] {
            let (numbers, mut loaded) = (Vec::from_iter((first..summaries.len() as u32).step_by(2)), Vec::new());
            inventory.load(&numbers, &mut loaded).unwrap();
            assert_eq!(loaded.len(), numbers.len());
            for (number, series) in numbers.into_iter().zip(loaded) {
                let expected = listing().describe(&series.labels, Identity::of(&series.labels, KEY));
                assert_eq!(summaries[number as usize].labels, expected);
                let mut buffer = SampleBuffer::default();
                series.samples.read(range, &mut buffer).unwrap();
                let bits = buffer.values.iter().map(|value| value.to_bits());
                let samples = content.entry(series.labels.to_string()).or_default();
                samples.extend(buffer.timestamps.iter().copied().zip(bits));
            }
        }
    }
    content
}

async fn open() -> Arc<Ingester> {
    World::in_memory(&MemoryFs::new()).open().await
}

async fn delete(ingester: &Ingester, number: usize, range: TimeRange) {
    let selectors = vec![vec![Matcher::equal("series", &number.to_string())]];
    (ingester.delete_series(&Tenant::default(), selectors, range).await).unwrap();
}

#[tokio::test]
async fn loading_from_an_inventory_returns_the_same_samples_as_a_select() {
    let (ingester, all) = (open().await, samples());
    // More series than one batch or one shard holds, some of them long and one with out-of-order samples.
    let own = |number: usize| {
        if number < 5 {
            &all[20..150]
        } else {
            &all[number % 100..][..1]
        }
    };
    push(
        &ingester,
        &batch(&Vec::from_iter((0..4200).map(|number| (series(number), own(number))))),
    )
    .await;
    push(&ingester, &batch(&[(series(0), &all[..20])])).await;
    let check = async || {
        for range in [
            TimeRange::ALL,
            TimeRange::new(all[10].0, all[30].0),
            TimeRange::new(all[160].0, i64::MAX),
        ] {
            let loaded = load(list(&ingester, range, false).await, range);
            assert_eq!(
                loaded,
                content_in(&ingester, "default-tenant", range).await,
                "{range:?}"
            );
        }
    };
    check().await;
    ingester.cut_now().await.unwrap();
    push(&ingester, &batch(&[(series(1), &all[150..]), (series(5000), &all)])).await;
    assert_eq!(
        list(&ingester, TimeRange::ALL, false).await.len(),
        2,
        "a block and the head"
    );
    delete(&ingester, 2, TimeRange::new(all[25].0, all[60].0)).await;
    delete(&ingester, 3, TimeRange::ALL).await;
    check().await;
}

#[tokio::test]
async fn digests_are_equal_only_for_equal_samples() {
    let (ingester, all) = (open().await, samples());
    // Build two unchanged copies of the samples and, for each sample, one variant that lacks it and one that changes
    // its value.
    let mut variants = vec![all.clone(); 2 + 2 * all.len()];
    for (index, [holed, changed]) in variants[2..].as_chunks_mut().0.iter_mut().enumerate() {
        holed.remove(index);
        changed[index].1 = f64::from_bits(changed[index].1.to_bits() ^ 1 << 40);
    }
    // Chunk boundaries depend on the series number, so each variant is compared with the same-numbered series in a
    // second ingester that has the unchanged samples.
    let reference = open().await;
    let numbered = |of: &dyn Fn(usize) -> usize| {
        let all = (0..variants.len()).map(|number| (series(number), &variants[of(number)][..]));
        batch(&all.collect::<Vec<(Labels, _)>>())
    };
    push(&ingester, &numbered(&|number| number)).await;
    push(&reference, &numbered(&|_| 0)).await;
    for stage in ["head", "block"] {
        let found = contents(&ingester, variants.len(), TimeRange::ALL, false).await;
        let expected = contents(&reference, variants.len(), TimeRange::ALL, false).await;
        for (number, (found, expected)) in found.iter().zip(&expected).enumerate() {
            assert_eq!(found.digest == expected.digest, number < 2, "{stage}: series {number}");
        }
        for one in [&ingester, &reference] {
            one.cut_now().await.unwrap();
        }
    }
    // A store gateway computes the digest from the loaded chunks, and must get the same value.
    let (mut block, summaries) = list(&ingester, TimeRange::ALL, false).await.remove(0);
    let mut loaded = Vec::new();
    block.load(&[0], &mut loaded).unwrap();
    assert_eq!(digest::of_samples(&*loaded[0].samples, KEY), Ok(summaries[0].contents));
}

#[tokio::test]
async fn digest_changes_with_ooo_samples_and_histograms_unless_only_the_newest_is_read() {
    let (ingester, all) = (open().await, samples());
    push(&ingester, &batch(&[0, 1, 2].map(|number| (series(number), &all[1..])))).await;
    push(&ingester, &batch(&[(series(1), &all[..1])])).await;
    let next = START + 200 * STEP;
    push(&ingester, &batch_of_histograms(2, &[(next, histogram(true, &[1.0]))])).await;
    let found = contents(&ingester, 3, TimeRange::ALL, false).await;
    assert!(found[0].digest != found[1].digest && found[0].digest != found[2].digest);
    assert_eq!(
        Vec::from_iter(found.iter().map(|of| of.has_other_than_floats)),
        [false, false, true]
    );
    let newest = contents(&ingester, 3, TimeRange::ALL, true).await;
    assert!(newest[0] == newest[1] && newest[0].digest != newest[2].digest);
}

#[tokio::test]
async fn inventory_load_succeeds_after_a_cut_but_fails_if_a_listed_series_was_dropped() {
    let (ingester, all) = (open().await, samples());
    let written = [(series(0), &all[..]), (series(1), &all[..])];
    push(&ingester, &batch(&written)).await;
    let listed = list(&ingester, TimeRange::ALL, false).await;
    ingester.cut_now().await.unwrap();
    assert_eq!(load(listed, TimeRange::ALL), expected(&written));

    push(&ingester, &batch(&[(series(2), &[(START + 200 * STEP, 1.0)])])).await;
    let (mut head, summaries) = list(&ingester, TimeRange::ALL, false).await.pop().unwrap();
    delete(&ingester, 2, TimeRange::ALL).await;
    let error = head.load(&[summaries.len() as u32 - 1], &mut Vec::new()).unwrap_err();
    assert_eq!(error.to_string(), "a listed series has left the head");
}
