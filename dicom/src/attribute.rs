//! The form in which a DICOM attribute is stored in the catalog and in encrypted metadata.

use pacsvault_proto::v1;

/// The maximum size in bytes of the DICOM attributes that the catalog stores for one instance.
pub const ATTRIBUTES_BYTES_MAX: usize = 16 << 10;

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

impl From<&Attribute> for v1::Attribute {
    fn from(attribute: &Attribute) -> Self {
        Self {
            tag: attribute.tag,
            value: attribute.value.clone(),
        }
    }
}

impl From<v1::Attribute> for Attribute {
    fn from(message: v1::Attribute) -> Self {
        Self {
            tag: message.tag,
            value: message.value,
        }
    }
}
