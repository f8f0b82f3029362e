//! Writes a database from beginning to end, with memory for a few pages only.
//!
//! The first pages contain the position of the root bucket, which is known only after everything else was written. So a caller
//! writes the same content twice: first to [`std::io::sink`] to get the [`Layout`], then with that layout to the file.

use std::io::{self, Write};

use super::page::{
    BRANCH, BRANCH_ELEMENT_BYTES, BUCKET_BYTES, FREELIST, HEADER_BYTES, IS_BUCKET, LEAF, LEAF_ELEMENT_BYTES, META,
    Meta, PAGE_BYTES, header,
};

/// A node is written when it has reached this size. Larger than a page, so that the list of a tree's leaves stays small.
const NODE_BYTES: usize = 16 * PAGE_BYTES;
/// Maximum number of elements of a page: their number has 16 bits, and bbolt reserves the highest number.
const ELEMENTS_MAX: usize = 0xFFFE;
const FREELIST_PAGE: u64 = 2;
const FIRST_PAGE: u64 = 3;

/// Root page and number of pages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::backup) struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// Size of the file.
    pub(in crate::backup) fn bytes(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }
}

/// A database being written.
pub(in crate::backup) struct Writer<W> {
    pages: Pages<W>,
    buckets: Vec<(Vec<u8>, u64)>,
    open: Option<(Vec<u8>, Tree)>,
}

/// Appends pages.
struct Pages<W> {
    out: W,
    next: u64,
}

/// A B+tree that grows at its right edge.
#[derive(Default)]
struct Tree {
    leaf: Node,
    /// Children of the unfinished branches, lowest level first: first key and page of each.
    branches: Vec<Node>,
}

/// Elements of one page, collected until it is written.
#[derive(Default)]
struct Node {
    /// Flags, length of the key, length of the value; or length of the key and page of a child.
    elements: Vec<(u32, u32, u64)>,
    /// Keys and values, back to back.
    data: Vec<u8>,
    first_key: Vec<u8>,
}

impl<W: Write> Writer<W> {
    /// Begins a database with this layout; the first pass has the default one.
    pub(in crate::backup) fn new(out: W, layout: Layout) -> io::Result<Self> {
        let mut pages = Pages { out, next: 0 };
        for transaction in [0, 1] {
            let meta = Meta { page_bytes: PAGE_BYTES as u32, root: layout.root, pages: layout.pages, transaction };
            pages.write(META, 0, &[&meta.encode(FREELIST_PAGE)])?;
        }
        pages.write(FREELIST, 0, &[])?;
        debug_assert_eq!(pages.next, FIRST_PAGE);
        Ok(Self { pages, buckets: Vec::new(), open: None })
    }

    /// Begins a bucket. Buckets must be written in the order of their names.
    pub(in crate::backup) fn bucket(&mut self, name: &str) -> io::Result<()> {
        self.close_bucket()?;
        self.open = Some((name.as_bytes().to_vec(), Tree::default()));
        Ok(())
    }

    /// Adds a pair to the open bucket. Pairs must be written in the order of their keys.
    pub(in crate::backup) fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let (_, tree) = self.open.as_mut().ok_or_else(|| io::Error::other("no bucket is open"))?;
        tree.put(&mut self.pages, 0, key, value)
    }

    /// Writes the remaining pages. Returns the layout, which equals that of [`Self::new`] in the second pass.
    pub(in crate::backup) fn finish(mut self) -> io::Result<(W, Layout)> {
        self.close_bucket()?;
        let mut tree = Tree::default();
        for (name, root) in &self.buckets {
            let mut value = [0; BUCKET_BYTES];
            value[..8].copy_from_slice(&root.to_le_bytes());
            tree.put(&mut self.pages, IS_BUCKET, name, &value)?;
        }
        let root = tree.finish(&mut self.pages)?;
        Ok((self.pages.out, Layout { root, pages: self.pages.next }))
    }

    fn close_bucket(&mut self) -> io::Result<()> {
        if let Some((name, tree)) = self.open.take() {
            let root = tree.finish(&mut self.pages)?;
            self.buckets.push((name, root));
        }
        Ok(())
    }
}

impl<W: Write> Pages<W> {
    /// Writes one page with its overflow; returns its id.
    fn write(&mut self, flags: u16, elements: usize, parts: &[&[u8]]) -> io::Result<u64> {
        let too_large = || io::Error::other("a page of the database is too large");
        let bytes = HEADER_BYTES + parts.iter().map(|part| part.len()).sum::<usize>();
        let pages = bytes.div_ceil(PAGE_BYTES);
        let overflow = u32::try_from(pages - 1).map_err(|_| too_large())?;
        let elements = u16::try_from(elements).map_err(|_| too_large())?;
        let id = self.next;
        self.out.write_all(&header(id, flags, elements, overflow))?;
        for part in parts {
            self.out.write_all(part)?;
        }
        self.out.write_all(&[0; PAGE_BYTES][..pages * PAGE_BYTES - bytes])?;
        self.next += pages as u64;
        Ok(id)
    }
}

impl Tree {
    fn put<W: Write>(&mut self, pages: &mut Pages<W>, flags: u32, key: &[u8], value: &[u8]) -> io::Result<()> {
        if self.leaf.is_full(LEAF_ELEMENT_BYTES + key.len() + value.len()) {
            let leaf = std::mem::take(&mut self.leaf);
            let page = leaf.write_leaf(pages)?;
            self.add_child(pages, 0, leaf.first_key, page)?;
        }
        let value_bytes = u32::try_from(value.len()).map_err(|_| io::Error::other("a value is too large"))?;
        self.leaf.push(key, value, (flags, key.len() as u32, u64::from(value_bytes)));
        Ok(())
    }

    /// Adds a page to the branch of this level, which is written when it is full.
    fn add_child<W: Write>(&mut self, pages: &mut Pages<W>, level: usize, key: Vec<u8>, page: u64) -> io::Result<()> {
        if self.branches.len() == level {
            self.branches.push(Node::default());
        }
        if self.branches[level].is_full(BRANCH_ELEMENT_BYTES + key.len()) {
            let branch = std::mem::take(&mut self.branches[level]);
            let written = branch.write_branch(pages)?;
            self.add_child(pages, level + 1, branch.first_key, written)?;
        }
        self.branches[level].push_child(&key, page);
        Ok(())
    }

    /// Writes the unfinished pages from the leaf upwards; returns the root.
    fn finish<W: Write>(mut self, pages: &mut Pages<W>) -> io::Result<u64> {
        let leaf = std::mem::take(&mut self.leaf);
        let mut root = leaf.write_leaf(pages)?;
        let (mut key, mut level) = (leaf.first_key, 0);
        while level < self.branches.len() {
            // Even if the branch is full: a new one would have only this child, and bbolt panics when it rebalances that.
            let mut branch = std::mem::take(&mut self.branches[level]);
            branch.push_child(&key, root);
            root = branch.write_branch(pages)?;
            (key, level) = (branch.first_key, level + 1);
        }
        Ok(root)
    }
}

impl Node {
    fn is_full(&self, more: usize) -> bool {
        let bytes = HEADER_BYTES + self.elements.len() * LEAF_ELEMENT_BYTES + self.data.len() + more;
        !self.elements.is_empty() && (bytes > NODE_BYTES || self.elements.len() == ELEMENTS_MAX)
    }

    fn push(&mut self, key: &[u8], value: &[u8], element: (u32, u32, u64)) {
        if self.elements.is_empty() {
            self.first_key = key.to_vec();
        }
        self.elements.push(element);
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
    }

    fn push_child(&mut self, key: &[u8], page: u64) {
        self.push(key, &[], (0, key.len() as u32, page));
    }

    fn write_leaf<W: Write>(&self, pages: &mut Pages<W>) -> io::Result<u64> {
        let mut head = Vec::with_capacity(self.elements.len() * LEAF_ELEMENT_BYTES);
        let mut at = self.elements.len() * LEAF_ELEMENT_BYTES;
        for (flags, key_bytes, value_bytes) in &self.elements {
            // Positions count from the element itself.
            let position = (at - head.len()) as u32;
            for number in [*flags, position, *key_bytes, *value_bytes as u32] {
                head.extend(number.to_le_bytes());
            }
            at += *key_bytes as usize + *value_bytes as usize;
        }
        pages.write(LEAF, self.elements.len(), &[&head, &self.data])
    }

    fn write_branch<W: Write>(&self, pages: &mut Pages<W>) -> io::Result<u64> {
        let mut head = Vec::with_capacity(self.elements.len() * BRANCH_ELEMENT_BYTES);
        let mut at = self.elements.len() * BRANCH_ELEMENT_BYTES;
        for (_, key_bytes, page) in &self.elements {
            let position = (at - head.len()) as u32;
            head.extend(position.to_le_bytes());
            head.extend(key_bytes.to_le_bytes());
            head.extend(page.to_le_bytes());
            at += *key_bytes as usize;
        }
        pages.write(BRANCH, self.elements.len(), &[&head, &self.data])
    }
}
