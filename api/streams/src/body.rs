//! Reads the body of an untrusted peer into memory.

use bytes::Bytes;
use http_body_util::BodyExt;
use std::fmt::Display;

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("length limit exceeded")]
    TooLong,
    #[error("{0}")]
    Broken(String),
}

/// Reads a whole body. Unlike [`BodyExt::collect`], it copies each chunk at once, because a chunk of one byte keeps its whole input
/// buffer in memory.
///
/// # Errors
/// The body is longer than `bytes_max`, or its connection has failed.
pub async fn read<B>(mut body: B, bytes_max: usize) -> Result<Vec<u8>, ReadError>
where
    B: http_body::Body<Data = Bytes> + Unpin,
    B::Error: Display,
{
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let chunk = frame.map_err(|error| ReadError::Broken(error.to_string()))?.into_data().unwrap_or_default();
        if bytes.len() + chunk.len() > bytes_max {
            return Err(ReadError::TooLong);
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body::Frame;
    use http_body_util::StreamBody;

    #[tokio::test]
    async fn a_chunk_is_released_before_the_next_one_is_read() {
        let buffer = Bytes::from(b"abc".to_vec());
        for (bytes_max, expected) in [(3, Some(b"abc".to_vec())), (2, None)] {
            let chunks = (0..3_usize).map(|at| {
                assert!(buffer.is_unique());
                Ok::<_, std::io::Error>(Frame::data(buffer.slice(at..=at)))
            });
            assert_eq!(read(StreamBody::new(futures::stream::iter(chunks)), bytes_max).await.ok(), expected);
        }
    }
}
