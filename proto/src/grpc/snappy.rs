//! `grpc-encoding: snappy` for every service of the listener.
//!
//! Thanos compresses each message as one stream in snappy's framing format, which tonic does not support. This
//! middleware decompresses requests and, as grpc-go does, compresses the response when the request was compressed.
//! Bodies stay streams: at most one incomplete message is buffered.

use axum::{body::Body, extract::Request, middleware::Next, response::Response};
use bytes::{BufMut, Bytes, BytesMut};
use http::{HeaderValue, header::CONTENT_LENGTH};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use std::io::{Read, Write};
use tonic::Status;

const ENCODING_HEADER: &str = "grpc-encoding";
const SNAPPY: &str = "snappy";

/// The prefix of a gRPC message: the compressed flag and a big-endian length.
const PREFIX_BYTES: usize = 5;

/// Largest request message, before and after decompression. Services may set a lower limit.
const REQUEST_BYTES_MAX: usize = 64 << 20;

/// Minimum size of a response message that gets compressed. For shorter ones, the snappy framing would cancel the gain.
const COMPRESSED_BYTES_MIN: usize = 256;

/// A function that compresses or decompresses one gRPC message, including its prefix.
type Convert = fn(Bytes) -> Result<Bytes, Status>;

pub(super) async fn middleware(mut request: Request, next: Next) -> Response {
    if request.headers().get(ENCODING_HEADER).is_none_or(|name| name != SNAPPY) {
        return next.run(request).await;
    }
    request.headers_mut().remove(ENCODING_HEADER);
    request.headers_mut().remove(CONTENT_LENGTH);
    let request = request.map(|body| map_messages(body, REQUEST_BYTES_MAX, decompress));
    let mut response = next.run(request).await;
    // A response with the gRPC status in its headers (trailers-only) must have no body, so return it unchanged.
    if response.headers().contains_key(Status::GRPC_STATUS) {
        return response;
    }
    response
        .headers_mut()
        .insert(ENCODING_HEADER, HeaderValue::from_static(SNAPPY));
    response.map(|body| map_messages(body, u32::MAX as usize, compress))
}

/// Applies `convert` to each message of `body`. Trailers pass through.
fn map_messages(body: Body, bytes_max: usize, convert: Convert) -> Body {
    let next = move |(mut body, mut pending): (Body, BytesMut)| async move {
        loop {
            if let Some(message) = split_message(&mut pending, bytes_max)? {
                return Ok(Some((Frame::data(convert(message)?), (body, pending))));
            }
            let frame = body.frame().await.transpose();
            match frame
                .map_err(|error| Status::from_error(error.into_inner()))?
                .map(Frame::into_data)
            {
                Some(Ok(data)) => pending.put(data),
                _ if !pending.is_empty() => return Err(Status::invalid_argument("truncated gRPC message")),
                Some(Err(trailers)) => return Ok(Some((trailers, (body, pending)))),
                None => return Ok(None),
            }
        }
    };
    Body::new(StreamBody::new(futures::stream::try_unfold(
        (body, BytesMut::new()),
        next,
    )))
}

/// Removes the first message from `pending` if it is complete.
fn split_message(pending: &mut BytesMut, bytes_max: usize) -> Result<Option<Bytes>, Status> {
    let Some(&[_, length @ ..]) = pending.first_chunk::<PREFIX_BYTES>() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes(length) as usize;
    if length > bytes_max {
        return Err(too_large(bytes_max));
    }
    Ok((pending.len() - PREFIX_BYTES >= length).then(|| pending.split_to(PREFIX_BYTES + length).freeze()))
}

fn decompress(message: Bytes) -> Result<Bytes, Status> {
    // Only flag 1 means compressed. Pass other messages through; tonic rejects flags other than 0 and 1.
    if message[0] != 1 {
        return Ok(message);
    }
    let mut out = vec![0; PREFIX_BYTES];
    let length = snap::read::FrameDecoder::new(&message[PREFIX_BYTES..])
        .take(REQUEST_BYTES_MAX as u64 + 1)
        .read_to_end(&mut out)
        .map_err(|error| Status::invalid_argument(format!("decompress snappy: {error}")))?;
    if length > REQUEST_BYTES_MAX {
        return Err(too_large(REQUEST_BYTES_MAX));
    }
    Ok(with_length(out))
}

fn compress(message: Bytes) -> Result<Bytes, Status> {
    if message.len() < COMPRESSED_BYTES_MIN {
        return Ok(message);
    }
    let mut encoder = snap::write::FrameEncoder::new(vec![1, 0, 0, 0, 0]);
    encoder.write_all(&message[PREFIX_BYTES..])?;
    let out = encoder.into_inner().map_err(|error| error.into_error())?;
    Ok(if out.len() < message.len() {
        with_length(out)
    } else {
        message
    })
}

/// Writes the payload length into the gRPC prefix at the start of `message`.
fn with_length(mut message: Vec<u8>) -> Bytes {
    let length = (message.len() - PREFIX_BYTES) as u32;
    message[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
    message.into()
}

fn too_large(bytes_max: usize) -> Status {
    Status::out_of_range(format!("gRPC message exceeds the limit of {bytes_max} bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;

    fn message(content: &[u8]) -> Bytes {
        with_length([&[0; PREFIX_BYTES], content].concat())
    }

    /// Converts a body that arrives in pieces of `size` bytes.
    fn converted(bytes: &[u8], size: usize, convert: Convert) -> Result<Bytes, Code> {
        let pieces: Vec<Result<_, Status>> = bytes.chunks(size).map(|piece| Ok(piece.to_vec())).collect();
        let body = map_messages(
            Body::from_stream(futures::stream::iter(pieces)),
            REQUEST_BYTES_MAX,
            convert,
        );
        futures::executor::block_on(body.collect())
            .map(|body| body.to_bytes())
            .map_err(|error| Status::from_error(error.into()).code())
    }

    #[test]
    fn streams_round_trip_however_they_are_split() {
        let plain = [0, 1, 300, 70_000, 0, 9]
            .map(|length| message(&vec![7; length]))
            .concat();
        for size in [3, 5, 6, 1000, plain.len()] {
            let compressed = converted(&plain, size, compress).unwrap();
            assert!(compressed.len() < plain.len() / 10);
            assert_eq!(converted(&compressed, size, decompress).unwrap(), plain);
        }
        assert_eq!(converted(&[1, 0, 0, 0, 0], 1, decompress), Ok(message(b"")));
    }

    #[test]
    fn malformed_messages_are_rejected() {
        for malformed in [&[0; 4][..], &[0, 0, 0, 0, 1], &[1, 0, 0, 0, 2, 9, 9]] {
            assert_eq!(
                converted(malformed, 2, decompress),
                Err(Code::InvalidArgument),
                "{malformed:?}"
            );
        }
    }

    #[test]
    fn message_size_limit_applies_before_and_after_decompression() {
        assert_eq!(
            converted(&[0, 255, 255, 255, 255], 5, decompress),
            Err(Code::OutOfRange)
        );
        // Build an oversized message by repeating a compressed megabyte, since concatenated snappy streams decode as
        // one.
        let megabyte = compress(message(&vec![0; 1 << 20])).unwrap();
        let large = with_length([&megabyte, &megabyte[PREFIX_BYTES..].repeat(REQUEST_BYTES_MAX >> 20)[..]].concat());
        assert_eq!(converted(&large, 1 << 20, decompress), Err(Code::OutOfRange));
    }
}
