//! Collects a response's warnings about unreadable blocks and corrupt parts of blocks.

use model::select::SelectError;
use parking_lot::Mutex;

/// What answers call a chunk that they lack.
pub(crate) const A_CHUNK: &str = "a chunk";

/// Damaged parts that an answer names. A block may have lost all of its chunks.
const NAMED_MAX: usize = 8;

/// What one answer lacks.
pub(crate) struct Gaps {
    told: Mutex<Vec<String>>,
    told_max: usize,
}

impl Gaps {
    /// Begins with what is `known` before anything was read.
    pub(crate) fn new(known: Vec<String>) -> Self {
        Self {
            told_max: known.len() + NAMED_MAX,
            told: Mutex::new(known),
        }
    }

    /// Notes that `part` of a block is left out.
    pub(crate) fn note(&self, part: &str, error: &SelectError) {
        let mut told = self.told.lock();
        if told.len() < self.told_max {
            let text = format!("{part} is missing from the result: {error}");
            if !told.contains(&text) {
                told.push(text);
            }
        }
    }

    /// Gives what there is of `part`. If it is damaged, that is noted and nothing given; other errors are for the asker.
    pub(crate) fn bear<T>(&self, part: &str, found: Result<T, SelectError>) -> Result<Option<T>, SelectError> {
        match found {
            Ok(found) => Ok(Some(found)),
            Err(error @ SelectError::Corrupt(_)) => {
                self.note(part, &error);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// All that was noted.
    pub(crate) fn told(&self) -> Vec<String> {
        self.told.lock().clone()
    }
}
