//! Tests senders that change their series order on every request, which takes the batched lookup path that does not
//! parse labels.

use crate::common::*;
use model::time::Timestamp;
use proto::protobuf::put_bytes;
use proto::remote_write::encode::{Points, V1Encoder};

const SERIES: usize = 200;

/// Encodes series `number` as a complete request body. Such bodies can be concatenated.
fn series(number: usize, floats: &[(Timestamp, f64)]) -> Vec<u8> {
    let mut encoder = V1Encoder::default();
    let floats: Vec<_> = floats.iter().map(|(at, value)| float(*at, *value)).collect();
    let points = Points {
        floats: &floats,
        ..Points::default()
    };
    let number = number.to_string();
    encoder.series([("__name__", "metric"), ("number", number.as_str())], points);
    encoder.finish()
}

/// Returns a series' samples at `at`. Most series have one float; some have the value 0, which is encoded differently,
/// and some have two or none.
fn floats(number: usize, at: Timestamp) -> Vec<(Timestamp, f64)> {
    match number % 40 {
        7 => vec![(at, 1.0), (at + 1, 2.0)],
        9 => Vec::new(),
        11..20 => vec![(at, 0.0)],
        _ => vec![(at, number as f64 + 0.5)],
    }
}

/// Encodes a series without samples whose last label value ends with the bytes of an encoded float sample, so that a
/// decoder that guesses from the last bytes could mistake them for one.
fn trap(at: Timestamp) -> Vec<u8> {
    let whole = series(0, &[(at, 1.5)]);
    let mut label = Vec::new();
    put_bytes(&mut label, 1, b"x");
    put_bytes(&mut label, 2, &whole[whole.len() - 18..]);
    let (mut message, mut body) = (Vec::new(), Vec::new());
    put_bytes(&mut message, 1, &label);
    put_bytes(&mut body, 1, &message);
    body
}

#[test]
fn series_sent_in_a_new_order_each_time_store_exactly_their_own_samples() {
    let fixture = Fixture::default();
    let rounds = [1, 7, 33, 71, 97, 133, 171, 199];
    for (round, step) in rounds.iter().enumerate() {
        let at = NOW + 10 * round as Timestamp;
        let order = (0..SERIES).map(|position| position * step % SERIES);
        let mut body: Vec<u8> = Vec::new();
        for (position, number) in order.enumerate() {
            body.extend(series(number, &floats(number, at)));
            if position % 50 == 49 {
                body.extend(trap(at));
            }
        }
        let response = fixture.v1(&body);
        assert_eq!(response.status, 204, "{response:?}");
    }
    let mut all = 0;
    for number in 0..SERIES {
        let times = (0..rounds.len()).map(|round| NOW + 10 * round as Timestamp);
        let expected: Vec<_> = times.flat_map(|at| floats(number, at)).collect();
        let shown = number.to_string();
        assert_eq!(
            fixture.floats(&[("__name__", "metric"), ("number", &shown)]),
            expected,
            "series {number}"
        );
        all += expected.len();
    }
    assert_eq!(fixture.sink.sample_count(), all);
}
