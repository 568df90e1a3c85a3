//! Targets for the gRPC transport and the messages of every RPC.

use std::{
    pin::Pin,
    task::{Context, Poll},
    vec,
};

use bytes::{Buf, Bytes};
use http::HeaderMap;
use hyper::body::{Body, Frame};
use pacsvault_model::wire::Entry;
use pacsvault_ports::peer::{Class, ErrorCode, Method, Principal, Reply, Request, RequestError};
use pacsvault_transport::{frames::read_message, fuzzing, status::status_from_error};
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint},
};
use prost_types::{
    DescriptorProto, FieldDescriptorProto, FileDescriptorSet, MethodDescriptorProto,
    field_descriptor_proto::Type,
};

use crate::{
    files::golden,
    http_requests::parse_request,
    target::{block_on, pieces, to_seeds},
};

const MESSAGE_BYTES_MAX: usize = 1 << 10;
/// The nesting depth of the most complete generated message.
const DEPTH_MAX: usize = 6;

pub fn header_seeds() -> Vec<Vec<u8>> {
    to_seeds(&[
        "POST /\npacsvault-for: ae/CT1\npacsvault-client-endpoint: 192.0.2.1\n\
         pacsvault-principal: gateway/main\nauthorization: Bearer a.b.c\n\
         grpc-timeout: 500m\npacsvault-node: a1\nx-request-id: 0123456789abcdef\n\n",
    ])
}

pub fn grpc_headers(input: &[u8]) -> bool {
    parse_request(input).is_some_and(|request| fuzzing::request_headers(request.headers()))
}

/// Returns an error whose status contains both an `ErrorInfo` and a `RetryInfo`.
fn example_error() -> RequestError {
    RequestError::new(Class::Retry, ErrorCode::Overloaded, "the node is busy")
}

/// The seed has the syntax of a request, but only its headers are used.
pub fn status_seeds() -> Vec<Vec<u8>> {
    let mut headers = HeaderMap::new();
    status_from_error(&example_error())
        .add_header(&mut headers)
        .expect("valid headers");
    let mut seed = b"POST /\n".to_vec();
    for (name, value) in &headers {
        seed.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\n"].concat());
    }
    seed.push(b'\n');
    vec![seed]
}

/// A compromised node controls the status that its callers parse.
pub fn grpc_status(input: &[u8]) -> bool {
    parse_request(input).is_some_and(|request| fuzzing::response_status(request.headers().clone()))
}

pub fn details_seeds() -> Vec<Vec<u8>> {
    to_seeds(&[status_from_error(&example_error()).details()])
}

pub fn grpc_status_details(input: &[u8]) -> bool {
    fuzzing::status_details(input)
}

struct PiecewiseBody(vec::IntoIter<Bytes>);

impl Body for PiecewiseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        Poll::Ready(self.0.next().map(|piece| Ok(Frame::data(piece))))
    }
}

pub fn frame_seeds() -> Vec<Vec<u8>> {
    let long = [&b"\0\0\0\0\xc8"[..], &[7; 200]].concat();
    to_seeds::<&[u8]>(&[b"\0\0\0\0\0", b"\0\0\0\0\x03abc", &long])
}

/// A body is accepted only if it is exactly one uncompressed message within the limit.
pub fn grpc_frame(input: &[u8]) -> bool {
    let body = PiecewiseBody(pieces(input).into_iter());
    let Ok((mut frames, _)) = block_on(read_message(body, MESSAGE_BYTES_MAX, |_| true)) else {
        return false;
    };
    let message = frames.copy_to_bytes(frames.remaining());
    assert!(message.len() <= MESSAGE_BYTES_MAX);
    let length = u32::try_from(message.len()).expect("a short message");
    assert_eq!(input, [&[0][..], &length.to_be_bytes(), &message].concat());
    true
}

/// The first byte of the input selects the RPC.
fn split_method(input: &[u8]) -> Option<(Method, &[u8])> {
    let (index, message) = input.split_first()?;
    Some((*Method::ALL.get(usize::from(*index))?, message))
}

pub fn rpc_request(input: &[u8]) -> bool {
    let caller = Principal::Gateway("main".to_owned());
    split_method(input)
        .is_some_and(|(method, message)| Request::decode(method, &caller, message).is_ok())
}

pub fn rpc_reply(input: &[u8]) -> bool {
    split_method(input).is_some_and(|(method, message)| Reply::decode(method, message).is_ok())
}

pub fn request_seeds() -> Vec<Vec<u8>> {
    generated_seeds(MethodDescriptorProto::input_type)
}

pub fn reply_seeds() -> Vec<Vec<u8>> {
    generated_seeds(MethodDescriptorProto::output_type)
}

pub fn entry_seeds() -> Vec<Vec<u8>> {
    golden("entry")
}

/// A log entry contains the same commands that a client proposes. A replica stops if it cannot
/// decode an entry, so the encoding of every accepted entry must be accepted too.
pub fn log_entry(input: &[u8]) -> bool {
    let Ok(entry) = Entry::decode(input) else {
        return false;
    };
    Entry::decode(&entry.encode()).expect("an encoded entry decodes");
    true
}

/// Generates messages for every RPC from the schema, so that a new RPC is fuzzed automatically.
fn generated_seeds(message_type: fn(&MethodDescriptorProto) -> &str) -> Vec<Vec<u8>> {
    let schema = FileDescriptorSet::decode(pacsvault_proto::DESCRIPTORS).expect("the schema");
    let mut seeds = Vec::new();
    for service in schema.file.iter().flat_map(|file| &file.service) {
        for descriptor in &service.method {
            let suffix = format!(".{}/{}", service.name(), descriptor.name());
            let is_same = |method: &Method| method.spec().path.ends_with(&suffix);
            let Some(index) = Method::ALL.iter().position(is_same) else {
                continue;
            };
            for depth in [1, DEPTH_MAX] {
                let mut seed = vec![u8::try_from(index).expect("fewer than 256 RPCs")];
                seed.extend(generate(&schema, message_type(descriptor), depth));
                seeds.push(seed);
            }
        }
    }
    seeds
}

/// Encodes a message in which every field has a plausible value. Of the fields of a `oneof`, the
/// last one takes effect, and mutations that damage it expose the others.
fn generate(schema: &FileDescriptorSet, type_name: &str, depth: usize) -> Vec<u8> {
    let is_named =
        |message: &&DescriptorProto| type_name.rsplit('.').next() == Some(message.name());
    let mut messages = schema.file.iter().flat_map(|file| &file.message_type);
    let fields = messages.find(is_named).map(|message| &message.field[..]);
    let mut bytes = Vec::new();
    for field in fields.unwrap_or_default() {
        let tag = field.number().cast_unsigned();
        let value = match field.r#type() {
            Type::Message if depth > 1 => generate(schema, field.type_name(), depth - 1),
            Type::String => text_value(field).into(),
            Type::Bytes if ["digest", "content_id", "merkle_path"].contains(&field.name()) => {
                vec![1; 32]
            }
            Type::Bytes => vec![1; 16],
            Type::Bool | Type::Enum | Type::Int32 | Type::Int64 | Type::Uint32 | Type::Uint64 => {
                encode_key(tag, WireType::Varint, &mut bytes);
                encode_varint(1, &mut bytes);
                continue;
            }
            _ => continue,
        };
        encode_key(tag, WireType::LengthDelimited, &mut bytes);
        encode_varint(value.len() as u64, &mut bytes);
        bytes.extend(value);
    }
    bytes
}

fn text_value(field: &FieldDescriptorProto) -> &'static str {
    let name = field.name();
    if ["study", "series", "instance"]
        .iter()
        .any(|uid| name.contains(uid))
    {
        "1.2"
    } else {
        "main"
    }
}
