//! Reads a database page by page. The content is not trusted: positions are checked, and keys must be in ascending order, so
//! that references cannot form a loop. Reading a bucket never returns more bytes than the file has.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::page::{
    BRANCH, BRANCH_ELEMENT_BYTES, BUCKET_BYTES, HEADER_BYTES, IS_BUCKET, LEAF, LEAF_ELEMENT_BYTES, Meta, malformed,
    u16_at, u32_at, u64_at,
};

/// Largest page with its overflow: far above the largest value that etcd accepts.
const NODE_BYTES_MAX: u64 = 1 << 30;
/// Levels of the largest tree; with two children per branch, enough for 2^32 leaves.
const LEVELS_MAX: usize = 32;

/// Called with flags, key and value of an element.
type Visit<'a> = dyn FnMut(u32, &[u8], &[u8]) -> io::Result<()> + 'a;

/// A database in a file.
pub(in crate::backup) struct Reader {
    file: File,
    page_bytes: u64,
    pages: u64,
    root: Bucket,
}

/// A bucket: a tree of pages, or for a small one from another writer, a page within the parent's value.
#[derive(Clone, Debug)]
pub(in crate::backup) enum Bucket {
    Tree(u64),
    Inline(Vec<u8>),
}

/// The progress of reading one bucket.
struct Walk {
    previous_key: Option<Vec<u8>>,
    /// Bytes of pages that may still be read.
    bytes_left: u64,
}

/// A page that holds elements.
struct Node<'a> {
    bytes: &'a [u8],
    elements: usize,
    is_leaf: bool,
}

impl Reader {
    /// Opens the database in the first `file_bytes` of a file.
    pub(in crate::backup) fn open(file: File, file_bytes: u64) -> io::Result<Self> {
        let meta_at = |offset: u64| {
            let mut page = [0; Meta::END];
            let fits = offset.checked_add(page.len() as u64).is_some_and(|end| end <= file_bytes);
            (fits && file.read_exact_at(&mut page, offset).is_ok()).then(|| Meta::decode(&page)).flatten()
        };
        let first = meta_at(0);
        let second = match first {
            Some(first) => meta_at(u64::from(first.page_bytes)),
            // The page size is stored on the unusable page: try all sizes.
            None => (9..=20).find_map(|power| meta_at(1 << power)),
        };
        let meta = [first, second].into_iter().flatten().max_by_key(|meta| meta.transaction);
        let meta = meta.ok_or_else(|| malformed("it has no valid meta page"))?;
        let page_bytes = u64::from(meta.page_bytes);
        if meta.pages > file_bytes / page_bytes {
            return Err(malformed(format!(
                "{} pages are in use, the file has {}",
                meta.pages,
                file_bytes / page_bytes
            )));
        }
        Ok(Self { file, page_bytes, pages: meta.pages, root: Bucket::Tree(meta.root) })
    }

    /// The bucket called `name`.
    pub(in crate::backup) fn bucket(&self, name: &str) -> io::Result<Option<Bucket>> {
        let mut found = None;
        self.walk(&self.root, &mut |flags, key, value| {
            if key != name.as_bytes() {
                return Ok(());
            }
            if flags & IS_BUCKET == 0 {
                return Err(malformed(format!("{name} is not a bucket")));
            }
            found = Some(match u64_at(value, 0) {
                Some(0) => Bucket::Inline(value[BUCKET_BYTES.min(value.len())..].to_vec()),
                Some(root) => Bucket::Tree(root),
                None => return Err(malformed(format!("bucket {name} has no root"))),
            });
            Ok(())
        })?;
        Ok(found)
    }

    /// Calls `each` with all pairs of a bucket, in order.
    pub(in crate::backup) fn each(
        &self,
        bucket: &Bucket,
        mut each: impl FnMut(&[u8], &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        self.walk(bucket, &mut |_, key, value| each(key, value))
    }

    /// The first or the last key of a bucket.
    pub(in crate::backup) fn edge_key(&self, bucket: &Bucket, last: bool) -> io::Result<Option<Vec<u8>>> {
        let Bucket::Tree(root) = bucket else {
            let mut keys = Vec::new();
            self.walk(bucket, &mut |_, key, _| {
                keys.push(key.to_vec());
                Ok(())
            })?;
            return Ok(if last { keys.pop() } else { keys.into_iter().next() });
        };
        let mut page = *root;
        for _ in 0..LEVELS_MAX {
            let bytes = self.page(page)?;
            let node = Node::parse(&bytes)?;
            let Some(index) = (if last { node.elements.checked_sub(1) } else { (node.elements > 0).then_some(0) })
            else {
                return Ok(None);
            };
            if node.is_leaf {
                return Ok(Some(node.leaf_element(index)?.1.to_vec()));
            }
            page = node.child(index)?;
        }
        Err(malformed("a tree is too deep"))
    }

    fn walk(&self, bucket: &Bucket, each: &mut Visit<'_>) -> io::Result<()> {
        let mut walk = Walk { previous_key: None, bytes_left: self.pages * self.page_bytes };
        match bucket {
            Bucket::Tree(root) => self.walk_page(*root, 0, &mut walk, each),
            Bucket::Inline(page) => {
                let node = Node::parse(page)?;
                if !node.is_leaf {
                    return Err(malformed("a bucket within a value has branches"));
                }
                node.each(&mut walk.previous_key, each)
            }
        }
    }

    fn walk_page(&self, page: u64, level: usize, walk: &mut Walk, each: &mut Visit<'_>) -> io::Result<()> {
        if level == LEVELS_MAX {
            return Err(malformed("a tree is too deep"));
        }
        let bytes = self.page(page)?;
        walk.bytes_left = walk.bytes_left.checked_sub(bytes.len() as u64).ok_or_else(|| malformed("pages overlap"))?;
        let node = Node::parse(&bytes)?;
        if node.is_leaf {
            if node.elements == 0 && level > 0 {
                return Err(malformed(format!("page {page} is empty")));
            }
            return node.each(&mut walk.previous_key, each);
        }
        let children: Vec<u64> = (0..node.elements).map(|index| node.child(index)).collect::<io::Result<_>>()?;
        if children.is_empty() {
            return Err(malformed(format!("page {page} is empty")));
        }
        drop(bytes);
        children.into_iter().try_for_each(|child| self.walk_page(child, level + 1, walk, each))
    }

    /// A page with its overflow.
    fn page(&self, id: u64) -> io::Result<Vec<u8>> {
        let outside = || malformed(format!("page {id} is outside of the file"));
        if id < 2 || id >= self.pages {
            return Err(outside());
        }
        let offset = id * self.page_bytes;
        let mut header = [0; HEADER_BYTES];
        self.file.read_exact_at(&mut header, offset)?;
        if u64_at(&header, 0) != Some(id) {
            return Err(malformed(format!("page {id} carries another number")));
        }
        let pages = 1 + u64::from(u32_at(&header, 12).unwrap_or(0));
        let bytes = pages * self.page_bytes;
        if pages > self.pages - id {
            return Err(outside());
        }
        if bytes > NODE_BYTES_MAX {
            return Err(malformed(format!("page {id} has {bytes} bytes, at most {NODE_BYTES_MAX} are read")));
        }
        let mut page = vec![0; bytes as usize];
        self.file.read_exact_at(&mut page, offset)?;
        Ok(page)
    }
}

impl<'a> Node<'a> {
    fn parse(bytes: &'a [u8]) -> io::Result<Self> {
        let (flags, elements) =
            u16_at(bytes, 8).zip(u16_at(bytes, 10)).ok_or_else(|| malformed("a page is cut short"))?;
        let is_leaf = match flags {
            LEAF => true,
            BRANCH => false,
            other => return Err(malformed(format!("a page with flags {other:#x} stands in a tree"))),
        };
        Ok(Self { bytes, elements: usize::from(elements), is_leaf })
    }

    fn each(&self, previous: &mut Option<Vec<u8>>, each: &mut Visit<'_>) -> io::Result<()> {
        let mut bytes_left = self.bytes.len();
        for index in 0..self.elements {
            let (flags, key, value) = self.leaf_element(index)?;
            bytes_left =
                bytes_left.checked_sub(key.len() + value.len()).ok_or_else(|| malformed("elements overlap"))?;
            if previous.as_deref().is_some_and(|previous| previous >= key) {
                return Err(malformed("keys are out of order"));
            }
            match previous {
                Some(previous) => {
                    previous.clear();
                    previous.extend_from_slice(key);
                }
                None => *previous = Some(key.to_vec()),
            }
            each(flags, key, value)?;
        }
        Ok(())
    }

    /// Flags, key and value.
    fn leaf_element(&self, index: usize) -> io::Result<(u32, &'a [u8], &'a [u8])> {
        let start = HEADER_BYTES + index * LEAF_ELEMENT_BYTES;
        let number = |at| u32_at(self.bytes, start + at).map(|number| number as usize);
        let element = || {
            let key_start = start.checked_add(number(4)?)?;
            let key_end = key_start.checked_add(number(8)?)?;
            let value_end = key_end.checked_add(number(12)?)?;
            let key = self.bytes.get(key_start..key_end)?;
            Some((u32_at(self.bytes, start)?, key, self.bytes.get(key_end..value_end)?))
        };
        element().ok_or_else(|| malformed("an element reaches beyond its page"))
    }

    fn child(&self, index: usize) -> io::Result<u64> {
        let start = HEADER_BYTES + index * BRANCH_ELEMENT_BYTES;
        u64_at(self.bytes, start + 8).ok_or_else(|| malformed("an element reaches beyond its page"))
    }
}
