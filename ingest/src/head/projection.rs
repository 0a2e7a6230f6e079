//! Projects series onto the labels that a query needs, sharing the result between series that agree on them.
//!
//! Most queries end in an aggregation that reads one or two labels of each series. These are compared as symbols, and
//! strings are built only for a new combination.

use super::index::Index;
use model::{
    identity::{Identifier, Identity, SharedLabels},
    label::{Labels, LabelsBuilder},
};
use std::{convert::Infallible, sync::Arc};

/// Produces the requested labels of series and, optionally, their identities.
#[derive(Debug, Default)]
pub(crate) struct Projection {
    /// The requested label names; `None` for all.
    names: Option<Arc<[String]>>,
    symbols: Vec<u32>,
    shared: SharedLabels,
    /// Computes identities, if they are requested.
    identifier: Option<Identifier>,
    scratch: Vec<(u32, u32)>,
    builder: LabelsBuilder,
    /// The index's count of dropped series when the symbols were cached. If the count changes, symbols may have been
    /// reused and the cache is cleared.
    dropped: u64,
}

impl Projection {
    /// Returns a projection onto `names`, or onto all labels for `None`.
    pub(crate) fn new(names: Option<Arc<[String]>>) -> Self {
        Self {
            names,
            ..Self::default()
        }
    }

    /// Also computes identities with `key`, if one is given.
    pub(crate) fn identifying(mut self, key: Option<u64>) -> Self {
        self.identifier = key.map(Identifier::new);
        self
    }

    /// Returns a projection onto the same labels that does not compute series identities.
    pub(crate) fn without_identities(&self) -> Self {
        Self::new(self.names.clone())
    }

    /// Refreshes the cached symbols. Must be called after each acquisition of the index lock, because names may have
    /// been added and symbols reused.
    pub(crate) fn begin(&mut self, index: &Index) {
        if index.dropped() != self.dropped {
            self.dropped = index.dropped();
            self.shared.forget();
            if let Some(identifier) = &mut self.identifier {
                identifier.forget();
            }
        }
        if let Some(names) = &self.names {
            self.symbols.clear();
            self.symbols.extend(names.iter().filter_map(|name| index.symbol(name)));
        }
    }

    /// Returns whether projecting a series reads its labels.
    pub(crate) fn reads_labels(&self) -> bool {
        self.names.is_none() || self.identifier.is_some() || !self.symbols.is_empty()
    }

    /// Returns the projected labels and the identity (the default if not requested) of the series in `slot`, or `None`
    /// if the slot is free.
    pub(crate) fn project(&mut self, index: &Index, slot: u32) -> Option<(Labels, Identity)> {
        if index.number(slot) == 0 {
            return None;
        }
        let text = |symbol| Ok::<_, Infallible>(index.text(symbol));
        if !self.reads_labels() {
            return Some((Labels::empty(), Identity::default()));
        }
        self.scratch.clear();
        if self.identifier.is_some() || !self.symbols.is_empty() {
            index.append_pairs(slot, &mut self.scratch);
        }
        let identity = match &mut self.identifier {
            Some(identifier) => identifier.identify(&self.scratch, text).unwrap_or_default(),
            None => Identity::default(),
        };
        if self.names.is_none() {
            return Some((index.build_labels(slot, &mut self.builder)?, identity));
        }
        self.scratch.retain(|pair| self.symbols.contains(&pair.0));
        let Ok(labels) = self.shared.labels(&self.scratch, text);
        Some((labels, identity))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::head::Head;
    use model::tenant::Tenant;

    #[test]
    fn projection_stays_correct_when_symbols_are_reused() {
        let (head, tenant) = (Head::new(5), Tenant::default());
        let mut index = head.index.write();
        let id = index.ensure_tenant(&tenant);
        let series = |job: &str, pod: &str| Labels::new([("__name__", "up"), ("job", job), ("pod", pod)]).unwrap();
        let one = index.create(id, 1, &series("x", "1"));
        let two = index.create(id, 2, &series("x", "2"));
        let three = index.create(id, 3, &series("y", "1"));
        let mut some = Projection::new(Some(["job".to_owned(), "late".to_owned()].into()));
        let projected = |projection: &mut Projection, index: &Index, slot| {
            projection.project(index, slot).map(|projected| projected.0)
        };
        let mut check = |index: &Index, slot, expected: &str| {
            some.begin(index);
            assert_eq!(
                projected(&mut some, index, slot).map(|labels| labels.to_string()),
                Some(expected.to_owned())
            );
        };
        for (slot, expected) in [(one, "{job=\"x\"}"), (two, "{job=\"x\"}"), (three, "{job=\"y\"}")] {
            check(&index, slot, expected);
        }
        // The symbol of "y" is reused for "z". Then a requested name appears for the first time.
        index.drop_series(three);
        let four = index.create(id, 4, &series("z", "1"));
        check(&index, four, "{job=\"z\"}");
        let late = Labels::new([("job", "x"), ("late", "1"), ("more", "2")]).unwrap();
        let five = index.create(id, 5, &late);
        check(&index, five, "{job=\"x\", late=\"1\"}");
        index.drop_series(five);
        assert_eq!(projected(&mut some, &index, five), None);
        let mut none = Projection::new(Some([].into()));
        none.begin(&index);
        assert_eq!(projected(&mut none, &index, one), Some(Labels::empty()));
        let mut all = Projection::new(None);
        all.begin(&index);
        assert_eq!(projected(&mut all, &index, one), Some(series("x", "1")));
        let mut known = Projection::new(Some([].into())).identifying(Some(7));
        known.begin(&index);
        let (labels, identity) = known.project(&index, one).unwrap();
        assert_eq!(
            (labels, identity),
            (Labels::empty(), Identity::of(&series("x", "1"), 7))
        );
    }
}
