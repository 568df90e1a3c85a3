//! A Merkle tree over the shard digests of a stripe. It allows any single shard to be verified
//! against the root in the catalog.
//!
//! ```text
//! leaf  = BLAKE3(0x00 ‖ count: u8 ‖ index: u8 ‖ digest: 32 bytes)     35 bytes hashed
//! inner = BLAKE3(0x01 ‖ left: 32 bytes ‖ right: 32 bytes)             65 bytes hashed
//! ```
//!
//! Each level is built by hashing adjacent pairs of the level below. If a level has an odd number
//! of nodes, its last node is promoted unchanged. A path lists the siblings from the leaf level
//! upward, and skips the levels at which the node was promoted.
//!
//! # Invariants
//!
//! - The first byte provides domain separation, so a leaf cannot be mistaken for an inner node.
//! - Each leaf includes its index and the shard count, so a proof is valid for only one position in
//!   a stripe of that width.
//! - A tree has 1 to [`SHARDS_MAX`] leaves.
//! - Roots and paths are stored on disk, so this construction must never change. A golden test
//!   checks it.

use crate::ids::{Digest, ShardIndex};
use crate::limits::SHARDS_MAX;

const LEAF_TAG: u8 = 0;
const INNER_TAG: u8 = 1;

/// Computes the root from the digests of all shards of a stripe, given in shard order.
///
/// # Panics
///
/// Panics unless there are 1 to [`SHARDS_MAX`] digests. The shard count of a
/// [`crate::layout::profile::Code`] is always in that range.
pub fn root(digests: &[Digest]) -> Digest {
    build_levels(digests)
        .last()
        .and_then(|level| level.first().copied())
        .expect("the last level is the root")
}

/// Computes the Merkle path of every shard, in shard order.
///
/// # Panics
///
/// Panics under the same condition as [`root`].
pub fn paths(digests: &[Digest]) -> Vec<Vec<Digest>> {
    let levels = build_levels(digests);
    let path = |index: usize| {
        let sibling =
            |(height, level): (usize, &Vec<Digest>)| level.get((index >> height) ^ 1).copied();
        levels.iter().enumerate().filter_map(sibling).collect()
    };
    (0..digests.len()).map(path).collect()
}

/// Computes the root implied by the `digest` and `path` of shard `index` in a stripe of `count`
/// shards.
///
/// Returns `None` if `index` or `count` is out of range, or if the path has the wrong length for
/// that position.
pub fn root_from_path(
    digest: Digest,
    index: ShardIndex,
    count: usize,
    path: &[Digest],
) -> Option<Digest> {
    let mut position = usize::from(index.0);
    if position >= count || count > SHARDS_MAX {
        return None;
    }
    let mut node = leaf_hash(u8::try_from(count).ok()?, index.0, &digest);
    let mut siblings = path.iter();
    let mut width = count;
    while width > 1 {
        if position ^ 1 < width {
            let sibling = siblings.next()?;
            node = if position & 1 == 0 {
                inner_hash(&node, sibling)
            } else {
                inner_hash(sibling, &node)
            };
        }
        position /= 2;
        width = width.div_ceil(2);
    }
    siblings.next().is_none().then_some(node)
}

/// Returns whether `path` proves that `digest` belongs to shard `index` of the `count` shards under
/// `root`.
pub fn verify(
    root: Digest,
    digest: Digest,
    index: ShardIndex,
    count: usize,
    path: &[Digest],
) -> bool {
    root_from_path(digest, index, count, path) == Some(root)
}

/// Builds all levels of the tree, from the leaves to the root.
fn build_levels(digests: &[Digest]) -> Vec<Vec<Digest>> {
    assert!(
        (1..=SHARDS_MAX).contains(&digests.len()),
        "a stripe has 1 to {SHARDS_MAX} shards"
    );
    let count = u8::try_from(digests.len()).expect("SHARDS_MAX fits in a u8");
    let mut level: Vec<Digest> = (0..count)
        .zip(digests)
        .map(|(index, digest)| leaf_hash(count, index, digest))
        .collect();
    let mut levels = Vec::new();
    while level.len() > 1 {
        let parents = level
            .chunks(2)
            .map(|pair| {
                pair.get(1)
                    .map_or(pair[0], |right| inner_hash(&pair[0], right))
            })
            .collect();
        levels.push(std::mem::replace(&mut level, parents));
    }
    levels.push(level);
    levels
}

fn leaf_hash(count: u8, index: u8, digest: &Digest) -> Digest {
    let mut bytes = [0; 35];
    bytes[..3].copy_from_slice(&[LEAF_TAG, count, index]);
    bytes[3..].copy_from_slice(&digest.0);
    Digest::of(&bytes)
}

fn inner_hash(left: &Digest, right: &Digest) -> Digest {
    let mut bytes = [0; 65];
    bytes[0] = INNER_TAG;
    bytes[1..33].copy_from_slice(&left.0);
    bytes[33..].copy_from_slice(&right.0);
    Digest::of(&bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn digests(count: u8) -> Vec<Digest> {
        (0..count).map(|index| Digest::of(&[index])).collect()
    }

    fn all_indices(count: u8) -> impl Iterator<Item = ShardIndex> {
        (0..count).map(ShardIndex)
    }

    #[test]
    fn root_matches_golden_value() {
        let golden = "06fe3b0cf0af456b3ca7c06a2885d564bc3feb50bd0cbc4bfd55c48af70025dc";
        assert_eq!(root(&digests(6)).to_string(), golden);
    }

    #[test]
    fn three_leaf_tree_matches_documented_construction() {
        let [a, b, c] = digests(3)[..] else {
            unreachable!("three digests")
        };
        let leaf =
            |index: u8, digest: Digest| Digest::of(&[&[0, 3, index], &digest.0[..]].concat());
        let inner =
            |left: Digest, right: Digest| Digest::of(&[&[1], &left.0[..], &right.0[..]].concat());
        let a = leaf(0, a);
        let b = leaf(1, b);
        let c = leaf(2, c);
        assert_eq!(root(&digests(3)), inner(inner(a, b), c));
        assert_eq!(
            paths(&digests(3)),
            [vec![b, c], vec![a, c], vec![inner(a, b)]]
        );
    }

    #[test]
    fn proof_is_valid_only_for_its_own_position() {
        for count in 1..=32_u8 {
            let digests = digests(count);
            let root = root(&digests);
            let paths = paths(&digests);
            for (index, path) in all_indices(count).zip(&paths) {
                for claimed in all_indices(33) {
                    let is_valid = verify(
                        root,
                        digests[usize::from(index.0)],
                        claimed,
                        digests.len(),
                        path,
                    );
                    assert_eq!(
                        is_valid,
                        claimed == index,
                        "leaf {index} of {count} as {claimed}"
                    );
                }
                for other_count in (0..40).filter(|&other_count| other_count != usize::from(count))
                {
                    assert!(!verify(
                        root,
                        digests[usize::from(index.0)],
                        index,
                        other_count,
                        path
                    ));
                }
            }
        }
    }

    #[test]
    fn path_of_wrong_length_is_rejected() {
        let digests = digests(6);
        let root = root(&digests);
        let mut paths = paths(&digests);
        let path = &mut paths[2];
        path.push(digests[0]);
        assert_eq!(root_from_path(digests[2], ShardIndex(2), 6, path), None);
        path.truncate(2);
        assert_eq!(root_from_path(digests[2], ShardIndex(2), 6, path), None);
        assert!(!verify(root, digests[2], ShardIndex(2), 6, &[]));
    }

    proptest! {
        #[test]
        fn any_bit_flip_invalidates_the_proof(
            seeds in prop::collection::vec(any::<[u8; 8]>(), 1..=32),
            index in any::<prop::sample::Index>(),
            node in any::<prop::sample::Index>(),
            bit in 0..256_usize,
        ) {
            let mut digests: Vec<Digest> = seeds.iter().map(|seed| Digest::of(seed)).collect();
            let count = digests.len();
            let position = index.index(count);
            let shard = ShardIndex(u8::try_from(position).expect("the position is below 32"));
            let root = root(&digests);
            let mut path = paths(&digests).swap_remove(position);
            prop_assert!(verify(root, digests[position], shard, count, &path));

            let flip = |digest: &mut Digest| digest.0[bit / 8] ^= 1 << (bit % 8);
            let mut wrong_root = root;
            flip(&mut wrong_root);
            prop_assert!(!verify(wrong_root, digests[position], shard, count, &path));
            flip(&mut digests[position]);
            prop_assert!(!verify(root, digests[position], shard, count, &path));
            flip(&mut digests[position]);
            prop_assert!(!verify(root, digests[position], ShardIndex(shard.0 ^ 1 << (bit % 8)), count, &path));
            if !path.is_empty() {
                let node = node.index(path.len());
                flip(&mut path[node]);
                prop_assert!(!verify(root, digests[position], shard, count, &path));
            }
        }
    }
}
