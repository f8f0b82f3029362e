//! Pages of lists that select by the selectable fields of a custom kind. The storage cannot match these fields, because they
//! depend on the version.
//!
//! A page is filled from parts, which are pages of the storage at one revision. The continue tokens of parts must not reach the
//! client: they contain the keys of objects that do not match, and authorization can depend on the selector.

use super::Registry;
use super::kind::Kind;
use crate::auth::UserInfo;
use crate::http::usage::{Usage, WorkingBytes};
use api_machinery::status::Status;
use api_storage::{ListOptions, ListPage, ListRevision, Predicate, StorageError};

/// Maximum number of objects of a part after the first, which has the limit of the client. Parts double up to this size.
const PART_OBJECTS_MAX: usize = 500;

impl Registry {
    /// One page of the objects that match `options`, and after their conversion `selected`. Only the last page is short.
    /// Without conditions in `selected`, the objects are not converted.
    pub(crate) async fn list_page(
        &self,
        user: &UserInfo,
        connection: Option<&Usage>,
        kind: &Kind,
        options: ListOptions,
        selected: &Predicate,
    ) -> Result<ListPage, Status> {
        if selected.matches_all() {
            return kind.store()?.list(options).await.map_err(|error| kind.status(&error, ""));
        }
        // Boxed, because the futures of all lists would otherwise have its size.
        Box::pin(self.fill_page(user, connection, kind, options, selected)).await
    }

    async fn fill_page(
        &self,
        user: &UserInfo,
        connection: Option<&Usage>,
        kind: &Kind,
        mut options: ListOptions,
        selected: &Predicate,
    ) -> Result<ListPage, Status> {
        let (store, limit) = (kind.store()?, options.limit);
        let failed = |error: StorageError| kind.status(&error, "");
        let mut part = store.list(options.clone()).await.map_err(failed)?;
        let mut page = ListPage { resource_version: part.resource_version, ..ListPage::default() };
        let (counted, mut page_bytes) = (WorkingBytes::new(connection, 0), 0);
        loop {
            let part_bytes = part.kept_bytes();
            counted.set(page_bytes + part_bytes);
            self.show_page(user, kind, &mut part).await?;
            part.retain(selected).await;
            if !part.items.is_empty() {
                // Objects from the store can share one buffer with the rest of their part.
                page_bytes += part_bytes;
            }
            page.items.append(&mut part.items);
            let has_more = part.continue_token.is_some() || page.items.len() > limit;
            if limit == 0 || !has_more {
                return Ok(page);
            }
            if page.items.len() >= limit {
                page.items.truncate(limit);
                let token = store.token_after(&options, page.resource_version, &page.items[limit - 1]);
                page.continue_token = Some(token.map_err(failed)?);
                return Ok(page);
            }
            // One part can be too small to make the storage yield.
            tokio::task::yield_now().await;
            // The token determines the revision of the next part.
            (options.continue_token, options.revision) = (part.continue_token.take(), ListRevision::Consistent);
            options.limit = options.limit.saturating_mul(2).min(PART_OBJECTS_MAX);
            part = store.list(options.clone()).await.map_err(|error| match error {
                // Its token would name an object that may not match, and skip those that were found so far.
                StorageError::ContinueExpired { .. } => failed(StorageError::ListExpired),
                other => failed(other),
            })?;
        }
    }
}
