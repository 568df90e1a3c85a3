//! Encodes acknowledgements in the original acknowledgement mode (`SPEC: HL7 v2.5.1 §2.9.2`).
//!
//! An acknowledgement uses the delimiters, the version and the character set of its message, so the
//! fields that it repeats are copied without being decoded.

use std::sync::atomic::{AtomicU32, Ordering};

use chrono::DateTime;
use pacsvault_model::ids::WallMillis;

use super::{
    error::{InvalidMessage, MessageError},
    message::{Message, msh},
    service::Outcome,
};

/// The header that is assumed for a message whose MSH segment cannot be parsed.
const FALLBACK_HEADER: &[u8] = b"MSH|^~\\&";
const FALLBACK_VERSION: &[u8] = b"2.5.1";
/// The versions whose ERR segment has only one field.
const EARLY_VERSIONS: [&[u8]; 5] = [b"2.1", b"2.2", b"2.3", b"2.3.1", b"2.4"];
/// The versions in which MSH-9 has no component for the message structure.
const VERSIONS_WITHOUT_STRUCTURE: [&[u8]; 3] = [b"2.1", b"2.2", b"2.3"];

/// Distinguishes the control IDs of the acknowledgements within one millisecond.
static SEQUENCE_NUMBER: AtomicU32 = AtomicU32::new(0);

/// Returns the acknowledgement for the bytes of a message. It is positive if there is no `error`.
pub fn encode(received: &[u8], error: Option<&MessageError>, now: WallMillis) -> Vec<u8> {
    let message = Message::parse(received)
        .or_else(|_| Message::parse(FALLBACK_HEADER))
        .expect("the fallback header is valid");
    let delimiters = message.delimiters;
    let mut segments = vec![header_fields(&message, now)];
    let mut status = vec![
        b"MSA".to_vec(),
        acknowledgement_code(error).into(),
        message.header_field(msh::CONTROL_ID).to_vec(),
    ];
    status.extend(error.map(|error| delimiters.escape_text(&error.to_string()).into_bytes()));
    segments.push(status);
    segments.extend(error.map(|error| error_fields(&message, error)));
    let mut bytes = Vec::new();
    for mut fields in segments {
        // MSA-2 is required even if the control ID is unknown.
        while fields.len() > 3 && fields.last().is_some_and(Vec::is_empty) {
            fields.pop();
        }
        bytes.extend(fields.join(&delimiters.field));
        bytes.push(b'\r');
    }
    bytes
}

fn header_fields(message: &Message<'_>, now: WallMillis) -> Vec<Vec<u8>> {
    let copy = |number| message.header_field(number).to_vec();
    let copy_or = |number, fallback: &[u8]| match message.header_field(number) {
        [] => fallback.to_vec(),
        field => field.to_vec(),
    };
    let millis = i64::try_from(now.0).unwrap_or_default();
    let time = DateTime::from_timestamp_millis(millis).unwrap_or_default();
    let sequence_number = SEQUENCE_NUMBER.fetch_add(1, Ordering::Relaxed) % 1_000_000;
    let trigger = message.header_component(msh::MESSAGE_TYPE, 2);
    let mut message_type: Vec<&[u8]> = vec![b"ACK", trigger];
    if !VERSIONS_WITHOUT_STRUCTURE.contains(&message.header_component(msh::VERSION, 1)) {
        message_type.push(b"ACK");
    }
    let mut fields = vec![
        b"MSH".to_vec(),
        copy(msh::ENCODING_CHARACTERS),
        copy_or(msh::RECEIVING_APPLICATION, b"PACSVAULT"),
        copy(msh::RECEIVING_FACILITY),
        copy(msh::SENDING_APPLICATION),
        copy(msh::SENDING_FACILITY),
        message
            .delimiters
            .escape_text(&time.format("%Y%m%d%H%M%S+0000").to_string())
            .into_bytes(),
        Vec::new(),
        message_type.join(&message.delimiters.component),
        format!("{millis}{sequence_number:06}").into_bytes(),
        copy_or(msh::PROCESSING_ID, b"P"),
        copy_or(msh::VERSION, FALLBACK_VERSION),
    ];
    fields.resize(msh::CHARACTER_SET - 1, Vec::new());
    fields.push(copy(msh::CHARACTER_SET));
    fields
}

fn error_fields(message: &Message<'_>, error: &MessageError) -> Vec<Vec<u8>> {
    let delimiters = message.delimiters;
    let (code, description) = error_condition(error);
    let condition = [code, description, "HL70357"].map(str::as_bytes);
    if is_early_version(message) {
        let mut field = vec![delimiters.component; 3];
        field.extend(condition.join(&delimiters.subcomponent));
        return vec![b"ERR".to_vec(), field];
    }
    vec![
        b"ERR".to_vec(),
        Vec::new(),
        Vec::new(),
        condition.join(&delimiters.component),
        b"E".to_vec(),
    ]
}

fn is_early_version(message: &Message<'_>) -> bool {
    EARLY_VERSIONS.contains(&message.header_component(msh::VERSION, 1))
}

/// Returns `AE` if the content of the message is the cause of the error, and `AR` if the same
/// message can succeed later.
fn acknowledgement_code(error: Option<&MessageError>) -> &'static str {
    match error {
        None => "AA",
        // The standard prescribes this code for an unsupported version.
        Some(MessageError::Invalid(InvalidMessage::UnsupportedVersion)) => "AR",
        Some(error) if Outcome::of_error(error) == Outcome::Invalid => "AE",
        Some(_) => "AR",
    }
}

/// Returns the code and the description of the error (`SPEC: HL7 v2.5.1 Table 0357`).
fn error_condition(error: &MessageError) -> (&'static str, &'static str) {
    let internal_error = ("207", "Application internal error");
    let MessageError::Invalid(invalid) = error else {
        return internal_error;
    };
    match invalid {
        InvalidMessage::Structure(_) => ("100", "Segment sequence error"),
        InvalidMessage::MissingField(_) => ("101", "Required field missing"),
        InvalidMessage::InvalidField(..) => ("102", "Data type error"),
        InvalidMessage::UnsupportedVersion => ("203", "Unsupported version id"),
        InvalidMessage::TooLarge { .. } => internal_error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segments(received: &str, error: Option<MessageError>) -> Vec<String> {
        let bytes = encode(received.as_bytes(), error.as_ref(), WallMillis(86_400_000));
        let text = String::from_utf8(bytes).expect("the message is ASCII");
        text.split_terminator('\r').map(str::to_owned).collect()
    }

    #[test]
    fn acknowledgement_is_addressed_to_the_sender() {
        let segments = segments(
            "MSH|^~\\&|HIS|A|PV|B|||ADT^A08|id7|P|2.5.1||||||8859/1",
            None,
        );
        assert!(segments[0].starts_with("MSH|^~\\&|PV|B|HIS|A|19700102000000+0000||ACK^A08^ACK|"));
        assert!(segments[0].ends_with("|P|2.5.1||||||8859/1"));
        assert_eq!(segments[1..], ["MSA|AA|id7"]);
    }

    #[test]
    fn error_is_encoded_for_the_version_and_the_delimiters_of_the_message() {
        let error = || Some(InvalidMessage::MissingField("PID-3").into());
        assert_eq!(
            segments("MSH#-~\\&#HIS######ADT-A08#id7#P#2.3.1", error())[1..],
            [
                "MSA#AE#id7#PID\\S\\3 is missing",
                "ERR#---101&Required field missing&HL70357"
            ]
        );
        assert_eq!(
            segments("not HL7", error())[1..],
            [
                "MSA|AE||PID-3 is missing",
                "ERR|||101^Required field missing^HL70357|E"
            ]
        );
    }
}
