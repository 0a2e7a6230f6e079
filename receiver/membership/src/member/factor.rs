//! Whether an operator has chosen the ring's replication factor.

use super::Membership;
use cluster::{document::Document, sections::Edit};

/// The section and key of the ring document's entry that records the choice.
const CHOICE: (&str, &str) = ("choices", "replication-factor");

impl Membership {
    /// The edit that records that an operator has chosen the factor.
    pub(super) fn choice_of_factor(&self) -> Edit {
        let version = (self.env.clock.now(), self.id().map_or(0, |id| id.get()));
        Edit::set(CHOICE.0, CHOICE.1, version, true.into())
    }

    /// Whether the ring has enough members for three copies, but keeps one only because that was the default.
    pub fn has_single_copy_by_default(&self) -> bool {
        let is_recorded =
            |group: &cluster::group::Group| group.sections().borrow().version(CHOICE.0, CHOICE.1).is_some();
        matches!(self.copies_and_nodes(), (1, 3..))
            && self.given_factor != Some(1)
            && self.group.as_ref().is_some_and(|group| !is_recorded(group))
    }
}

/// Returns a warning if the given replication factor differs from the ring's, since the flag applies only at bootstrap.
pub(super) fn unused(given: Option<u32>, ring: &Document) -> Option<String> {
    let has = ring.replication_factor;
    let given = given.filter(|given| ring.epoch > 0 && *given != has)?;
    Some(format!(
        "--cluster.replication-factor {given} applies only when bootstrapping a ring, and this ring has \
         replication factor {has}: to change it run `narthex tools ring replication-factor {given}`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_replication_factor_flag_produces_a_warning() {
        let ring = |epoch, replication_factor| Document {
            epoch,
            replication_factor,
            ..Document::default()
        };
        assert_eq!(unused(Some(3), &ring(0, 0)), None, "it is not founded");
        assert_eq!(unused(Some(3), &ring(7, 3)), None);
        assert_eq!(unused(None, &ring(7, 3)), None, "nobody asked");
        let warning = unused(Some(2), &ring(7, 3)).unwrap();
        assert!(
            warning.ends_with("`narthex tools ring replication-factor 2`"),
            "{warning}"
        );
    }
}
