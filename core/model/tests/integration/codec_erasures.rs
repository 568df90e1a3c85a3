//! Tests that the erasure code reconstructs the original shards after the loss of any `m` shards.

use bytes::Bytes;
use pacsvault_model::codec::{Coder, Error};
use pacsvault_model::ids::ShardIndex;
use pacsvault_model::layout::profile::Code;
use pacsvault_model::limits::STRIPE_BYTES_MAX;
use proptest::prelude::*;

const DEFAULT_CODES: [(u8, u8); 5] = [(4, 2), (5, 4), (3, 3), (2, 2), (2, 4)];
const LENGTHS: [usize; 8] = [1, 2, 3, 63, 64, 65, 1_000, 65_537];

fn code(data: u8, parity: u8) -> Code {
    Code::new(data, parity).expect("the code is valid")
}

fn content(len: usize) -> Bytes {
    let mut bytes = vec![0; len];
    blake3::Hasher::new()
        .update(b"erasures")
        .finalize_xof()
        .fill(&mut bytes);
    Bytes::from(bytes)
}

/// Returns the shards, with `None` in place of each shard whose bit is set in `lost`.
fn without(shards: &[Bytes], lost: u32) -> Vec<Option<Bytes>> {
    shards
        .iter()
        .enumerate()
        .map(|(index, shard)| (lost >> index & 1 == 0).then(|| shard.clone()))
        .collect()
}

fn all_indices(code: Code) -> Vec<ShardIndex> {
    (0..code.data_u8() + code.parity_u8())
        .map(ShardIndex)
        .collect()
}

#[test]
fn loss_of_up_to_m_shards_is_recoverable() {
    for (data, parity) in DEFAULT_CODES {
        let code = code(data, parity);
        let coder = Coder::new(code);
        for len in LENGTHS {
            let stripe = content(len);
            let shards = coder.encode(stripe.clone()).expect("the stripe encodes");
            assert_eq!(
                &shards[..code.data()].concat()[..len],
                stripe,
                "data shards are the stripe"
            );
            for lost in
                (0..1_u32 << code.total()).filter(|lost| lost.count_ones() <= u32::from(parity))
            {
                let remaining = without(&shards, lost);
                let describe_case = || format!("{code}, {len} bytes, lost {lost:b}");
                assert_eq!(
                    coder.data_shards(&remaining).as_deref(),
                    Ok(&shards[..code.data()]),
                    "{}",
                    describe_case()
                );
                assert_eq!(
                    coder.rebuild(&remaining, &all_indices(code)).as_ref(),
                    Ok(&shards),
                    "{}",
                    describe_case()
                );
            }
        }
    }
}

#[test]
fn losing_more_than_m_shards_returns_an_error() {
    for (data, parity) in DEFAULT_CODES {
        let code = code(data, parity);
        let coder = Coder::new(code);
        let shards = coder.encode(content(1_000)).expect("the stripe encodes");
        for lost in (0..1_u32 << code.total()).filter(|lost| lost.count_ones() > u32::from(parity))
        {
            let remaining = without(&shards, lost);
            let have = remaining.iter().flatten().count();
            assert_eq!(
                coder.data_shards(&remaining),
                Err(Error::TooFewShards {
                    have,
                    need: code.data()
                })
            );
        }
    }
}

#[test]
fn unpadded_data_shards_are_not_copied() {
    let coder = Coder::new(code(4, 2));
    let stripe = content(1_000);
    let shards = coder.encode(stripe.clone()).expect("the stripe encodes");
    for (index, shard) in shards[..4].iter().enumerate() {
        assert_eq!(
            shard.as_ptr(),
            stripe[index * 250..].as_ptr(),
            "shard {index} must share the stripe's memory"
        );
    }
    let data = coder
        .data_shards(&without(&shards, 0b000_100))
        .expect("one lost shard is recoverable");
    for index in [0, 1, 3] {
        assert_eq!(
            data[index].as_ptr(),
            shards[index].as_ptr(),
            "shard {index} is passed through"
        );
    }
}

#[test]
fn empty_content_is_coded_as_one_zero_byte_per_shard() {
    let shards = Coder::new(code(4, 2))
        .encode(Bytes::new())
        .expect("the stripe encodes");
    assert_eq!(shards, vec![Bytes::from_static(&[0]); 6]);
}

#[test]
fn stripe_size_limit_is_exact() {
    let longest = usize::try_from(STRIPE_BYTES_MAX).expect("the limit fits in usize");
    let coder = Coder::new(code(4, 2));
    let stripe = content(longest + 1);
    assert_eq!(
        coder.encode(stripe.clone()),
        Err(Error::StripeTooLong { have: longest + 1 })
    );
    let shards = coder
        .encode(stripe.slice(..longest))
        .expect("a stripe of exactly the limit encodes");
    assert_eq!(
        coder.data_shards(&without(&shards, 0b000_011)).as_deref(),
        Ok(&shards[..4])
    );
}

#[test]
fn malformed_shard_sets_are_rejected() {
    let code = code(2, 2);
    let coder = Coder::new(code);
    let shards = without(&coder.encode(content(10)).expect("the stripe encodes"), 0);
    assert_eq!(
        coder.data_shards(&shards[..3]),
        Err(Error::WrongCount { have: 3, want: 4 })
    );
    let shard = ShardIndex(4);
    assert_eq!(
        coder.rebuild(&shards, &[shard]),
        Err(Error::NoSuchShard { shard, code })
    );
    let shard = ShardIndex(3);
    let mut unequal = shards.clone();
    unequal[3] = Some(Bytes::from_static(b"four"));
    assert_eq!(
        coder.data_shards(&unequal),
        Err(Error::UnequalLengths {
            shard,
            have: 4,
            want: 5
        })
    );
    let shard = ShardIndex(0);
    assert_eq!(
        coder.data_shards(&vec![Some(Bytes::new()); 4]),
        Err(Error::Empty { shard })
    );
    assert_eq!(
        coder.data_shards(&vec![None; 4]),
        Err(Error::TooFewShards { have: 0, need: 2 })
    );
}

#[test]
fn rebuild_accepts_duplicate_and_present_indexes() {
    let coder = Coder::new(code(4, 2));
    let shards = coder.encode(content(77)).expect("the stripe encodes");
    let wanted = [5, 0, 5, 1].map(ShardIndex);
    let rebuilt = coder
        .rebuild(&without(&shards, 0b100_001), &wanted)
        .expect("two lost shards are recoverable");
    assert_eq!(
        rebuilt,
        [5, 0, 5, 1].map(|index: usize| shards[index].clone())
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn any_k_shards_reconstruct_any_range(
        data in 1..=31_u8,
        parity in 1..=31_u8,
        stripe in prop::collection::vec(any::<u8>(), 1..40_000),
        order in prop::collection::vec(any::<u32>(), 32),
        range in any::<(prop::sample::Index, prop::sample::Index)>(),
    ) {
        let code = code(data, parity.min(32 - data));
        let coder = Coder::new(code);
        let shards = coder.encode(Bytes::from(stripe)).expect("the stripe encodes");

        let mut indexes: Vec<usize> = (0..code.total()).collect();
        indexes.sort_by_key(|&position| order[position]);
        let lost = indexes[..code.parity()].iter().fold(0, |lost, &position| lost | 1_u32 << position);
        let width = shards[0].len();
        let a = range.0.index(width);
        let b = range.1.index(width);
        let start = a.min(b);
        let end = a.max(b) + 1;
        let ranges: Vec<Bytes> = shards.iter().map(|shard| shard.slice(start..end)).collect();
        let rebuilt = coder.rebuild(&without(&ranges, lost), &all_indices(code)).expect("k shards remain");
        prop_assert_eq!(rebuilt, ranges);
    }
}
