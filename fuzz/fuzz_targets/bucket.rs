//! Edits the JSON objects of a small bucket and gives them correct checksums. A gateway then follows the bucket's index,
//! another one starts from its cache and lists the bucket, and a compactor plans a pass.
//!
//! The input is a list of edits: two bytes select a JSON value, one selects the change, and eight are its operand.
#![no_main]
#[path = "../env.rs"]
mod env;
#[allow(dead_code, reason = "other targets use more of it")]
#[path = "../samples.rs"]
mod samples;
#[path = "../seeds.rs"]
mod seeds;

use env::NOW;
use futures::TryStreamExt as _;
use model::{
    env::Env,
    matcher::Matcher,
    sample::SampleBuffer,
    select::{Resolution, SelectRequest, SelectTenants as _},
    tenant::Tenant,
    time::TimeRange,
};
use object_store::{ObjectStore as _, ObjectStoreExt as _, memory::InMemory, path::Path};
use prometheus_client::registry::Registry;
use serde_json::{Value, json};
use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};
use storage::{
    block::{BlockMeta, BlockWriter, Partition},
    bucket::{DeletionRequest, block_object, expect_blocks, upload_block, vanished_blocks, write_deletion},
    chunk::encode_floats,
    compact::{Compactor, CompactorSettings},
    downsample::downsample,
    gateway::{Gateway, GatewaySettings},
};
use ulid::Ulid;
use xxhash_rust::xxh3::xxh3_64;

const HOUR: i64 = 3_600_000;
const ROOT: &str = "narthex-index/root";
const CURRENT: &str = "narthex-index/current";

/// The bucket before any edit.
struct Template {
    store: InMemory,
    /// The JSON objects, with the root before the record that names it.
    objects: Vec<(Path, Value)>,
    /// The values that can be edited, each as its object's index and a JSON pointer.
    places: Vec<(usize, String)>,
}

static TEMPLATE: LazyLock<Template> = LazyLock::new(|| env::run(template));

fn gateway(env: &Env, store: &Arc<InMemory>) -> Gateway {
    let mut settings = GatewaySettings::new("/cache");
    settings.writes_manifest = true;
    let gateway = Gateway::new(env.clone(), store.clone(), settings, &mut Registry::default());
    gateway.expect_sync_every(Duration::from_secs(60));
    gateway
}

fn meta(number: u128, tenant: &str, hour: i64) -> BlockMeta {
    let labels = [("tenant_id".to_owned(), tenant.to_owned())];
    BlockMeta::new(Ulid::from_parts(1000, number), hour * HOUR, (hour + 2) * HOUR).with_thanos(labels.into(), "receive")
}

/// Uploads two partitions, a compacted block with enough sources to be abridged, its downsampled form, and a block of
/// another tenant. Adds a deletion request and an expected block.
async fn fill(env: &Env, store: &InMemory) {
    let mut metas = [(1, "a", 0), (2, "a", 0), (3, "a", 2), (4, "a", 2), (5, "b", 0)].map(|(n, t, h)| meta(n, t, h));
    for (index, meta) in (0..2).zip(&mut metas) {
        let all = Partition::all("a", vec!["le".to_owned()]);
        all.with_prefix(1, index).store(meta);
    }
    for meta in &mut metas[2..4] {
        meta.compaction.level = 2;
        meta.compaction.sources = (0..70).map(|time| Ulid::from_parts(time, 7)).collect();
    }
    metas[3].thanos.as_mut().unwrap().downsample.resolution = 300_000;
    let dir = std::path::Path::new("/blocks");
    env.fs.create_dir(dir).unwrap();
    for meta in &metas {
        let mut chunks = vec![encode_floats(&[meta.min_time, meta.min_time + HOUR], &[1.0, 2.0])];
        if meta.resolution() > 0 {
            chunks = downsample(&chunks, meta.resolution()).unwrap();
        }
        let symbols = ["__name__", "fuzz", "job", "metric"];
        let mut writer = BlockWriter::create(env.fs.clone(), dir, meta.clone(), symbols).unwrap();
        writer.add_series(&samples::labels(), &chunks).unwrap();
        writer.finish().unwrap();
        let dir = dir.join(meta.ulid.to_string());
        upload_block(store, &*env.fs, &dir, 1000).await.unwrap();
    }
    let (tenant, selectors) = (Tenant::new("a").unwrap(), [vec![Matcher::equal("job", "fuzz")]]);
    let range = TimeRange::new(0, 2 * HOUR);
    let mut request = DeletionRequest::new(Ulid::from_parts(2000, 1), &tenant, &selectors, range);
    request.cover(&metas[2], Default::default());
    write_deletion(store, &request).await.unwrap();
    expect_blocks(store, &[&meta(6, "b", 2)], NOW).await.unwrap();
}

async fn template(env: Env) -> Template {
    let store = Arc::new(InMemory::new());
    fill(&env, &store).await;
    // Only a large bucket gets a root.
    let padding = Vec::from_iter((0..1001).map(|number| block_object(Ulid::nil(), &number.to_string())));
    for path in &padding {
        store.put(path, "".into()).await.unwrap();
    }
    let lister = gateway(&env, &store);
    while lister.sync().await.unwrap().from_manifest {}
    for path in &padding {
        store.delete(path).await.unwrap();
    }
    let (mut objects, mut places) = (Vec::new(), Vec::new());
    for object in store.list(None).try_collect::<Vec<_>>().await.unwrap() {
        let bytes = store.get(&object.location).await.unwrap().bytes().await.unwrap();
        let plain = zstd::decode_all(&bytes[..]).unwrap_or(bytes.to_vec());
        let start = plain.iter().position(|byte| b"{[".contains(byte)).unwrap_or(0);
        if let Ok(mut value) = serde_json::from_slice::<Value>(&plain[start..]) {
            // A follower accepts a shard with another fingerprint only if it is newer than the root.
            if object.location.as_ref() == ROOT {
                value["listed"] = (NOW - 1).into();
            }
            objects.push((object.location, value));
        }
    }
    objects.sort_by_key(|(path, _)| path.as_ref() == CURRENT);
    for (index, (_, value)) in objects.iter().enumerate() {
        places.extend(pointers(value).into_iter().map(|pointer| (index, pointer)));
    }
    Template {
        store: store.fork(),
        objects,
        places,
    }
}

/// Returns the JSON pointers of `value` and its parts, but only of the first items of a list.
fn pointers(value: &Value) -> Vec<String> {
    let parts = match value {
        Value::Array(items) => Vec::from_iter((0..4).map(|index| index.to_string()).zip(items)),
        Value::Object(fields) => Vec::from_iter(fields.iter().map(|(key, part)| (key.replace('/', "~1"), part))),
        _ => Vec::new(),
    };
    let mut all = vec![String::new()];
    for (key, part) in parts {
        all.extend(pointers(part).iter().map(|rest| format!("/{key}{rest}")));
    }
    all
}

fn edit(values: &mut [Value], [low, high, change, operand @ ..]: [u8; 11]) -> Option<()> {
    let place = |number| &TEMPLATE.places[usize::from(u16::from_le_bytes(number)) % TEMPLATE.places.len()];
    let ((object, pointer), (source, copied)) = (place([low, high]), place([operand[0], operand[1]]));
    let (value, number) = (values[*object].pointer_mut(pointer)?, i64::from_le_bytes(operand));
    let copied = || TEMPLATE.objects[*source].1.pointer(copied).cloned();
    *value = match change % 10 {
        0 => json!(number >> (operand[0] % 64)),
        1 => json!(u64::MAX >> (operand[0] % 64)),
        2 => json!(i64::MAX - i64::from(operand[0])),
        3 => json!(i64::MIN + i64::from(operand[0])),
        4 => json!(value.as_i64()?.wrapping_add(number >> (operand[0] % 64))),
        5 => json!(String::from_utf8_lossy(&operand[..usize::from(operand[7] % 8)])),
        6 => json!(Ulid::from_parts(number as u64 >> (operand[0] % 64), operand[1].into())),
        7 => copied()?,
        8 => json!([value.as_array()?.clone(), vec![copied()?]].concat()),
        _ => json!(value.as_array()?.get(1..)?),
    };
    Some(())
}

async fn write(store: &InMemory, mut values: Vec<Value>) {
    for ((path, original), value) in TEMPLATE.objects.iter().zip(&mut values) {
        let name = path.as_ref();
        if let Some(stored) = value.get_mut("stored_root") {
            let root = store.head(&ROOT.into()).await.unwrap();
            let (time, tag) = (root.last_modified.timestamp_millis(), root.e_tag.unwrap_or_default());
            *stored = xxh3_64(format!("{} {time} {tag}", root.size).as_bytes()).into();
        } else if value == original && name != ROOT {
            continue;
        }
        let mut bytes = value.to_string().into_bytes();
        if original.get("written").is_some() {
            let header = format!("narthex-manifest 1 {:08x}\n", crc32c::crc32c(&bytes));
            bytes.splice(..0, header.into_bytes());
        }
        if name.starts_with("narthex-index/") {
            bytes = zstd::bulk::compress(&bytes, 1).unwrap();
        }
        store.put(path, bytes.into()).await.unwrap();
    }
}

/// Reads all that `gateway` serves, and returns the number of samples.
async fn read(gateway: &Gateway) -> usize {
    let _ = (gateway.holds(), gateway.last_upload(), gateway.last_compaction());
    let mut count = 0;
    for (tenant, width_ms) in gateway.tenants().into_iter().zip([HOUR, 0].into_iter().cycle()) {
        let source = gateway.tenant_at(&tenant, Resolution::at_most(width_ms));
        let request = SelectRequest::new(vec![Matcher::equal("job", "fuzz")], TimeRange::new(0, NOW));
        let _ = source.catalog(&request).await;
        gateway.data_versions(&tenant, &[request.range]);
        assert!(gateway.partition_bits(&tenant, 0) <= Partition::BITS_MAX);
        let Ok(mut set) = source.select(request).await else {
            continue;
        };
        while let Some(Ok(batch)) = set.next().await {
            for series in batch {
                let mut samples = SampleBuffer::default();
                let _ = series.samples.read(TimeRange::ALL, &mut samples);
                count += samples.len();
            }
        }
    }
    count
}

fn run(bytes: &[u8]) {
    let (edits, _) = bytes.as_chunks();
    let mut values = Vec::from_iter(TEMPLATE.objects.iter().map(|(_, value)| value.clone()));
    edits.iter().take(32).for_each(|one| _ = edit(&mut values, *one));
    env::run(async |env| {
        let store = Arc::new(TEMPLATE.store.fork());
        write(&store, values).await;
        let follower = gateway(&env, &store);
        let _ = follower.refresh().await;
        let (loaded, count) = (follower.blocks().len(), read(&follower).await);
        // Before a read, a follower loads only the tenant that misses a block.
        let is_following = loaded == 1 && count > 0;
        assert!(is_following || !edits.is_empty(), "{loaded} blocks, {count} samples");
        let _ = follower.refresh().await;
        drop(follower);
        let _ = vanished_blocks(&*store, NOW).await;
        let lister = gateway(&env, &store);
        for _ in 0..2 {
            let _ = lister.sync().await;
        }
        read(&lister).await;
        let mut compactor = Compactor::new(env, store, CompactorSettings::new("/work"), &mut Registry::default());
        let _ = compactor.preview().await;
    });
}

/// Edits that add 0 to each value. A seed has four, because libFuzzer lengthens the inputs of a slow target too rarely.
fn seeds() -> Vec<Vec<u8>> {
    let edit = |place: u16| [&place.to_le_bytes()[..], &[4], &[0; 8]].concat();
    let edits = Vec::from_iter((0..TEMPLATE.places.len() as u16).map(edit));
    edits.chunks(4).map(<[_]>::concat).collect()
}

libfuzzer_sys::fuzz_target!(init: seeds::write(seeds()), |bytes: &[u8]| run(bytes));
