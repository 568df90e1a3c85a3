//! DIMSE command sets (`SPEC: PS3.7 §9, §10, Annex E`) and status codes (`SPEC: PS3.7 Annex C`).

use pacsvault_dicom::{Encoding, dataset::DataSet, tags, writer::ElementWriter};
use pacsvault_ports::peer::RequestError;

/// Maximum length of an Error Comment, whose VR is LO.
const COMMENT_CHARS_MAX: usize = 64;
/// The tags of the sub-operation counts: remaining, completed, failed and warning.
pub const SUBOPERATION_COUNT_TAGS: [u32; 4] = [
    tags::NUMBER_OF_REMAINING_SUBOPERATIONS,
    tags::NUMBER_OF_COMPLETED_SUBOPERATIONS,
    tags::NUMBER_OF_FAILED_SUBOPERATIONS,
    tags::NUMBER_OF_WARNING_SUBOPERATIONS,
];
/// The Command Data Set Type of a message without a data set.
const NO_DATA_SET: u16 = 0x0101;

/// The bit that is set in the Command Field of every response.
const RESPONSE_BIT: u16 = 0x8000;

/// The Command Field values of requests.
pub mod field {
    pub const C_STORE: u16 = 0x0001;
    pub const C_GET: u16 = 0x0010;
    pub const C_FIND: u16 = 0x0020;
    pub const C_MOVE: u16 = 0x0021;
    pub const C_ECHO: u16 = 0x0030;
    pub const N_EVENT_REPORT: u16 = 0x0100;
    pub const N_ACTION: u16 = 0x0130;
    pub const C_CANCEL: u16 = 0x0fff;
}

/// The Status values of responses.
pub mod status {
    pub const SUCCESS: u16 = 0x0000;
    /// More responses will follow.
    pub const PENDING: u16 = 0xff00;
    /// More responses will follow, and at least one optional key was not used for matching.
    pub const PENDING_WARNING: u16 = 0xff01;
    /// The operation was stopped by a C-CANCEL.
    pub const CANCELLED: u16 = 0xfe00;
    /// The sub-operations are complete, and at least one failed or returned a warning.
    pub const SUBOPERATIONS_WARNING: u16 = 0xb000;
    /// A Repository Query has further matches, which another request can return.
    pub const RESPONSE_LIMIT_REACHED: u16 = 0xb001;
    /// A Repository Query cannot continue after its Prior Record Key.
    pub const INVALID_PRIOR_RECORD_KEY: u16 = 0xa710;
    /// The cluster is full, overloaded or unavailable. The peer should retry.
    pub const OUT_OF_RESOURCES: u16 = 0xa700;
    /// The instances that a C-MOVE or C-GET selects cannot be determined.
    pub const MATCHING_FAILED: u16 = 0xa701;
    /// All sub-operations failed.
    pub const SUBOPERATIONS_FAILED: u16 = 0xa702;
    /// The Move Destination has no usable configuration.
    pub const MOVE_DESTINATION_UNKNOWN: u16 = 0xa801;
    /// The data set or identifier does not match the request.
    pub const DATA_SET_MISMATCH: u16 = 0xa900;
    /// The request cannot be parsed or processed.
    pub const CANNOT_UNDERSTAND: u16 = 0xc000;
    pub const SOP_CLASS_NOT_SUPPORTED: u16 = 0x0122;
    pub const NOT_AUTHORIZED: u16 = 0x0124;
    pub const UNRECOGNIZED_OPERATION: u16 = 0x0211;
    pub const RESOURCE_LIMITATION: u16 = 0x0213;
    pub const NO_SUCH_ACTION: u16 = 0x0123;
    pub const INVALID_ARGUMENT_VALUE: u16 = 0x0115;
    pub const PROCESSING_FAILURE: u16 = 0x0110;
    /// Different content is already stored under the same UIDs.
    pub const DUPLICATE_SOP_INSTANCE: u16 = 0x0111;
}

/// A command set.
#[derive(Debug, Clone, Default)]
pub struct Command(pub DataSet);

impl Command {
    /// Creates a request with the given Command Field and Message ID.
    pub fn request(field: u16, message_id: u16) -> Self {
        let mut command = Self::default();
        command.0.push_u16(tags::COMMAND_FIELD, field);
        command.0.push_u16(tags::MESSAGE_ID, message_id);
        command
    }

    /// Creates the C-CANCEL for the request with this Message ID.
    pub fn cancel(message_id: u16) -> Self {
        Self::default()
            .with_u16(tags::COMMAND_FIELD, field::C_CANCEL)
            .with_u16(tags::MESSAGE_ID_BEING_RESPONDED_TO, message_id)
    }

    /// Creates the response to this request. The response repeats the SOP Class UID and SOP
    /// Instance UID of the request.
    pub fn response(&self, status: u16) -> Self {
        let mut response = Self::default();
        response
            .0
            .push_u16(tags::COMMAND_FIELD, self.field() | RESPONSE_BIT);
        response
            .0
            .push_u16(tags::MESSAGE_ID_BEING_RESPONDED_TO, self.message_id());
        response.0.push_u16(tags::STATUS, status);
        for (from, to) in [
            (tags::AFFECTED_SOP_CLASS_UID, tags::AFFECTED_SOP_CLASS_UID),
            (tags::REQUESTED_SOP_CLASS_UID, tags::AFFECTED_SOP_CLASS_UID),
            (
                tags::AFFECTED_SOP_INSTANCE_UID,
                tags::AFFECTED_SOP_INSTANCE_UID,
            ),
            (
                tags::REQUESTED_SOP_INSTANCE_UID,
                tags::AFFECTED_SOP_INSTANCE_UID,
            ),
        ] {
            let value = self.0.ascii(from);
            if !value.is_empty() && response.0.get(to).is_none() {
                response.0.push_text(to, &value, "");
            }
        }
        response
    }

    /// Adds a text element.
    #[must_use]
    pub fn with_text(mut self, tag: u32, value: &str) -> Self {
        self.0.push_text(tag, value, "");
        self
    }

    /// Adds an element with the VR US.
    #[must_use]
    pub fn with_u16(mut self, tag: u32, value: u16) -> Self {
        self.0.push_u16(tag, value);
        self
    }

    /// Adds an Error Comment. The text is truncated to 64 characters, and control and non-ASCII
    /// characters become spaces.
    #[must_use]
    pub fn with_comment(self, text: &str) -> Self {
        let text: String = text
            .chars()
            .map(|c| if c.is_ascii_graphic() { c } else { ' ' })
            .take(COMMENT_CHARS_MAX)
            .collect();
        self.with_text(tags::ERROR_COMMENT, &text)
    }

    /// Sets the Error Comment from an error. If the message must be truncated, the error code comes
    /// first, so that the peer's log still identifies the cause.
    #[must_use]
    pub fn with_error(self, error: &RequestError) -> Self {
        if error.message.chars().count() <= COMMENT_CHARS_MAX {
            return self.with_comment(&error.message);
        }
        self.with_comment(&format!("{}: {}", error.code, error.message))
    }

    /// Sets the Priority, which a C-STORE request requires, to MEDIUM.
    #[must_use]
    pub fn with_medium_priority(self) -> Self {
        self.with_u16(tags::PRIORITY, 0)
    }

    /// Identifies the C-MOVE request on whose behalf this C-STORE sub-operation is sent.
    #[must_use]
    pub fn with_move_originator(self, ae_title: &str, message_id: u16) -> Self {
        self.with_text(tags::MOVE_ORIGINATOR_APPLICATION_ENTITY_TITLE, ae_title)
            .with_u16(tags::MOVE_ORIGINATOR_MESSAGE_ID, message_id)
    }

    fn u16_or_zero(&self, tag: u32) -> u16 {
        self.0
            .u16(tag, Encoding::IMPLICIT_LITTLE)
            .unwrap_or_default()
    }

    /// Returns the Command Field, which identifies the operation.
    pub fn field(&self) -> u16 {
        self.u16_or_zero(tags::COMMAND_FIELD)
    }

    /// If this is a response, returns the Message ID of its request.
    pub fn responds_to(&self) -> Option<u16> {
        (self.field() & RESPONSE_BIT != 0)
            .then(|| self.u16_or_zero(tags::MESSAGE_ID_BEING_RESPONDED_TO))
    }

    /// If this is a C-CANCEL, returns the Message ID of the request to cancel.
    pub fn cancel_target(&self) -> Option<u16> {
        (self.field() == field::C_CANCEL)
            .then(|| self.u16_or_zero(tags::MESSAGE_ID_BEING_RESPONDED_TO))
    }

    pub fn message_id(&self) -> u16 {
        self.u16_or_zero(tags::MESSAGE_ID)
    }

    /// Returns the Status of a response.
    pub fn status(&self) -> u16 {
        self.u16_or_zero(tags::STATUS)
    }

    /// Returns whether more responses follow this one.
    pub fn is_pending(&self) -> bool {
        matches!(self.status(), status::PENDING | status::PENDING_WARNING)
    }

    /// Returns whether a data set follows the command set.
    pub fn has_data(&self) -> bool {
        self.u16_or_zero(tags::COMMAND_DATA_SET_TYPE) != NO_DATA_SET
    }

    /// Encodes the command set, including its group length. `has_data` specifies whether a data set
    /// follows.
    pub fn encode(&self, has_data: bool) -> Vec<u8> {
        let mut command = self.0.clone();
        command.push_u16(
            tags::COMMAND_DATA_SET_TYPE,
            if has_data { 0 } else { NO_DATA_SET },
        );
        let mut writer = ElementWriter::new(Encoding::IMPLICIT_LITTLE);
        writer.group(
            tags::COMMAND_GROUP_LENGTH,
            &command.write(Encoding::IMPLICIT_LITTLE),
        );
        writer.into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_dicom::parser::strict;

    use super::*;

    #[test]
    fn response_identifies_its_request() {
        let request = Command::request(field::C_STORE, 7)
            .with_text(tags::AFFECTED_SOP_CLASS_UID, "1.2.3")
            .with_text(tags::AFFECTED_SOP_INSTANCE_UID, "1.2.3.4")
            .with_medium_priority();
        let bytes = request.encode(true).into();
        let parsed = Command(
            strict::parse(&bytes, Encoding::IMPLICIT_LITTLE).expect("an encoded command parses"),
        );
        assert!(parsed.has_data() && parsed.responds_to().is_none());
        let response = parsed
            .response(status::OUT_OF_RESOURCES)
            .with_comment("disk full: käse");
        let parsed = Command(
            strict::parse(&response.encode(false).into(), Encoding::IMPLICIT_LITTLE)
                .expect("an encoded command parses"),
        );
        assert_eq!(
            (
                parsed.field(),
                parsed.responds_to(),
                parsed.status(),
                parsed.has_data()
            ),
            (0x8001, Some(7), 0xa700, false)
        );
        assert_eq!(parsed.0.ascii(tags::AFFECTED_SOP_INSTANCE_UID), "1.2.3.4");
    }
}
