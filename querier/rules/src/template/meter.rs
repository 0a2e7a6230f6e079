//! The limits of one template expansion: execution steps, time, memory and the size of strings.

use model::{
    env::Clock,
    quota::{Hold, Refusal},
};
use std::{cell::Cell, ops::Deref, rc::Rc, time::Duration};

/// Maximum length of a template's source, of any string value, and of its output.
pub(super) const TEXT_BYTES_MAX: usize = 64 << 10;

pub(super) const STEPS_MAX: u64 = 2_000_000;
const TIME_MAX: Duration = Duration::from_secs(2);

/// Maximum total memory of the values that one template expansion holds at once.
const VALUE_BYTES_MAX: usize = 8 << 20;

/// Estimated memory of a template value apart from its content.
const VALUE_OVERHEAD_BYTES: usize = 64;

const BYTES_PER_STEP: usize = 16;

/// The number of steps between two checks of the clock. Ordinary templates take fewer, so a paused process does not
/// make them time out.
const STEPS_PER_CLOCK_CHECK: u64 = 4096;

/// Why an expansion stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Stop {
    Error(String),
    /// The memory budget refused an allocation.
    Refused(Refusal),
    /// The template needs the result of this query. The caller must run it and then restart the expansion.
    Query(String),
    /// A label's template needs a query that is failing temporarily.
    Unavailable(String),
}

pub(super) type Outcome<T> = Result<T, Stop>;

pub(super) fn fail<T>(message: impl Into<String>) -> Outcome<T> {
    Err(Stop::Error(message.into()))
}

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

/// Counts the work of one expansion, and charges its values to the current lease.
pub(super) struct Meter<'a> {
    steps: u64,
    next_clock_check: u64,
    deadline: Option<(&'a dyn Clock, Duration)>,
    live_bytes: Rc<Cell<usize>>,
    hold: Hold,
}

impl<'a> Meter<'a> {
    /// Creates a meter. Without a clock, time is not limited.
    pub(super) fn new(clock: Option<&'a dyn Clock>) -> Self {
        Self {
            steps: 0,
            next_clock_check: STEPS_PER_CLOCK_CHECK,
            deadline: clock.map(|clock| (clock, clock.monotonic() + TIME_MAX)),
            live_bytes: Rc::default(),
            hold: Hold::current(),
        }
    }

    pub(super) fn steps(&self) -> u64 {
        self.steps.min(STEPS_MAX)
    }

    /// Counts `count` steps, and fails if that exceeds the step or time limit. Call this before doing the work.
    pub(super) fn step(&mut self, count: usize) -> Outcome<()> {
        self.steps = self.steps.saturating_add(count as u64);
        if self.steps > STEPS_MAX {
            return fail(format!("the template exceeds the limit of {STEPS_MAX} steps"));
        }
        if self.steps >= self.next_clock_check {
            self.next_clock_check = self.steps + STEPS_PER_CLOCK_CHECK;
            if self.deadline.is_some_and(|(clock, end)| clock.monotonic() > end) {
                return fail(format!("the template exceeds the time limit of {TIME_MAX:?}"));
            }
        }
        Ok(())
    }

    /// Counts the steps needed to read or copy `bytes` bytes.
    pub(super) fn scan(&mut self, bytes: usize) -> Outcome<()> {
        self.step(bytes / BYTES_PER_STEP)
    }

    /// Charges `bytes` to the memory limits, then calls `make` to build the value. The bytes count as in use until the
    /// value is dropped.
    pub(super) fn allocate<T>(&mut self, bytes: usize, make: impl FnOnce() -> T) -> Outcome<Rc<Charged<T>>> {
        self.scan(bytes)?;
        let bytes = bytes + VALUE_OVERHEAD_BYTES;
        let live = self.live_bytes.get() + bytes;
        if live > VALUE_BYTES_MAX {
            return fail(format!(
                "the template's values exceed the limit of {VALUE_BYTES_MAX} bytes"
            ));
        }
        if live > self.hold.bytes() {
            self.hold.set(live)?;
        }
        self.live_bytes.set(live);
        Ok(Rc::new(Charged {
            content: make(),
            bytes,
            live_bytes: self.live_bytes.clone(),
        }))
    }
}

/// The content of a template value. Its size counts against the memory limit of its [`Meter`] until it is dropped.
pub(super) struct Charged<T> {
    content: T,
    bytes: usize,
    live_bytes: Rc<Cell<usize>>,
}

impl<T> Deref for Charged<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.content
    }
}

impl<T> Drop for Charged<T> {
    fn drop(&mut self) {
        self.live_bytes.set(self.live_bytes.get() - self.bytes);
    }
}

/// A string that refuses to grow beyond [`TEXT_BYTES_MAX`].
#[derive(Default)]
pub(super) struct Buffer(String);

impl Buffer {
    pub(super) fn push(&mut self, text: &str) -> Outcome<()> {
        check_length(self.0.len() + text.len())?;
        self.0.push_str(text);
        Ok(())
    }

    pub(super) fn repeat(&mut self, c: char, count: usize) -> Outcome<()> {
        check_length(self.0.len().saturating_add(count))?;
        self.0.extend(std::iter::repeat_n(c, count));
        Ok(())
    }

    pub(super) fn into_string(self) -> String {
        self.0
    }
}

impl Deref for Buffer {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

pub(super) fn check_length(bytes: usize) -> Outcome<()> {
    match bytes <= TEXT_BYTES_MAX {
        true => Ok(()),
        false => fail(format!("a string exceeds the limit of {TEXT_BYTES_MAX} bytes")),
    }
}
