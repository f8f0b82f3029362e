//! Translates exec and attach between a client with `v5.channel.k8s.io` over WebSocket and a node with SPDY (KEP-4006).
//!
//! The first byte of a message is its channel. Version 5 adds a message that closes a channel, without which a command never sees
//! the end of its input. Container runtimes support that only with SPDY.

use crate::relay::{Input, both};
use crate::websocket::frames::{self, BINARY, PONG, Writer};
use crate::websocket::{self, Format};
use crate::{Io, spdy};
use bytes::Bytes;
use futures::StreamExt;
use serde_json::json;
use std::io;
use std::time::Duration;
use tokio::sync::Mutex;

/// The protocol of the client.
pub const V5: &str = "v5.channel.k8s.io";
/// The protocol of the node.
pub const V4: &str = "v4.channel.k8s.io";

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const STATUS: u8 = 3;
const RESIZE: u8 = 4;
/// Followed by the channel to close.
const CLOSE: u8 = 255;
/// The SPDY `streamtype` of each channel.
const STREAM_TYPES: [&str; 5] = ["stdin", "stdout", "stderr", "error", "resize"];

/// A longer status from the node is replaced by an error.
const STATUS_BYTES_MAX: usize = 64 * 1024;
/// Interval of unsolicited pongs. While a command does not read its input, the client's pings are not read either, and client-go
/// disconnects after a minute without a pong.
const PONG_INTERVAL: Duration = Duration::from_secs(20);
/// Interval of the pings that keep the runtime from ending a silent session. They are rare, because one that arrives after the
/// runtime has closed its socket destroys the output that is left there.
const PING_INTERVAL: Duration = Duration::from_secs(30 * 60);

/// The streams that the client has requested.
#[derive(Clone, Copy, Debug, Default)]
pub struct Streams {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
}

impl Streams {
    fn has(self, channel: u8) -> bool {
        match channel {
            STDIN => self.stdin,
            STDOUT => self.stdout,
            // A terminal has one output.
            STDERR => self.stderr && !self.tty,
            RESIZE => self.tty,
            _ => channel == STATUS,
        }
    }

    fn is_input(self, channel: u8) -> bool {
        matches!(channel, STDIN | RESIZE) && self.has(channel)
    }
}

/// Runs a session. The last message is always a `Status`, because client-go takes its absence for success.
///
/// # Errors
/// The connection of the client has failed.
pub async fn run(client: Io, node: Io, streams: Streams) -> io::Result<()> {
    let (from_client, to_client) = frames::split(client);
    let (from_node, to_node) = tokio::io::split(node);
    let mut to_node = Input::new(to_node);
    let channels = (0..).zip(STREAM_TYPES).filter(|(channel, _)| streams.has(*channel));
    let opening = spdy::open(channels.map(|(channel, name)| (stream_id(channel), name)));
    to_node.send(&opening).await?;
    let to_node = Mutex::new(to_node);
    let input = input(from_client, &to_node, streams);
    let output = output(spdy::Reader::new(from_node), &to_client, streams);
    tokio::select! {
        ended = both(input, output) => ended,
        failed = every(PONG_INTERVAL, || to_client.send(PONG, &[])) => failed,
        failed = every(PING_INTERVAL, || async { to_node.lock().await.send(&spdy::ping()).await }) => failed,
    }
}

/// Reports that the session could not begin.
///
/// # Errors
/// The connection of the client has failed.
pub async fn fail(client: Io, cause: String) -> io::Result<()> {
    let message = Ok(Bytes::from(failure(&cause)));
    websocket::send_all(client, Format::Binary, futures::stream::iter([message]).boxed()).await
}

async fn input(mut client: frames::Reader, node: &Mutex<Input>, streams: Streams) -> io::Result<()> {
    let mut channel = STDIN;
    while let Some(mut piece) = client.next().await? {
        if piece.begins_message {
            (channel, piece.data) = (piece.data[0], &piece.data[1..]);
        }
        let frame = match (channel, piece.data) {
            (CLOSE, &[closed]) if streams.is_input(closed) => spdy::close(stream_id(closed)),
            (_, data) if streams.is_input(channel) => spdy::data(stream_id(channel), data),
            _ => continue,
        };
        node.lock().await.send(&frame).await?;
    }
    Ok(())
}

async fn output(mut node: spdy::Reader, client: &Writer, streams: Streams) -> io::Result<()> {
    let outputs = || [STDOUT, STDERR, STATUS].into_iter().filter(move |channel| streams.has(*channel));
    // Some clients wait for this empty message before they send input.
    client.send(BINARY, &[outputs().next().unwrap_or(STATUS)]).await?;
    let mut status = vec![STATUS];
    while let Ok(Some((stream, data))) = node.next().await {
        match outputs().find(|channel| stream_id(*channel) == stream) {
            Some(STATUS) if status.len() + data.len() > STATUS_BYTES_MAX => {
                status = failure("the status from the node is too long");
                break;
            }
            Some(STATUS) => status.extend_from_slice(data),
            Some(channel) => client.send(BINARY, &[&[channel], data].concat()).await?,
            None => {}
        }
    }
    if status == [STATUS] {
        status = failure("the connection to the node ended before the command");
    }
    client.send(BINARY, &status).await?;
    client.close().await
}

/// Repeats an action until it fails.
async fn every<F: Future<Output = io::Result<()>>>(interval: Duration, action: impl Fn() -> F) -> io::Result<()> {
    loop {
        tokio::time::sleep(interval).await;
        action().await?;
    }
}

fn stream_id(channel: u8) -> u32 {
    2 * u32::from(channel) + 1
}

/// The message with the `Status` of an internal error.
fn failure(cause: &str) -> Vec<u8> {
    let status = json!({"metadata": {}, "status": "Failure", "message": format!("Internal error occurred: {cause}"),
        "reason": "InternalError", "details": {"causes": [{"message": cause}]}, "code": 500});
    [&[STATUS], status.to_string().as_bytes()].concat()
}
