//! Links in the pages that a proxy returns.

use super::*;
use crate::handlers::proxy::{may_redirect, with_links};
use api_streams::links::Links;

#[tokio::test]
async fn the_pages_of_a_user_are_rewritten_in_turns() {
    const PAGES: usize = 25;
    let server = Server::start().await;
    let page = |prefix: &str| format!(r#"<a href="{prefix}/next">"#).repeat(2_000);
    let rewrite = |_| {
        let response =
            ::http::Response::builder().header("content-type", "text/html").body(crate::http::Body::full(page("")));
        let links = Links { prefix: "/proxy".into(), hosts: Vec::new() };
        with_links(response.unwrap(), links, &server.handlers.registry, &server.user).into_body().collect()
    };
    let (pages, polls) = count_polls(futures::future::join_all((0..PAGES).map(rewrite))).await;
    assert!(pages.into_iter().all(|sent| sent.unwrap().to_bytes() == page("/proxy")));
    assert!(polls >= PAGES, "{polls} polls");
}

#[test]
fn only_browsers_are_redirected_away_from_a_pod() {
    for (accept, locations, wanted) in [
        ("*/*", &["/next"][..], true),
        ("*/*", &["http://pod/next"], true),
        ("*/*", &["http://pod/../secrets"], false),
        ("*/*", &["next", "/secrets"], false),
        ("application/json, */*", &["https://other/"], false),
        ("text/html, */*", &["https://other/"], true),
    ] {
        assert_eq!(is_redirected("/proxy/", accept, locations), wanted, "{accept} {locations:?}");
    }
}

#[test]
fn a_relative_redirect_is_resolved_against_the_path_of_the_request() {
    assert!(is_redirected("/proxy/folder", "*/*", &["folder/"]));
    assert!(is_redirected("/proxy/folder/page", "*/*", &["../other"]));
    assert!(!is_redirected("/proxy/page", "*/*", &["../other"]));
}

fn is_redirected(path: &str, accept: &str, locations: &[&str]) -> bool {
    let links = Links { prefix: "/proxy".into(), hosts: vec!["pod".into()] };
    let request = [(::http::header::ACCEPT, accept.parse().unwrap())].into_iter().collect();
    let response = locations.iter().map(|url| (::http::header::LOCATION, url.parse().unwrap())).collect();
    may_redirect(&RequestInfo::from_parts(&Method::GET, path, "").unwrap(), &request, &response, &links)
}
