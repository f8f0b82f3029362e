//! The choice of an upstream server, and the kernel resources that closed TCP connections keep.

use super::*;
use crate::transport::{read_message, write_message};
use std::cell::Cell;
use std::io::ErrorKind::ConnectionReset;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpSocket, UdpSocket};

fn forwarder(servers: &[SocketAddr]) -> Arc<Forwarder> {
    let informers = cluster().0;
    let forwarder = Forwarder::follow(&informers);
    informers.settings.apply(from_value(json!({"data": {"upstreamNameservers": json!(servers).to_string()}})).unwrap());
    forwarder
}

#[tokio::test]
async fn a_forwarded_query_leaves_no_port_in_time_wait() {
    let upstream = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let forwarder = forwarder(&[upstream.local_addr().unwrap()]);
    let serve = async {
        let mut stream = upstream.accept().await.unwrap().0;
        let query = read_message(&mut stream, 512).await.unwrap();
        write_message(&mut stream, &query).await.unwrap();
        stream.read_u8().await.unwrap_err().kind()
    };
    let (response, end) = tokio::join!(forwarder.forward("a.test", b"query", Tcp), serve);
    assert_eq!((response.unwrap(), end), (b"query".to_vec(), ConnectionReset));
}

#[tokio::test]
async fn a_client_that_has_stopped_sending_gets_its_responses_only_if_it_reads() {
    const QUERIES: usize = 10;
    let (informers, _) = cluster();
    set_endpoints(&informers, (0..200).map(|host| json!({"addresses": [format!("10.42.0.{host}")]})).collect());
    let [_, a, b, c] = std::process::id().to_be_bytes();
    let (listen, supervisor) = (SocketAddr::from(([127, a | 128, b, c], 15360)), Supervisor::new());
    start(informers, options(listen, "cluster.local"), &supervisor).await.unwrap();
    let send = async || {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(4096).unwrap();
        let mut client = socket.connect(listen).await.unwrap();
        for _ in 0..QUERIES {
            write_message(&mut client, &query("db@", TYPE::A)).await.unwrap();
        }
        client.shutdown().await.unwrap();
        client
    };
    let (stalled, mut reading) = (send().await, send().await);
    for _ in 0..QUERIES {
        read_message(&mut reading, u16::MAX.into()).await.unwrap();
    }
    assert_eq!(reading.read(&mut [0]).await.unwrap(), 0);
    let reset = tokio::time::timeout(Duration::from_secs(60), stalled.ready(Interest::ERROR)).await;
    assert!(reset.expect("the kernel has discarded the unread responses").is_ok());
}

#[tokio::test]
async fn a_server_is_skipped_only_while_it_responds_to_nothing() {
    let sockets = [UdpSocket::bind("127.0.0.1:0").await.unwrap(), UdpSocket::bind("127.0.0.1:0").await.unwrap()];
    let forwarder = forwarder(&sockets.each_ref().map(|socket| socket.local_addr().unwrap()));
    let is_first_down = Cell::new(false);
    // A response has the ID of its query, a byte of flags, and the position of its server.
    let serve = async |position: u8| loop {
        let (socket, mut query) = (&sockets[usize::from(position)], [0; 512]);
        let client = socket.recv_from(&mut query).await.unwrap().1;
        if position == 1 || !(is_first_down.get() || query.starts_with(b"slow")) {
            socket.send_to(&[query[0], query[1], 0, position], client).await.unwrap();
        }
    };
    let server_of = async |query: &str| forwarder.forward("a.test", query.as_bytes(), Udp).await.unwrap()[3];
    let check = async {
        assert_eq!([server_of("slow").await, server_of("fast").await], [1, 0]);
        for is_down in [true, false] {
            is_first_down.set(is_down);
            assert_eq!(server_of("fast").await, 1);
        }
        forwarder.probe_down_servers().await;
        assert_eq!(server_of("fast").await, 0);
    };
    tokio::select! {
        () = check => {}
        ((), ()) = async { tokio::join!(serve(0), serve(1)) } => unreachable!("both run forever"),
    }
}
