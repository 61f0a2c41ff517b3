use lakebed_types::Generation;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;

/// The stored sizes of three blocks of random digits, and then of two that compress well.
fn sizes(kind: LayerKind) -> [usize; 5] {
    let mut random = StdRng::seed_from_u64(1);
    let digits: Vec<u8> = (0..8192).map(|_| random.random_range(b'0'..=b'9')).collect();
    let text: String = (0..500)
        .map(|n| format!("row {} is like all others", n * n))
        .collect();
    let layer = LayerId {
        generation: Generation(1),
        number: 1,
    };
    let mut encoder = Encoder::new(layer, kind, Codec::Lz4).unwrap();
    [&digits, &digits, &digits, text.as_bytes(), text.as_bytes()].map(|block| {
        let mut out = Vec::new();
        encoder.encode((BlockKind::Data, false), 0, block, &mut out);
        out.len()
    })
}

#[test]
fn only_level_0_trades_space_for_time_and_only_while_blocks_barely_shrink() {
    let (level0, current) = (sizes(LayerKind::Level0), sizes(LayerKind::Current));
    assert_eq!(current[..3], [level0[0]; 3]);
    assert!(level0[1] > current[1] && level0[2] > current[2], "{level0:?}");
    assert_eq!(level0[4], current[4]);
}
