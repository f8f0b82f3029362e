//! `load transfer`: estimates the least CPU time that an uncompressed LIST needs on this machine. No server runs: one thread copies
//! objects once, encrypts them as TLS does, and sends them over the loopback interface.

use crate::report::microseconds_each;
use crate::server::cpu_seconds;
use anyhow::{Result, anyhow};
use clap::Args;
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

/// Size of a TLS record.
const RECORD_BYTES: usize = 16 * 1024;

/// Flags of `load transfer`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// Objects of one list
    #[arg(long, default_value_t = 5000)]
    objects: usize,
    /// Size of an object; the default is that of a pod of `load api` in protobuf
    #[arg(long, default_value_t = 4482)]
    object_bytes: usize,
    /// Lists to send
    #[arg(long, default_value_t = 200)]
    lists: usize,
    /// Bytes per system call
    #[arg(long, default_value_t = 256 * 1024)]
    write_bytes: usize,
}

pub(crate) async fn run(arguments: &Arguments) -> Result<bool> {
    let Arguments { objects, object_bytes, lists, write_bytes } = *arguments;
    println!(
        "transfer: {lists} lists of {objects} objects of {object_bytes} bytes, AES-128-GCM, writes of {write_bytes} bytes"
    );
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut socket = TcpStream::connect(listener.local_addr()?)?;
    socket.set_nodelay(true)?;
    let receiver = tokio::task::spawn_blocking(move || receive(listener.accept()?.0));

    let list = vec![vec![1; object_bytes]; objects];
    let key = LessSafeKey::new(UnboundKey::new(&AES_128_GCM, &[0; 16]).map_err(|_| anyhow!("invalid key"))?);
    let mut buffer = Vec::new();
    let before = thread_cpu_seconds()?;
    for object in std::iter::repeat_n(&list, lists).flatten() {
        buffer.extend_from_slice(object);
        if buffer.len() >= write_bytes {
            send(&key, &mut buffer, &mut socket)?;
        }
    }
    send(&key, &mut buffer, &mut socket)?;
    let seconds = thread_cpu_seconds()? - before;
    println!("CPU us per object: {:.2}", microseconds_each(seconds, (lists * objects) as u64));
    drop(socket);
    Ok(receiver.await?? == lists * objects * object_bytes)
}

/// Encrypts, sends and empties the buffer. Nothing decrypts it, so the nonce is constant and the tags are dropped.
fn send(key: &LessSafeKey, buffer: &mut Vec<u8>, socket: &mut TcpStream) -> Result<()> {
    for record in buffer.chunks_mut(RECORD_BYTES) {
        let tag = key.seal_in_place_separate_tag(Nonce::assume_unique_for_key([0; 12]), Aad::empty(), record);
        tag.map(drop).map_err(|_| anyhow!("encryption failed"))?;
    }
    socket.write_all(buffer)?;
    buffer.clear();
    Ok(())
}

/// Reads record by record, as TLS clients do, and returns the number of bytes.
fn receive(mut socket: TcpStream) -> Result<usize> {
    let (mut record, mut total) = ([0; RECORD_BYTES], 0);
    loop {
        match socket.read(&mut record)? {
            0 => return Ok(total),
            bytes => total += bytes,
        }
    }
}

fn thread_cpu_seconds() -> Result<f64> {
    cpu_seconds(&std::fs::read_to_string("/proc/thread-self/stat")?)
}
