//! Reads Cap'n Proto's packed encoding from a stream.
//!
//! Each word is a tag with one bit per byte, followed by its non-zero bytes. After the tag 0x00 comes a count of further
//! zero words, and after a word with the tag 0xff a count of words that follow unpacked.

use std::io;
use tokio::io::{AsyncRead, AsyncReadExt as _};

pub(super) const BUFFER_BYTES: usize = 16 << 10;

pub(super) struct Unpacker<R> {
    input: R,
    buffer: Box<[u8]>,
    start: usize,
    end: usize,
    /// Words remaining in the current run of zero words or of unpacked words.
    zeros: u8,
    unpacked: u8,
}

impl<R: AsyncRead + Unpin> Unpacker<R> {
    pub(super) fn new(input: R) -> Self {
        Self {
            input,
            buffer: vec![0; BUFFER_BYTES].into(),
            start: 0,
            end: 0,
            zeros: 0,
            unpacked: 0,
        }
    }

    /// Waits for more input. Returns false if the stream ends cleanly between two words.
    pub(super) async fn has_more(&mut self) -> io::Result<bool> {
        Ok(self.zeros > 0 || self.unpacked > 0 || self.start < self.end || self.refill().await?)
    }

    async fn refill(&mut self) -> io::Result<bool> {
        self.buffer.copy_within(self.start..self.end, 0);
        (self.start, self.end) = (0, self.end - self.start);
        let read = self.input.read(&mut self.buffer[self.end..]).await?;
        self.end += read;
        Ok(read > 0)
    }

    /// Fills `words`, whose length is a multiple of 8.
    pub(super) async fn read(&mut self, words: &mut [u8]) -> io::Result<()> {
        for word in words.as_chunks_mut().0 {
            *word = loop {
                if let Some(word) = self.next_word() {
                    break word;
                }
                if !self.refill().await? {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            };
        }
        Ok(())
    }

    /// Unpacks the next word, or returns `None` if the buffer does not hold all of it.
    fn next_word(&mut self) -> Option<[u8; 8]> {
        let (buffered, mut word) = (&self.buffer[self.start..self.end], [0; 8]);
        if self.zeros > 0 {
            self.zeros -= 1;
        } else if self.unpacked > 0 {
            word = *buffered.first_chunk()?;
            (self.start, self.unpacked) = (self.start + 8, self.unpacked - 1);
        } else {
            let (&tag, rest) = buffered.split_first()?;
            let rest = rest.get(..tag.count_ones() as usize + usize::from(matches!(tag, 0 | 0xff)))?;
            let positions = (0..8).filter(|position| tag >> position & 1 == 1);
            positions.zip(rest).for_each(|(position, byte)| word[position] = *byte);
            match tag {
                0 => self.zeros = rest[0],
                0xff => self.unpacked = rest[8],
                _ => {}
            }
            self.start += 1 + rest.len();
        }
        Some(word)
    }
}
