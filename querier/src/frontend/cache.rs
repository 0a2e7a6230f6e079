//! The result cache: memory, and optionally Redis behind it. Keys include the data version, so no entry is ever
//! deleted: after a change it is no longer looked up.

use super::{
    FrontendSettings,
    lru::{Key, Lru},
    redis::Redis,
};
use bytes::Bytes;
use model::{
    env::Env,
    memory::{self, Charge, Consumer, Demand},
};
use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};
use std::sync::Arc;
use tracing_mutex::parkinglot::Mutex;

pub(super) struct Cache {
    memory: Mutex<Lru>,
    redis: Option<Arc<Redis>>,
    bytes: Gauge,
    charge: Charge,
}

impl memory::Cache for Cache {
    fn evict(&self, bytes: usize) {
        let mut memory = self.memory.lock();
        let bytes_max = memory.bytes.saturating_sub(bytes);
        memory.evict_to(bytes_max);
        self.report(&memory);
    }
}

impl Cache {
    pub(super) fn new(env: &Env, settings: &FrontendSettings, registry: &mut Registry) -> Arc<Self> {
        let (bytes, failures) = (Gauge::default(), Counter::default());
        registry.register("cache_bytes", "Size of the in-memory result cache", bytes.clone());
        registry.register("redis_failures", "Requests to Redis that failed", failures.clone());
        let cache = Arc::new(Self {
            memory: Mutex::new(Lru::new(settings.cache_bytes)),
            redis: Redis::new(env, settings, failures),
            bytes,
            charge: env.memory().charge(Consumer::Caches),
        });
        env.memory().register_cache(Arc::downgrade(&cache) as _);
        cache
    }

    /// Returns the cached value of each key, reading at most `bytes_max` from Redis.
    pub(super) async fn get(&self, keys: &[Option<Key>], bytes_max: usize) -> Vec<Option<Bytes>> {
        let mut values = {
            let mut memory = self.memory.lock();
            Vec::from_iter(keys.iter().map(|key| memory.get(key.as_ref()?)))
        };
        let missing =
            (0..keys.len()).filter_map(|index| Some((index, keys[index].filter(|_| values[index].is_none())?)));
        let (indices, missing): (Vec<usize>, Vec<Key>) = missing.unzip();
        if let Some(redis) = self.redis.as_ref().filter(|_| !missing.is_empty()) {
            let found = redis.get(&missing, bytes_max).await;
            self.remember(
                missing
                    .into_iter()
                    .zip(&found)
                    .filter_map(|(key, value)| Some((key, value.clone()?))),
            );
            for (index, value) in indices.into_iter().zip(found) {
                values[index] = value;
            }
        }
        values
    }

    pub(super) fn set(&self, entries: Vec<(Key, Bytes)>) {
        self.remember(entries.iter().cloned());
        if let Some(redis) = self.redis.as_ref().filter(|_| !entries.is_empty()) {
            redis.set(entries);
        }
    }

    fn remember(&self, entries: impl Iterator<Item = (Key, Bytes)>) {
        let mut memory = self.memory.lock();
        for (key, value) in entries {
            if self.charge.budget().check(Demand::Cache, value.len()).is_ok() {
                memory.insert(key, value);
                self.report(&memory);
            }
        }
    }

    fn report(&self, memory: &Lru) {
        self.charge.set(memory.bytes);
        self.bytes.set(memory.bytes as i64);
    }
}
