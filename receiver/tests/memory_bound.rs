//! Bounds the memory used by hostile bodies. It measures the process's peak, so it must be the only test in this
//! binary.

mod common;

use common::*;
use futures::executor::block_on;
use prometheus_client::registry::Registry;
use proto::compression::snappy;
use proto::protobuf::{put_bytes, put_integer};
use receiver::{Receiver, ReceiverSettings};
use std::sync::Arc;

/// Decompressed size of each hostile body: the configured limit.
const BODY_BYTES: usize = 8 << 20;

/// Memory allowed per request for the slice and the tables, beyond the body and the test's own copy of it.
const BEYOND_BODY_BYTES_MAX: usize = 48 << 20;

/// Resets the process's peak memory counter. Returns `None` if the system does not support that.
#[expect(clippy::disallowed_methods, reason = "tells the system, and writes no file of ours")]
fn reset_peak() -> Option<()> {
    std::fs::write("/proc/self/clear_refs", "5").ok()
}

/// Reads the field `line` of `/proc/self/status`, in bytes.
#[expect(clippy::disallowed_methods, reason = "asks the system, and reads no file of ours")]
fn memory_bytes(line: &str) -> Option<usize> {
    let status = String::from_utf8(std::fs::read("/proc/self/status").ok()?).ok()?;
    let value = status.lines().find_map(|found| found.strip_prefix(line))?;
    Some(
        value
            .trim_start_matches(':')
            .trim()
            .trim_end_matches(" kB")
            .parse::<usize>()
            .ok()?
            << 10,
    )
}

/// Returns `before` followed by `piece` repeated almost up to the body limit, wrapped in message field `field` if
/// given.
fn filled(piece: &[u8], before: &[u8], field: Option<u32>) -> Vec<u8> {
    let mut content = before.to_vec();
    while content.len() + piece.len() < BODY_BYTES - 64 {
        content.extend_from_slice(piece);
    }
    let Some(field) = field else { return content };
    let mut message = Vec::with_capacity(BODY_BYTES);
    put_bytes(&mut message, field, &content);
    message
}

/// Returns a body of histograms with many buckets, each one byte on the wire and eight in memory.
fn histograms() -> Vec<u8> {
    let (mut span, mut histogram, mut series) =
        (Vec::new(), Vec::new(), b"\x0a\x0e\x0a\x08__name__\x12\x02up".to_vec());
    put_integer(&mut span, 2, 60_000);
    put_bytes(&mut histogram, 11, &span);
    put_bytes(&mut histogram, 12, &vec![0; 60_000]);
    while series.len() + histogram.len() < BODY_BYTES - 64 {
        put_bytes(&mut series, 4, &histogram);
    }
    let mut message = Vec::with_capacity(BODY_BYTES);
    put_bytes(&mut message, 1, &series);
    message
}

/// Returns a body with one series that consists only of label references.
fn list_of_references() -> Vec<u8> {
    let mut message = b"\x22\x00".to_vec();
    put_bytes(&mut message, 5, &filled(b"\x00", b"", Some(1)));
    message
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads the peak memory from /proc")]
fn peak_memory_of_hostile_bodies_is_bounded() {
    let labels = b"\x0a\x0e\x0a\x08__name__\x12\x02up";
    type Make = Box<dyn Fn() -> Vec<u8>>;
    let cases: [(&str, &str, Make); 11] = [
        (
            "empty samples of one series",
            V1,
            Box::new(|| filled(b"\x12\x00", labels, Some(1))),
        ),
        ("empty series", V1, Box::new(|| filled(b"\x0a\x00", b"", None))),
        (
            "series of one empty sample",
            V1,
            Box::new(|| filled(b"\x0a\x02\x12\x00", b"", None)),
        ),
        (
            "empty labels",
            V1,
            Box::new(|| filled(b"\x0a\x00", b"\x12\x00", Some(1))),
        ),
        ("empty exemplars", V1, Box::new(|| filled(b"\x1a\x00", labels, Some(1)))),
        ("empty metadata", V1, Box::new(|| filled(b"\x1a\x00", b"", None))),
        (
            "metadata of one letter",
            V1,
            Box::new(|| filled(b"\x1a\x03\x12\x01x", b"", None)),
        ),
        ("wide histograms", V1, Box::new(histograms)),
        ("empty symbols", V2, Box::new(|| filled(b"\x22\x00", b"", None))),
        ("a list of references", V2, Box::new(list_of_references)),
        (
            "references of empty series",
            V2,
            Box::new(|| filled(b"\x2a\x04\x0a\x02\x00\x00", b"\x22\x00", None)),
        ),
    ];
    let settings = ReceiverSettings {
        decoded_bytes_max: BODY_BYTES,
        ..ReceiverSettings::default()
    };
    let baseline = memory_bytes("VmRSS").unwrap();
    let sink = Arc::new(model::push::memory::MemorySink::new());
    for (name, version, make) in cases {
        let body = make();
        let wire = snappy(&body);
        drop(body);
        let receiver = Receiver::new(env(), settings.clone(), sink.clone(), &mut Registry::default());
        reset_peak().unwrap();
        let response = block_on(receiver.write(request(version, "snappy", wire)));
        let grown = memory_bytes("VmHWM").unwrap().saturating_sub(baseline);
        println!(
            "{name}: {} and {} MiB: {}",
            response.status.as_u16(),
            grown >> 20,
            response.body.lines().next().unwrap_or("")
        );
        assert!(
            [204, 400].contains(&response.status.as_u16()),
            "{name}: {}",
            response.body
        );
        assert!(
            grown < 2 * BODY_BYTES + BEYOND_BODY_BYTES_MAX,
            "{name} took {} MiB",
            grown >> 20
        );
    }
}
