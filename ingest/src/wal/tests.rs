//! Tests of the WAL's log, outbox and writer, without the background task.

use super::*;
use futures::{FutureExt as _, executor::block_on, task::ArcWake};
use model::env::{Fs as _, memory::MemoryFs};
use prometheus_client::registry::Registry;
use std::{
    path::Path,
    sync::mpsc,
    task::{Context, Poll},
    thread,
};

fn wal() -> Arc<Wal> {
    let (fs, policy) = (MemoryFs::new(), SyncPolicy::EveryWrite);
    fs.create_dir(Path::new("/wal")).unwrap();
    let writer = Writer::new(Arc::new(fs), Path::new("/wal"), 1, 0, policy);
    let metrics = Arc::new(Metrics::new(&mut Registry::default()));
    Wal::new(Log::new(0, 1000), writer, Vec::new(), 0, policy, metrics)
}

fn encode(log: &mut Log) {
    log.prepare();
    log.record(format::RecordKind::Floats, 0, |out| out.extend([1; 400]));
}

#[test]
#[expect(
    clippy::disallowed_methods,
    reason = "a writer that waits must fail the test and not hang it"
)]
fn submitted_records_are_written_while_a_commit_holds_the_log() {
    let wal = wal();
    let mut log = wal.log();
    for _ in 0..5 {
        encode(&mut log);
        wal.submit(&mut log);
    }
    encode(&mut log);
    let (writing, (sender, receiver)) = (Arc::clone(&wal), mpsc::channel());
    thread::spawn(move || {
        writing.empty_outbox();
        writing.write(true);
        sender.send(())
    });
    receiver.recv_timeout(Duration::from_secs(10)).unwrap();
    assert_eq!(wal.wait(5).now_or_never(), Some(Ok(())));
    assert_eq!(wal.wait(6).now_or_never(), None);
    let firsts: Vec<u64> = wal
        .segments
        .lock()
        .iter()
        .map(|segment| segment.first_sequence)
        .collect();
    assert_eq!((firsts, wal.waiting_bytes()), (vec![1, 4], 0));
}

#[derive(Default)]
struct Woken(AtomicUsize);

impl ArcWake for Woken {
    fn wake_by_ref(woken: &Arc<Self>) {
        woken.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn waiter_is_not_woken_until_its_record_is_acknowledged_or_the_wal_fails() {
    let (wal, woken) = (wal(), Arc::<Woken>::default());
    let waker = futures::task::waker(Arc::clone(&woken));
    let mut context = Context::from_waker(&waker);
    let mut waits = [2, 3].map(|sequence| Box::pin(wal.wait(sequence)));
    assert!(waits.iter_mut().all(|wait| wait.poll_unpin(&mut context).is_pending()));
    for (acknowledged, wakes) in [(1, 0), (2, 1)] {
        wal.publish(|status| status.acknowledged = acknowledged);
        assert_eq!(woken.0.load(Ordering::Relaxed), wakes);
    }
    wal.publish(|status| status.failure = Some("full".into()));
    let outcomes = waits.map(|mut wait| wait.poll_unpin(&mut context));
    assert_eq!(outcomes, [Ok(()), Err("full".into())].map(Poll::Ready));
}

#[test]
fn cancelled_waiters_do_not_accumulate() {
    let wal = wal();
    (0..1000).for_each(|_| assert_eq!(wal.wait(1).now_or_never(), None));
    assert!(wal.waiters.lock().len() < 10);
}

#[test]
fn finished_segment_is_listed_with_its_full_size() {
    let policy = SyncPolicy::EveryWrite;
    let fs = MemoryFs::new();
    fs.create_dir(Path::new("/wal")).unwrap();
    let mut writer = Writer::new(Arc::new(fs), Path::new("/wal"), 1, 0, policy);
    let mut segments = Vec::new();
    for (sequence, starts_segment, bytes) in [(1, true, 100), (2, false, 1000), (3, true, 10)] {
        writer.add(vec![log::Part {
            starts_segment,
            first_sequence: sequence,
            last_sequence: sequence,
            bytes: vec![1; bytes],
        }]);
        writer.step(true).1.unwrap();
        update_segments(&mut segments, writer.take_changed());
    }
    let sizes = segments.iter().map(|segment| (segment.number, segment.bytes));
    assert_eq!(sizes.collect::<Vec<_>>(), [(1, 1140), (2, 40)]);
    // A retired segment must not be added again.
    segments.remove(0);
    let first = SegmentInfo {
        number: 1,
        ..segments[0]
    };
    update_segments(&mut segments, vec![first]);
    assert_eq!(segments.len(), 1);
}

#[test]
#[expect(clippy::disallowed_methods, reason = "two real threads must meet")]
fn starting_a_segment_does_not_hang_if_the_file_appears_while_the_status_is_read() {
    let wal = wal();
    let (sender, receiver) = mpsc::channel();
    wal.status.send_modify(|_| {
        // The status is locked here, so `roll` blocks just before reading it.
        let rolling = Arc::clone(&wal);
        thread::spawn(move || sender.send(block_on(rolling.roll())));
        thread::sleep(Duration::from_millis(50));
        wal.segments.lock().push(SegmentInfo {
            number: 1,
            first_sequence: 1,
            continues: false,
            bytes: 0,
        });
    });
    assert_eq!(receiver.recv_timeout(Duration::from_secs(10)), Ok(Ok(1)));
}
