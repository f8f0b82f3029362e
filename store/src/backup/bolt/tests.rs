//! Round trips from writer to reader.

use super::page::PAGE_BYTES;
use super::*;
use std::io::{Seek, Write};

type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

fn write(buckets: &[(&str, Pairs)]) -> Vec<u8> {
    let once = |out: &mut dyn Write, layout| {
        let mut writer = Writer::new(out, layout).unwrap();
        for (name, pairs) in buckets {
            writer.bucket(name).unwrap();
            pairs.iter().for_each(|(key, value)| writer.put(key, value).unwrap());
        }
        writer.finish().unwrap().1
    };
    let layout = once(&mut std::io::sink(), Layout::default());
    let mut file = Vec::new();
    assert_eq!(once(&mut file, layout), layout);
    assert_eq!(file.len() as u64, layout.bytes());
    file
}

fn open(content: &[u8]) -> std::io::Result<Reader> {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(content).unwrap();
    file.rewind().unwrap();
    Reader::open(file, content.len() as u64)
}

fn read(reader: &Reader, name: &str) -> std::io::Result<Pairs> {
    let bucket = reader.bucket(name)?.expect("the bucket is there");
    let mut pairs = Vec::new();
    reader.each(&bucket, |key, value| {
        pairs.push((key.to_vec(), value.to_vec()));
        Ok(())
    })?;
    Ok(pairs)
}

fn numbered(count: u64, value_bytes: usize) -> Pairs {
    (0..count).map(|number| (number.to_be_bytes().to_vec(), vec![number as u8; value_bytes])).collect()
}

#[test]
fn buckets_of_any_size_are_read_back() {
    for count in [0, 1, 2, 700, 4_000, 200_000] {
        let buckets = [("empty", Vec::new()), ("key", numbered(count, 20)), ("meta", numbered(3, 0))];
        let reader = open(&write(&buckets)).unwrap();
        for (name, pairs) in &buckets {
            assert!(read(&reader, name).unwrap() == *pairs, "{name} of {count}");
            let bucket = reader.bucket(name).unwrap().unwrap();
            let keys = [false, true].map(|last| reader.edge_key(&bucket, last).unwrap());
            assert_eq!(keys, [pairs.first(), pairs.last()].map(|pair| pair.map(|(key, _)| key.clone())));
        }
        assert!(reader.bucket("other").unwrap().is_none());
    }
}

/// bbolt panics when it rebalances the only child of a branch.
#[test]
fn each_branch_has_at_least_two_children() {
    // A leaf holds one of these pairs, and a branch three keys.
    let pair = |number: u8| (vec![number; 20_000], vec![0; 20_000]);
    for count in 1..=14 {
        let pairs: Pairs = (0..count).map(pair).collect();
        let file = write(&[("key", pairs.clone())]);
        let mut rest = &file[..];
        while !rest.is_empty() {
            let [flags, elements, overflow] = [8, 10, 12].map(|at| u16::from_le_bytes([rest[at], rest[at + 1]]));
            assert!(flags != super::page::BRANCH || elements >= 2, "{count} leaves");
            rest = &rest[(1 + usize::from(overflow)) * PAGE_BYTES..];
        }
        assert!(read(&open(&file).unwrap(), "key").unwrap() == pairs, "{count} leaves");
    }
}

#[test]
fn a_value_larger_than_a_page_has_overflow_pages() {
    let pairs = numbered(5, 300_000);
    assert!(read(&open(&write(&[("key", pairs.clone())])).unwrap(), "key").unwrap() == pairs);
}

#[test]
fn a_damaged_database_is_an_error_and_never_a_panic_or_an_endless_loop() {
    let good = write(&[("key", numbered(4_000, 30)), ("meta", numbered(3, 9))]);
    // Every byte of the structure: page headers, elements, the root. Most changes are noticed, some only alter a value.
    let structure = (0..good.len()).filter(|at| at % PAGE_BYTES < 64).step_by(3);
    for at in structure {
        let mut bad = good.clone();
        bad[at] ^= 0x41;
        let _ = open(&bad).and_then(|reader| {
            for name in ["key", "meta"] {
                if let Some(bucket) = reader.bucket(name)? {
                    reader.each(&bucket, |_, _| Ok(()))?;
                    reader.edge_key(&bucket, true)?;
                }
            }
            Ok(())
        });
    }
    for pages in 0..good.len() / PAGE_BYTES {
        assert!(open(&good[..pages * PAGE_BYTES]).is_err(), "{pages} pages");
    }
}

/// Otherwise a small file could return the same bytes thousands of times, and exhaust memory or time.
#[test]
fn elements_and_pages_that_overlap_are_rejected() {
    let first_leaf = 3 * PAGE_BYTES;
    // The length of the first value, and the number of overflow pages.
    for (pairs, at, number) in [(numbered(2, 1_900), 28, 4_000_u32), (numbered(4, 60_000), 12, 59)] {
        let mut file = write(&[("key", pairs)]);
        file[first_leaf + at..][..4].copy_from_slice(&number.to_le_bytes());
        let error = read(&open(&file).unwrap(), "key").map(drop).unwrap_err().to_string();
        assert!(error.ends_with("overlap"), "{error}");
    }
}
