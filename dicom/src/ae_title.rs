//! Application entity (AE) titles (`SPEC: PS3.5 §6.2`).

/// The maximum length of an AE title.
const AE_TITLE_BYTES_MAX: usize = 16;

/// Checks the length and the characters of an AE title.
///
/// # Errors
///
/// Returns a message for the operator.
pub fn validate_ae_title(ae_title: &str) -> Result<(), String> {
    let is_valid = (1..=AE_TITLE_BYTES_MAX).contains(&ae_title.len())
        && ae_title.trim() == ae_title
        && ae_title
            .bytes()
            .all(|byte| (0x20..0x7f).contains(&byte) && byte != b'\\');
    if is_valid {
        Ok(())
    } else {
        Err(format!(
            "{ae_title:?} is not a valid AE title; use 1 to {AE_TITLE_BYTES_MAX} printable ASCII \
             characters, with no backslash and no leading or trailing space"
        ))
    }
}
