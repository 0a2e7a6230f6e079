//! Fuzzes the responses that `tools migrate` reads, up to the chunks that it spools.

#[path = "../src/tools/migrate/json_lines.rs"]
mod json_lines;

use crate::samples;
use model::{label::Labels, sample::SampleBuffer};
use proto::{
    protobuf::put_varint,
    remote_read::{SamplesEncoder, decode_samples, encode_frame, read_frame},
};
use storage::chunk::encode_samples;

const LINE: &str = r#"{"metric":{"__name__":"m","a":"\u00e9"},"values":[12345678.25,null,-1e3,"Infinity",2],
"timestamps":[1700000000000,5,5,-7,9]}"#;

/// Valid inputs for [`read`].
pub(crate) fn seeds() -> [Vec<u8>; 3] {
    let mut buffer = SampleBuffer::default();
    (buffer.timestamps, buffer.values) = (vec![0, 15_000], vec![1.0, 2.5]);
    buffer.histograms.extend(samples::batch(0).histograms.drain(..2));
    let (mut response, mut frame) = (SamplesEncoder::default(), Vec::new());
    response.series(&samples::labels(), &buffer);
    response.finish_result();
    let response = snap::raw::Decoder::new().decompress_vec(&response.finish()).unwrap();
    encode_frame(&mut frame, 0, &samples::labels(), &encode_samples(&buffer));
    let header = frame.iter().take_while(|byte| **byte >= 0x80).count() + 5;
    let line = LINE.replace('\n', "");
    [(0, line.as_bytes()), (1, &response), (2, &frame[header..])].map(|(kind, body)| [&[kind], body].concat())
}

/// The first byte selects a line of VictoriaMetrics's export, a remote read response, or the message of a frame.
pub(crate) fn read(bytes: &[u8]) -> Option<()> {
    let ((kind, body), mut buffer) = (bytes.split_first()?, SampleBuffer::default());
    match kind % 3 {
        0 => {
            let (_, floats, _) = json_lines::decode(body).ok()??;
            (buffer.timestamps, buffer.values) = floats.iter().map(|sample| (sample.at, sample.value)).unzip();
            assert!(buffer.timestamps.is_sorted_by(|a, b| a < b));
            encode_samples(&buffer);
        }
        1 => {
            for series in decode_samples(body).ok()?.into_iter().flatten() {
                (buffer.timestamps, buffer.values) = series.floats.into_iter().unzip();
                buffer.histograms = series.histograms;
                encode_samples(&buffer);
            }
        }
        _ => {
            let (mut frame, mut spooled) = (Vec::new(), Vec::new());
            put_varint(&mut frame, body.len() as u64);
            frame.extend(crc32c::crc32c(body).to_be_bytes().iter().chain(body));
            let series = read_frame(&mut &frame[..], frame.len()).ok()??;
            encode_frame(&mut spooled, 0, &Labels::new(series.labels).ok()?, &series.chunks);
            let again = read_frame(&mut &spooled[..], spooled.len()).unwrap().unwrap();
            assert_eq!(again.chunks, series.chunks);
        }
    }
    Some(())
}
