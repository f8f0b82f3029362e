//! Deletes all objects that match a selector, page by page, with the rules for single deletions.

use super::Registry;
use super::kept;
use super::kind::Kind;
use super::options::DeleteOptions;
use super::strategy::Cx;
use crate::http::usage::{WorkingBytes, unless_closed};
use api_machinery::status::{Status, reason};
use api_storage::{ListOptions, ListPage, ListRevision, Predicate, StorageError, Stored};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::sync::Arc;

/// Objects per page.
const PAGE_OBJECTS: usize = 500;
/// Concurrent deletions; the rest of the page waits.
const DELETIONS_MAX: usize = 8;

impl Registry {
    /// Deletes the matching objects and returns them as listed, with the revision of the list. With a `limit`, only one
    /// page is deleted, starting at `continue_token`. `selected` applies to objects after their conversion.
    ///
    /// # Errors
    /// The first failed deletion; earlier ones are not undone. Objects that are already gone are skipped.
    /// A size error of the store is returned only after all other objects were processed.
    /// 504, as in kube-apiserver, if the connection of the client is closed before the end, which releases the listed objects.
    /// Also 504 after the deadline, which releases the seats.
    pub async fn delete_collection(
        &self,
        kind: &Kind,
        cx: &Cx<'_>,
        list: ListOptions,
        selected: &Predicate,
        options: &DeleteOptions,
    ) -> Result<ListPage, Status> {
        let connection = cx.request.and_then(|request| request.connection.as_deref());
        let is_limited = list.limit > 0;
        let mut list = ListOptions { limit: if is_limited { list.limit } else { PAGE_OBJECTS }, ..list };
        let mut deletions = FuturesUnordered::new();
        let mut size_error = None;
        let mut defer_size_error = |outcome: Result<(), Status>| match outcome {
            Err(status) if StorageError::is_size_limit(&status) => {
                size_error.get_or_insert(status);
                Ok(())
            }
            outcome => outcome,
        };
        let delete_pages = async {
            let mut deleted = Vec::new();
            loop {
                let mut page = self.list_page(cx.user, connection, kind, list.clone(), selected).await?;
                let counted = WorkingBytes::new(connection, page.kept_bytes());
                self.show_page(cx.user, kind, &mut page).await?;
                drop(counted);
                let page = kept::measured(connection, page);
                for item in &page.items {
                    if deletions.len() >= DELETIONS_MAX {
                        defer_size_error(deletions.next().await.unwrap_or(Ok(())))?;
                    }
                    deletions.push(self.delete_one(kind, cx, Arc::clone(item), options));
                }
                while let Some(outcome) = deletions.next().await {
                    defer_size_error(outcome)?;
                }
                if is_limited {
                    return Ok::<_, Status>(Arc::unwrap_or_clone(page));
                }
                let (token, resource_version) = (page.continue_token.clone(), page.resource_version);
                deleted.push(page);
                match token {
                    // The token determines the revision of the next page.
                    Some(token) => (list.continue_token, list.revision) = (Some(token), ListRevision::Consistent),
                    None => {
                        let items = deleted.into_iter().flat_map(|page| Arc::unwrap_or_clone(page).items).collect();
                        return Ok(ListPage { items, resource_version, ..ListPage::default() });
                    }
                }
            }
        };
        let limit = cx.deadline.time_left();
        let outcome =
            tokio::time::timeout(limit, unless_closed(connection, Box::pin(delete_pages))).await.ok().flatten();
        // No deletion stops half way.
        while deletions.next().await.is_some() {}
        let cancelled = "request did not complete within requested timeout - context canceled";
        let page = outcome.unwrap_or_else(|| Err(Status::timeout(cancelled, 0)))?;
        size_error.map_or(Ok(page), Err)
    }

    async fn delete_one(
        &self,
        kind: &Kind,
        cx: &Cx<'_>,
        item: Arc<Stored>,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        let here = Cx { namespace: item.namespace().unwrap_or_default(), ..*cx };
        let options = DeleteOptions { is_of_collection: true, ..options.clone() };
        match self.delete(kind, &here, item.name(), &options).await {
            Err(status) if status.reason != reason::NOT_FOUND => Err(status),
            _ => Ok(()),
        }
    }
}
