//! The protocol data units (PDUs) of the DICOM upper layer (`SPEC: PS3.8 §9.3`). PDUs are decoded
//! as their bytes arrive, and encoded in one piece.
//!
//! # Invariants
//!
//! - A length that a peer declares never reserves more than [`CHUNK_BYTES_MAX`] before the data
//!   arrives. Message data is returned in chunks of at most that size.
//! - A PDU that must be buffered completely, such as an association request, has a size limit.
//! - Any input results in an event or an error.

use std::io;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, BufReader};

use crate::part10::IMPLEMENTATION_CLASS_UID;

/// The maximum P-DATA-TF length that is advertised to peers. DCMTK uses half of this value.
pub const PDU_BYTES_MAX: u32 = 256 << 10;
/// The maximum size of the chunk in one [`Event::Data`].
pub const CHUNK_BYTES_MAX: usize = 128 << 10;
/// The maximum size of any PDU other than P-DATA-TF. An association request with 128 presentation
/// contexts of 28 transfer syntaxes each takes about 100 KB.
const BUFFERED_PDU_BYTES_MAX: u32 = 1 << 20;
/// The maximum number of presentation contexts, of transfer syntaxes in one context, and of role
/// selections. The standard allows 128 contexts.
const ITEMS_MAX: usize = 256;
/// The information in an extended negotiation is truncated to this length. The Query/Retrieve
/// service class defines seven bytes.
const EXTENDED_INFORMATION_BYTES_MAX: usize = 16;
/// Text is truncated to this length. A valid UID has at most 64 characters.
const TEXT_BYTES_MAX: usize = 256;
/// The DICOM Application Context Name.
const APPLICATION_CONTEXT_NAME: &str = "1.2.840.10008.3.1.1.1";
/// The Implementation Version Name that is sent in association requests and responses.
pub const IMPLEMENTATION_NAME: &str = concat!("PACSVAULT_", env!("CARGO_PKG_VERSION"));

/// The PDU type codes.
mod pdu_types {
    pub const ASSOCIATE_RQ: u8 = 1;
    pub const ASSOCIATE_AC: u8 = 2;
    pub const ASSOCIATE_RJ: u8 = 3;
    pub const DATA_TF: u8 = 4;
    pub const RELEASE_RQ: u8 = 5;
    pub const RELEASE_RP: u8 = 6;
    pub const ABORT: u8 = 7;
}

/// The type codes of the items and sub-items of an association PDU.
mod item_types {
    pub const APPLICATION_CONTEXT: u8 = 0x10;
    pub const PROPOSED_CONTEXT: u8 = 0x20;
    pub const CONTEXT_RESULT: u8 = 0x21;
    pub const ABSTRACT_SYNTAX: u8 = 0x30;
    pub const TRANSFER_SYNTAX: u8 = 0x40;
    pub const USER_INFORMATION: u8 = 0x50;
    pub const MAXIMUM_LENGTH: u8 = 0x51;
    pub const IMPLEMENTATION_CLASS: u8 = 0x52;
    pub const ASYNC_WINDOW: u8 = 0x53;
    pub const ROLE_SELECTION: u8 = 0x54;
    pub const IMPLEMENTATION_VERSION: u8 = 0x55;
    pub const EXTENDED_NEGOTIATION: u8 = 0x56;
}

/// An SCP/SCU role selection, which overrides the default roles for one SOP class.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoleSelection {
    /// The SOP Class UID.
    pub class: String,
    /// Whether the association requestor acts as a service class user (SCU), which sends requests.
    pub scu: bool,
    /// Whether the association requestor acts as a service class provider (SCP), which serves
    /// requests.
    pub scp: bool,
}

/// A SOP Class Extended Negotiation sub-item (`SPEC: PS3.7 §D.3.3.5`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExtendedNegotiation {
    /// The SOP Class UID.
    pub class: String,
    /// The options, in the format that the service class defines.
    pub information: Vec<u8>,
}

/// A presentation context in an association request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProposedContext {
    /// The presentation context ID, which is an odd number.
    pub id: u8,
    /// The abstract syntax, which is a SOP Class UID.
    pub class: String,
    /// The Transfer Syntax UIDs, in the order in which they were proposed.
    pub syntaxes: Vec<String>,
}

/// The acceptor's response to a proposed presentation context.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContextResult {
    /// The ID of the proposed presentation context.
    pub id: u8,
    /// 0 if the context is accepted, and otherwise the reason for its rejection.
    pub result: u8,
    /// The accepted Transfer Syntax UID.
    pub syntax: String,
}

/// The contents of an A-ASSOCIATE-RQ or A-ASSOCIATE-AC PDU.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AssociationParameters {
    /// The AE title of the acceptor.
    pub called_ae_title: String,
    /// The AE title of the requestor.
    pub calling_ae_title: String,
    /// The presentation contexts of a request.
    pub proposed_contexts: Vec<ProposedContext>,
    /// The presentation context results of a response.
    pub context_results: Vec<ContextResult>,
    /// The maximum P-DATA-TF length that the sender of this PDU can receive, or 0 if it is
    /// unlimited.
    pub pdu_bytes_max: u32,
    /// The asynchronous operations window: the maximum numbers of outstanding operations that the
    /// requestor invokes and performs. 0 means unlimited.
    pub async_window: Option<(u16, u16)>,
    /// The SOP classes for which the default roles are overridden.
    pub roles: Vec<RoleSelection>,
    /// The options that are requested or accepted for individual SOP classes.
    pub extended_negotiations: Vec<ExtendedNegotiation>,
    /// The Implementation Version Name of the peer.
    pub implementation: String,
    /// Set if the peer uses an unsupported protocol version or application context. The association
    /// must then be rejected with this reason.
    pub incompatibility: Option<Rejection>,
}

/// The fields of an A-ASSOCIATE-RJ PDU (`SPEC: PS3.8 §9.3.4`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rejection {
    /// 1 if the rejection is permanent, and 2 if it is transient.
    pub result: u8,
    /// The layer that rejects the association: 1 for the service user, and 2 or 3 for the service
    /// provider.
    pub source: u8,
    /// The reason code, whose meaning depends on `source`.
    pub reason: u8,
}

impl Rejection {
    pub const UNKNOWN_CALLED_AE_TITLE: Self = Self {
        result: 1,
        source: 1,
        reason: 7,
    };
    pub const UNKNOWN_CALLING_AE_TITLE: Self = Self {
        result: 1,
        source: 1,
        reason: 3,
    };
    /// The limit on concurrent associations has been reached. This rejection is transient.
    pub const BUSY: Self = Self {
        result: 2,
        source: 3,
        reason: 2,
    };
    pub const UNSUPPORTED_APPLICATION_CONTEXT: Self = Self {
        result: 1,
        source: 1,
        reason: 2,
    };
    pub const UNSUPPORTED_PROTOCOL_VERSION: Self = Self {
        result: 1,
        source: 2,
        reason: 2,
    };

    /// Returns the meaning of the source and reason fields, as defined in `SPEC: PS3.8 §9.3.4`.
    pub fn description(self) -> &'static str {
        match (self.source, self.reason) {
            (1, 2) => "application context name not supported",
            (1, 3) => "calling AE title not recognized",
            (1, 7) => "called AE title not recognized",
            (2, 2) => "protocol version not supported",
            (3, 1) => "temporary congestion",
            (3, 2) => "local limit exceeded",
            _ => "no reason given",
        }
    }
}

/// A PDU, or a chunk of message data, that was received from a peer.
#[derive(Debug)]
pub enum Event {
    /// A-ASSOCIATE-RQ: the peer requests an association.
    Requested(AssociationParameters),
    /// A-ASSOCIATE-AC: the peer accepts the association.
    Accepted(AssociationParameters),
    /// A-ASSOCIATE-RJ: the peer rejects the association.
    Rejected(Rejection),
    /// A chunk of a DIMSE message from a P-DATA-TF PDU.
    Data {
        /// The presentation context ID.
        context: u8,
        /// Whether the chunk belongs to the command set, as opposed to the data set.
        is_command: bool,
        /// Whether this is the last chunk of the command set or data set.
        is_last: bool,
        bytes: Bytes,
    },
    /// A-RELEASE-RQ: the peer requests an orderly release.
    ReleaseRequested,
    /// A-RELEASE-RP: the peer confirms the release.
    Released,
    /// A-ABORT: the peer ends the association immediately.
    Abort,
}

fn invalid_data(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

/// Decodes PDUs from a connection.
pub struct PduReader<R> {
    io: BufReader<R>,
    /// The unread bytes of the current P-DATA-TF PDU, excluding the current presentation data value
    /// (PDV).
    pdu_remaining_bytes: u32,
    /// The PDV whose data is being read.
    current_pdv: Option<Pdv>,
}

/// A presentation data value whose header has been read.
#[derive(Clone, Copy)]
struct Pdv {
    remaining_bytes: u32,
    /// The presentation context ID.
    context: u8,
    /// The message control header. Bit 0 marks a command set, and bit 1 marks the last fragment.
    flags: u8,
}

impl<R: AsyncRead + Unpin> PduReader<R> {
    /// Creates a reader for a connection that is at a PDU boundary.
    pub fn new(io: R) -> Self {
        Self {
            io: BufReader::with_capacity(16 << 10, io),
            pdu_remaining_bytes: 0,
            current_pdv: None,
        }
    }

    /// Reads the next event.
    ///
    /// This method is not cancellation safe. A caller that drops the future must also close the
    /// association.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection fails or is closed, or if the peer sends a malformed PDU.
    pub async fn next(&mut self) -> io::Result<Event> {
        self.next_with_admission(|_| Ok(())).await
    }

    /// Like [`PduReader::next`], but calls `admit` with the length of a PDU other than P-DATA-TF
    /// before that PDU is buffered.
    ///
    /// # Errors
    ///
    /// Also returns the error of `admit`.
    pub async fn next_with_admission(
        &mut self,
        mut admit: impl FnMut(u32) -> io::Result<()>,
    ) -> io::Result<Event> {
        loop {
            if let Some(Pdv {
                remaining_bytes,
                context,
                flags,
            }) = self.current_pdv
            {
                let length = usize::try_from(remaining_bytes)
                    .unwrap_or(usize::MAX)
                    .min(CHUNK_BYTES_MAX);
                let bytes = self.read_bytes(length).await?;
                let remaining_bytes =
                    remaining_bytes - u32::try_from(length).unwrap_or(remaining_bytes);
                self.current_pdv = (remaining_bytes > 0).then_some(Pdv {
                    remaining_bytes,
                    context,
                    flags,
                });
                let is_last = flags & 2 != 0 && remaining_bytes == 0;
                return Ok(Event::Data {
                    context,
                    is_command: flags & 1 != 0,
                    is_last,
                    bytes,
                });
            }
            if self.pdu_remaining_bytes > 0 {
                if self.pdu_remaining_bytes < 6 {
                    return Err(invalid_data(
                        "malformed P-DATA-TF PDU: truncated PDV item header",
                    ));
                }
                let length = self.io.read_u32().await?;
                if length < 2 || length > self.pdu_remaining_bytes - 4 {
                    return Err(invalid_data(
                        "malformed P-DATA-TF PDU: invalid PDV item length",
                    ));
                }
                let context = self.io.read_u8().await?;
                let flags = self.io.read_u8().await?;
                self.pdu_remaining_bytes -= length + 4;
                self.current_pdv = Some(Pdv {
                    remaining_bytes: length - 2,
                    context,
                    flags,
                });
                continue;
            }
            let pdu_type = self.io.read_u8().await?;
            if !(pdu_types::ASSOCIATE_RQ..=pdu_types::ABORT).contains(&pdu_type) {
                return Err(invalid_data(format!(
                    "unknown PDU type {pdu_type:#04x}; check that the peer uses DICOM and that \
                     its TLS setting matches this port"
                )));
            }
            self.io.read_u8().await?;
            let length = self.io.read_u32().await?;
            if pdu_type == pdu_types::DATA_TF {
                self.pdu_remaining_bytes = length;
                continue;
            }
            if length > BUFFERED_PDU_BYTES_MAX {
                return Err(invalid_data(format!(
                    "PDU length {length} exceeds the limit of {BUFFERED_PDU_BYTES_MAX} bytes"
                )));
            }
            admit(length)?;
            let body = self
                .read_bytes(usize::try_from(length).unwrap_or(usize::MAX))
                .await?;
            return match pdu_type {
                pdu_types::ASSOCIATE_RQ => {
                    AssociationParameters::decode(&body).map(Event::Requested)
                }
                pdu_types::ASSOCIATE_AC => {
                    AssociationParameters::decode(&body).map(Event::Accepted)
                }
                pdu_types::ASSOCIATE_RJ => {
                    let byte = |index: usize| body.get(index).copied().unwrap_or_default();
                    Ok(Event::Rejected(Rejection {
                        result: byte(1),
                        source: byte(2),
                        reason: byte(3),
                    }))
                }
                pdu_types::RELEASE_RQ => Ok(Event::ReleaseRequested),
                pdu_types::RELEASE_RP => Ok(Event::Released),
                _ => Ok(Event::Abort),
            };
        }
    }

    async fn read_bytes(&mut self, length: usize) -> io::Result<Bytes> {
        // The declared length is untrusted, so the buffer grows only as data arrives.
        let mut bytes = BytesMut::with_capacity(length.min(CHUNK_BYTES_MAX));
        let mut part = (&mut self.io).take(length as u64);
        while bytes.len() < length {
            if part.read_buf(&mut bytes).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(bytes.freeze())
    }
}

/// Iterates over the items of an association PDU. Each item has a type, a reserved byte, a 16-bit
/// length and a value.
struct Items<'a>(&'a [u8]);

impl<'a> Iterator for Items<'a> {
    type Item = (u8, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let ([kind, _, high, low], rest) = self.0.split_first_chunk::<4>()?;
        let length = usize::from(u16::from_be_bytes([*high, *low])).min(rest.len());
        let (value, rest) = rest.split_at(length);
        self.0 = rest;
        Some((*kind, value))
    }
}

/// Decodes a UID or an AE title, and removes its padding and any control characters.
fn decode_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(TEXT_BYTES_MAX)])
        .trim_matches(['\0', ' '])
        .chars()
        .filter(|c| !c.is_control())
        .collect()
}

fn put_item(out: &mut Vec<u8>, kind: u8, value: &[u8]) {
    out.extend([kind, 0]);
    out.extend(u16::try_from(value.len()).unwrap_or(u16::MAX).to_be_bytes());
    out.extend(value);
}

fn encode_ae_title(text: &str) -> [u8; 16] {
    let mut bytes = [b' '; 16];
    bytes
        .iter_mut()
        .zip(text.bytes())
        .for_each(|(to, from)| *to = from);
    bytes
}

impl AssociationParameters {
    fn decode(body: &[u8]) -> io::Result<Self> {
        let head = body
            .first_chunk::<68>()
            .ok_or_else(|| invalid_data("malformed A-ASSOCIATE PDU: truncated header"))?;
        let mut parameters = Self {
            called_ae_title: decode_text(&head[4..20]),
            calling_ae_title: decode_text(&head[20..36]),
            ..Self::default()
        };
        // Receivers must test only bit 0 of the protocol version (`SPEC: PS3.8 §9.3.2`).
        if head[1] & 1 == 0 {
            parameters.incompatibility = Some(Rejection::UNSUPPORTED_PROTOCOL_VERSION);
        }
        for (kind, value) in Items(&body[68..]) {
            match kind {
                item_types::APPLICATION_CONTEXT
                    if decode_text(value) != APPLICATION_CONTEXT_NAME =>
                {
                    parameters.incompatibility = Some(Rejection::UNSUPPORTED_APPLICATION_CONTEXT)
                }
                item_types::PROPOSED_CONTEXT | item_types::CONTEXT_RESULT => {
                    parameters.decode_presentation_context(kind, value)
                }
                item_types::USER_INFORMATION => Items(value)
                    .for_each(|(kind, value)| parameters.decode_user_information(kind, value)),
                _ => {}
            }
            let context_count =
                parameters.proposed_contexts.len() + parameters.context_results.len();
            if context_count.max(parameters.roles.len()) > ITEMS_MAX {
                return Err(invalid_data(format!(
                    "malformed A-ASSOCIATE PDU: more than {ITEMS_MAX} presentation contexts or \
                     role selections"
                )));
            }
        }
        Ok(parameters)
    }

    fn decode_presentation_context(&mut self, kind: u8, value: &[u8]) {
        let Some(([id, _, result, _], rest)) = value.split_first_chunk::<4>() else {
            return;
        };
        let mut class = String::new();
        let mut syntaxes = Vec::new();
        for (kind, value) in Items(rest).take(ITEMS_MAX) {
            match kind {
                item_types::ABSTRACT_SYNTAX => class = decode_text(value),
                item_types::TRANSFER_SYNTAX => syntaxes.push(decode_text(value)),
                _ => {}
            }
        }
        if kind == item_types::PROPOSED_CONTEXT {
            self.proposed_contexts.push(ProposedContext {
                id: *id,
                class,
                syntaxes,
            });
        } else {
            self.context_results.push(ContextResult {
                id: *id,
                result: *result,
                syntax: syntaxes.pop().unwrap_or_default(),
            });
        }
    }

    fn decode_user_information(&mut self, kind: u8, value: &[u8]) {
        match (kind, value) {
            (item_types::MAXIMUM_LENGTH, [a, b, c, d, ..]) => {
                self.pdu_bytes_max = u32::from_be_bytes([*a, *b, *c, *d])
            }
            (item_types::ASYNC_WINDOW, [a, b, c, d, ..]) => {
                self.async_window =
                    Some((u16::from_be_bytes([*a, *b]), u16::from_be_bytes([*c, *d])));
            }
            (item_types::ROLE_SELECTION, [high, low, rest @ ..]) => {
                let length = usize::from(u16::from_be_bytes([*high, *low]));
                if let Some((class, [scu, scp, ..])) = rest.split_at_checked(length) {
                    self.roles.push(RoleSelection {
                        class: decode_text(class),
                        scu: *scu == 1,
                        scp: *scp == 1,
                    });
                }
            }
            (item_types::EXTENDED_NEGOTIATION, [high, low, rest @ ..]) => {
                let length = usize::from(u16::from_be_bytes([*high, *low]));
                // A sub-item that is ignored leaves the default behavior of its SOP class.
                if let Some((class, information)) = rest.split_at_checked(length)
                    && self.extended_negotiations.len() < ITEMS_MAX
                {
                    let kept_bytes = information.len().min(EXTENDED_INFORMATION_BYTES_MAX);
                    self.extended_negotiations.push(ExtendedNegotiation {
                        class: decode_text(class),
                        information: information[..kept_bytes].to_vec(),
                    });
                }
            }
            (item_types::IMPLEMENTATION_VERSION, name) => self.implementation = decode_text(name),
            _ => {}
        }
    }

    /// Encodes an A-ASSOCIATE-RQ PDU if any presentation contexts are proposed, and an
    /// A-ASSOCIATE-AC PDU otherwise.
    pub fn encode(&self) -> Vec<u8> {
        let is_request = !self.proposed_contexts.is_empty();
        let mut body = vec![0, 1, 0, 0];
        body.extend(encode_ae_title(&self.called_ae_title));
        body.extend(encode_ae_title(&self.calling_ae_title));
        body.extend([0; 32]);
        put_item(
            &mut body,
            item_types::APPLICATION_CONTEXT,
            APPLICATION_CONTEXT_NAME.as_bytes(),
        );
        for ProposedContext {
            id,
            class,
            syntaxes,
        } in &self.proposed_contexts
        {
            let mut context = vec![*id, 0, 0, 0];
            put_item(&mut context, item_types::ABSTRACT_SYNTAX, class.as_bytes());
            syntaxes.iter().for_each(|syntax| {
                put_item(&mut context, item_types::TRANSFER_SYNTAX, syntax.as_bytes())
            });
            put_item(&mut body, item_types::PROPOSED_CONTEXT, &context);
        }
        for ContextResult { id, result, syntax } in &self.context_results {
            let mut context = vec![*id, 0, *result, 0];
            put_item(&mut context, item_types::TRANSFER_SYNTAX, syntax.as_bytes());
            put_item(&mut body, item_types::CONTEXT_RESULT, &context);
        }
        let mut user_information = Vec::new();
        put_item(
            &mut user_information,
            item_types::MAXIMUM_LENGTH,
            &self.pdu_bytes_max.to_be_bytes(),
        );
        put_item(
            &mut user_information,
            item_types::IMPLEMENTATION_CLASS,
            IMPLEMENTATION_CLASS_UID.as_bytes(),
        );
        if let Some((invoked, performed)) = self.async_window {
            put_item(
                &mut user_information,
                item_types::ASYNC_WINDOW,
                &[invoked.to_be_bytes(), performed.to_be_bytes()].concat(),
            );
        }
        for RoleSelection { class, scu, scp } in &self.roles {
            let length = u16::try_from(class.len()).unwrap_or(u16::MAX).to_be_bytes();
            put_item(
                &mut user_information,
                item_types::ROLE_SELECTION,
                &[
                    &length[..],
                    class.as_bytes(),
                    &[(*scu).into(), (*scp).into()],
                ]
                .concat(),
            );
        }
        put_item(
            &mut user_information,
            item_types::IMPLEMENTATION_VERSION,
            IMPLEMENTATION_NAME.as_bytes(),
        );
        for ExtendedNegotiation { class, information } in &self.extended_negotiations {
            let length = u16::try_from(class.len()).unwrap_or(u16::MAX).to_be_bytes();
            put_item(
                &mut user_information,
                item_types::EXTENDED_NEGOTIATION,
                &[&length[..], class.as_bytes(), information].concat(),
            );
        }
        put_item(&mut body, item_types::USER_INFORMATION, &user_information);
        let pdu_type = if is_request {
            pdu_types::ASSOCIATE_RQ
        } else {
            pdu_types::ASSOCIATE_AC
        };
        encode_pdu(pdu_type, &body)
    }
}

fn encode_pdu(pdu_type: u8, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
    [&[pdu_type, 0], &length.to_be_bytes()[..], body].concat()
}

impl Rejection {
    /// Encodes an A-ASSOCIATE-RJ PDU.
    pub fn encode(self) -> Vec<u8> {
        encode_pdu(
            pdu_types::ASSOCIATE_RJ,
            &[0, self.result, self.source, self.reason],
        )
    }
}

/// Returns an A-RELEASE-RQ PDU.
pub fn release_request() -> Vec<u8> {
    encode_pdu(pdu_types::RELEASE_RQ, &[0; 4])
}

/// Returns an A-RELEASE-RP PDU.
pub fn release_response() -> Vec<u8> {
    encode_pdu(pdu_types::RELEASE_RP, &[0; 4])
}

/// Returns an A-ABORT PDU.
pub fn abort() -> Vec<u8> {
    encode_pdu(pdu_types::ABORT, &[0, 0, 2, 0])
}

/// Returns the header of a P-DATA-TF PDU that contains a single PDV with `length` bytes of data.
pub fn data_header(context: u8, is_command: bool, is_last: bool, length: usize) -> [u8; 12] {
    let length = u32::try_from(length).unwrap_or(u32::MAX - 6);
    let [a, b, c, d] = (length + 6).to_be_bytes();
    let [e, f, g, h] = (length + 2).to_be_bytes();
    [
        pdu_types::DATA_TF,
        0,
        a,
        b,
        c,
        d,
        e,
        f,
        g,
        h,
        context,
        u8::from(is_command) | u8::from(is_last) << 1,
    ]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn largest_request() -> AssociationParameters {
        AssociationParameters {
            called_ae_title: "VAULT".to_owned(),
            calling_ae_title: "CT1".to_owned(),
            proposed_contexts: (0..128_u8)
                .map(|index| ProposedContext {
                    id: index.wrapping_mul(2).wrapping_add(1),
                    class: format!("1.2.840.10008.5.1.4.1.1.{index}"),
                    syntaxes: (0..28)
                        .map(|index| format!("1.2.840.10008.1.2.4.{index}"))
                        .collect(),
                })
                .collect(),
            pdu_bytes_max: 16_384,
            async_window: Some((8, 1)),
            roles: vec![RoleSelection {
                class: "1.2".to_owned(),
                scu: false,
                scp: true,
            }],
            implementation: IMPLEMENTATION_NAME.to_owned(),
            ..AssociationParameters::default()
        }
    }

    #[tokio::test]
    async fn largest_association_request_round_trips() {
        let bytes = largest_request().encode();
        assert!(bytes.len() > 90_000);
        match PduReader::new(bytes.as_slice())
            .next()
            .await
            .expect("the request is well formed")
        {
            Event::Requested(parameters) => assert_eq!(parameters, largest_request()),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn pdvs_of_one_pdu_are_returned_in_order() {
        let value = |flags: u8, bytes: &[u8]| {
            [
                &u32::try_from(bytes.len() + 2)
                    .expect("the length fits in 32 bits")
                    .to_be_bytes()[..],
                &[1, flags],
                bytes,
            ]
            .concat()
        };
        let body = [
            value(3, b"command"),
            value(0, b"da"),
            value(0, b""),
            value(2, &[7; 200_000]),
        ]
        .concat();
        let bytes = encode_pdu(pdu_types::DATA_TF, &body);
        let mut reader = PduReader::new(bytes.as_slice());
        let mut chunks = Vec::new();
        while let Ok(Event::Data {
            is_command,
            is_last,
            bytes,
            ..
        }) = reader.next().await
        {
            chunks.push((is_command, is_last, bytes.len()));
        }
        let expected = [
            (true, true, 7),
            (false, false, 2),
            (false, false, 0),
            (false, false, 131_072),
            (false, true, 68_928),
        ];
        assert_eq!(chunks, expected);
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..400), kind in 0..9_u8) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
            let input = [encode_pdu(kind, &bytes), bytes].concat();
            runtime.block_on(async {
                let mut reader = PduReader::new(input.as_slice());
                while reader.next().await.is_ok() {}
            });
        }
    }
}
