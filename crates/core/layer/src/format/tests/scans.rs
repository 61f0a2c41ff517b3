//! Scans, and blocks that stay undecoded.

use std::cell::Cell;

use rand::rngs::StdRng;

use super::*;

/// Counts reads and their bytes.
struct Counted(Bytes, Cell<(usize, usize)>);

impl ReadAt for Counted {
    fn read_at(&self, offset: u64, length: usize) -> std::io::Result<Bytes> {
        self.1.update(|(reads, bytes)| (reads + 1, bytes + length));
        self.0.read_at(offset, length)
    }
}

/// A page's values, and whether they came as a block.
type Scanned = Result<(Vec<(Lsn, Value)>, bool), ReadError>;

/// Reads as a branch at `upto` reads its parent.
fn scan(reader: &LayerReader<impl ReadAt>, keys: &[PageKey], floor: Lsn, upto: Lsn) -> Vec<Scanned> {
    let (mut scan, cache) = (Scan::default(), IndexCache::new(1 << 20));
    let read = |(at, key): (usize, &PageKey)| {
        let (mut chain, mut count) = (Chain::new(floor, Lsn(9000)), ReadCount::default());
        chain.limit(upto);
        chain.allow_block();
        reader.read_in_scan(
            (&mut scan, &keys[at + 1..]),
            &Sought::new(key),
            &mut chain,
            &cache,
            &mut count,
        )?;
        Ok(match chain.take_block() {
            Some(block) => (everything_in(block, key), true),
            None => (chain.into_values().collect(), false),
        })
    };
    keys.iter().enumerate().map(read).collect()
}

fn everything_in(block: ImageBlock, key: &PageKey) -> Vec<(Lsn, Value)> {
    assert_eq!(block.xxh3, twox_hash::XxHash3_64::oneshot(&block.bytes));
    let mut pieces = piece::Pieces::new(match block.is_lz4 {
        true => lz4::block::decompress(&block.bytes, Some(1 << 17))
            .unwrap()
            .into(),
        false => block.bytes,
    });
    let piece = pieces.next().unwrap().unwrap();
    assert_eq!((piece.key, pieces.next()), (*key, Ok(None)));
    assert!(matches!(&piece.values[..], [(_, value)] if value.kind == ValueKind::Image));
    piece.values
}

/// Includes blocks that only have the length of a lone image.
fn mixed(random: &mut StdRng, pages: u32) -> Content {
    let base = |bytes: usize| Value {
        kind: ValueKind::Base,
        body: vec![7; bytes].into(),
    };
    let page = |block| {
        let values = match random.random_range(0..9) {
            0 => vec![delta("1234567")],
            1 => vec![base(8192 - 39 - 7)],
            2 => vec![base(8192 - 13 - 5), delta("later")],
            3 => vec![base(8192)],
            4 => vec![image(block), delta("later")],
            5 => vec![image(block), image(block + 1)],
            6 => vec![Value {
                kind: ValueKind::Image,
                body: (0..8192).map(|_| random.random::<u8>()).collect(),
            }],
            _ => vec![image(block)],
        };
        (
            key(block),
            (random.random_range(10..13)..).map(Lsn).zip(values).collect(),
        )
    };
    (0..pages).map(page).collect()
}

#[test]
fn a_block_reveals_no_other_page_or_version() {
    let mut random = StdRng::seed_from_u64(1);
    let content = mixed(&mut random, 400);
    for codec in [Codec::Plain, Codec::Lz4, Codec::Zstd] {
        let (reader, mut blocks) = (open(&write(codec, &content, &[])).unwrap(), 0);
        for round in 0..60 {
            let [floor, upto] = [8..12, 9..15].map(|lsns| Lsn(random.random_range(lsns)));
            let mut wanted: Vec<_> = content
                .iter()
                .filter(|_| random.random_range(0..=round % 4) == 0)
                .collect();
            if round % 5 == 0 {
                wanted.reverse();
            }
            let keys: Vec<_> = wanted.iter().map(|(key, _)| *key).collect();
            for ((key, values), read) in wanted.into_iter().zip(scan(&reader, &keys, floor, upto)) {
                let (mut expected, (values, is_block)) = (needed(values, upto), read.unwrap());
                expected.retain(|(lsn, _)| *lsn > floor);
                assert!(values == expected, "{key} in {floor}..={upto}");
                blocks += u32::from(is_block);
            }
        }
        assert!(blocks > 100, "{codec:?}: {blocks}");
    }
}

#[test]
fn a_block_does_not_replace_newer_values() {
    let reader = open(&write(
        Codec::Lz4,
        &vec![(key(0), vec![(Lsn(10), image(0))])],
        &[],
    ))
    .unwrap();
    let mut chain = Chain::new(Lsn(0), Lsn(30));
    chain.allow_block();
    chain.offer([(Lsn(20), delta("newer"))]);
    reader
        .read(
            &Sought::new(&key(0)),
            &mut chain,
            &IndexCache::new(0),
            &mut ReadCount::default(),
        )
        .unwrap();
    assert!(chain.take_block().is_none() && chain.len() == 2);
}

#[test]
fn a_corrupt_byte_fails_the_same_pages_as_in_single_reads() {
    let content = mixed(&mut StdRng::seed_from_u64(2), 12);
    let (file, mut failures) = (write(Codec::Lz4, &content, &[]), 0);
    let keys: Vec<_> = content.iter().map(|(key, _)| *key).collect();
    for at in (0..file.len()).step_by(7) {
        let mut corrupt = file.to_vec();
        corrupt[at] ^= 1;
        let Ok(reader) = open(&corrupt.into()) else {
            continue;
        };
        for ((key, values), scanned) in content.iter().zip(scan(&reader, &keys, Lsn(0), Lsn(20))) {
            match (scanned, read(&reader, key, Lsn(20))) {
                (Ok((found, _)), Ok(_)) => assert!(found == needed(values, Lsn(20))),
                (Err(ReadError::Damaged(_)), Err(_)) => failures += 1,
                _ => panic!("byte {at}, {key}"),
            }
        }
    }
    assert!(failures > 100);
}

#[test]
fn a_scan_reads_adjacent_blocks_together_and_skips_others() {
    for (values, step, most_reads, most_bytes) in [
        (vec![image(1)], 1, 5, 32 * 8400),
        (vec![delta(&"x".repeat(200))], 1, 2, 12_000),
        (vec![image(1), image(2)], 1, 33, 32 * 8500),
        (vec![image(1)], 2, 33, 32 * 8400),
    ] {
        let page = |block| (key(block), (10..).map(Lsn).zip(values.clone()).collect());
        let file = write(Codec::Plain, &(0..64).map(page).collect(), &[]);
        let reader = open(&file).unwrap().with_source(Counted(file, Cell::default()));
        let keys: Vec<_> = (0..32).map(|block| key(block * step)).collect();
        assert!(scan(&reader, &keys, Lsn(0), Lsn(20)).iter().all(Result::is_ok));
        let (reads, bytes) = reader.source().1.get();
        assert!(
            reads <= most_reads && bytes <= most_bytes,
            "{reads} reads, {bytes} bytes"
        );
    }
}
