//! Hexadecimal encoding for key files, key shares and bundles.

pub(crate) fn encode(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Decodes pairs of hexadecimal digits. Returns `None` if a pair is incomplete or invalid.
pub(crate) fn decode(text: &str) -> Option<Vec<u8>> {
    text.as_bytes().chunks(2).map(decode_byte).collect()
}

fn decode_byte(pair: &[u8]) -> Option<u8> {
    let [high, low] = pair else { return None };
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    u8::try_from(digit(high)? * 16 + digit(low)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pairs_of_digits_are_decoded() {
        assert_eq!(decode("0fA0"), Some(vec![0x0f, 0xa0]));
        for invalid in ["+f", "-1", "f", "0g", " f", "é"] {
            assert_eq!(decode(invalid), None, "{invalid}");
        }
    }
}
