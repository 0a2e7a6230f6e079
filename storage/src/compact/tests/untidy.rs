//! Blocks as old releases of Prometheus and Thanos wrote them.

use super::{world::Data, *};
use crate::{
    block::{Block, BlockMeta, BlockWriter, INDEX_FILE, META_FILE},
    bucket::upload_block,
    chunk::encode_floats,
    gateway::{Gateway, GatewaySettings},
    index::{IndexWriter, Scan},
};
use model::{
    env::Fs as _,
    label::Labels,
    select::{SelectRequest, SelectTenants as _},
};
use proptest::prelude::*;
use std::{ops::Range, path::Path, sync::Arc};
use ulid::Ulid;

/// The labels in stored order, and the minutes of each chunk.
type Stored = (Vec<(String, String)>, Vec<Range<i64>>);

/// Uploads a block for the first two hours that has `series` just as they are. Equal chunks are stored once.
fn upload(world: &World, series: &[Stored]) -> Ulid {
    let (fs, ulid) = (MemoryFs::new(), Ulid::from_parts(1, 1));
    let dir = Path::new("/blocks").join(ulid.to_string());
    fs.create_dir(Path::new("/blocks")).unwrap();
    let spans = BTreeSet::from_iter(
        series
            .iter()
            .flat_map(|(_, chunks)| chunks)
            .map(|at| (at.start, at.end)),
    );
    let names = Vec::from_iter((0..spans.len()).map(|number| format!("{number:04}")));
    let symbols = names.iter().map(String::as_str).chain(["chunk"]);
    let mut writer = BlockWriter::create(
        Arc::new(fs.clone()),
        Path::new("/blocks"),
        BlockMeta::new(ulid, 0, DAY),
        symbols,
    )
    .unwrap();
    for (name, &(start, end)) in names.iter().zip(&spans) {
        let (times, values): (Vec<_>, Vec<_>) = (start..end).map(sample).unzip();
        let labels = Labels::new([("chunk", name.as_str())]).unwrap();
        writer.add_series(&labels, &[encode_floats(&times, &values)]).unwrap();
    }
    writer.finish().unwrap();
    let block = Block::open(&fs, &dir).unwrap();
    let mut scan = Scan::new(block.index(), &[], TimeRange::ALL, false).unwrap();
    let written = scan.next_batch(block.index(), usize::MAX).unwrap();

    let words = series
        .iter()
        .flat_map(|(labels, _)| labels)
        .flat_map(|(name, value)| [name, value]);
    let words = Vec::from_iter(BTreeSet::from_iter(words));
    let number = |word: &String| words.binary_search(&word).unwrap() as u32;
    let chunk = |at: &Range<i64>| written[spans.range(..(at.start, at.end)).count()].chunks[0];
    fs.remove_file(&dir.join(INDEX_FILE)).unwrap();
    let mut index = IndexWriter::create(&fs, &dir.join(INDEX_FILE), &words).unwrap();
    let mut series = series.to_vec();
    series.sort_by(|a, b| a.0.cmp(&b.0));
    for (labels, chunks) in &series {
        let pairs = Vec::from_iter(labels.iter().map(|(name, value)| (number(name), number(value))));
        index
            .write_series(&pairs, &Vec::from_iter(chunks.iter().map(chunk)))
            .unwrap();
    }
    index.finish().unwrap();
    let mut meta = BlockMeta::new(ulid, 0, 2 * HOUR).with_thanos([("tenant_id".into(), "t".into())].into(), "receive");
    meta.stats = block.meta().stats.clone();
    crate::file::replace(&fs, &dir.join(META_FILE), &meta.to_json()).unwrap();
    block_on(upload_block(&*world.bucket, &fs, &dir, 0)).unwrap();
    ulid
}

fn sample(minute: i64) -> (i64, f64) {
    (minute * 60_000, minute as f64)
}

fn expected(series: &[Stored]) -> Data {
    let mut minutes = std::collections::BTreeMap::<String, BTreeSet<i64>>::new();
    for (labels, chunks) in series {
        let name = Labels::new(labels.iter().filter(|(_, value)| !value.is_empty()).cloned())
            .unwrap()
            .to_string();
        minutes
            .entry(name)
            .or_default()
            .extend(chunks.iter().cloned().flatten());
    }
    let samples = |(name, minutes): (_, BTreeSet<_>)| (name, Vec::from_iter(minutes.into_iter().map(sample)));
    minutes.into_iter().map(samples).collect()
}

fn pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    Vec::from_iter(
        pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned())),
    )
}

fn any_series() -> impl Strategy<Value = Stored> {
    let labels = prop::collection::btree_map("[abc]", "[xy]?", 0..4).prop_map(|mut labels| {
        labels.insert("d".to_owned(), "x".to_owned());
        Vec::from_iter(labels)
    });
    let chunk = (0..8i64, 1..5i64).prop_map(|(start, length)| start * 10..(start + length) * 10);
    (labels.prop_shuffle(), prop::collection::vec(chunk, 1..5))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn untidy_series_are_served_verified_and_compacted(series in prop::collection::vec(any_series(), 1..12)) {
        let world = World::new();
        let ulid = upload(&world, &series);
        let mut data = expected(&series);
        prop_assert_eq!(&world.query("t"), &data);
        prop_assert_eq!(block_on(editor(&world).damage(ulid)).unwrap(), None);

        world.upload(2, "receive tenant_id=t", &["m=a"], 0..1, |minute| minute as f64);
        data.insert(r#"{m="a"}"#.to_owned(), vec![sample(120)]);
        prop_assert_eq!(world.compact().compacted, 1);
        prop_assert_eq!(&world.query("t"), &data);
    }
}

#[test]
fn repair_keeps_chunks_outside_the_time_range_of_their_block() {
    let (world, series) = (World::new(), [(pairs(&[("m", "a")]), vec![0..120, 120..125])]);
    let ulid = upload(&world, &series);
    block_on(editor(&world).repair(ulid)).unwrap();
    assert_eq!(world.blocks()[0].max_time, 124 * 60_000 + 1);
    assert_eq!(world.query("t"), expected(&series));
}

#[tokio::test]
async fn unsorted_labels_that_show_late_fail_one_query_instead_of_misordering_it() {
    let world = World::new();
    let tidy = |number: u32| (pairs(&[("b", &format!("{number:05}"))]), vec![0..1, 1..2]);
    let mut series = Vec::from_iter((0..70_000).map(tidy));
    series.push((pairs(&[("c", "x"), ("a", "x")]), vec![0..1, 1..2]));
    upload(&world, &series);
    let (env, settings) = (world.env(&MemoryFs::new()), GatewaySettings::new("/cache"));
    let gateway = Gateway::new(env, world.bucket.clone(), settings, &mut Default::default());
    while gateway.sync().await.unwrap().from_manifest {}
    let select = gateway.tenant(&world.settings.default_tenant);
    let read = async || {
        let mut set = select.select(SelectRequest::new(Vec::new(), TimeRange::ALL)).await?;
        let mut found = Vec::new();
        while let Some(batch) = set.next().await {
            found.extend(batch?.into_iter().map(|series| series.labels));
        }
        Ok::<_, model::select::SelectError>(found)
    };
    assert!(read().await.unwrap_err().to_string().contains("unsorted series"));
    let found = read().await.unwrap();
    assert!(found.len() == series.len() && found.is_sorted());
}
