//! Encoding of page headers and meta pages.

use std::io;

/// Size of a page in the files written here: what bbolt uses where memory pages have 4 KiB.
pub(super) const PAGE_BYTES: usize = 4096;
/// Page id, flags, number of elements, number of overflow pages.
pub(super) const HEADER_BYTES: usize = 16;
/// An element of a leaf: flags, position, length of the key, length of the value.
pub(super) const LEAF_ELEMENT_BYTES: usize = 16;
/// An element of a branch: position, length of the key, page id.
pub(super) const BRANCH_ELEMENT_BYTES: usize = 16;
/// A bucket in its parent: root page id and sequence number.
pub(super) const BUCKET_BYTES: usize = 16;

pub(super) const BRANCH: u16 = 0x01;
pub(super) const LEAF: u16 = 0x02;
pub(super) const META: u16 = 0x04;
pub(super) const FREELIST: u16 = 0x10;

/// Flag of a leaf element whose value is a bucket.
pub(super) const IS_BUCKET: u32 = 0x01;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// Size of a meta page without its header: magic, version, page size, flags, root bucket, freelist, page count, transaction.
const META_BYTES: usize = 56;

/// Content of a meta page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Meta {
    /// Size of a page.
    pub(super) page_bytes: u32,
    /// Root page of the root bucket.
    pub(super) root: u64,
    /// Number of pages in use.
    pub(super) pages: u64,
    /// The valid meta page with the higher number counts.
    pub(super) transaction: u64,
}

impl Meta {
    /// Length of the beginning of a page that contains the meta page.
    pub(super) const END: usize = HEADER_BYTES + META_BYTES + 8;

    /// The meta page, after its header.
    pub(super) fn encode(&self, freelist: u64) -> Vec<u8> {
        let mut out = Vec::with_capacity(META_BYTES + 8);
        for number in [MAGIC, VERSION, self.page_bytes, 0] {
            out.extend(number.to_le_bytes());
        }
        for number in [self.root, 0, freelist, self.pages, self.transaction] {
            out.extend(number.to_le_bytes());
        }
        out.extend(fnv1a(&out).to_le_bytes());
        out
    }

    /// Reads the beginning of a page; `None` if it is not a valid meta page.
    pub(super) fn decode(page: &[u8]) -> Option<Self> {
        let meta = page.get(HEADER_BYTES..Self::END)?;
        let valid = u32_at(meta, 0)? == MAGIC
            && u32_at(meta, 4)? == VERSION
            && fnv1a(&meta[..META_BYTES]) == u64_at(meta, META_BYTES)?;
        valid.then_some(())?;
        let page_bytes = u32_at(meta, 8)?;
        (page_bytes.is_power_of_two() && (512..=1 << 20).contains(&page_bytes)).then_some(())?;
        Some(Self { page_bytes, root: u64_at(meta, 16)?, pages: u64_at(meta, 40)?, transaction: u64_at(meta, 48)? })
    }
}

/// The header of a page.
pub(super) fn header(id: u64, flags: u16, elements: u16, overflow: u32) -> [u8; HEADER_BYTES] {
    let mut out = [0; HEADER_BYTES];
    out[..8].copy_from_slice(&id.to_le_bytes());
    out[8..10].copy_from_slice(&flags.to_le_bytes());
    out[10..12].copy_from_slice(&elements.to_le_bytes());
    out[12..].copy_from_slice(&overflow.to_le_bytes());
    out
}

pub(super) fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_le_bytes(bytes.get(at..at.checked_add(2)?)?.try_into().ok()?))
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at.checked_add(4)?)?.try_into().ok()?))
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at.checked_add(8)?)?.try_into().ok()?))
}

pub(super) fn malformed(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("malformed database: {}", reason.into()))
}

/// 64-bit FNV-1a, the checksum of meta pages.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_is_fnv_1a() {
        assert_eq!(fnv1a(b""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(fnv1a(b"a"), 0xaf63_dc4c_8601_ec8c);
        assert_eq!(fnv1a(b"foobar"), 0x8594_4171_f739_67e8);
    }

    #[test]
    fn a_changed_meta_page_is_not_valid() {
        let meta = Meta { page_bytes: 4096, root: 7, pages: 9, transaction: 1 };
        let mut page = header(0, META, 0, 0).to_vec();
        page.extend(meta.encode(2));
        assert_eq!(Meta::decode(&page), Some(meta));
        page[HEADER_BYTES + 16] ^= 1;
        assert_eq!(Meta::decode(&page), None);
        assert_eq!(Meta::decode(&page[..40]), None);
    }
}
