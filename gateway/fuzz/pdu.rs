//! Fuzzes the parser of protocol data units (PDUs) and the command sets that they carry.
#![no_main]

use bytes::{Bytes, BytesMut};
use futures::executor::block_on;
use libfuzzer_sys::fuzz_target;
use pacsvault_dicom::{
    Encoding,
    parser::strict,
    pdu::{CHUNK_BYTES_MAX, Event, PduReader},
};
use pacsvault_gateway::dimse::command::{Command, status};

fuzz_target!(|input: &[u8]| {
    let mut incoming = PduReader::new(input);
    let mut received_bytes = 0;
    let mut command = BytesMut::new();
    while let Ok(event) = block_on(incoming.next()) {
        match event {
            Event::Data {
                is_command,
                is_last,
                bytes,
                ..
            } => {
                received_bytes += bytes.len();
                assert!(bytes.len() <= CHUNK_BYTES_MAX && received_bytes <= input.len());
                if is_command {
                    command.extend_from_slice(&bytes);
                }
                if is_command && is_last {
                    check_response_round_trip(command.split().freeze());
                }
            }
            Event::Requested(parameters) | Event::Accepted(parameters) => {
                // The parser must accept every association PDU that the encoder produces.
                let written = parameters.encode();
                assert!(block_on(PduReader::new(&written[..]).next()).is_ok());
            }
            _ => {}
        }
    }
});

fn check_response_round_trip(bytes: Bytes) {
    let Ok(parsed) = strict::parse(&bytes, Encoding::IMPLICIT_LITTLE) else {
        return;
    };
    let command = Command(parsed);
    let encoded = command.response(status::SUCCESS).encode(false);
    let reparsed = strict::parse(&encoded.into(), Encoding::IMPLICIT_LITTLE)
        .expect("an encoded command parses");
    assert_eq!(Command(reparsed).responds_to(), Some(command.message_id()));
}
