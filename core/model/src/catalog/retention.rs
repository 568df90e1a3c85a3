//! The patient pseudonyms that retention rules and emergency access use.

/// Names a patient to whoever has keys.
pub type Pseudonym = [u8; 16];

/// So many bytes of it follow from the ID alone. The others follow from its issuer, too.
pub const PSEUDONYM_ID_BYTES: usize = 12;
