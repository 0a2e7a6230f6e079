//! A list that grows page by page. Once it has more than one page, its items never move.
//!
//! A vector of millions of records is either half empty or copied repeatedly into freshly faulted memory as it grows,
//! which would be a twentieth of the cost of creating a series.

use std::ops::{Index, IndexMut};

/// Items per page; a power of two.
const PAGE: usize = 4096;

/// A paged list. The unused tail of the last page takes no physical memory until it is written. A
/// [released](Self::release) page has no items until one is set.
#[derive(Debug)]
pub(super) struct Pages<T> {
    pages: Vec<Vec<T>>,
}

impl<T> Pages<T> {
    pub(super) fn new() -> Self {
        Self { pages: Vec::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.pages
            .last()
            .map_or(0, |last| (self.pages.len() - 1) * PAGE + last.len())
    }

    pub(super) fn push(&mut self, item: T) {
        match self.pages.last_mut().filter(|last| last.len() < PAGE) {
            Some(last) => last.push(item),
            None => {
                // The first page grows on demand, since a small head may need no other.
                let mut page = Vec::with_capacity(if self.pages.is_empty() { 0 } else { PAGE });
                page.push(item);
                self.pages.push(page);
            }
        }
    }

    #[inline]
    pub(super) fn get(&self, index: usize) -> Option<&T> {
        self.pages.get(index / PAGE)?.get(index % PAGE)
    }

    /// Returns all items with their indices.
    pub(super) fn iter(&self) -> impl Iterator<Item = (usize, &T)> {
        let pages = self.pages.iter().enumerate();
        pages.flat_map(|(page, items)| (page * PAGE..).zip(items))
    }

    /// Returns the allocated capacity in items.
    pub(super) fn capacity(&self) -> usize {
        self.pages.iter().map(Vec::capacity).sum()
    }
}

impl<T: Default> Pages<T> {
    /// Sets the item at `index`, which may be in a released page or one past the end.
    pub(super) fn set(&mut self, index: usize, item: T) {
        if index == self.len() {
            return self.push(item);
        }
        let page = &mut self.pages[index / PAGE];
        if page.is_empty() {
            page.resize_with(PAGE, T::default);
        }
        page[index % PAGE] = item;
    }

    /// Frees each page whose items all satisfy `is_free`. The last page is always kept.
    pub(super) fn release(&mut self, is_free: impl Fn(&T) -> bool) {
        let last = self.pages.len().saturating_sub(1);
        for page in &mut self.pages[..last] {
            if page.iter().all(&is_free) {
                *page = Vec::new();
            }
        }
    }
}

impl<T> Index<usize> for Pages<T> {
    type Output = T;

    #[inline]
    fn index(&self, index: usize) -> &T {
        &self.pages[index / PAGE][index % PAGE]
    }
}

impl<T> IndexMut<usize> for Pages<T> {
    #[inline]
    fn index_mut(&mut self, index: usize) -> &mut T {
        &mut self.pages[index / PAGE][index % PAGE]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_are_found_at_their_index_across_pages() {
        let mut pages = Pages::new();
        assert_eq!((pages.len(), pages.get(0), pages.iter().count()), (0, None, 0));
        for index in 0..2 * PAGE + 3 {
            assert_eq!(pages.len(), index);
            pages.push(index);
        }
        pages[PAGE] = 7;
        assert_eq!(
            (pages[PAGE - 1], pages[PAGE], pages[2 * PAGE + 2]),
            (PAGE - 1, 7, 2 * PAGE + 2)
        );
        assert_eq!((pages.get(2 * PAGE + 3), pages.get(9 * PAGE)), (None, None));
        assert!(pages.iter().all(|(index, &item)| item == index || index == PAGE));
        assert!(pages.capacity() >= pages.len());
    }

    #[test]
    fn released_page_takes_no_memory_until_an_item_is_set() {
        let mut pages = Pages::new();
        (0..4 * PAGE).for_each(|index| pages.push(index));
        // The second and the last page are free, but the last is kept.
        pages.release(|item| (PAGE..2 * PAGE).contains(item) || *item >= 3 * PAGE);
        assert_eq!((pages.len(), pages.capacity()), (4 * PAGE, 3 * PAGE));
        assert_eq!((pages.get(PAGE), pages.get(2 * PAGE)), (None, Some(&(2 * PAGE))));
        assert!(pages.iter().all(|(index, &item)| item == index));
        pages.set(PAGE + 5, 77);
        pages.set(4 * PAGE, 88);
        assert_eq!((pages[PAGE + 5], pages[PAGE], pages[4 * PAGE]), (77, 0, 88));
        assert_eq!(pages.len(), 4 * PAGE + 1);
    }
}
