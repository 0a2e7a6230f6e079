use super::*;
use crate::{disk::Disk, sink::Durability};
use model::{sample::Exemplar, time::BLOCK_RANGE_MS};

fn series(number: i64, windows: i64) -> ExemplarSeries {
    let exemplar = |step: i64| Exemplar {
        labels: Labels::empty().with("trace_id", &format!("{:032x}", number * 1000 + step)),
        value: step as f64,
        at: (step - 4) * BLOCK_RANGE_MS / 4 + number,
    };
    ExemplarSeries {
        labels: Labels::empty().with("__name__", "m").with("pod", &number.to_string()),
        exemplars: (0..4 * windows).map(exemplar).collect(),
    }
}

fn file(all: &[ExemplarSeries]) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(EXEMPLARS_FILE);
    let mut writer = PageWriter::create(&Disk, &path).unwrap();
    write_exemplars(&mut writer, all).unwrap();
    writer.finish(Durability::Later).unwrap();
    model::env::Fs::read(&Disk, &path).unwrap().to_vec()
}

fn read(file: &[u8]) -> Result<Vec<ExemplarSeries>, String> {
    let mut all = Vec::new();
    for page in pages_of(file)? {
        all.extend(read_exemplars(&page, page.within(file))?);
    }
    Ok(merge_exemplars(all))
}

#[test]
fn duplicate_exemplars_merge_and_narrow_queries_read_few_pages() {
    let copies = (0..1000).chain(0..500).map(|number| series(number, 4));
    let all = merge_exemplars(copies.collect());
    assert_eq!((all.len(), all[0].exemplars.len()), (1000, 16));
    let file = file(&all);
    assert_eq!(read(&file).unwrap(), all);

    let pages = pages_of(&file).unwrap();
    let count = |selector: &[Matcher], range| {
        let needed = |page: &&Page| page.may_match(&[selector.to_vec()], range);
        pages.iter().filter(needed).count()
    };
    assert!(pages.len() >= 24);
    assert_eq!(count(&[], TimeRange::new(0, 60_000)), pages.len() / 4);
    assert!((4..=8).contains(&count(&[Matcher::equal("pod", "7")], TimeRange::ALL)));
}

#[test]
fn every_flipped_byte_and_truncation_is_detected() {
    let file = file(&[series(1, 2)]);
    for at in 0..file.len() {
        let mut damaged = file.clone();
        damaged[at] ^= 1 << (at % 8);
        assert!(read(&damaged).is_err() && read(&file[..at]).is_err(), "{at}");
    }
}
