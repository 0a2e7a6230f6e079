//! The ring of the model, which grows between uploads, so that members cut different series into different partitions.

use super::{Site, World};
use crate::{differential::chance::Rng, equivalence::deployment::cut};
use anyhow::Result;
use loadtest::harness::process::{Launch, Server};

const JOINED_MAX: usize = 2;

pub(super) struct Ring {
    rng: Rng,
    is_divided: bool,
    /// The members besides the founder.
    joined: Vec<Server>,
    /// Whether one copy of a sample may have been downsampled before another was uploaded.
    pub(super) may_have_late_copies: bool,
}

impl Ring {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            rng: Rng::new(seed + (3 << 32)),
            is_divided: seed % 2 == 1,
            joined: Vec::new(),
            may_have_late_copies: false,
        }
    }

    pub(super) fn has_copies(&self) -> bool {
        !self.joined.is_empty()
    }

    /// Returns the settings of a member. If blocks are divided, the series in its head make one, two or four
    /// partitions.
    pub(super) fn launch(&self, site: &Site) -> Result<Launch> {
        let flags = ["--block.partition-series=1", "--cluster.replication-factor=2"].into_iter();
        let flags = flags.take(if self.is_divided { 2 } else { 0 });
        Ok(flags.fold(site.launch()?, Launch::with))
    }
}

impl World {
    /// Replaces the ring with one node on the current site.
    pub(super) fn found_ring(&mut self) -> Result<()> {
        self.ring.joined.clear();
        self.node = self.ring.launch(&self.site)?.start()?;
        Ok(())
    }

    pub(super) fn cut(&self) -> Result<()> {
        self.ring.joined.iter().chain([&self.node]).try_for_each(cut)
    }

    pub(super) fn has_local_block(&self, id: &str) -> bool {
        let mut members = self.ring.joined.iter().chain([&self.node]);
        members.any(|member| member.launch().data.join("blocks").join(id).exists())
    }

    pub(super) fn maybe_grow(&mut self) -> Result<()> {
        if !self.ring.is_divided || self.ring.joined.len() == JOINED_MAX || !self.ring.rng.percent(10) {
            return Ok(());
        }
        self.log.push("a member joins".to_owned());
        let mut home = Site::new(self.dir.path(), &format!("member{}", self.log.len()))?;
        home.document.clone_from(&self.site.document);
        let join = format!("--cluster.join={}", self.node.launch().grpc_address());
        let member = self.ring.launch(&home)?.with(&join).start()?;
        self.ring.joined.push(member);
        self.check()
    }
}
