//! A sparse array whose clones share its pages.

use std::sync::Arc;

const PAGE: usize = 128;

#[derive(Clone)]
pub(crate) struct Column<T>(Vec<Arc<[Option<T>; PAGE]>>);

impl<T: Clone> Column<T> {
    pub(super) fn new() -> Column<T> {
        Column(Vec::new())
    }

    #[inline]
    pub(crate) fn get(&self, id: u32) -> Option<&T> {
        self.0.get(id as usize / PAGE)?[id as usize % PAGE].as_ref()
    }

    pub(super) fn replace(&mut self, id: u32, value: Option<T>) -> Option<T> {
        value.as_ref().or(self.get(id))?;
        let page = id as usize / PAGE;
        self.0.resize_with(self.0.len().max(page + 1), || Arc::new([const { None }; PAGE]));
        core::mem::replace(&mut Arc::make_mut(&mut self.0[page])[id as usize % PAGE], value)
    }

    /// The ids that have a value, in ascending order.
    pub(crate) fn ids(&self) -> Vec<u32> {
        let mut ids = Vec::with_capacity(self.capacity());
        for (first, page) in (0..).step_by(PAGE).zip(&self.0) {
            ids.extend((first..).zip(page.iter()).filter(|(_, value)| value.is_some()).map(|(id, _)| id));
        }
        ids
    }

    /// All ids are below this.
    pub(crate) fn capacity(&self) -> usize {
        self.0.len() * PAGE
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.capacity() * size_of::<Option<T>>()
    }
}
