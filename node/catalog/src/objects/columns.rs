//! The encodings of the columns of a member chunk.
//!
//! Chunks are part of the state digest, so they cannot use a compression library, whose output may
//! change between releases. Most of a chunk is ciphertext, so the key-value store does not compress
//! it either.

use pacsvault_model::wire::v1;

/// The characters of a UID that conforms to DICOM.
const UID_ALPHABET: &[u8; 11] = b"0123456789.";
/// This many UID characters are stored in [`WORD_BYTES`], because 11^16 is less than 2^56.
const WORD_CHARACTERS: usize = 16;
const WORD_BYTES: usize = 7;

/// Stores `values` with as few bits each as their range needs.
pub(super) fn encode_numbers(values: impl Iterator<Item = u64> + Clone) -> v1::NumberColumn {
    let base = values.clone().min().unwrap_or(0);
    let range = values.clone().max().unwrap_or(0) - base;
    let width = u64::BITS - range.leading_zeros();
    let mut bits = Vec::new();
    let mut buffer = 0_u128;
    let mut buffered_bits = 0;
    for value in values {
        buffer |= u128::from(value - base) << buffered_bits;
        buffered_bits += width;
        while buffered_bits >= 8 {
            bits.push(buffer.to_le_bytes()[0]);
            buffer >>= 8;
            buffered_bits -= 8;
        }
    }
    if buffered_bits > 0 {
        bits.push(buffer.to_le_bytes()[0]);
    }
    v1::NumberColumn {
        base,
        width,
        bits: bits.into(),
    }
}

/// Returns the first `count` values of `column`, or `None` if it is malformed.
pub(super) fn decode_numbers(column: &v1::NumberColumn, count: usize) -> Option<Vec<u64>> {
    if column.width > u64::BITS {
        return None;
    }
    let mask = (1_u128 << column.width) - 1;
    let mut bytes = column.bits.iter();
    let mut values = Vec::with_capacity(count);
    let mut buffer = 0_u128;
    let mut buffered_bits = 0;
    for _ in 0..count {
        while buffered_bits < column.width {
            buffer |= u128::from(*bytes.next()?) << buffered_bits;
            buffered_bits += 8;
        }
        values.push(
            column
                .base
                .checked_add(u64::try_from(buffer & mask).ok()?)?,
        );
        buffer >>= column.width;
        buffered_bits -= column.width;
    }
    Some(values)
}

/// Stores digits and dots in 3.5 bits each. Returns `None` if `text` has any other character.
pub(super) fn encode_numeric_text(text: &[u8]) -> Option<Vec<u8>> {
    let mut encoded = Vec::with_capacity(text.len().div_ceil(WORD_CHARACTERS) * WORD_BYTES);
    for characters in text.chunks(WORD_CHARACTERS) {
        let mut word = 0_u64;
        for character in characters.iter().rev() {
            let digit = match character {
                b'0'..=b'9' => character - b'0',
                b'.' => 10,
                _ => return None,
            };
            word = word * 11 + u64::from(digit);
        }
        encoded.extend_from_slice(&word.to_le_bytes()[..WORD_BYTES]);
    }
    Some(encoded)
}

/// Reverses [`encode_numeric_text`]. The result is padded with zeros to a whole word.
pub(super) fn decode_numeric_text(encoded: &[u8]) -> Vec<u8> {
    let (words, _) = encoded.as_chunks::<WORD_BYTES>();
    let mut text = Vec::with_capacity(words.len() * WORD_CHARACTERS);
    for stored in words {
        let mut bytes = [0; 8];
        bytes[..WORD_BYTES].copy_from_slice(stored);
        let mut word = u64::from_le_bytes(bytes);
        for _ in 0..WORD_CHARACTERS {
            text.push(UID_ALPHABET[(word % 11) as usize]);
            word /= 11;
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn numbers_round_trip(values: Vec<u64>, shift in 0..64_u32) {
            let values: Vec<u64> = values.iter().map(|value| value >> shift).collect();
            let column = encode_numbers(values.iter().copied());
            prop_assert_eq!(decode_numbers(&column, values.len()), Some(values));
        }

        #[test]
        fn numeric_text_round_trips(text in "[0-9.]{0,100}") {
            let encoded = encode_numeric_text(text.as_bytes()).expect("the text is numeric");
            prop_assert!(decode_numeric_text(&encoded).starts_with(text.as_bytes()));
        }
    }
}
