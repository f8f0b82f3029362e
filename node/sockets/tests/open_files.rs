//! Lowers the limit of open files, and therefore needs its own process.

use node_sockets::{Quota, accept, listen};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::fs::File;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

#[tokio::test]
async fn a_client_does_not_get_the_last_file_descriptors() {
    setrlimit(Resource::Nofile, Rlimit { current: Some(256), ..getrlimit(Resource::Nofile) }).unwrap();
    let (listener, quota): (_, Quota) = (listen(([127, 0, 0, 1], 0).into()).unwrap(), Quota::new(4, 4));
    let address = listener.local_addr().unwrap();
    let mut client = TcpStream::connect(address).await.unwrap();
    let mut files: Vec<File> = std::iter::from_fn(|| File::open("/dev/null").ok()).collect();
    files.truncate(files.len() - 8);
    tokio::select! {
        _ = accept(&listener, &quota) => panic!("the client got one of the last descriptors"),
        closed = client.read_u8() => assert!(closed.is_err()),
    }

    drop(files);
    let mut client = TcpStream::connect(address).await.unwrap();
    tokio::select! {
        _ = accept(&listener, &quota) => {}
        _ = client.read_u8() => panic!("the client was rejected although descriptors are free"),
    }
}
