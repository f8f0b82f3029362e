//! Reads the compressed headers of a client's streams (SPDY/3.1, section 2.6.10).

use bytes::{Buf, BufMut};
use flate2::{Decompress, FlushDecompress};

/// Limit for the decompressed headers of a stream. Those of client-go take less than 100 bytes.
const BLOCK_BYTES_MAX: usize = 4096;
/// Length of the head of a zlib stream that names a dictionary (RFC 1950).
const ZLIB_HEAD_BYTES: usize = 6;
/// The headers that container runtimes read.
const KNOWN_NAMES: [&str; 3] = ["streamtype", "port", "requestid"];

/// The zlib dictionary that the protocol prescribes begins with these words, each after its length.
const DICTIONARY_WORDS: &str = "\
    options,head,post,put,delete,trace,accept,accept-charset,accept-encoding,accept-language,accept-ranges,age,allow,\
    authorization,cache-control,connection,content-base,content-encoding,content-language,content-length,\
    content-location,content-md5,content-range,content-type,date,etag,expect,expires,from,host,if-match,\
    if-modified-since,if-none-match,if-range,if-unmodified-since,last-modified,location,max-forwards,pragma,\
    proxy-authenticate,proxy-authorization,range,referer,retry-after,server,te,trailer,transfer-encoding,upgrade,\
    user-agent,vary,via,warning,www-authenticate,method,get,status,200 OK,version,HTTP/1.1,url,public,set-cookie,\
    keep-alive,origin";
const DICTIONARY_END: &str = "\
    100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505203 Non-Authoritative \
    Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized403 Forbidden404 Not Found500 Inter\
    nal Server Error501 Not Implemented503 Service UnavailableJan Feb Mar Apr May Jun Jul Aug Sept Oct Nov Dec 00:00\
    :00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMTchunked,text/html,image/png,image/jpg,image/gif,application/xml,applic\
    ation/xhtml+xml,text/plain,text/javascript,publicprivatemax-age=gzip,deflate,sdchcharset=utf-8charset=iso-8859-1\
    ,utf-,*,enq=0.";

/// Decompresses the header blocks of one connection, which form one zlib stream.
pub(super) struct Inflater(Decompress);

impl Inflater {
    pub(super) fn new() -> Self {
        Self(Decompress::new(true))
    }

    /// `None` if the block is invalid or too long.
    pub(super) fn inflate(&mut self, compressed: &[u8]) -> Option<Vec<u8>> {
        let mut block = Vec::with_capacity(BLOCK_BYTES_MAX);
        // Only the head of the stream can ask for the dictionary.
        if let Err(error) = self.0.decompress_vec(compressed, &mut block, FlushDecompress::Sync) {
            error.needs_dictionary()?;
            self.0.set_dictionary(&dictionary()).ok()?;
            self.0.decompress_vec(compressed.get(ZLIB_HEAD_BYTES..)?, &mut block, FlushDecompress::Sync).ok()?;
        }
        (block.len() < BLOCK_BYTES_MAX).then_some(block)
    }
}

/// The known headers of a decompressed block. `None` if a count or a length is wrong.
pub(super) fn known_headers(mut block: &[u8]) -> Option<Vec<(&'static str, &[u8])>> {
    let mut values = [None; KNOWN_NAMES.len()];
    for _ in 0..block.try_get_u32().ok()? {
        let (name, value) = (next_text(&mut block)?, next_text(&mut block)?);
        if let Some(index) = KNOWN_NAMES.iter().position(|known| name == known.as_bytes()) {
            // A zero separates several values, of which runtimes read the first.
            values[index] = value.split(|byte| *byte == 0).next();
        }
    }
    let headers = KNOWN_NAMES.into_iter().zip(values).filter_map(|(name, value)| Some((name, value?)));
    block.is_empty().then(|| headers.collect())
}

fn next_text<'a>(block: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = block.try_get_u32().ok()?;
    block.split_off(..length as usize)
}

pub(super) fn dictionary() -> Vec<u8> {
    let mut bytes = Vec::new();
    for word in DICTIONARY_WORDS.split(',') {
        bytes.put_u32(word.len() as u32);
        bytes.put_slice(word.as_bytes());
    }
    bytes.put_slice(DICTIONARY_END.as_bytes());
    bytes
}
