//! Tests lookup, prediction, update and eviction in the series cache.

use super::{testing::TestRng, *};

fn series_cache(entries_max: usize, tenants_max: usize) -> SeriesCache {
    SeriesCache::new(&TestRng::new(1), entries_max, tenants_max)
}

fn key(series_cache: &SeriesCache, number: u64) -> Key {
    series_cache.hasher().key(&number.to_le_bytes())
}

fn tenant(id: &str) -> Tenant {
    Tenant::new(id).unwrap()
}

/// Inserts the series `numbers`, each with its own number as its reference.
fn learn(series_cache: &SeriesCache, cache: &TenantCache, numbers: impl IntoIterator<Item = u64>) {
    let inserts: Vec<_> = numbers
        .into_iter()
        .map(|number| (key(series_cache, number), SeriesRef(number)))
        .collect();
    series_cache.learn(cache, &inserts);
}

#[test]
fn series_are_found_in_any_order() {
    let series_cache = series_cache(10_000, 10);
    let cache = series_cache.tenant(&tenant("a"));
    learn(&series_cache, &cache, 0..1_000);
    for step in [1, 7, 333, 999] {
        for _ in 0..2 {
            let mut reader = cache.reader();
            for index in 0..1_000 {
                let number = index * step % 1_000;
                assert_eq!(
                    reader.find(key(&series_cache, number)),
                    Found::Known(SeriesRef(number)),
                    "step {step}"
                );
            }
        }
    }
    assert_eq!(cache.reader().find(key(&series_cache, 1_000)), Found::Missing);
}

#[test]
fn repeated_or_missing_series_do_not_affect_later_lookups() {
    let series_cache = series_cache(100, 10);
    let cache = series_cache.tenant(&tenant("a"));
    learn(&series_cache, &cache, 0..5);
    for _ in 0..3 {
        let mut reader = cache.reader();
        for number in [0, 0, 1, 77, 2, 1, 4, 4, 3] {
            let expected = if number == 77 {
                Found::Missing
            } else {
                Found::Known(SeriesRef(number))
            };
            assert_eq!(reader.find(key(&series_cache, number)), expected);
        }
    }
}

#[test]
fn new_reference_replaces_the_old_one() {
    let series_cache = series_cache(100, 10);
    let cache = series_cache.tenant(&tenant("a"));
    learn(&series_cache, &cache, [5]);
    series_cache.learn(&cache, &[(key(&series_cache, 5), SeriesRef(50))]);
    assert_eq!(cache.reader().find(key(&series_cache, 5)), Found::Known(SeriesRef(50)));
    assert_eq!(series_cache.entries(), 1);
}

#[test]
fn tenants_have_separate_caches() {
    let series_cache = series_cache(100, 10);
    learn(&series_cache, &series_cache.tenant(&tenant("a")), [5]);
    assert_eq!(
        series_cache.tenant(&tenant("b")).reader().find(key(&series_cache, 5)),
        Found::Missing
    );
    assert!(matches!(
        series_cache.tenant(&tenant("a")).reader().find(key(&series_cache, 5)),
        Found::Known(_)
    ));
}

#[test]
fn cache_is_bounded_and_keeps_entries_in_use() {
    let series_cache = series_cache(1_000, 10);
    let cache = series_cache.tenant(&tenant("a"));
    learn(&series_cache, &cache, 0..10);
    for round in 1..100u64 {
        learn(&series_cache, &cache, round * 100..round * 100 + 100);
        for number in 0..10 {
            let found = cache.reader().find(key(&series_cache, number));
            match found {
                Found::Expiring(reference) => series_cache.learn(&cache, &[(key(&series_cache, number), reference)]),
                found => assert_eq!(found, Found::Known(SeriesRef(number)), "round {round}"),
            }
        }
        assert!(
            series_cache.entries() <= 1_000 + 110,
            "{} spellings",
            series_cache.entries()
        );
    }
    assert_eq!(cache.reader().find(key(&series_cache, 150)), Found::Missing);
}

#[test]
fn churning_tenants_evict_only_their_own_entries_and_memory_is_accounted_for() {
    let memory = Budget::new(1 << 30);
    let series_cache = series_cache(1_000, 10).charged_to(&memory);
    learn(&series_cache, &series_cache.tenant(&tenant("quiet")), 0..100);
    for round in 0..200u64 {
        let noisy = series_cache.tenant(&tenant(&format!("noisy-{}", round % 3)));
        learn(&series_cache, &noisy, round * 70..round * 70 + 70);
        assert!(series_cache.entries() <= 1_000);
        assert_eq!(
            memory.charged(Consumer::Series),
            series_cache.entries() * CACHE_ENTRY_BYTES
        );
    }
    let quiet = series_cache.tenant(&tenant("quiet"));
    for number in 0..100 {
        assert_eq!(
            quiet.reader().find(key(&series_cache, number)),
            Found::Known(SeriesRef(number))
        );
    }
    series_cache.forget();
    assert_eq!(memory.used(), 0);
}

#[test]
fn flood_of_new_tenants_evicts_only_idle_tenants() {
    let series_cache = series_cache(1_000, 3);
    for id in ["a", "b", "c"] {
        learn(&series_cache, &series_cache.tenant(&tenant(id)), [1]);
    }
    // Tenants beyond the limit get no cache. Every third of their requests rotates all generations, and two rotations
    // evict the idle tenants.
    for flood in 0..5 {
        let cache = series_cache.tenant(&tenant(&format!("flood-{flood}")));
        learn(&series_cache, &cache, 100..600);
        assert_eq!(cache.reader().find(key(&series_cache, 1)), Found::Missing);
        let expected = if flood == 2 {
            Found::Expiring(SeriesRef(1))
        } else {
            Found::Known(SeriesRef(1))
        };
        assert_eq!(
            series_cache.tenant(&tenant("a")).reader().find(key(&series_cache, 1)),
            expected,
            "after {flood}"
        );
        learn(&series_cache, &series_cache.tenant(&tenant("a")), [1]);
    }
    series_cache.tenant(&tenant("flood-5"));
    let kept: Vec<_> = series_cache
        .tenants
        .read()
        .keys()
        .map(|tenant| tenant.to_string())
        .collect();
    assert_eq!(kept, ["a"]);
    assert!(matches!(
        series_cache.tenant(&tenant("a")).reader().find(key(&series_cache, 1)),
        Found::Expiring(_)
    ));
}

#[test]
fn unused_entries_expire_after_two_rotations() {
    let series_cache = series_cache(10, 10);
    let age = |minutes: u64| series_cache.age(Duration::from_secs(60 * minutes));
    let cache = series_cache.tenant(&tenant("a"));
    let find = |number| cache.reader().find(key(&series_cache, number));
    let all = [1, 2].map(|number| (key(&series_cache, number), SeriesRef(number)));
    age(100);
    series_cache.learn(&cache, &all);
    age(129);
    assert_eq!([1, 2].map(find), [1, 2].map(|number| Found::Known(SeriesRef(number))));
    age(130);
    assert_eq!(
        [1, 2].map(find),
        [1, 2].map(|number| Found::Expiring(SeriesRef(number)))
    );
    // Reinsert series 1, as a request that still uses it would.
    series_cache.learn(&cache, &all[..1]);
    age(131);
    assert_eq!(series_cache.entries(), 3);
    age(161);
    assert_eq!([1, 2].map(find), [Found::Expiring(SeriesRef(1)), Found::Missing]);
}

#[test]
fn different_secrets_give_different_keys() {
    let one = SeriesCache::new(&TestRng::new(1), 10, 10);
    let two = SeriesCache::new(&TestRng::new(2), 10, 10);
    for len in [1, 16, 17, 128, 129, 240, 241, 1_000] {
        let bytes = vec![7u8; len];
        assert_ne!(one.hasher().key(&bytes), two.hasher().key(&bytes), "{len} bytes");
    }
}

#[test]
fn distinct_key_lists_have_distinct_keys() {
    let series_cache = series_cache(10, 10);
    let hasher = series_cache.hasher();
    let keys: Vec<Key> = (0..200).map(|number| key(&series_cache, number)).collect();
    let mix = |list: &[Key]| {
        let mut mixer = hasher.mixer();
        list.iter().for_each(|key| mixer.add(*key));
        mixer.finish()
    };
    let mut seen = std::collections::HashSet::new();
    for len in 0..200 {
        assert!(seen.insert(mix(&keys[..len])), "{len} keys");
        assert!(len == 0 || seen.insert(mix(&keys[len..])), "all but {len} keys");
    }
    // Swapping neighbours or whole blocks changes the key.
    for position in 0..199 {
        let mut swapped = keys.clone();
        swapped.swap(position, position + 1);
        assert!(seen.insert(mix(&swapped)), "{position} exchanged");
    }
    let mut blocks = keys.clone();
    blocks[..128].rotate_left(64);
    assert!(seen.insert(mix(&blocks)));
    assert_eq!(mix(&keys), mix(&keys.clone()));
}

/// Hash indexes rely on the low bits of `spread` being evenly distributed.
#[test]
fn hashes_of_key_lists_are_evenly_distributed_in_their_low_bits() {
    let series_cache = series_cache(10, 10);
    let mut buckets = [0u32; 256];
    for number in 0..25_600 {
        let mut mixer = series_cache.hasher().mixer();
        mixer.add(key(&series_cache, 1));
        mixer.add(key(&series_cache, number));
        buckets[(mixer.finish().spread() & 0xff) as usize] += 1;
    }
    assert!(buckets.iter().all(|count| (40..200).contains(count)), "{buckets:?}");
}
