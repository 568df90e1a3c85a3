//! Commands (`SPEC: PS3.7 §9, §10, Annex E`) and what answers to them say (`SPEC: PS3.7 Annex C`).

use pacsvault_dicom::{Encoding, dataset::DataSet, tags, writer::ElementWriter};
use pacsvault_ports::peer::RequestError;

/// Maximum length of an Error Comment, whose VR is LO.
const COMMENT_CHARS_MAX: usize = 64;
/// Sub-operations: remaining, completed, failed, with a warning.
pub const COUNTS: [u32; 4] = [
    tags::NUMBER_OF_REMAINING_SUBOPERATIONS,
    tags::NUMBER_OF_COMPLETED_SUBOPERATIONS,
    tags::NUMBER_OF_FAILED_SUBOPERATIONS,
    tags::NUMBER_OF_WARNING_SUBOPERATIONS,
];
/// Stands for "no data set follows".
const NO_DATA: u16 = 0x0101;

/// Set in the field of every answer.
const IS_ANSWER: u16 = 0x8000;

/// What is asked for.
pub mod field {
    /// Store an instance.
    pub const STORE: u16 = 0x0001;
    /// Retrieve on the same association.
    pub const GET: u16 = 0x0010;
    /// Find.
    pub const FIND: u16 = 0x0020;
    /// Have instances sent elsewhere.
    pub const MOVE: u16 = 0x0021;
    /// Are you there?
    pub const ECHO: u16 = 0x0030;
    /// Something has happened.
    pub const EVENT: u16 = 0x0100;
    /// Do something.
    pub const ACTION: u16 = 0x0130;
    /// Stop answering.
    pub const CANCEL: u16 = 0x0fff;
}

/// How a request ended.
pub mod status {
    /// Done.
    pub const SUCCESS: u16 = 0x0000;
    /// More is to come.
    pub const PENDING: u16 = 0xff00;
    /// More is to come, and some keys were not looked at.
    pub const PENDING_WARNING: u16 = 0xff01;
    /// It was asked to stop.
    pub const CANCELLED: u16 = 0xfe00;
    /// Some sub-operations failed.
    pub const PARTLY: u16 = 0xb000;
    /// There is no room, or nobody to store it now: try again.
    pub const NO_RESOURCES: u16 = 0xa700;
    /// All sub-operations failed.
    pub const NONE_SENT: u16 = 0xa702;
    /// Nobody knows the destination.
    pub const NO_DESTINATION: u16 = 0xa801;
    /// Stored, and it is not what the command named.
    pub const OTHERWISE_NAMED: u16 = 0xb007;
    /// The data set does not fit the request.
    pub const MISMATCH: u16 = 0xa900;
    /// It cannot be understood.
    pub const NOT_UNDERSTOOD: u16 = 0xc000;
    /// The class is not served.
    pub const NO_SUCH_CLASS: u16 = 0x0122;
    /// It is not allowed.
    pub const NOT_ALLOWED: u16 = 0x0124;
    /// There is no such operation.
    pub const NO_SUCH_OPERATION: u16 = 0x0211;
    /// There is no such action.
    pub const NO_SUCH_ACTION: u16 = 0x0123;
    /// An argument is wrong.
    pub const BAD_ARGUMENT: u16 = 0x0115;
    /// It failed for another reason.
    pub const FAILED: u16 = 0x0110;
}

/// A command set.
#[derive(Debug, Clone, Default)]
pub struct Command(pub DataSet);

impl Command {
    /// A request with this message id.
    pub fn request(field: u16, message: u16) -> Self {
        let mut command = Self::default();
        command.0.push_u16(tags::COMMAND_FIELD, field);
        command.0.push_u16(tags::MESSAGE_ID, message);
        command
    }

    /// An answer to this one.
    pub fn answer(&self, status: u16) -> Self {
        let mut answer = Self::default();
        answer.0.push_u16(tags::COMMAND_FIELD, self.field() | IS_ANSWER);
        answer.0.push_u16(tags::MESSAGE_ID_BEING_RESPONDED_TO, self.message());
        answer.0.push_u16(tags::STATUS, status);
        for (from, to) in [
            (tags::AFFECTED_SOP_CLASS_UID, tags::AFFECTED_SOP_CLASS_UID),
            (tags::REQUESTED_SOP_CLASS_UID, tags::AFFECTED_SOP_CLASS_UID),
            (tags::AFFECTED_SOP_INSTANCE_UID, tags::AFFECTED_SOP_INSTANCE_UID),
            (tags::REQUESTED_SOP_INSTANCE_UID, tags::AFFECTED_SOP_INSTANCE_UID),
        ] {
            let value = self.0.ascii(from);
            if !value.is_empty() && answer.0.get(to).is_none() {
                answer.0.push_text(to, &value, "");
            }
        }
        answer
    }

    /// With this text.
    #[must_use]
    pub fn text(mut self, tag: u32, value: &str) -> Self {
        self.0.push_text(tag, value, "");
        self
    }

    /// With this number.
    #[must_use]
    pub fn number(mut self, tag: u32, value: u16) -> Self {
        self.0.push_u16(tag, value);
        self
    }

    /// With a reason for people, of which 64 characters arrive.
    #[must_use]
    pub fn comment(self, text: &str) -> Self {
        let text: String =
            text.chars().map(|c| if c.is_ascii_graphic() { c } else { ' ' }).take(COMMENT_CHARS_MAX).collect();
        self.text(tags::ERROR_COMMENT, &text)
    }

    /// Sets the Error Comment from an error. If the message must be truncated, the error code comes first, so that the
    /// peer's log still identifies the cause.
    #[must_use]
    pub fn error_comment(self, error: &RequestError) -> Self {
        if error.message.chars().count() <= COMMENT_CHARS_MAX {
            return self.comment(&error.message);
        }
        self.comment(&format!("{}: {}", error.code, error.message))
    }

    /// With middle priority, as requests for storage have.
    #[must_use]
    pub fn priority(self) -> Self {
        self.number(tags::PRIORITY, 0)
    }

    /// On behalf of a request of `title` to move.
    #[must_use]
    pub fn originator(self, title: &str, message: u16) -> Self {
        self.text(tags::MOVE_ORIGINATOR_APPLICATION_ENTITY_TITLE, title)
            .number(tags::MOVE_ORIGINATOR_MESSAGE_ID, message)
    }

    fn number_of(&self, tag: u32) -> u16 {
        self.0.u16(tag, Encoding::IMPLICIT_LITTLE).unwrap_or_default()
    }

    /// What is asked.
    pub fn field(&self) -> u16 {
        self.number_of(tags::COMMAND_FIELD)
    }

    /// Whether it is an answer; to which message.
    pub fn answers(&self) -> Option<u16> {
        (self.field() & IS_ANSWER != 0).then(|| self.number_of(tags::MESSAGE_ID_BEING_RESPONDED_TO))
    }

    /// For a request to cancel: which message.
    pub fn cancels(&self) -> Option<u16> {
        (self.field() == field::CANCEL).then(|| self.number_of(tags::MESSAGE_ID_BEING_RESPONDED_TO))
    }

    /// Its own id.
    pub fn message(&self) -> u16 {
        self.number_of(tags::MESSAGE_ID)
    }

    /// How it ended.
    pub fn status(&self) -> u16 {
        self.number_of(tags::STATUS)
    }

    /// Whether a data set follows.
    pub fn has_data(&self) -> bool {
        self.number_of(tags::COMMAND_DATA_SET_TYPE) != NO_DATA
    }

    /// As it travels; `data`: a data set follows.
    pub fn write(&self, data: bool) -> Vec<u8> {
        let mut command = self.0.clone();
        command.push_u16(tags::COMMAND_DATA_SET_TYPE, if data { 0 } else { NO_DATA });
        let mut writer = ElementWriter::new(Encoding::IMPLICIT_LITTLE);
        writer.group(tags::COMMAND_GROUP_LENGTH, &command.write(Encoding::IMPLICIT_LITTLE));
        writer.into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_dicom::parser::strict;

    use super::*;

    #[test]
    fn an_answer_names_what_it_answers() {
        let request = Command::request(field::STORE, 7)
            .text(tags::AFFECTED_SOP_CLASS_UID, "1.2.3")
            .text(tags::AFFECTED_SOP_INSTANCE_UID, "1.2.3.4")
            .priority();
        let bytes = request.write(true).into();
        let read = Command(strict::parse(&bytes, Encoding::IMPLICIT_LITTLE).expect("our own"));
        assert!(read.has_data() && read.answers().is_none());
        let answer = read.answer(status::NO_RESOURCES).comment("no room: käse");
        let read = Command(strict::parse(&answer.write(false).into(), Encoding::IMPLICIT_LITTLE).expect("our own"));
        assert_eq!((read.field(), read.answers(), read.status(), read.has_data()), (0x8001, Some(7), 0xa700, false));
        assert_eq!(read.0.ascii(tags::AFFECTED_SOP_INSTANCE_UID), "1.2.3.4");
    }
}
