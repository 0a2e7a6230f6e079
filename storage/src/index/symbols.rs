//! The symbol table: all label names and values, sorted and deduplicated. The rest of the index refers to them by
//! number.

use super::{IndexError, escapes::Escapes};
use crate::cursor::{Cursor, checked_section};
use std::{borrow::Cow, cell::RefCell, cmp::Ordering, ops::Range};

const PART: &str = "symbol table";

/// The distance between symbols whose offsets are kept in memory. A lookup reads the lengths of those in between.
const SAMPLING: usize = 4;

/// The symbol table, with the offsets of some symbols.
#[derive(Debug)]
pub(super) struct Symbols {
    /// Byte range of the strings, excluding the length, count and checksum.
    content: Range<usize>,
    /// Offset into the content of every [`SAMPLING`]th symbol.
    samples: Vec<u32>,
    count: u32,
    escapes: Escapes,
}

impl Symbols {
    /// Opens the table at `offset`, verifying its checksum and the order of all symbols.
    pub(super) fn open(bytes: &[u8], offset: u64) -> Result<Self, IndexError> {
        let (section, intact) = checked_section(bytes, offset).ok_or(IndexError::truncated(PART, offset))?;
        if !intact {
            return Err(IndexError::Checksum { part: PART, offset });
        }
        let mut cursor = Cursor::new(section);
        let count = cursor.be32().ok_or(IndexError::truncated(PART, offset))?;
        let start = offset as usize + 8;
        let content = start..start + cursor.remaining();
        let total = cursor.remaining();
        let mut samples = Vec::with_capacity((count as usize / SAMPLING + 1).min(total));
        let (mut previous, mut escapes) = (None, Escapes::default());
        for index in 0..count as usize {
            if index % SAMPLING == 0 {
                samples.push((total - cursor.remaining()) as u32);
            }
            let symbol = escapes.add(cursor.counted().ok_or(IndexError::truncated(PART, offset))?);
            if previous.is_some_and(|previous: Cow<'_, str>| previous >= symbol) {
                return Err(IndexError::malformed(PART, offset, "symbols are not sorted"));
            }
            previous = Some(symbol);
        }
        Ok(Self {
            content,
            samples,
            count,
            escapes,
        })
    }

    pub(super) fn count(&self) -> u32 {
        self.count
    }

    /// Returns the number of `symbol`, if it exists.
    pub(super) fn find(&self, bytes: &[u8], symbol: &str) -> Option<u32> {
        let (mut low, mut high) = (0, self.count);
        while low < high {
            let middle = low + (high - low) / 2;
            match self.get(bytes, middle)?.cmp(symbol) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Some(middle),
                Ordering::Greater => high = middle,
            }
        }
        None
    }

    /// Returns the symbol with this number, if it exists. `bytes` must be the index that the table was opened on.
    pub(super) fn get<'a>(&'a self, bytes: &'a [u8], number: u32) -> Option<&'a str> {
        if number >= self.count {
            return None;
        }
        let content = bytes.get(self.content.clone())?;
        let start = *self.samples.get(number as usize / SAMPLING)?;
        let mut cursor = Cursor::at(content, u64::from(start))?;
        for _ in 0..number as usize % SAMPLING {
            cursor.counted()?;
        }
        self.escapes.text(cursor.counted()?)
    }
}

/// A per-reader cache of recent symbols. Names and many values repeat from series to series.
#[derive(Debug, Default)]
pub(super) struct RecentSymbols<'a> {
    /// Direct-mapped slots, indexed by `number % RECENT_SLOTS`.
    slots: RefCell<Vec<Option<(u32, &'a str)>>>,
}

const RECENT_SLOTS: usize = 1024;

impl<'a> RecentSymbols<'a> {
    pub(super) fn get(&self, symbols: &'a Symbols, bytes: &'a [u8], number: u32) -> Option<&'a str> {
        let mut slots = self.slots.borrow_mut();
        if slots.is_empty() {
            slots.resize(RECENT_SLOTS, None);
        }
        let slot = &mut slots[number as usize % RECENT_SLOTS];
        match slot {
            Some((held, symbol)) if *held == number => Some(symbol),
            _ => {
                let symbol = symbols.get(bytes, number)?;
                *slot = Some((number, symbol));
                Some(symbol)
            }
        }
    }
}
