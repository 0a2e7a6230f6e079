//! Write latency during a fault, compared with the same load without it.
//!
//! Each scenario runs twice. `make test` checks what it stores and ignores its latency, which depends on the machine's
//! other work. `make test-release` runs it alone on the release build and bounds the latency.

/// The p99 latency of acknowledgements, in milliseconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Latency {
    pub(crate) healthy: f64,
    pub(crate) faulty: f64,
}

impl Latency {
    /// Fails if the latency during the fault exceeds `slack` times the healthy one plus `more` milliseconds.
    pub(crate) fn at_most(self, slack: f64, more: f64) -> anyhow::Result<()> {
        let bound = slack * self.healthy + more;
        anyhow::ensure!(self.faulty <= bound, "{self:?} exceeds {bound} ms");
        Ok(())
    }
}
