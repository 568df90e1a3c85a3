//! Divides an outgoing message into P-DATA-TF PDUs.
//!
//! Every fragment must have an even length (`SPEC: PS3.8 §E.2`), and DCMTK aborts the association if
//! one does not. The fragments therefore do not follow the chunks in which a data set is read.

use bytes::{Buf, Bytes};
use pacsvault_dicom::{pdu, transfer_syntax, writer::ElementWriter};

/// The size of the PDU header and the PDV header that precede a fragment.
const HEADER_BYTES: usize = 12;
/// Fewer bytes are cheaper to copy than to write with a system call of their own.
const TAIL_BYTES_MIN: usize = 48 << 10;
const DATA_SET_TRAILING_PADDING: u32 = 0xfffc_fffc;

/// The PDUs of one message that have not been written yet.
pub(crate) struct MessageBuffer {
    context_id: u8,
    /// The maximum length of a fragment, which is even.
    fragment_bytes_max: usize,
    bytes: Vec<u8>,
    /// The offset of the PDU that is being filled. Its header is written when it is closed.
    open_pdu_offset: Option<usize>,
}

impl MessageBuffer {
    /// Starts a message with its encoded command set.
    pub(crate) fn new(context_id: u8, fragment_bytes_max: usize, command: &[u8]) -> Self {
        let header = pdu::data_header(context_id, true, true, command.len());
        Self {
            context_id,
            fragment_bytes_max,
            bytes: [&header[..], command].concat(),
            open_pdu_offset: None,
        }
    }

    /// Moves bytes of the data set from `chunk` into the current fragment. If bytes remain in
    /// `chunk`, the fragment is full and has been closed.
    pub(crate) fn fill_fragment(&mut self, chunk: &mut Bytes) {
        let offset = self.open_pdu();
        let free_bytes = offset + HEADER_BYTES + self.fragment_bytes_max - self.bytes.len();
        let count = chunk.len().min(free_bytes);
        self.bytes.extend_from_slice(&chunk[..count]);
        chunk.advance(count);
        if !chunk.is_empty() {
            self.close_fragment(false);
        }
    }

    /// Ends the current fragment with the start of `chunk`, without copying it. Returns those bytes,
    /// which must be written directly after the complete PDUs, or `None` if there are too few.
    pub(crate) fn close_with_tail(&mut self, chunk: &mut Bytes) -> Option<Bytes> {
        let offset = self.open_pdu();
        let buffered_bytes = self.bytes.len() - offset - HEADER_BYTES;
        // At least one byte remains, so that the last fragment is never empty.
        let available_bytes = buffered_bytes + chunk.len().saturating_sub(1);
        let fragment_bytes = available_bytes.min(self.fragment_bytes_max) & !1;
        if fragment_bytes < buffered_bytes + TAIL_BYTES_MIN {
            return None;
        }
        self.close_pdu(offset, fragment_bytes, false);
        Some(chunk.split_to(fragment_bytes - buffered_bytes))
    }

    /// Closes the current fragment. `is_last` marks the end of the data set.
    pub(crate) fn close_fragment(&mut self, is_last: bool) {
        let offset = self.open_pdu();
        self.close_pdu(offset, self.bytes.len() - offset - HEADER_BYTES, is_last);
    }

    fn close_pdu(&mut self, offset: usize, fragment_bytes: usize, is_last: bool) {
        let header = pdu::data_header(self.context_id, false, is_last, fragment_bytes);
        self.bytes[offset..offset + HEADER_BYTES].copy_from_slice(&header);
        self.open_pdu_offset = None;
    }

    /// Returns the PDUs that are ready to be written.
    pub(crate) fn complete_pdus(&self) -> &[u8] {
        &self.bytes[..self.open_pdu_offset.unwrap_or(self.bytes.len())]
    }

    pub(crate) fn discard_complete_pdus(&mut self) {
        let length = self.complete_pdus().len();
        self.bytes.drain(..length);
        self.open_pdu_offset = self.open_pdu_offset.map(|_| 0);
    }

    fn open_pdu(&mut self) -> usize {
        *self.open_pdu_offset.get_or_insert_with(|| {
            let offset = self.bytes.len();
            self.bytes.extend([0; HEADER_BYTES]);
            offset
        })
    }
}

/// Returns an odd number of bytes that can follow a data set of odd length without changing its
/// meaning.
///
/// A deflated stream is padded with a null byte (`SPEC: PS3.5 §A.5`). Any other data set is odd only
/// if it has a value of odd length, so a receiver that can read it also accepts a padding element
/// of odd length.
pub(crate) fn padding(syntax: &str) -> Bytes {
    if syntax == transfer_syntax::DEFLATED {
        return Bytes::from_static(&[0]);
    }
    let mut writer = ElementWriter::new(transfer_syntax::encoding(syntax));
    writer.element(DATA_SET_TRAILING_PADDING, *b"OB", &[0]);
    writer.into_bytes().into()
}
