//! Protocol data units, and the command sets in them.
#![no_main]

use bytes::{Bytes, BytesMut};
use futures::executor::block_on;
use libfuzzer_sys::fuzz_target;
use pacsvault_dicom::{
    Encoding,
    parser::strict,
    pdu::{Event, Incoming, PIECE_BYTES},
};
use pacsvault_gateway::dimse::command::{Command, status};

fuzz_target!(|input: &[u8]| {
    let mut incoming = Incoming::new(input);
    let (mut given, mut command) = (0, BytesMut::new());
    while let Ok(event) = block_on(incoming.next()) {
        match event {
            Event::Data { is_command, is_last, bytes, .. } => {
                given += bytes.len();
                assert!(bytes.len() <= PIECE_BYTES && given <= input.len());
                if is_command {
                    command.extend_from_slice(&bytes);
                }
                if is_command && is_last {
                    answer(command.split().freeze());
                }
            }
            Event::Proposal(terms) | Event::Accepted(terms) => {
                // It reads what it writes.
                let written = terms.write();
                assert!(block_on(Incoming::new(&written[..]).next()).is_ok());
            }
            _ => {}
        }
    }
});

fn answer(bytes: Bytes) {
    let Ok(read) = strict::parse(&bytes, Encoding::IMPLICIT_LITTLE) else { return };
    let command = Command(read);
    let answer = command.answer(status::SUCCESS).write(false);
    let answer = Command(strict::parse(&answer.into(), Encoding::IMPLICIT_LITTLE).expect("our own"));
    assert_eq!(answer.answers(), Some(command.message()));
}
