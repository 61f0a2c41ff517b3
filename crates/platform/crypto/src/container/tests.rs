use super::*;

const PLACE: &[u8] = b"tenants/a/layers/1-2";

fn key() -> TenantKey {
    TenantKey::from_bytes(&std::array::from_fn::<u8, 32, _>(|i| i as u8)).unwrap()
}

fn content(length: usize) -> Vec<u8> {
    (0..length).map(|i| (i % 251) as u8).collect()
}

fn chunk(index: usize) -> Range<usize> {
    let start = HEADER_BYTES + index * SEALED_CHUNK as usize;
    start..start + SEALED_CHUNK as usize
}

/// The fixture was written from the module's description by another implementation, Python's `cryptography`.
#[test]
fn version_1_opens() {
    let sealed = include_bytes!("../../tests/version-1.bin");
    assert_eq!(open(&key(), PLACE, sealed), Ok(content(4200)));
}

#[test]
fn every_range_reads_back_from_its_own_chunks() {
    for length in [0, 1, 4095, 4096, 4097, 8192, 13_000] {
        let plain = content(length);
        let sealed = seal(&key(), PLACE, &plain);
        assert_eq!(sealed.len() as u64, sealed_len(length as u64));
        assert_eq!(open(&key(), PLACE, &sealed).as_ref(), Ok(&plain));
        let reader = Reader::new(&key(), PLACE, &sealed[..HEADER_BYTES], sealed.len() as u64).unwrap();
        let edges = [0, 1, 4095, 4096, 4097, 8192, 12_288, length];
        for (from, to) in edges.iter().flat_map(|from| edges.map(|to| (*from, to))) {
            let Some(wanted) = to.checked_sub(from) else {
                continue;
            };
            let span = reader.locate(from as u64, wanted);
            assert_eq!(span.is_some(), to <= length);
            let Some(span) = span else { continue };
            assert!(span.stored_len() <= (wanted.div_ceil(CHUNK_BYTES) + 1) * SEALED_CHUNK as usize);
            let mut stored = sealed[span.stored.start as usize..span.stored.end as usize].to_vec();
            assert_eq!(reader.decrypt(&span, &mut stored), Ok(&plain[from..to]));
        }
    }
}

#[test]
fn altered_truncated_and_extended_containers_are_refused() {
    let (key, sealed) = (key(), seal(&key(), PLACE, &content(2 * CHUNK_BYTES)));
    for at in 0..sealed.len() {
        let mut altered = sealed.clone();
        altered[at] ^= 1;
        assert!(open(&key, PLACE, &altered).is_err(), "byte {at}");
        assert!(open(&key, PLACE, &sealed[..at]).is_err(), "cut at {at}");
    }
    let extended = [&sealed[..], &sealed[chunk(1)]].concat();
    assert_eq!(open(&key, PLACE, &extended), Err(CryptoError::Authentication));
    let mut newer = sealed;
    newer[8] = 2;
    assert_eq!(open(&key, PLACE, &newer), Err(CryptoError::Version(2)));
}

#[test]
fn swapped_and_relocated_chunks_are_refused() {
    let plain = content(3 * CHUNK_BYTES);
    let (sealed, twin) = (seal(&key(), PLACE, &plain), seal(&key(), PLACE, &plain));
    let mut swapped = sealed.clone();
    swapped[chunk(0)].copy_from_slice(&sealed[chunk(1)]);
    swapped[chunk(1)].copy_from_slice(&sealed[chunk(0)]);
    assert_eq!(open(&key(), PLACE, &swapped), Err(CryptoError::Authentication));
    let mut mixed = sealed.clone();
    mixed[chunk(1)].copy_from_slice(&twin[chunk(1)]);
    assert_eq!(open(&key(), PLACE, &mixed), Err(CryptoError::Authentication));

    assert_eq!(open(&key(), b"elsewhere", &sealed), Err(CryptoError::Unwrap));
    assert_eq!(
        open(&TenantKey::generate(), PLACE, &sealed),
        Err(CryptoError::Unwrap)
    );
    let at = |places: &[&[u8]]| Reader::at_any(&key(), places, &sealed, sealed.len() as u64).is_ok();
    assert!(at(&[b"elsewhere", PLACE]) && !at(&[b"elsewhere"]));
}

#[test]
fn a_writer_does_not_finish_after_a_failed_write() {
    struct FailsOnce(usize);
    impl Write for FailsOnce {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0 += 1;
            match self.0 {
                2 => Err(io::ErrorKind::StorageFull.into()),
                _ => Ok(bytes.len()),
            }
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let mut writer = Writer::new(&key(), PLACE, FailsOnce(0)).unwrap();
    assert!(writer.write_all(&content(5000)).is_err());
    assert!(writer.finish().is_err());
}
