//! The protocol data units (PDUs) of the DICOM upper layer (`SPEC: PS3.8 §9.3`). PDUs are decoded as their bytes arrive,
//! and encoded in one piece.
//!
//! **Invariants.** A length that a peer declares never sizes an allocation. Message data is returned in chunks of at most
//! [`PIECE_BYTES`], and a PDU that must be buffered completely, such as an association request, has a size limit. Any
//! input results in an event or an error.

use std::io;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, BufReader};

use crate::part10::IMPLEMENTATION_CLASS_UID;

/// Longest P-DATA that we ask peers to send. DCMTK takes it as half of that.
pub const PDU_BYTES: u32 = 256 << 10;
/// Longest piece of data that is given on.
pub const PIECE_BYTES: usize = 128 << 10;
/// Longest proposal: 128 contexts with 28 syntaxes each have 100 KB.
const PROPOSAL_BYTES_MAX: u32 = 1 << 20;
/// Application context of DICOM.
const APPLICATION: &str = "1.2.840.10008.3.1.1.1";
/// The Implementation Version Name that is sent in association requests and responses.
pub const IMPLEMENTATION_NAME: &str = concat!("PACSVAULT_", env!("CARGO_PKG_VERSION"));

/// What one side may do with a class, beyond the usual.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Roles {
    /// SOP class.
    pub class: String,
    /// The one who asks for the association sends requests.
    pub scu: bool,
    /// It answers them.
    pub scp: bool,
}

/// A presentation context that is proposed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposed {
    /// Odd.
    pub id: u8,
    /// SOP class.
    pub class: String,
    /// Transfer syntaxes, as listed.
    pub syntaxes: Vec<String>,
}

/// What was said of a proposed context: a syntax, or why there is none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answered {
    /// Of the proposal.
    pub id: u8,
    /// 0 is yes.
    pub result: u8,
    /// The syntax to use.
    pub syntax: String,
}

/// A proposal for an association, or the answer to one: what both have in common.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Terms {
    /// AE title that is called.
    pub called: String,
    /// AE title of who calls.
    pub calling: String,
    /// In a proposal.
    pub proposed: Vec<Proposed>,
    /// In an answer.
    pub answered: Vec<Answered>,
    /// Longest P-DATA that the sender takes; 0 for any.
    pub pdu_bytes: u32,
    /// Requests under way at once that are invoked and performed by who proposes; 0 for any number.
    pub window: Option<(u16, u16)>,
    /// Unusual roles.
    pub roles: Vec<Roles>,
    /// What the program calls itself.
    pub implementation: String,
    /// It speaks something else, whatever it proposes.
    pub foreign: Option<Rejection>,
}

/// Why an association is refused (`SPEC: PS3.8 §9.3.4`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rejection {
    /// 1 for good, 2 for now.
    pub result: u8,
    /// Who refuses.
    pub source: u8,
    /// Why.
    pub reason: u8,
}

impl Rejection {
    /// No AE of this title here.
    pub const CALLED: Self = Self { result: 1, source: 1, reason: 7 };
    /// Who calls is unknown.
    pub const CALLING: Self = Self { result: 1, source: 1, reason: 3 };
    /// Too many associations.
    pub const BUSY: Self = Self { result: 2, source: 3, reason: 2 };
    /// The application context is another one than that of DICOM.
    pub const APPLICATION: Self = Self { result: 1, source: 1, reason: 2 };
    /// The protocol has another version.
    pub const PROTOCOL: Self = Self { result: 1, source: 2, reason: 2 };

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

/// What a peer sent.
#[derive(Debug)]
pub enum Event {
    /// Wants an association.
    Proposal(Terms),
    /// Takes one.
    Accepted(Terms),
    /// Does not.
    Rejected(Rejection),
    /// A piece of a message.
    Data {
        /// Presentation context.
        context: u8,
        /// Of the command, not of its data set.
        is_command: bool,
        /// The last one.
        is_last: bool,
        /// The bytes.
        bytes: Bytes,
    },
    /// Wants to end the association.
    Release,
    /// It is ended in order.
    Released,
    /// It is over at once.
    Abort,
}

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

/// Reads protocol data units.
pub struct Incoming<R> {
    io: BufReader<R>,
    /// Bytes to come of the P-DATA at hand.
    pdu_left: u32,
    /// Bytes to come of the value at hand, with its context and flags.
    value: Option<(u32, u8, u8)>,
}

impl<R: AsyncRead + Unpin> Incoming<R> {
    /// From the first byte on.
    pub fn new(io: R) -> Self {
        Self { io: BufReader::with_capacity(16 << 10, io), pdu_left: 0, value: None }
    }

    /// The next event. Not cancel-safe: whoever gives up waiting gives up the association.
    ///
    /// # Errors
    /// The connection ended, or what came is no DICOM.
    pub async fn next(&mut self) -> io::Result<Event> {
        loop {
            if let Some((left, context, flags)) = self.value {
                let length = usize::try_from(left).unwrap_or(usize::MAX).min(PIECE_BYTES);
                let bytes = self.bytes(length).await?;
                let left = left - u32::try_from(length).unwrap_or(left);
                self.value = (left > 0).then_some((left, context, flags));
                let is_last = flags & 2 != 0 && left == 0;
                return Ok(Event::Data { context, is_command: flags & 1 != 0, is_last, bytes });
            }
            if self.pdu_left > 0 {
                if self.pdu_left < 6 {
                    return Err(invalid("malformed P-DATA-TF PDU: truncated PDV item header"));
                }
                let length = self.io.read_u32().await?;
                if length < 2 || length > self.pdu_left - 4 {
                    return Err(invalid("malformed P-DATA-TF PDU: invalid PDV item length"));
                }
                let (context, flags) = (self.io.read_u8().await?, self.io.read_u8().await?);
                self.pdu_left -= length + 4;
                self.value = Some((length - 2, context, flags));
                continue;
            }
            let kind = self.io.read_u8().await?;
            if !(1..=7).contains(&kind) {
                return Err(invalid(format!(
                    "unknown PDU type {kind:#04x}; check that the peer uses DICOM and that its TLS setting matches \
                     this port"
                )));
            }
            self.io.read_u8().await?;
            let length = self.io.read_u32().await?;
            if kind == 4 {
                self.pdu_left = length;
                continue;
            }
            if length > PROPOSAL_BYTES_MAX {
                return Err(invalid(format!("PDU length {length} exceeds the limit of {PROPOSAL_BYTES_MAX} bytes")));
            }
            let body = self.bytes(usize::try_from(length).unwrap_or(usize::MAX)).await?;
            return match kind {
                1 => Terms::read(&body).map(Event::Proposal),
                2 => Terms::read(&body).map(Event::Accepted),
                3 => {
                    let byte = |at: usize| body.get(at).copied().unwrap_or_default();
                    Ok(Event::Rejected(Rejection { result: byte(1), source: byte(2), reason: byte(3) }))
                }
                5 => Ok(Event::Release),
                6 => Ok(Event::Released),
                _ => Ok(Event::Abort),
            };
        }
    }

    async fn bytes(&mut self, length: usize) -> io::Result<Bytes> {
        // Room is made as bytes come, for a length may be a lie.
        let mut bytes = BytesMut::with_capacity(length.min(PIECE_BYTES));
        let mut part = (&mut self.io).take(length as u64);
        while bytes.len() < length {
            if part.read_buf(&mut bytes).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(bytes.freeze())
    }
}

/// Reads items: a type, a byte that means nothing, a length and as many bytes.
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

/// A UID or title, without what pads it.
fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim_matches(['\0', ' ']).chars().filter(|c| !c.is_control()).collect()
}

fn put_item(out: &mut Vec<u8>, kind: u8, value: &[u8]) {
    out.extend([kind, 0]);
    out.extend(u16::try_from(value.len()).unwrap_or(u16::MAX).to_be_bytes());
    out.extend(value);
}

fn title(text: &str) -> [u8; 16] {
    let mut bytes = [b' '; 16];
    bytes.iter_mut().zip(text.bytes()).for_each(|(to, from)| *to = from);
    bytes
}

impl Terms {
    fn read(body: &[u8]) -> io::Result<Self> {
        let head = body.first_chunk::<68>().ok_or_else(|| invalid("malformed A-ASSOCIATE PDU: truncated header"))?;
        let mut terms = Self { called: text(&head[4..20]), calling: text(&head[20..36]), ..Self::default() };
        // Only the first bit may be looked at (`SPEC: PS3.8 §9.3.2`).
        if head[1] & 1 == 0 {
            terms.foreign = Some(Rejection::PROTOCOL);
        }
        for (kind, value) in Items(&body[68..]) {
            match kind {
                0x10 if text(value) != APPLICATION => terms.foreign = Some(Rejection::APPLICATION),
                0x20 | 0x21 => terms.read_context(kind, value),
                0x50 => Items(value).for_each(|(kind, value)| terms.read_user(kind, value)),
                _ => {}
            }
        }
        Ok(terms)
    }

    fn read_context(&mut self, kind: u8, value: &[u8]) {
        let Some(([id, _, result, _], rest)) = value.split_first_chunk::<4>() else { return };
        let mut class = String::new();
        let mut syntaxes = Vec::new();
        for (kind, value) in Items(rest) {
            match kind {
                0x30 => class = text(value),
                0x40 => syntaxes.push(text(value)),
                _ => {}
            }
        }
        if kind == 0x20 {
            self.proposed.push(Proposed { id: *id, class, syntaxes });
        } else {
            self.answered.push(Answered { id: *id, result: *result, syntax: syntaxes.pop().unwrap_or_default() });
        }
    }

    fn read_user(&mut self, kind: u8, value: &[u8]) {
        match (kind, value) {
            (0x51, [a, b, c, d, ..]) => self.pdu_bytes = u32::from_be_bytes([*a, *b, *c, *d]),
            (0x53, [a, b, c, d, ..]) => {
                self.window = Some((u16::from_be_bytes([*a, *b]), u16::from_be_bytes([*c, *d])));
            }
            (0x54, [high, low, rest @ ..]) => {
                let length = usize::from(u16::from_be_bytes([*high, *low]));
                if let Some((class, [scu, scp, ..])) = rest.split_at_checked(length) {
                    self.roles.push(Roles { class: text(class), scu: *scu == 1, scp: *scp == 1 });
                }
            }
            (0x55, name) => self.implementation = text(name),
            _ => {}
        }
    }

    /// As a message: a proposal when contexts are proposed, else an answer.
    pub fn write(&self) -> Vec<u8> {
        let is_proposal = !self.proposed.is_empty();
        let mut body = vec![0, 1, 0, 0];
        body.extend(title(&self.called));
        body.extend(title(&self.calling));
        body.extend([0; 32]);
        put_item(&mut body, 0x10, APPLICATION.as_bytes());
        for Proposed { id, class, syntaxes } in &self.proposed {
            let mut context = vec![*id, 0, 0, 0];
            put_item(&mut context, 0x30, class.as_bytes());
            syntaxes.iter().for_each(|syntax| put_item(&mut context, 0x40, syntax.as_bytes()));
            put_item(&mut body, 0x20, &context);
        }
        for Answered { id, result, syntax } in &self.answered {
            let mut context = vec![*id, 0, *result, 0];
            put_item(&mut context, 0x40, syntax.as_bytes());
            put_item(&mut body, 0x21, &context);
        }
        let mut user = Vec::new();
        put_item(&mut user, 0x51, &self.pdu_bytes.to_be_bytes());
        put_item(&mut user, 0x52, IMPLEMENTATION_CLASS_UID.as_bytes());
        if let Some((invoked, performed)) = self.window {
            put_item(&mut user, 0x53, &[invoked.to_be_bytes(), performed.to_be_bytes()].concat());
        }
        for Roles { class, scu, scp } in &self.roles {
            let length = u16::try_from(class.len()).unwrap_or(u16::MAX).to_be_bytes();
            put_item(&mut user, 0x54, &[&length[..], class.as_bytes(), &[(*scu).into(), (*scp).into()]].concat());
        }
        put_item(&mut user, 0x55, IMPLEMENTATION_NAME.as_bytes());
        put_item(&mut body, 0x50, &user);
        message(if is_proposal { 1 } else { 2 }, &body)
    }
}

fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
    [&[kind, 0], &length.to_be_bytes()[..], body].concat()
}

impl Rejection {
    /// As a message.
    pub fn write(self) -> Vec<u8> {
        message(3, &[0, self.result, self.source, self.reason])
    }
}

/// Asks for the end of an association.
pub fn release() -> Vec<u8> {
    message(5, &[0; 4])
}

/// Agrees to it.
pub fn released() -> Vec<u8> {
    message(6, &[0; 4])
}

/// Ends one at once.
pub fn abort() -> Vec<u8> {
    message(7, &[0, 0, 2, 0])
}

/// Header of a P-DATA with one value of `length` bytes.
pub fn data_header(context: u8, is_command: bool, is_last: bool, length: usize) -> [u8; 12] {
    let length = u32::try_from(length).unwrap_or(u32::MAX - 6);
    let [a, b, c, d] = (length + 6).to_be_bytes();
    let [e, f, g, h] = (length + 2).to_be_bytes();
    [4, 0, a, b, c, d, e, f, g, h, context, u8::from(is_command) | u8::from(is_last) << 1]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn proposal() -> Terms {
        Terms {
            called: "VAULT".to_owned(),
            calling: "CT1".to_owned(),
            proposed: (0..128_u8)
                .map(|at| Proposed {
                    id: at.wrapping_mul(2).wrapping_add(1),
                    class: format!("1.2.840.10008.5.1.4.1.1.{at}"),
                    syntaxes: (0..28).map(|at| format!("1.2.840.10008.1.2.4.{at}")).collect(),
                })
                .collect(),
            pdu_bytes: 16_384,
            window: Some((8, 1)),
            roles: vec![Roles { class: "1.2".to_owned(), scu: false, scp: true }],
            implementation: IMPLEMENTATION_NAME.to_owned(),
            ..Terms::default()
        }
    }

    #[tokio::test]
    async fn the_largest_proposal_arrives_as_it_was_sent() {
        let bytes = proposal().write();
        assert!(bytes.len() > 90_000);
        match Incoming::new(bytes.as_slice()).next().await.expect("read") {
            Event::Proposal(terms) => assert_eq!(terms, proposal()),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn many_values_of_one_message_come_one_after_the_other() {
        let value = |flags: u8, bytes: &[u8]| {
            [&u32::try_from(bytes.len() + 2).expect("short").to_be_bytes()[..], &[1, flags], bytes].concat()
        };
        let body = [value(3, b"command"), value(0, b"da"), value(0, b""), value(2, &[7; 200_000])].concat();
        let bytes = message(4, &body);
        let mut incoming = Incoming::new(bytes.as_slice());
        let mut seen = Vec::new();
        while let Ok(Event::Data { is_command, is_last, bytes, .. }) = incoming.next().await {
            seen.push((is_command, is_last, bytes.len()));
        }
        let expected =
            [(true, true, 7), (false, false, 2), (false, false, 0), (false, false, 131_072), (false, true, 68_928)];
        assert_eq!(seen, expected);
    }

    proptest! {
        #[test]
        fn no_bytes_do_harm(bytes in proptest::collection::vec(any::<u8>(), 0..400), kind in 0..9_u8) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
            let all = [message(kind, &bytes), bytes].concat();
            runtime.block_on(async {
                let mut incoming = Incoming::new(all.as_slice());
                while incoming.next().await.is_ok() {}
            });
        }
    }
}
