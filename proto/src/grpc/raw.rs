//! gRPC with raw byte messages, for services that encode and decode by hand.

use bytes::{Buf, BufMut, Bytes};
use futures::future::BoxFuture;
use std::future::{Future, ready};
use tonic::{
    Code, Request, Response, Status,
    body::Body,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    server::{Grpc, UnaryService},
};

/// The pending response to a unary request.
pub(crate) type RawResponse = BoxFuture<'static, Result<Bytes, Status>>;

/// The handler of a unary method.
pub(crate) type RawHandler = Box<dyn Fn(Bytes) -> RawResponse + Send + Sync>;

struct Unary(RawHandler);

impl UnaryService<Bytes> for Unary {
    type Response = Bytes;
    type Future = BoxFuture<'static, Result<Response<Bytes>, Status>>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        let response = (self.0)(request.into_inner());
        Box::pin(async move { response.await.map(Response::new) })
    }
}

/// Serves one unary call. Messages longer than `bytes_max` are rejected.
pub(crate) async fn unary(request: http::Request<Body>, bytes_max: usize, handler: RawHandler) -> http::Response<Body> {
    let mut grpc = Grpc::new(Raw)
        .max_decoding_message_size(bytes_max)
        .max_encoding_message_size(bytes_max);
    grpc.unary(Unary(handler), request).await
}

/// A codec that passes bytes through unchanged.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put(message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}

/// Returns the response for an unknown method.
pub(crate) fn unimplemented<E>() -> impl Future<Output = Result<http::Response<Body>, E>> {
    let status = Status::new(Code::Unimplemented, "no such method");
    ready(Ok(status.into_http()))
}
