//! Calls to a runtime that does not respond, or not completely.

use super::*;
use http_body_util::StreamBody;
use hyper_util::rt::TokioExecutor;
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use std::convert::Infallible;
use tokio::net::UnixListener;
use tonic::codegen::tokio_stream;
use tonic::codegen::{Bytes, http};

/// A client of a runtime that sends only the headers of each response.
async fn client_of_incomplete_runtime(folder: &Path) -> (Client, tokio::task::JoinSet<()>) {
    let socket = folder.join("runtime.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let mut server = tokio::task::JoinSet::new();
    server.spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let response = |_| async {
            let frames = tokio_stream::pending::<std::result::Result<http_body::Frame<Bytes>, Infallible>>();
            let head = http::Response::builder().header("content-type", "application/grpc");
            Ok::<_, Infallible>(head.body(StreamBody::new(frames)).unwrap())
        };
        let service = TowerToHyperService::new(tower::service_fn(response));
        let _ = auto::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service).await;
    });
    (Client::connect(&socket), server)
}

#[tokio::test(start_paused = true)]
async fn a_call_whose_response_never_ends_times_out() {
    let folder = tempfile::tempdir().unwrap();
    let (client, _server) = client_of_incomplete_runtime(folder.path()).await;
    let started = Instant::now();
    for error in [
        client.status().await.unwrap_err(),
        client.exec_sync("c", &[], Duration::from_secs(1)).await.unwrap_err(),
        client.stop_container("c", Duration::from_secs(1)).await.unwrap_err(),
    ] {
        assert_eq!(error.kind, ErrorKind::DeadlineExceeded);
        assert_eq!(error.message, "rpc error: code = DeadlineExceeded desc = context deadline exceeded");
    }
    assert!(started.elapsed() < 4 * CALL_TIMEOUT, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn the_update_of_a_container_whose_shim_hangs_ends_early() {
    let folder = tempfile::tempdir().unwrap();
    let (client, _server) = client_of_incomplete_runtime(folder.path()).await;
    let started = Instant::now();
    let error = client.update_container_resources("c", &Resources::default()).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::DeadlineExceeded);
    // Only the check of the shim has waited: the update was not sent.
    assert!(started.elapsed() < 2 * UPDATE_TIMEOUT, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_grace_period_of_any_length_is_accepted() {
    let folder = tempfile::tempdir().unwrap();
    let client = Client::connect(&folder.path().join("none"));
    assert_eq!(client.stop_container("c", Duration::MAX / 2).await.unwrap_err().kind, ErrorKind::Unavailable);
}

#[tokio::test]
async fn long_texts_do_not_reach_the_runtime() {
    let folder = tempfile::tempdir().unwrap();
    let client = Client::connect(&folder.path().join("none"));
    let changes: [fn(&mut ContainerConfig, String); 8] = [
        |config, text| config.command.push(text),
        |config, text| config.args.push(text),
        |config, text| config.envs.push(("A".to_owned(), text)),
        |config, text| config.envs.push((text, String::new())),
        |config, text| config.working_dir = text,
        |config, text| config.mounts.push(Mount { container_path: text, ..Mount::default() }),
        |config, text| config.devices.push(Device { container_path: text, ..Device::default() }),
        |config, text| config.security.app_armor = Some(Profile::Localhost(text)),
    ];
    for (bytes, kind) in [(4_000, ErrorKind::Unavailable), (140_000, ErrorKind::Other)] {
        let words = ["x".repeat(bytes)];
        for (number, change) in changes.iter().enumerate() {
            let mut config = ContainerConfig::default();
            change(&mut config, words[0].clone());
            let created = client.create_container("s", &config, &SandboxConfig::default()).await;
            assert_eq!(created.unwrap_err().kind, kind, "{number}");
        }
        assert_eq!(client.exec_sync("c", &words, CALL_TIMEOUT).await.unwrap_err().kind, kind);
        let stdio = Stdio { stdin: false, stdout: true, stderr: false, tty: false };
        assert_eq!(client.stream_url("c", &Stream::Exec(words.into(), stdio)).await.unwrap_err().kind, kind);
    }
}
