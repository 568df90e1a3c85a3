//! The form in which a DICOM attribute is stored in the catalog and in encrypted metadata.

/// A DICOM attribute that is stored as text for listing and search.
#[derive(Clone, PartialEq, Eq)]
pub struct Attribute {
    /// The DICOM tag, encoded as `(group << 16) | element`.
    pub tag: u32,
    /// The value, in the default character repertoire or UTF-8. Multiple values are separated by a
    /// backslash.
    pub value: String,
}

impl std::fmt::Debug for Attribute {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "({:04X},{:04X}) <redacted>",
            self.tag >> 16,
            self.tag & 0xffff
        )
    }
}
