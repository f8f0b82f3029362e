//! Reads and writes the frames of a WebSocket (RFC 6455, section 5).
//!
//! Messages are read in pieces. Libraries keep a whole message in memory, and some clients send a whole archive as one message.

use crate::Io;
use crate::relay::PIECE_BYTES;
use bytes::{Buf, BufMut};
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, ReadHalf, WriteHalf};
use tokio::sync::Mutex;

const CONTINUATION: u8 = 0;
pub(crate) const TEXT: u8 = 1;
pub(crate) const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
pub(crate) const PONG: u8 = 10;

/// In the first byte: the frame ends its message.
const FINAL: u8 = 0x80;
/// In the second byte: the payload is masked, as it must be by every client.
const MASKED: u8 = 0x80;
/// The longest payload whose length fits into the second byte, and the longest one of a control frame.
const SHORT_BYTES_MAX: u8 = 125;
const LENGTH_16: u8 = 126;
const LENGTH_64: u8 = 127;
const NORMAL_CLOSURE: u16 = 1000;

/// Begins a WebSocket on a connection whose handshake is complete.
pub(crate) fn split(client: Io) -> (Reader, Writer) {
    let (input, output) = tokio::io::split(client);
    let writer = Writer(Arc::new(Mutex::new(Some(output))));
    let reader = Reader {
        input: BufReader::new(input),
        writer: writer.clone(),
        buffer: Vec::new(),
        mask: [0; 4],
        left_bytes: 0,
        begins_message: false,
        is_continued: false,
    };
    (reader, writer)
}

/// A part of a message; never empty.
pub(crate) struct Piece<'a> {
    pub(crate) begins_message: bool,
    pub(crate) data: &'a [u8],
}

pub(crate) struct Reader {
    input: BufReader<ReadHalf<Io>>,
    writer: Writer,
    buffer: Vec<u8>,
    /// The mask of the next four bytes.
    mask: [u8; 4],
    /// Unread bytes of the current frame.
    left_bytes: u64,
    begins_message: bool,
    /// True if the current message has further frames.
    is_continued: bool,
}

impl Reader {
    /// The next piece; `None` when the client closes the WebSocket. Responds to control frames.
    pub(crate) async fn next(&mut self) -> io::Result<Option<Piece<'_>>> {
        while self.left_bytes == 0 {
            let first = self.head().await?;
            let is_final = first & FINAL != 0;
            // Includes the bits of extensions, none of which is supported.
            let opcode = first & !FINAL;
            match opcode {
                TEXT | BINARY if !self.is_continued => (self.begins_message, self.is_continued) = (true, !is_final),
                CONTINUATION if self.is_continued => self.is_continued = !is_final,
                CLOSE | PING | PONG if is_final && self.left_bytes <= SHORT_BYTES_MAX.into() => self.payload().await?,
                _ => return Err(io::Error::new(io::ErrorKind::InvalidData, "unexpected WebSocket frame")),
            }
            match opcode {
                PING => self.writer.send(PONG, &self.buffer).await?,
                CLOSE => return self.writer.close().await.map(|()| None),
                _ => {}
            }
        }
        self.payload().await?;
        Ok(Some(Piece { begins_message: std::mem::take(&mut self.begins_message), data: &self.buffer }))
    }

    /// Reads the head of a frame and returns its first byte.
    async fn head(&mut self) -> io::Result<u8> {
        let [first, second] = self.input.read_u16().await?.to_be_bytes();
        if second & MASKED == 0 {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "WebSocket frame without a mask"));
        }
        self.left_bytes = match second & !MASKED {
            LENGTH_16 => self.input.read_u16().await?.into(),
            LENGTH_64 => self.input.read_u64().await?,
            length => length.into(),
        };
        self.input.read_exact(&mut self.mask).await?;
        Ok(first)
    }

    /// Reads the next part of the payload into the buffer.
    async fn payload(&mut self) -> io::Result<()> {
        let length = self.left_bytes.min(PIECE_BYTES as u64);
        self.buffer.resize(length as usize, 0);
        self.input.read_exact(&mut self.buffer).await?;
        self.left_bytes -= length;
        self.buffer.iter_mut().enumerate().for_each(|(at, byte)| *byte ^= self.mask[at % 4]);
        self.mask.rotate_left(self.buffer.len() % 4);
        Ok(())
    }
}

/// Sends whole frames. Clones share the connection; frames after [`Self::close`] are discarded.
#[derive(Clone)]
pub(crate) struct Writer(Arc<Mutex<Option<WriteHalf<Io>>>>);

impl Writer {
    pub(crate) async fn send(&self, opcode: u8, payload: &[u8]) -> io::Result<()> {
        match &mut *self.0.lock().await {
            Some(output) => write(output, opcode, payload).await,
            None => Ok(()),
        }
    }

    pub(crate) async fn close(&self) -> io::Result<()> {
        let mut locked = self.0.lock().await;
        let Some(mut output) = locked.take() else { return Ok(()) };
        write(&mut output, CLOSE, &NORMAL_CLOSURE.to_be_bytes()).await?;
        output.shutdown().await
    }
}

async fn write(output: &mut WriteHalf<Io>, opcode: u8, payload: &[u8]) -> io::Result<()> {
    let mut head = vec![FINAL | opcode];
    match u16::try_from(payload.len()) {
        Ok(length) if length <= SHORT_BYTES_MAX.into() => head.put_u8(length as u8),
        Ok(length) => {
            head.put_u8(LENGTH_16);
            head.put_u16(length);
        }
        Err(_) => {
            head.put_u8(LENGTH_64);
            head.put_u64(payload.len() as u64);
        }
    }
    output.write_all_buf(&mut Buf::chain(head.as_slice(), payload)).await?;
    output.flush().await
}
