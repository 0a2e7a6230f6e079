//! Interns label names and values as reference-counted, numbered symbols.

use hashbrown::{HashTable, hash_table::Entry};
use xxhash_rust::xxh3::xxh3_64_with_seed;

#[derive(Debug)]
struct Symbol {
    text: Box<str>,
    /// The reference count.
    uses: u32,
    /// 32 bits of the text's hash, kept so that growing the table need not read every text.
    hash: u32,
}

const _: () = assert!(size_of::<Symbol>() == 24, "the hash fills a hole");

/// Expands a 32-bit hash to the 64 bits that the hash table uses.
fn spread(hash: u32) -> u64 {
    u64::from(hash).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl Symbol {
    fn is(&self, hash: u32, text: &str) -> bool {
        self.hash == hash && *self.text == *text
    }
}

/// The symbol table of a head.
#[derive(Debug)]
pub(crate) struct Symbols {
    symbols: Vec<Symbol>,
    by_text: HashTable<u32>,
    free: Vec<u32>,
    /// The hash seed, which makes hashes unpredictable for the clients that choose the texts.
    seed: u64,
    text_bytes: usize,
    /// The sum of all symbols' reference counts.
    uses: usize,
}

impl Symbols {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            symbols: Vec::new(),
            by_text: HashTable::new(),
            free: Vec::new(),
            seed,
            text_bytes: 0,
            uses: 0,
        }
    }

    fn hash(&self, text: &str) -> u32 {
        xxh3_64_with_seed(text.as_bytes(), self.seed) as u32
    }

    /// Returns the symbol of `text`, interning it if necessary, and increments its reference count.
    pub(crate) fn acquire(&mut self, text: &str) -> u32 {
        let (symbols, hash) = (&self.symbols, self.hash(text));
        let rehash = |&id: &u32| spread(symbols[id as usize].hash);
        let equal = |&id: &u32| symbols[id as usize].is(hash, text);
        let id = match self.by_text.entry(spread(hash), equal, rehash) {
            Entry::Occupied(entry) => *entry.get(),
            Entry::Vacant(entry) => {
                let id = self.free.pop().unwrap_or(self.symbols.len() as u32);
                entry.insert(id);
                let symbol = Symbol {
                    text: text.into(),
                    uses: 0,
                    hash,
                };
                self.text_bytes += text.len();
                match self.symbols.get_mut(id as usize) {
                    Some(slot) => *slot = symbol,
                    None => self.symbols.push(symbol),
                }
                id
            }
        };
        self.symbols[id as usize].uses += 1;
        self.uses += 1;
        id
    }

    /// Like [`Self::acquire`], but tries `guess` first: comparing short strings is cheaper than hashing and probing.
    #[inline]
    pub(crate) fn acquire_guessed(&mut self, guess: Option<u32>, text: &str) -> u32 {
        if let Some(id) = guess
            && let Some(symbol) = self.symbols.get_mut(id as usize)
            && *symbol.text == *text
            && symbol.uses > 0
        {
            symbol.uses += 1;
            self.uses += 1;
            return id;
        }
        self.acquire(text)
    }

    /// Increments the reference count of a symbol that is in use.
    #[inline]
    pub(crate) fn use_again(&mut self, id: u32) {
        if let Some(symbol) = self.symbols.get_mut(id as usize) {
            symbol.uses += 1;
            self.uses += 1;
        }
    }

    /// Returns the symbol of `text`, if it is interned.
    pub(crate) fn find(&self, text: &str) -> Option<u32> {
        let hash = self.hash(text);
        self.by_text
            .find(spread(hash), |&id| self.symbols[id as usize].is(hash, text))
            .copied()
    }

    /// Returns the text of a symbol.
    #[inline]
    pub(crate) fn text(&self, id: u32) -> &str {
        self.symbols.get(id as usize).map_or("", |symbol| &symbol.text)
    }

    /// Decrements a symbol's reference count, and frees the symbol at zero.
    pub(crate) fn release(&mut self, id: u32) {
        let Some(symbol) = self.symbols.get_mut(id as usize) else {
            return;
        };
        self.uses -= usize::from(symbol.uses > 0);
        symbol.uses = symbol.uses.saturating_sub(1);
        if symbol.uses > 0 {
            return;
        }
        let text = std::mem::take(&mut symbol.text);
        self.text_bytes -= text.len();
        let hash = symbol.hash;
        if let Ok(entry) = self.by_text.find_entry(spread(hash), |&other| other == id) {
            entry.remove();
            self.free.push(id);
        }
    }

    /// Releases memory after many symbols were freed.
    pub(crate) fn shrink(&mut self) {
        let unused = self.symbols.iter().rev().take_while(|symbol| symbol.uses == 0).count();
        let len = self.symbols.len() - unused;
        self.symbols.truncate(len);
        self.free.retain(|&id| (id as usize) < len);
        self.free.sort_unstable_by(|a, b| b.cmp(a));
        if self.symbols.capacity() > 4 * len {
            self.symbols.shrink_to(2 * len);
        }
        let symbols = &self.symbols;
        if self.by_text.capacity() > 4 * self.by_text.len() {
            let room = 2 * self.by_text.len();
            self.by_text.shrink_to(room, |&id| spread(symbols[id as usize].hash));
        }
    }

    /// Returns the number of symbols in use, the sum of their reference counts, and the total bytes of their texts.
    pub(crate) fn counts(&self) -> (usize, usize, usize) {
        (self.by_text.len(), self.uses, self.text_bytes)
    }

    /// Returns an exclusive upper bound on symbol numbers.
    pub(crate) fn bound(&self) -> u32 {
        self.symbols.len() as u32
    }

    /// Returns the number of symbols in use.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.by_text.len()
    }

    /// Returns the memory in bytes, excluding allocator overhead.
    pub(crate) fn memory(&self) -> usize {
        self.symbols.capacity() * size_of::<Symbol>() + self.by_text.capacity() * 5 + self.text_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symbols_are_shared_counted_and_reused() {
        let mut symbols = Symbols::new(1);
        let first = symbols.acquire("job");
        assert_eq!(symbols.acquire("job"), first);
        let second = symbols.acquire("instance");
        assert_eq!(symbols.acquire_guessed(Some(first), "instance"), second);
        assert_eq!(symbols.acquire_guessed(Some(second), "instance"), second);
        assert_eq!(symbols.acquire_guessed(Some(99), "instance"), second);
        assert_eq!(
            (symbols.text(first), symbols.text(second), symbols.len()),
            ("job", "instance", 2)
        );
        symbols.release(first);
        assert_eq!(symbols.find("job"), Some(first));
        symbols.release(first);
        assert_eq!(symbols.find("job"), None);
        assert_eq!(symbols.symbols[first as usize].uses, 0, "a free symbol is no guess");
        assert_eq!(symbols.acquire("pod"), first, "the number is used again");
        for index in 0..1000 {
            symbols.acquire(&index.to_string());
        }
        assert_eq!(symbols.find("instance"), Some(second));
        assert_eq!(symbols.find("999").map(|id| symbols.text(id)), Some("999"));
    }
}
