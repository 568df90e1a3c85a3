//! The entry point through which `tests/fuzz` reaches the private parser of stored series indexes.

use pacsvault_gateway_net::budget::Reservation;

use super::{ENTRY_FORMAT_VERSION, decode_index};

/// Decodes a gzip file whose content has the declared length `text_bytes`. Returns whether it
/// contains an entry.
pub fn stored_index(file: &[u8], text_bytes: u64) -> bool {
    !decode_index(file, text_bytes, &mut Reservation::empty()).is_empty()
}

/// Returns the text of an index with one entry in the current format.
pub fn example_text() -> String {
    let entry = serde_json::json!({
        "form": ENTRY_FORMAT_VERSION,
        "instance": "1.4",
        "attempt": "01",
        "syntax": "1.2.840.10008.1.2.1",
        "data_at": 300,
        "pixels_at": 500,
        "metadata": {"00280010": {"vr": "US", "Value": [2]}},
        "frames": {"Encapsulated": [[0, 512, 4], [1, 516, 2], [1, 526, 2]]},
    });
    format!("{entry}\n")
}
