//! The entry point through which `tests/fuzz` reaches the private HL7 parser.

use pacsvault_model::ids::WallMillis;

use super::{
    acknowledgement,
    adt::{self, Defaults},
    error::{InvalidMessage, MessageError},
    message::Message,
};

/// Parses `input` as a message, and encodes its acknowledgement. Returns whether the message was
/// accepted.
///
/// # Panics
/// Panics if a field that the acknowledgement repeats adds a segment to it.
pub fn message(input: &[u8]) -> bool {
    let error = parse(input).err().map(MessageError::from);
    let response = acknowledgement::encode(input, error.as_ref(), WallMillis(0));
    let mut segments = response.split(|byte| *byte == b'\r');
    assert!(
        segments
            .nth(1)
            .is_some_and(|segment| segment.starts_with(b"MSA"))
    );
    error.is_none()
}

fn parse(input: &[u8]) -> Result<(), InvalidMessage> {
    let message = Message::parse(input)?;
    if let Some(event) = adt::event(&message)? {
        adt::changes(&message, event, Defaults::default())?;
    }
    Ok(())
}
