//! Collects a response's warnings about unreadable blocks and corrupt parts of blocks.

use model::{error::Warning, select::SelectError};
use tracing_mutex::parkinglot::Mutex;

/// The phrase that warnings use for a chunk that was skipped.
pub(crate) const A_CHUNK: &str = "a chunk";

/// Ends the warning about a damaged block.
pub(crate) const REMEDY: &str = "; for a block in the bucket, `narthex tools bucket verify --deep` names the remedies";

/// Maximum number of corrupt parts reported per response, since every chunk of a block may be corrupt.
const REPORTED_MAX: usize = 8;

/// The warnings about data missing from one response.
pub(crate) struct Gaps {
    warnings: Mutex<Vec<Warning>>,
    warnings_max: usize,
}

impl Gaps {
    /// Starts with the warnings `known` before any data is read.
    pub(crate) fn new(known: Vec<Warning>) -> Self {
        Self {
            warnings_max: known.len() + REPORTED_MAX,
            warnings: Mutex::new(known),
        }
    }

    /// Records that `part` of a block was skipped because of `error`.
    pub(crate) fn note(&self, part: &str, error: &SelectError) {
        let mut warnings = self.warnings.lock();
        if warnings.len() < self.warnings_max {
            let mut warning = Warning::from(error.clone()).context(format_args!("{part} is missing from the result"));
            if matches!(error, SelectError::Corrupt(_)) {
                warning.text += REMEDY;
            }
            if !warnings.contains(&warning) {
                warnings.push(warning);
            }
        }
    }

    /// Turns a corruption error in `found` into a warning about `part` and returns `None`. Other errors are passed on.
    pub(crate) fn tolerate<T>(&self, part: &str, found: Result<T, SelectError>) -> Result<Option<T>, SelectError> {
        match found {
            Ok(found) => Ok(Some(found)),
            Err(error @ SelectError::Corrupt(_)) => {
                self.note(part, &error);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the recorded warnings.
    pub(crate) fn warnings(&self) -> Vec<Warning> {
        self.warnings.lock().clone()
    }
}
