//! The byte-plane transform, which makes 16-bit pixel data compressible.
//!
//! Neighboring pixels are similar, so each little-endian word is replaced by its zigzag-encoded
//! difference from the previous word. The output contains all low bytes, then all high bytes, then
//! the final byte if the length is odd.
//!
//! The loops carry no state between iterations where possible, so that the compiler vectorizes them.

/// The approximate number of words from which [`classify`] estimates the entropy.
const SAMPLE_WORDS: usize = 1024;
/// The estimate is too inaccurate for content with fewer words.
const WORDS_MIN: usize = 512;
/// The transform is used only if it reduces the entropy to this fraction or less.
const ENTROPY_RATIO_MAX: f64 = 0.95;

/// A sample of random bytes has an entropy of about 7.9 bits per byte.
const INCOMPRESSIBLE_BITS_MIN: f64 = 7.8;

/// The kind of data in a block.
pub(crate) enum Content {
    /// Data that is already compressed or encrypted.
    Incompressible,
    Bytes,
    /// 16-bit samples, which compress better after the transform.
    Words,
}

/// Classifies `content` from a sample, which avoids trying every method on every block.
pub(crate) fn classify(content: &[u8]) -> Content {
    let (words, _) = content.as_chunks::<2>();
    if words.len() < WORDS_MIN {
        return Content::Bytes;
    }
    let mut original_counts = [0; 256];
    let mut low_counts = [0; 256];
    let mut high_counts = [0; 256];
    // Image widths are usually even, so an odd step samples different columns in each row.
    let step = (words.len() / SAMPLE_WORDS) | 1;
    for pair in words.windows(2).step_by(step) {
        for byte in pair[1] {
            original_counts[usize::from(byte)] += 1;
        }
        let [low, high] = difference(pair[0], pair[1]);
        low_counts[usize::from(low)] += 1;
        high_counts[usize::from(high)] += 1;
    }
    let transformed_bits = entropy_bits(&low_counts) + entropy_bits(&high_counts);
    let original_bits = entropy_bits(&original_counts);
    let sample_bytes = f64::from(original_counts.iter().sum::<u32>());
    if transformed_bits < original_bits * ENTROPY_RATIO_MAX {
        Content::Words
    } else if original_bits < sample_bytes * INCOMPRESSIBLE_BITS_MIN {
        Content::Bytes
    } else {
        Content::Incompressible
    }
}

/// Applies the transform.
pub(crate) fn split(content: &[u8]) -> Vec<u8> {
    let mut planes = content.to_vec();
    let (words, _) = content.as_chunks::<2>();
    let Some((first, following)) = words.split_first() else {
        return planes;
    };
    let (lows, highs) = planes.split_at_mut(words.len());
    [lows[0], highs[0]] = difference([0; 2], *first);
    let inputs = words.iter().zip(following);
    let outputs = lows[1..].iter_mut().zip(&mut highs[1..]);
    for ((previous, word), (low, high)) in inputs.zip(outputs) {
        [*low, *high] = difference(*previous, *word);
    }
    planes
}

/// Reverses [`split`]. `content` must have the length of `planes`.
pub(crate) fn join(planes: &[u8], content: &mut [u8]) {
    let (words, odd_byte) = content.as_chunks_mut::<2>();
    odd_byte.copy_from_slice(&planes[2 * words.len()..]);
    let (lows, highs) = planes.split_at(words.len());
    let joined = join_vectors(lows, highs, words);
    let mut sum = words[..joined]
        .last()
        .map_or(0, |word| u16::from_le_bytes(*word));
    for index in joined..words.len() {
        let zigzag = u16::from_le_bytes([lows[index], highs[index]]);
        sum = sum.wrapping_add((zigzag >> 1) ^ (zigzag & 1).wrapping_neg());
        words[index] = sum.to_le_bytes();
    }
}

/// Joins eight words at a time, and returns how many it has joined. This is five times as fast as the
/// loop in [`join`], whose running sum the compiler cannot vectorize.
#[cfg(target_arch = "x86_64")]
fn join_vectors(lows: &[u8], highs: &[u8], words: &mut [[u8; 2]]) -> usize {
    use safe_arch::{
        add_i16_m128i as add, byte_shl_imm_u128_m128i as shift_bytes, m128i, shl_imm_u16_m128i,
        shr_imm_i16_m128i, shr_imm_u16_m128i, shuffle_ai_i16_h64all_m128i, unpack_high_i64_m128i,
        unpack_low_i8_m128i,
    };

    let load = |bytes: &[u8; 8]| m128i::from([u64::from_le_bytes(*bytes), 0]);
    let (outputs, _) = words.as_flattened_mut().as_chunks_mut::<16>();
    let inputs = lows.as_chunks().0.iter().zip(highs.as_chunks().0);
    let mut previous = m128i::default();
    for (output, (lows, highs)) in outputs.iter_mut().zip(inputs) {
        let zigzag = unpack_low_i8_m128i(load(lows), load(highs));
        let signs = shr_imm_i16_m128i::<15>(shl_imm_u16_m128i::<15>(zigzag));
        let mut sums = shr_imm_u16_m128i::<1>(zigzag) ^ signs;
        sums = add(sums, shift_bytes::<2>(sums));
        sums = add(sums, shift_bytes::<4>(sums));
        sums = add(sums, shift_bytes::<8>(sums));
        *output = add(sums, previous).into();
        // Every lane of `previous` receives the last sum.
        let last = shuffle_ai_i16_h64all_m128i::<0xff>(sums);
        previous = add(previous, unpack_high_i64_m128i(last, last));
    }
    8 * outputs.len()
}

#[cfg(not(target_arch = "x86_64"))]
fn join_vectors(_lows: &[u8], _highs: &[u8], _words: &mut [[u8; 2]]) -> usize {
    0
}

#[inline]
fn difference(previous: [u8; 2], word: [u8; 2]) -> [u8; 2] {
    let delta = i16::from_le_bytes(word).wrapping_sub(i16::from_le_bytes(previous));
    ((delta << 1) ^ (delta >> 15)).to_le_bytes()
}

/// Returns the size of an ideal encoding of bytes whose values occur with the given counts.
fn entropy_bits(counts: &[u32; 256]) -> f64 {
    let total = f64::from(counts.iter().sum::<u32>());
    counts
        .iter()
        .filter(|count| **count > 0)
        .map(|count| f64::from(*count) * (total / f64::from(*count)).log2())
        .sum()
}
