//! Pages of lists and deletions that select by selectable fields.

use super::*;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::FutureExt;
use store_client::Store;
use store_types::etcdserverpb::CompactionRequest;

const RED: &str = "/apis/example.com/v1/namespaces/default/hats?fieldSelector=spec.color=red";

impl Server {
    /// Creates the hats `h0` to `h9`, of which five are red. Returns their revision once the cache has them.
    async fn add_mixed_hats(&self) -> String {
        for number in 0..10 {
            let color = if [2, 3, 4, 7, 8].contains(&number) { "red" } else { "tan" };
            self.post(HATS, &hat(&format!("h{number}"), json!({"color": color}))).await.expect(201);
        }
        self.get(HATS).await.expect(200)["metadata"]["resourceVersion"].as_str().unwrap().to_owned()
    }
}

/// The names in a page, and its continue token. Checks that the token contains the key of the last object.
fn names_and_token(page: &Value) -> (String, String) {
    let items = page["items"].as_array().unwrap();
    let names: Vec<&str> = items.iter().map(|item| item["metadata"]["name"].as_str().unwrap()).collect();
    let token = page["metadata"]["continue"].as_str().unwrap_or_default();
    if !token.is_empty() {
        let bytes = URL_SAFE_NO_PAD.decode(token).unwrap();
        let text = String::from_utf8_lossy(&bytes);
        assert!(names.last().is_some_and(|last| text.contains(&format!("/{last}\0"))), "{names:?}: {text:?}");
    }
    assert!(page["metadata"]["remainingItemCount"].is_null());
    (names.join(" "), token.to_owned())
}

#[tokio::test]
async fn pages_by_selectable_fields_are_full_and_their_tokens_name_returned_objects() {
    let server = Server::with_hats().await;
    server.add_mixed_hats().await;
    // As in kube-apiserver, a full page has a token even if none of the remaining objects matches.
    for (limit, expected) in [(1, "h2,h3,h4,h7,h8,"), (2, "h2 h3,h4 h7,h8"), (6, "h2 h3 h4 h7 h8")] {
        let (mut pages, mut token) = (Vec::new(), String::new());
        while pages.is_empty() || !token.is_empty() {
            let page = server.get(&format!("{RED}&limit={limit}&continue={token}")).await.expect(200);
            let (names, next) = names_and_token(&page);
            pages.push(names);
            token = next;
        }
        assert_eq!(pages.join(","), expected);
    }
}

#[tokio::test]
async fn a_page_by_selectable_fields_has_one_revision() {
    let server = Server::with_hats().await;
    let revision = server.add_mixed_hats().await;
    server.delete(&format!("{HATS}/h3")).await.expect(200);
    server.delete(&format!("{HATS}/h7")).await.expect(200);
    server.get(HATS).await.expect(200);
    let page = server.get(&format!("{RED}&limit=2&resourceVersion={revision}")).await.expect(200);
    let (names, token) = names_and_token(&page);
    assert_eq!(names, "h2 h3");
    let page = server.get(&format!("{RED}&limit=2&continue={token}")).await.expect(200);
    assert_eq!(names_and_token(&page).0, "h4 h7");
    assert_eq!(page["metadata"]["resourceVersion"], revision.as_str());
}

#[tokio::test]
async fn a_limited_deletion_by_selectable_fields_deletes_a_full_page() {
    let server = Server::with_hats().await;
    server.add_mixed_hats().await;
    let deleted = server.delete(&format!("{RED}&limit=2")).await.expect(200);
    assert_eq!(names_and_token(&deleted).0, "h2 h3");
    assert_eq!(names_and_token(&server.delete(RED).await.expect(200)).0, "h4 h7 h8");
    assert_eq!(names_and_token(&server.get(HATS).await.expect(200)).0, "h0 h1 h5 h6 h9");
}

#[tokio::test]
async fn a_page_that_expires_while_it_is_filled_reveals_no_key() {
    let store = Arc::new(MemoryStore::new());
    let server = Server::on(Arc::clone(&store), |registry| registry).await;
    server.define(&definition("example.com", "hats")).await;
    let path = format!("{RED}&limit=1&resourceVersion={}", server.add_mixed_hats().await);
    let mut list = Box::pin(server.get(&path));
    assert!(list.as_mut().now_or_never().is_none(), "the list yields after the first object");
    server.delete(&format!("{HATS}/h9")).await.expect(200);
    server.get(HATS).await.expect(200);
    store.compact(CompactionRequest { revision: store.revision(), ..Default::default() }).await.unwrap();
    let status = list.await.expect(410);
    assert_eq!(status["metadata"]["continue"].as_str().unwrap_or_default(), "");
}
