//! The patient pseudonyms that retention rules and emergency access use.

/// A keyed identifier of a patient. Linking it to the patient requires the encryption keys.
pub type Pseudonym = [u8; 16];

/// The number of pseudonym bytes that are derived from the patient ID alone. The remaining bytes
/// also depend on the issuer of the ID.
pub const PSEUDONYM_ID_BYTES: usize = 12;
