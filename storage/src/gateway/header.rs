//! The header of a block: what the gateway keeps locally to find series and their chunks.
//!
//! A Thanos block has one header, its index without the series entries. A columnar block has one for each shard, built
//! from the shard's `series` file:
//!
//! ```text
//! length (4, big-endian) | checksum of the `series` file (4) | page directory | CRC32C (4) | a whole index
//! ```

use crate::{
    block::BlockInfo,
    columnar::{Directory, Shard, Table},
    cursor::Cursor,
    index::Index,
};
use bytes::Bytes;
use model::env::{File, Mapped};
use std::{io, sync::Arc};
use tracing_mutex::parkinglot::Mutex;
use ulid::Ulid;

pub(super) struct Header {
    pub(super) index: Index,
    /// The zero-based number of the shard; 0 for a Thanos block.
    pub(super) shard: usize,
    /// The pages of a columnar shard.
    pub(super) pages: Option<Directory>,
}

impl std::ops::Deref for Header {
    type Target = Index;

    fn deref(&self) -> &Index {
        &self.index
    }
}

impl From<Index> for Header {
    fn from(index: Index) -> Self {
        Self {
            index,
            shard: 0,
            pages: None,
        }
    }
}

/// The numbers of a block's headers.
pub(super) fn shards_of(meta: &BlockInfo) -> std::ops::Range<usize> {
    0..meta.shards().len().max(1)
}

/// The ID under which a header is cached.
pub(super) fn header_id(block: Ulid, shard: usize) -> Ulid {
    Ulid(block.0 ^ (shard as u128) << 48)
}

/// A file in memory.
#[derive(Clone)]
struct Buffer(Arc<Mutex<Vec<u8>>>);

impl File for Buffer {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.lock().extend_from_slice(bytes);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn truncate(&mut self, len: u64) -> io::Result<()> {
        self.0.lock().truncate(len as usize);
        Ok(())
    }
}

impl Header {
    /// Builds the bytes of a shard's header from its `series` file.
    pub(super) fn build(file: &Bytes, shard: &Shard) -> io::Result<Vec<u8>> {
        let table = Table::parse(file, shard)?;
        let content = [&shard.checksum.to_be_bytes()[..], &table.directory_bytes].concat();
        let [len, checksum] = [content.len() as u32, crc32c::crc32c(&content)].map(u32::to_be_bytes);
        let buffer = Buffer(Arc::new(Mutex::new([&len[..], &content, &checksum].concat())));
        table.write_index(Box::new(buffer.clone())).map_err(io::Error::other)?;
        Ok(std::mem::take(&mut buffer.0.lock()))
    }

    /// Opens what [`Self::build`] made for shard `number`. Returns `None` if it is damaged or belongs to another shard.
    pub(super) fn open(bytes: Mapped, number: usize, shard: &Shard) -> Option<Self> {
        let bytes = Bytes::from_owner(bytes);
        let mut cursor = Cursor::new(&bytes);
        let len = cursor.be32()?;
        let content = cursor.take(len as usize)?;
        (cursor.be32()? == crc32c::crc32c(content)).then_some(())?;
        Some(Self {
            pages: Some(Directory::parse(content.strip_prefix(&shard.checksum.to_be_bytes())?)?),
            index: Index::open(Mapped::new(bytes.slice(bytes.len() - cursor.remaining()..))).ok()?,
            shard: number,
        })
    }
}
