//! The encrypted details of a version. The catalog stores them for every instance, so they are
//! as short as possible: typically 10 bytes, and 32 more for the extent key of a member.
//!
//! ```text
//! details  tag (8) ‖ AES-256-CTR of the body
//! body     extent key (only for a member) ‖ encoded instance-level attributes
//! tag      truncated HMAC of the object key, digest, size, extent and body
//! ```
//!
//! This is a synthetic IV (SIV) construction: the cipher key is derived from the tag.
//!
//! # Invariants
//!
//! The details decrypt only with the data key of their write and with the version's own key, digest,
//! size and extent.

use aws_lc_rs::{
    cipher::{AES_256, EncryptingKey, EncryptionContext, UnboundCipherKey},
    constant_time::verify_slices_are_equal,
};
use bytes::Bytes;
use pacsvault_model::{
    catalog::command::Attribute,
    encryption::Details,
    ids::{Digest, DocumentName, ObjectKey},
    pack::PackExtent,
};
use prost::encoding::{decode_varint, encode_varint};
use zeroize::Zeroizing;

use crate::{
    Error,
    content::{ContentKey, ExtentKey},
    secret::Secret,
};

/// A forgery cannot be tested without the data key, so each attempt takes a change to the catalog
/// and a read. A 64-bit tag is sufficient against that.
const TAG_BYTES: usize = 8;

/// Each attribute starts with a varint whose two low bits are one of the kinds below.
const KIND_BITS: u32 = 2;
/// The kinds whose remaining bits are the decimal value of the attribute, with their tags: Instance
/// Number and Number of Frames.
const NUMERIC_KINDS: [(u64, u32); 2] = [(0, 0x0020_0013), (1, 0x0028_0008)];
/// The kind whose remaining bits are the length of the value. The tag and the value follow.
const TEXT_KIND: u64 = 2;
/// The kind whose remaining bits are the length of the document name that follows. It comes first.
const DOCUMENT_KIND: u64 = 3;

/// The values to which the details of a member are bound.
pub(crate) struct MemberContext<'a> {
    pub(crate) pack_key: &'a ContentKey,
    pub(crate) key: &'a ObjectKey,
    pub(crate) digest: Digest,
    pub(crate) size_bytes: u64,
    pub(crate) extent: PackExtent,
}

impl MemberContext<'_> {
    pub(crate) fn encrypt(&self, details: &Details, extent_key: Option<&ExtentKey>) -> Bytes {
        let extent_key = extent_key.map_or(&[][..], |key| key.0.expose());
        let mut encoded = [extent_key, &encode(details)].concat();
        let tag = self.tag(&encoded);
        self.apply_keystream(&tag, &mut encoded);
        [&tag[..], &encoded].concat().into()
    }

    /// Returns the details, and the extent key if they belong to a member.
    pub(crate) fn decrypt(
        &self,
        details: &[u8],
        is_member: bool,
    ) -> Result<(Details, Option<ExtentKey>), Error> {
        let (tag, ciphertext) = details
            .split_first_chunk::<TAG_BYTES>()
            .ok_or(Error::DecryptionFailed)?;
        let mut encoded = Zeroizing::new(ciphertext.to_vec());
        self.apply_keystream(tag, &mut encoded);
        verify_slices_are_equal(tag, &self.tag(&encoded)).map_err(|_| Error::DecryptionFailed)?;
        let mut input = encoded.as_slice();
        let mut extent_key = None;
        if is_member {
            let (key, rest) = input.split_first_chunk().ok_or(Error::DecryptionFailed)?;
            extent_key = Some(ExtentKey(Secret::new(*key)));
            input = rest;
        }
        let document = decode_document(&mut input);
        let mut attributes = Vec::new();
        while !input.is_empty() {
            attributes.push(decode_attribute(&mut input).ok_or(Error::DecryptionFailed)?);
        }
        let details = Details {
            digest: self.digest,
            document,
            attributes,
        };
        Ok((details, extent_key))
    }

    fn tag(&self, body: &[u8]) -> [u8; TAG_BYTES] {
        let digest = self.pack_key.0.derive("member tag", &[]).digest(&[
            self.key.to_string().as_bytes(),
            &self.digest.0,
            &self.size_bytes.to_be_bytes(),
            &self.extent.offset.to_be_bytes(),
            &self.extent.length.to_be_bytes(),
            body,
        ]);
        std::array::from_fn(|index| digest[index])
    }

    fn apply_keystream(&self, tag: &[u8; TAG_BYTES], bytes: &mut [u8]) {
        if bytes.is_empty() {
            return;
        }
        // With the offset, two members of a pack have different keys even if their tags collide.
        let data = [*tag, self.extent.offset.to_be_bytes()].concat();
        let secret = self.pack_key.0.derive("member attributes", &data);
        UnboundCipherKey::new(&AES_256, secret.expose())
            .and_then(EncryptingKey::ctr)
            .expect("a secret has the length of an AES-256 key")
            .less_safe_encrypt(bytes, EncryptionContext::Iv128([0_u8; 16].into()))
            .expect("CTR mode accepts input of any length");
    }
}

/// Returns the length of `details` after encryption.
pub(crate) fn encrypted_len(details: &Details) -> usize {
    TAG_BYTES + encode(details).len()
}

fn encode(details: &Details) -> Vec<u8> {
    let mut encoded = Vec::new();
    if let Some(document) = &details.document {
        let name = document.as_str();
        encode_varint(
            ((name.len() as u64) << KIND_BITS) | DOCUMENT_KIND,
            &mut encoded,
        );
        encoded.extend_from_slice(name.as_bytes());
    }
    for attribute in &details.attributes {
        encode_attribute(attribute, &mut encoded);
    }
    encoded
}

/// Consumes the document name, if `input` starts with one.
fn decode_document(input: &mut &[u8]) -> Option<DocumentName> {
    let mut rest = *input;
    let header = decode_varint(&mut rest).ok()?;
    if header & ((1 << KIND_BITS) - 1) != DOCUMENT_KIND {
        return None;
    }
    let (name, rest) = rest.split_at_checked(usize::try_from(header >> KIND_BITS).ok()?)?;
    let document = std::str::from_utf8(name).ok()?.parse().ok()?;
    *input = rest;
    Some(document)
}

fn encode_attribute(attribute: &Attribute, output: &mut Vec<u8>) {
    let value = &attribute.value;
    if let Some((kind, _)) = NUMERIC_KINDS.iter().find(|(_, tag)| *tag == attribute.tag)
        && let Ok(number) = value.parse::<u32>()
        && number.to_string().as_str() == value.as_str()
    {
        encode_varint((u64::from(number) << KIND_BITS) | kind, output);
        return;
    }
    encode_varint(((value.len() as u64) << KIND_BITS) | TEXT_KIND, output);
    output.extend_from_slice(&attribute.tag.to_be_bytes());
    output.extend_from_slice(value.as_bytes());
}

fn decode_attribute(input: &mut &[u8]) -> Option<Attribute> {
    let header = decode_varint(input).ok()?;
    let kind = header & ((1 << KIND_BITS) - 1);
    let number = header >> KIND_BITS;
    if kind != TEXT_KIND {
        let (_, tag) = NUMERIC_KINDS.iter().find(|(known, _)| *known == kind)?;
        return Some(Attribute {
            tag: *tag,
            value: number.to_string(),
        });
    }
    let (tag, rest) = input.split_first_chunk::<4>()?;
    let (value, rest) = rest.split_at_checked(usize::try_from(number).ok()?)?;
    *input = rest;
    Some(Attribute {
        tag: u32::from_be_bytes(*tag),
        value: String::from_utf8(value.to_vec()).ok()?,
    })
}
