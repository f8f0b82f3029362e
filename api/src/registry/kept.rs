//! Measures the old versions of objects that only a request keeps in memory. An object that the watch cache has costs a request
//! nothing, but it can be replaced while the request waits.

use crate::http::body::Kept;
use crate::http::usage::Usage;
use api_storage::{ListPage, Stored};
use rand::RngExt;
use std::sync::Arc;

/// Items that are measured to estimate the memory of a list.
pub(crate) const MEASURED_ITEMS_MAX: usize = 64;

/// Counts the old versions in a page as memory of the connection, until the result is dropped.
pub(crate) fn measured(connection: Option<&Usage>, page: ListPage) -> Arc<ListPage> {
    let page = Arc::new(page);
    if let Some(connection) = connection {
        connection.keep(Arc::<ListPage>::downgrade(&page));
    }
    page
}

impl Kept for ListPage {
    fn kept_bytes(&self) -> usize {
        kept_bytes(&self.items)
    }
}

/// Estimated memory that references to these objects keep.
pub(crate) fn kept_bytes(items: &[Arc<Stored>]) -> usize {
    sampled_sum(items, MEASURED_ITEMS_MAX, Stored::kept_bytes)
}

/// Estimates the sum of `measure` over all items. The samples are random, because a client could put small objects at known positions.
pub(crate) fn sampled_sum<T>(items: &[T], samples_max: usize, measure: impl Fn(&T) -> usize) -> usize {
    let step = items.len().div_ceil(samples_max).max(1);
    let mut random = rand::rng();
    items.chunks(step).map(|part| part.len() * measure(&part[random.random_range(0..part.len())])).sum()
}
