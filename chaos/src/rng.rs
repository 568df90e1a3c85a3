//! The simulator's only source of randomness: xoshiro256**, seeded by splitmix64.
//!
//! # Invariants
//!
//! The same seed produces the same sequence on every machine. A simulated run uses no other source
//! of randomness.

use std::{convert::Infallible, time::Duration};

#[derive(Debug, Clone)]
pub struct SimRng {
    state: [u64; 4],
}

/// One step of splitmix64: a bijection of `u64` that spreads every input bit over the output.
pub fn splitmix(seed: u64) -> u64 {
    let mut z = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

impl SimRng {
    /// Creates a generator. Adjacent seeds produce unrelated sequences.
    pub fn new(seed: u64) -> Self {
        let mut word = seed;
        let state = std::array::from_fn(|_| {
            word = word.wrapping_add(0x9e37_79b9_7f4a_7c15);
            splitmix(word)
        });
        Self { state }
    }

    /// Returns a digest of the generator's state, which depends on the seed and on the number of
    /// values drawn.
    pub fn fingerprint(&self) -> u64 {
        self.state[0] ^ self.state[3].rotate_left(31)
    }

    /// Returns 64 random bits.
    pub fn bits(&mut self) -> u64 {
        let s = &mut self.state;
        let result = s[1].wrapping_mul(5).rotate_left(7).wrapping_mul(9);
        let t = s[1] << 17;
        s[2] ^= s[0];
        s[3] ^= s[1];
        s[1] ^= s[2];
        s[0] ^= s[3];
        s[2] ^= t;
        s[3] = s[3].rotate_left(45);
        result
    }

    /// Returns a number in `0..bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        let wide = u128::from(self.bits()) * u128::from(bound);
        u64::try_from(wide >> 64).expect("the high half of a product of two u64 fits")
    }

    /// Returns a number in `low..=high`.
    pub fn range(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns an index into a list of `len` elements.
    pub fn index(&mut self, len: usize) -> usize {
        usize::try_from(self.below(len as u64)).expect("the value is less than a usize")
    }

    /// Returns `true` with probability `per_mille / 1000`.
    pub fn chance(&mut self, per_mille: u64) -> bool {
        self.below(1_000) < per_mille
    }

    /// Returns a duration of `low..=high` microseconds.
    pub fn micros(&mut self, low: u64, high: u64) -> Duration {
        Duration::from_micros(self.range(low, high))
    }

    /// Returns a random element of `list`, which must not be empty.
    pub fn pick<'a, T>(&mut self, list: &'a [T]) -> &'a T {
        &list[self.index(list.len())]
    }

    /// Returns an index into `weights` with a probability proportional to its weight. At least one
    /// weight must be nonzero.
    pub fn weighted(&mut self, weights: &[u64]) -> usize {
        let mut remaining = self.below(weights.iter().sum());
        for (index, weight) in weights.iter().enumerate() {
            if remaining < *weight {
                return index;
            }
            remaining -= weight;
        }
        0
    }

    /// Returns `count` random bytes.
    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        for chunk in bytes.chunks_mut(8) {
            let word = self.bits().to_le_bytes();
            chunk.copy_from_slice(&word[..chunk.len()]);
        }
        bytes
    }

    /// Derives an independent generator, so that the draws of one consumer do not shift those of
    /// another.
    pub fn fork(&mut self) -> Self {
        Self::new(self.bits())
    }
}

/// openraft draws its election timeouts through this trait.
impl rand_core::TryRng for SimRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(u32::try_from(self.bits() >> 32).expect("32 bits remain"))
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.bits())
    }

    fn try_fill_bytes(&mut self, target: &mut [u8]) -> Result<(), Infallible> {
        let bytes = self.bytes(target.len());
        target.copy_from_slice(&bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::SimRng;

    #[test]
    fn seed_determines_sequence() {
        let draw = |seed| {
            (0..8)
                .map(move |_| ())
                .scan(SimRng::new(seed), |rng, ()| Some(rng.bits()))
                .collect::<Vec<_>>()
        };
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
    }

    #[test]
    fn every_draw_changes_the_fingerprint() {
        let mut rng = SimRng::new(3);
        let untouched = SimRng::new(3);
        assert_eq!(rng.fingerprint(), untouched.fingerprint());
        let fingerprints: std::collections::BTreeSet<u64> = (0..100)
            .map(|_| (rng.bits(), rng.fingerprint()).1)
            .collect();
        assert!(fingerprints.len() == 100 && !fingerprints.contains(&untouched.fingerprint()));
    }

    #[test]
    fn weighted_draws_follow_the_weights() {
        let mut rng = SimRng::new(1);
        let mut counts = [0; 3];
        (0..1_000).for_each(|_| counts[rng.weighted(&[1, 0, 3])] += 1);
        assert!(
            counts[1] == 0 && counts[0] > 150 && counts[2] > 600,
            "{counts:?}"
        );
    }

    #[test]
    fn range_is_inclusive() {
        let mut rng = SimRng::new(1);
        let draws: Vec<u64> = (0..500).map(|_| rng.range(3, 6)).collect();
        assert!(draws.iter().all(|draw| (3..=6).contains(draw)));
        assert!(draws.contains(&3) && draws.contains(&6));
    }
}
