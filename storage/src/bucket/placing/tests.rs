use super::*;
use model::env::memory::MemoryFs;

const FOLDER: &str = "/bucket";

fn content(number: usize) -> Vec<u8> {
    format!("object {number}").into_bytes().repeat(number + 1)
}

/// Creates `count` objects; every second one has a durable source file to link.
fn prepare(fs: &MemoryFs, count: usize) -> Vec<Object> {
    fs.create_dir(Path::new(FOLDER)).unwrap();
    fs.create_dir(Path::new("/data")).unwrap();
    let object = |number: usize| {
        let source = (number.is_multiple_of(2)).then(|| PathBuf::from(format!("/data/{number}")));
        if let Some(source) = &source {
            fs.create(source).unwrap().append(&content(number)).unwrap();
        }
        Object {
            target: PathBuf::from(format!("{FOLDER}/block-{}/chunks/{number}", number / 3)),
            source,
            content: Some(PutPayload::from(content(number))),
        }
    };
    let objects = (0..count).map(object).collect();
    fs.sync_all(Path::new("/")).unwrap();
    objects
}

/// Returns whether the object exists, and asserts that it is complete if so.
fn exists(fs: &MemoryFs, object: &Object) -> bool {
    let found = fs.read(&object.target).ok();
    let whole = object
        .content
        .as_ref()
        .unwrap()
        .iter()
        .flatten()
        .copied()
        .collect::<Vec<u8>>();
    assert!(
        found.is_none() || found == Some(whole),
        "half of {}",
        object.target.display()
    );
    found.is_some()
}

/// One batch size that is synced file by file and one that uses a file system sync.
const COUNTS: [usize; 2] = [3, SYNC_ALL_OBJECTS_MIN + 3];

#[test]
fn acknowledged_objects_survive_power_loss_at_every_step() {
    for (count, refuses) in [(COUNTS[0], false), (COUNTS[1], false), (COUNTS[1], true)] {
        for stop in 0.. {
            let fs = MemoryFs::new();
            let objects = prepare(&fs, count);
            if refuses {
                fs.refuse_sync_all();
            }
            let before = fs.steps();
            fs.stop_at(before + stop + 1);
            let written = write_all(&fs, Path::new(FOLDER), &objects);
            let is_over = fs.steps() - before <= stop;
            let fs = fs.power_loss(stop);
            for (object, written) in objects.iter().zip(&written) {
                assert!(
                    exists(&fs, object) || written.is_err(),
                    "step {stop}: {} is lost",
                    object.target.display()
                );
            }
            // A retry must cope with the leftovers of this attempt.
            let again = write_all(&fs, Path::new(FOLDER), &objects);
            assert!(again.iter().all(Result::is_ok));
            let fs = fs.power_loss(stop);
            assert!(objects.iter().all(|object| exists(&fs, object)));
            if is_over {
                assert!(written.iter().all(Result::is_ok) && stop > 5);
                break;
            }
        }
    }
}

#[test]
fn failed_fsync_fails_only_one_object_of_a_batch() {
    // In the large batch, the file system sync consumes the first injected failure.
    for (count, failures) in [(COUNTS[0], 1), (COUNTS[1], 2)] {
        let fs = MemoryFs::new();
        let objects = prepare(&fs, count);
        fs.fail_syncs(failures);
        let written = write_all(&fs, Path::new(FOLDER), &objects);
        assert_eq!(written.iter().filter(|written| written.is_err()).count(), 1);
        let matches_results = |fs: &MemoryFs| {
            let mut each = objects.iter().zip(&written);
            each.all(|(object, written)| exists(fs, object) == written.is_ok())
        };
        assert!(matches_results(&fs));
        assert!(matches_results(&fs.power_loss(1)));
    }
}

#[test]
fn full_disk_leaves_no_temporary_files() {
    let fs = MemoryFs::new();
    let mut objects = prepare(&fs, COUNTS[1]);
    objects.iter_mut().for_each(|object| object.source = None);
    let used = fs.used();
    fs.set_capacity(Some(used + 4));
    assert!(write_all(&fs, Path::new(FOLDER), &objects).iter().all(Result::is_err));
    assert_eq!(fs.used(), used);
    assert!(!objects.iter().any(|object| exists(&fs, object)));
}

#[test]
fn last_write_to_an_object_wins_within_and_across_batches() {
    let mut fs = MemoryFs::new();
    let mut objects = prepare(&fs, COUNTS[1]);
    let target = objects[0].target.clone();
    objects.iter_mut().for_each(|object| object.target.clone_from(&target));
    for _ in 0..2 {
        assert!(write_all(&fs, Path::new(FOLDER), &objects).iter().all(Result::is_ok));
        fs = fs.power_loss(1);
        assert!(exists(&fs, objects.last().unwrap()));
        assert_eq!(fs.list(target.parent().unwrap()).unwrap().len(), 1);
    }
}
