use super::*;
use crate::kubeconfig;
use crate::pki::Pki;
use kube::client::Body;
use serde_json::json;
use std::convert::Infallible;
use std::fs;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;

// proves: DI-24
#[test]
fn the_bundle_of_a_stopped_server_has_settings_and_logs_but_no_credentials() {
    let folder = tempfile::tempdir().unwrap();
    let (data_dir, file) = (folder.path().join("data"), folder.path().join("bundle.tar.gz"));
    fs::create_dir_all(data_dir.join("store")).unwrap();
    let pki = Pki::create(&data_dir.join("pki")).unwrap();
    let keys = [pki.pair("admin").unwrap().key, pki.signer("ca").unwrap().key, pki.service_account_key().unwrap()];
    let config = kubeconfig::render(&pki, "https://127.0.0.1:1").unwrap();
    let key_data = config.split("client-key-data: ").nth(1).unwrap().lines().next().unwrap();
    let settings = r#"
        name = "berlin-2"
        token = "two hidden-words"
        oidc-issuer-url = "https://joe:hidden-password@issuer.example"
        # an old one: hidden-comment
    "#;
    let log = format!("joining with abcdef.hidden0123456789\n{}\n{config}\nthe last line\n", keys[0]);
    fs::write(data_dir.join("settings.toml"), settings).unwrap();
    fs::write(data_dir.join("server.log"), log).unwrap();
    fs::write(data_dir.join("store/000001.sst"), "hidden-secret").unwrap();
    // The error about a damaged kubeconfig must not quote it.
    fs::write(kubeconfig::path(&data_dir), format!("{config}\n: [hidden-invalid")).unwrap();

    let arguments = Arguments { file: Some(file.clone()), data_dir: Some(data_dir), timeout: "5m".to_owned() };
    run(&arguments).unwrap();
    let mut bytes = Vec::new();
    flate2::read::GzDecoder::new(fs::File::open(&file).unwrap()).read_to_end(&mut bytes).unwrap();
    let text = String::from_utf8_lossy(&bytes);
    for expected in [
        "raftsman-support/versions.txt",
        "MemTotal",
        "disk speed",
        "name = \"berlin-2\"",
        "issuer.example",
        "the last line",
        "status.json: no server is running",
        "cluster/nodes.jsonl: cannot read",
    ] {
        assert!(text.contains(expected), "{expected} is missing");
    }
    let key_lines = keys.iter().flat_map(|key| key.lines()).filter(|line| line.len() > 8 && !line.starts_with('-'));
    let others = ["hidden-words", "hidden-password", "hidden-comment", "hidden0123", "hidden-secret", "hidden-invalid"];
    for credential in key_lines.chain(others).chain([&key_data[40..80]]) {
        assert!(!text.contains(credential), "{credential} is in the bundle");
    }
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o077, 0);
    assert_eq!(write(&file, b"").unwrap_err().kind(), std::io::ErrorKind::AlreadyExists);
}

#[test]
fn a_log_with_audit_events_is_left_out() {
    let folder = tempfile::tempdir().unwrap();
    let json = r#"{"kind":"Event","apiVersion":"audit.k8s.io/v1","requestObject":{"data":{"db":"aGlkZGVu"}}}"#;
    let legacy = r#"2027-01-01T00:00:00Z AUDIT: id="1" uri="/exec?command=hidden""#;
    for event in [json, legacy] {
        // A tenant can cause a message that quotes such a text.
        for (line, is_kept) in [(event.to_owned(), false), (format!("2027-01-01T00:00:00Z WARN a[1]: {event}"), true)] {
            fs::write(folder.path().join("server.log"), format!("first\n{line}\nlast\n")).unwrap();
            assert_eq!(machine::log(&folder.path().join("server.log")).is_ok(), is_kept, "{line}");
        }
    }
}

#[test]
fn a_journal_with_a_piece_of_an_audit_event_is_left_out() {
    let (middle, end) = ("x".repeat(48 << 10), r#""db":"aGlkZGVu"}},"requestReceivedTimestamp":"2027"}"#);
    let start = r#"{"kind":"Event","apiVersion":"audit.k8s.io/v1""#;
    for (messages, is_kept) in [
        (["a", start], false),
        ([&middle, end], false),
        ([end, "a"], false),
        (["[48.0K blob data]", end], false),
        (["a", end], true),
    ] {
        let journal = messages.map(|message| format!("2027-01-01T00:00:00+0000 one raftsman[1]: {message}\n")).concat();
        assert_eq!(machine::reject_audit_events_in_journal(&journal).is_ok(), is_kept);
    }
}

#[test]
fn a_source_that_hangs_is_left_out() {
    let (_release, released) = sync_channel::<String>(1);
    let source: Source = ("slow", Box::new(move || -> Result<String> { Ok(released.recv()?) }));
    let parts = collect(vec![source], Duration::from_millis(1));
    assert_eq!(parts[0].1.as_ref().unwrap_err().to_string(), "no result within 1ms");
}

#[test]
fn only_the_last_whole_lines_of_a_long_log_are_kept() {
    let log = b"first\nsecond\nthird\n".as_slice();
    assert_eq!(machine::tail(log, 19).unwrap(), "first\nsecond\nthird\n");
    assert_eq!(machine::tail(log, 9).unwrap(), "[earlier lines are left out]\nthird\n");
}

#[tokio::test]
async fn an_endless_list_is_cut_and_has_no_annotations() {
    let server = tower::service_fn(|request: http::Request<Body>| async move {
        let name = if request.uri().to_string().contains("continue=more") { "b" } else { "a" };
        let item = json!({"metadata": {"name": name, "annotations": {"flags": "hidden"}}});
        let page = json!({"metadata": {"continue": "more"}, "items": [item]});
        Ok::<_, Infallible>(http::Response::new(Body::from(page.to_string().into_bytes())))
    });
    let lines = cluster::list(&kube::Client::new(server, "default"), "/api/v1/nodes", 60).await.unwrap();
    assert_eq!(
        lines.lines().collect::<Vec<_>>(),
        [r#"{"metadata":{"name":"a"}}"#, r#"{"metadata":{"name":"b"}}"#, r#""further objects are left out""#]
    );
}

#[tokio::test]
async fn a_page_with_large_annotations_is_read_in_smaller_pages() {
    const OBJECTS: usize = 40;
    let server = tower::service_fn(|request: http::Request<Body>| async move {
        let number = |name: &str| {
            request.uri().query().unwrap().split('&').find_map(|pair| pair.strip_prefix(name)?.parse::<usize>().ok())
        };
        let start = number("continue=").unwrap_or(0);
        let end = OBJECTS.min(start + number("limit=").unwrap());
        let item = |name| json!({"metadata": {"name": name, "annotations": {"a": "x".repeat(250_000)}}});
        let token = (end < OBJECTS).then(|| end.to_string());
        let page = json!({"metadata": {"continue": token}, "items": Vec::from_iter((start..end).map(item))});
        Ok::<_, Infallible>(http::Response::new(Body::from(page.to_string().into_bytes())))
    });
    let lines = cluster::list(&kube::Client::new(server, "default"), "/api/v1/events", 10_000).await.unwrap();
    assert_eq!(lines.lines().count(), OBJECTS);
}

#[test]
fn an_event_cannot_hide_others() {
    let messages = ["token='''", "evidence", "'''", "password=hidden"];
    let lines = messages.map(|message| format!("{}\n", json!({"message": message})));
    let bundle = String::from_utf8(archive(vec![("cluster/events.jsonl", Ok(lines.concat()))]).unwrap()).unwrap();
    assert!(bundle.contains(&lines[1]) && !bundle.contains("hidden"));
}
