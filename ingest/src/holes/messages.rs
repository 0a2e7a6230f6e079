//! The encoding of the requests and responses with which a replica fetches missed samples from its peers.
//!
//! ```text
//! request    tenant, oldest time, then for each series: labels, number of chunks, a digest of each
//! response   for each series: number of chunks, then the encoding and data of each chunk that the request does not list
//! ```
//!
//! A response that reaches [`RESPONSE_BYTES_MAX`] ends early.

use crate::{
    codec::{Cursor, Damage, put_bytes, put_uvarint, put_varint},
    head::shard::{Shard, row_of},
    state::Core,
    wal::payload::{LabelsReader, LabelsWriter, put_tenant, read_tenant},
};
use model::{
    label::Labels,
    select::Chunk,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use storage::chunk::{Chunks, digest};

pub(crate) const RESPONSE_BYTES_MAX: usize = 512 << 10;

/// The encoding and the data of a chunk.
pub(super) type ChunkData<'a> = (u8, &'a [u8]);

/// Returns the chunks of a series that end at `from` or later.
pub(super) fn chunks_since(shard: &Shard, row: usize, from: Timestamp) -> Chunks {
    let (range, mut open, mut chunks) = (TimeRange::new(from, Timestamp::MAX), Vec::new(), Chunks::new());
    shard.copy_open_in(row, range, &mut open);
    shard.copy_chunks(row, range, open.into(), &mut chunks);
    chunks
}

pub(super) fn digest_of(chunk: &Chunk) -> u64 {
    digest::of_chunk(chunk, 0).digest
}

/// A request to one peer.
pub(super) struct Request {
    pub(super) bytes: Vec<u8>,
    labels: LabelsWriter,
}

impl Request {
    pub(super) fn new(tenant: &Tenant, from: Timestamp) -> Self {
        let (mut bytes, labels) = (Vec::new(), LabelsWriter::default());
        put_tenant(&mut bytes, tenant);
        put_varint(&mut bytes, from);
        Self { bytes, labels }
    }

    pub(super) fn push(&mut self, labels: &Labels, digests: &[u64]) {
        self.labels.put(&mut self.bytes, labels);
        put_uvarint(&mut self.bytes, digests.len() as u64);
        self.bytes
            .extend(digests.iter().flat_map(|digest| digest.to_le_bytes()));
    }
}

/// Encodes the response to a peer's request: for each series, the chunks whose digests the request does not list.
pub(crate) fn respond(core: &Core, request: &[u8]) -> Result<Vec<u8>, Damage> {
    let (mut cursor, mut reader) = (Cursor::new(request), LabelsReader::default());
    let (tenant, from) = (read_tenant(&mut cursor)?, cursor.varint()?);
    let tenant = core.head.index.read().tenant_id(&tenant);
    let (mut response, mut known) = (Vec::new(), Vec::new());
    while !cursor.is_empty() {
        let labels = reader.read(&mut cursor)?;
        known.clear();
        for _ in 0..cursor.count(8)? {
            known.push(cursor.u64()?);
        }
        known.sort_unstable();
        let chunks = tenant.and_then(|tenant| find_chunks(core, tenant, &labels, from));
        let mut chunks = chunks.unwrap_or_default();
        chunks.retain(|chunk| known.binary_search(&digest_of(chunk)).is_err());
        let mut room = RESPONSE_BYTES_MAX.saturating_sub(response.len());
        let fits = |chunk: &&Chunk| {
            room.checked_sub(chunk.data.len() + 16)
                .map(|left| room = left)
                .is_some()
        };
        let fitting = chunks.iter().take_while(fits).count();
        // If the first series alone exceeds the limit, part of it is sent, so that every request makes progress.
        if fitting < chunks.len() && !response.is_empty() {
            break;
        }
        put_uvarint(&mut response, fitting as u64);
        for chunk in &chunks[..fitting] {
            response.push(chunk.encoding);
            put_bytes(&mut response, &chunk.data);
        }
    }
    Ok(response)
}

pub(super) fn find_chunks(core: &Core, tenant: u32, labels: &Labels, from: Timestamp) -> Option<Chunks> {
    let index = core.head.index.read();
    let slot = index.find(tenant, labels)?;
    let number = index.number(slot);
    drop(index);
    let shard = core.head.shard(slot)?;
    let shard = shard.lock_fair();
    shard.series(row_of(slot), number)?;
    Some(chunks_since(&shard, row_of(slot), from))
}

/// Reads the chunks of the next series of a response.
pub(super) fn read_chunks<'a>(response: &mut Cursor<'a>) -> Result<Vec<ChunkData<'a>>, Damage> {
    let chunks = 0..response.count(2)?;
    chunks.map(|_| Ok((response.u8()?, response.bytes()?))).collect()
}
