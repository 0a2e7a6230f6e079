//! A buffered sequential file writer that tracks its position.

use crate::{chunk::put_uvarint, disk::incremental_sync::Paced};
use model::env::{File, Fs};
use std::{io, path::Path};

/// Size of the write buffer.
const BUFFER_BYTES: usize = 128 << 10;

/// When a finished file is synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Durability {
    /// The file is synced as soon as it is finished.
    Now,
    /// The caller syncs the file later, together with others.
    Later,
}

/// A buffered writer for one block file.
pub(crate) struct Sink {
    file: Paced,
    buffer: Vec<u8>,
    /// Bytes already written to the file.
    flushed: u64,
}

impl Sink {
    /// Creates the file, which must not exist.
    pub(crate) fn create(fs: &dyn Fs, path: &Path) -> io::Result<Self> {
        fs.create(path).map(Self::over)
    }

    /// Appends to `file`. Positions count from its present end.
    pub(crate) fn over(file: Box<dyn File>) -> Self {
        Self {
            file: Paced::new(file),
            // Grow the buffer on demand, since most files are small.
            buffer: Vec::new(),
            flushed: 0,
        }
    }

    /// Returns the offset of the next byte written.
    pub(crate) fn position(&self) -> u64 {
        self.flushed + self.buffer.len() as u64
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.buffer.len() + bytes.len() > BUFFER_BYTES {
            self.flush()?;
        }
        if bytes.len() >= BUFFER_BYTES {
            self.file.append(bytes)?;
            self.flushed += bytes.len() as u64;
        } else {
            self.buffer.extend_from_slice(bytes);
        }
        Ok(())
    }

    /// Writes zeros up to the next multiple of `alignment`, at most 16.
    pub(crate) fn align(&mut self, alignment: u64) -> io::Result<()> {
        let over = self.position() % alignment;
        if over == 0 {
            return Ok(());
        }
        self.write(&[0; 16][..(alignment - over) as usize])
    }

    /// Writes a section: its length in four bytes, the content, its checksum.
    pub(crate) fn write_section(&mut self, content: &[u8]) -> io::Result<()> {
        let len = u32::try_from(content.len())
            .map_err(|_| io::Error::new(io::ErrorKind::FileTooLarge, "an index section exceeds 4 GiB"))?;
        self.write(&len.to_be_bytes())?;
        self.write(content)?;
        self.write(&crc32c::crc32c(content).to_be_bytes())
    }

    /// Writes an entry: its length as a varint, the content, its checksum.
    pub(crate) fn write_counted(&mut self, content: &[u8]) -> io::Result<()> {
        if self.buffer.len() + content.len() + 16 > BUFFER_BYTES {
            self.flush()?;
        }
        put_uvarint(&mut self.buffer, content.len() as u64);
        self.write(content)?;
        self.write(&crc32c::crc32c(content).to_be_bytes())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.append(&self.buffer)?;
        self.flushed += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Flushes the buffer, syncs if `durability` requires it, and returns the file size.
    pub(crate) fn finish(mut self, durability: Durability) -> io::Result<u64> {
        self.flush()?;
        if durability == Durability::Now {
            self.file.sync()?;
        }
        Ok(self.flushed)
    }
}
