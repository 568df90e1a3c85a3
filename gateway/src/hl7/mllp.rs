//! The Minimal Lower Layer Protocol (MLLP), which delimits HL7 messages on a TCP connection.
//!
//! ```text
//! 0B message 1C 0D
//! ```

use std::io;

use pacsvault_net::budget::Reservation;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

use super::error::{InvalidMessage, MessageError};

const START_BLOCK: u8 = 0x0b;
const END_BLOCK: u8 = 0x1c;
/// The maximum size of a message. An ADT message usually has a few kilobytes.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// The content of one frame.
pub struct Frame {
    /// The message, or only its start if there is an `error`.
    pub message: Vec<u8>,
    /// The reason why the message was not received completely.
    pub error: Option<MessageError>,
    /// Whether the end of the frame was found, so that another frame can follow.
    pub is_terminated: bool,
    memory: Reservation,
}

impl Frame {
    /// Appends `bytes` to the message. After an error, the rest of the message is discarded.
    async fn append(&mut self, bytes: &[u8]) {
        if self.error.is_some() {
            return;
        }
        if self.message.len() + bytes.len() > MESSAGE_BYTES_MAX {
            let error = InvalidMessage::TooLarge {
                subject: "the message",
                limit: MESSAGE_BYTES_MAX,
                unit: "bytes",
            };
            self.error = Some(error.into());
            return;
        }
        // While the buffer grows, its old and its doubled allocation both exist.
        match self.memory.grow_by(3 * bytes.len() as u64).await {
            Ok(()) => self.message.extend_from_slice(bytes),
            Err(error) => self.error = Some(error.into()),
        }
    }

    fn unterminated(mut self, reason: &'static str) -> Self {
        self.error = Some(InvalidMessage::Structure(reason).into());
        self
    }
}

/// Waits until a frame begins, and skips the line breaks that some senders add between frames.
/// Returns false if the peer has closed the connection. This function is cancellation safe.
pub async fn wait_for_frame(reader: &mut (impl AsyncBufRead + Unpin)) -> io::Result<bool> {
    loop {
        let buffer = reader.fill_buf().await?;
        let is_line_break = |byte: &&u8| matches!(byte, b'\r' | b'\n');
        match buffer.iter().take_while(is_line_break).count() {
            0 => return Ok(!buffer.is_empty()),
            count => reader.consume(count),
        }
    }
}

/// Reads one frame. Fails if the connection ends within it.
pub async fn read_frame(reader: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Frame> {
    let mut frame = Frame {
        message: Vec::new(),
        error: None,
        is_terminated: false,
        memory: Reservation::empty(),
    };
    if reader.read_u8().await? != START_BLOCK {
        return Ok(frame.unterminated("the MLLP frame does not start with the byte 0B"));
    }
    loop {
        let buffer = reader.fill_buf().await?;
        let is_content = |byte: &&u8| ![START_BLOCK, END_BLOCK].contains(byte);
        let length = buffer.iter().take_while(is_content).count();
        if length == 0 {
            break;
        }
        frame.append(&buffer[..length]).await;
        reader.consume(length);
    }
    if reader.read_u8().await? != END_BLOCK || reader.read_u8().await? != b'\r' {
        return Ok(frame.unterminated("the MLLP frame does not end with the bytes 1C 0D"));
    }
    frame.is_terminated = true;
    Ok(frame)
}

/// Returns the frame that contains `message`.
pub fn encode_frame(message: &[u8]) -> Vec<u8> {
    [&[START_BLOCK], message, &[END_BLOCK, b'\r']].concat()
}

#[cfg(test)]
mod tests {
    use tokio::io::BufReader;

    use super::*;

    async fn read_all(input: &[u8], buffer_bytes: usize) -> io::Result<Vec<Frame>> {
        let mut reader = BufReader::with_capacity(buffer_bytes, input);
        let mut frames = Vec::new();
        while wait_for_frame(&mut reader).await? {
            frames.push(read_frame(&mut reader).await?);
        }
        Ok(frames)
    }

    #[tokio::test]
    async fn frames_do_not_depend_on_packet_boundaries() -> io::Result<()> {
        let input = b"\x0bone\r\x1c\r\r\n\x0btwo\x1c\r";
        for buffer_bytes in 1..=input.len() {
            let frames = read_all(input, buffer_bytes).await?;
            let messages = Vec::from_iter(frames.iter().map(|frame| &frame.message[..]));
            assert_eq!(messages, [&b"one\r"[..], b"two"]);
            assert!(frames.iter().all(|frame| frame.error.is_none()));
        }
        Ok(())
    }

    #[tokio::test]
    async fn oversized_message_does_not_affect_the_next_frame() -> io::Result<()> {
        let oversized = encode_frame(&vec![b'x'; MESSAGE_BYTES_MAX + 1]);
        let frames = read_all(&[oversized, encode_frame(b"next")].concat(), 8 << 10).await?;
        assert!(frames[0].error.is_some() && frames[0].is_terminated);
        assert!(frames[0].message.len() <= MESSAGE_BYTES_MAX);
        assert_eq!(frames[1].message, b"next");
        Ok(())
    }

    #[tokio::test]
    async fn incomplete_frame_is_not_a_message() -> io::Result<()> {
        for mut input in [
            &b"GET / HTTP/1.1"[..],
            b"\x0bon\x0btwo\x1c\r",
            b"\x0bone\x1cx",
        ] {
            let frame = read_frame(&mut input).await?;
            assert!(frame.error.is_some() && !frame.is_terminated);
        }
        assert!(read_all(b"\x0bone", 16).await.is_err());
        Ok(())
    }
}
