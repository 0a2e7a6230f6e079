//! Uploads a large object in parts whose size follows from that of the object.

use bytes::Bytes;
use object_store::{Extensions, ObjectStore, PutMultipartOptions, PutResult, Result, WriteMultipart, path::Path};

/// The most parts of an upload. Scaleway allows no more.
const PARTS_MAX: u64 = 1000;

/// An extension of a multipart upload, for stores that regroup its parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartBytesMin {
    /// The smallest part size with which the object has few enough parts.
    pub bytes: usize,
}

/// A multipart upload of an object whose size is known.
#[derive(Debug)]
pub struct LargeUpload {
    parts: WriteMultipart,
    in_flight: usize,
}

impl LargeUpload {
    /// The largest object that is uploaded in one request, and the size of the pieces to [add](Self::add).
    pub const PIECE_BYTES: usize = 16 << 20;

    /// Begins the upload of an object of `size` bytes. The parts being sent hold at most `pieces_in_flight` pieces,
    /// unless a single part is larger.
    pub async fn begin(
        store: &dyn ObjectStore,
        path: &Path,
        size: u64,
        pieces_in_flight: usize,
        mut extensions: Extensions,
    ) -> Result<Self> {
        let bytes = size.div_ceil(PARTS_MAX).next_multiple_of(1 << 20) as usize;
        extensions.insert(PartBytesMin { bytes });
        let options = PutMultipartOptions {
            extensions,
            ..PutMultipartOptions::default()
        };
        let (upload, part_bytes) = (
            store.put_multipart_opts(path, options).await?,
            bytes.max(Self::PIECE_BYTES),
        );
        Ok(Self {
            parts: WriteMultipart::new_with_chunk_size(upload, part_bytes),
            in_flight: (pieces_in_flight * Self::PIECE_BYTES / part_bytes).max(1),
        })
    }

    /// Adds the next piece of the object, once earlier parts leave room for it.
    pub async fn add(&mut self, piece: Bytes) -> Result<()> {
        self.parts.wait_for_capacity(self.in_flight).await?;
        self.parts.put(piece);
        Ok(())
    }

    /// Completes the upload if all pieces were `added`. Otherwise aborts it, because its parts would be billed.
    pub async fn end<E>(self, added: Result<(), E>) -> Result<Result<PutResult>, E> {
        match added {
            Ok(()) => Ok(self.parts.finish().await),
            Err(error) => {
                // Ignore a failure to abort, which would hide the original error.
                let _ = self.parts.abort().await;
                Err(error)
            }
        }
    }
}
