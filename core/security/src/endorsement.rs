//! Endorsements, which let the host CA certify operators, auditors and backup jobs.
//!
//! Every storage node has the host CA's key and could forge a catalog entry, so neither may be
//! enough to create an operator. A certificate with one of these roles therefore carries a chain of
//! signatures. The chain starts at an operator whom the root CA has certified. In each link, an
//! operator signs the terms of a join token, and the token's own key signs the key of its holder.
//! The node that redeems a token never learns that key, so it cannot substitute another holder.
//!
//! The endorsement is a subject alternative name: a URN that ends with the message in base64url.

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1, ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey,
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use pacsvault_model::{catalog::hosts::principal, wire::v1};
use prost::Message;
use rustls_pki_types::CertificateDer;

use crate::{
    Error, Identity, Role,
    identity::{Chain, extract_public_key, has_host_authority, uri_with_prefix},
};

const URI_PREFIX: &str = "urn:pacsvault:endorsement:";
const TERMS_DOMAIN: &[u8] = b"pacsvault join token v1\0";

/// Returns whether the host CA can certify `role` only with an endorsement.
pub fn is_required(role: Role) -> bool {
    !matches!(role, Role::Node | Role::Gateway)
}

/// Returns the unverified endorsement of the key in `chain`. A chain without the host CA endorses
/// itself.
pub fn of_chain(chain: &[CertificateDer<'_>]) -> Option<v1::Endorsement> {
    let (leaf, intermediates) = chain.split_first()?;
    if !has_host_authority(intermediates) {
        return Some(v1::Endorsement {
            anchor: chain.iter().map(|der| der.to_vec().into()).collect(),
            links: Vec::new(),
        });
    }
    let encoded = uri_with_prefix(leaf, URI_PREFIX)?;
    v1::Endorsement::decode(&URL_SAFE_NO_PAD.decode(encoded).ok()?[..]).ok()
}

/// Returns the endorsement of the P-256 public key `key`, which the token of `record` has signed.
pub fn of_holder(
    record: &v1::JoinTokenRecord,
    key: &[u8],
    key_signature: &[u8],
) -> Option<v1::Endorsement> {
    let mut endorsement = of_chain(&to_chain(&record.chain))?;
    endorsement.links.push(v1::EndorsementLink {
        terms: record.terms.clone(),
        signature: record.signature.clone(),
        key: key.to_vec().into(),
        key_signature: key_signature.to_vec().into(),
    });
    Some(endorsement)
}

/// Signs the public key of the token's holder. The result is empty if the token has no valid seed.
pub fn sign_key(token: &v1::JoinToken, key: &[u8]) -> Vec<u8> {
    let pair = Ed25519KeyPair::from_seed_unchecked(&token.seed);
    pair.map_or_else(|_| Vec::new(), |pair| pair.sign(key).as_ref().to_vec())
}

pub(crate) fn token_key(seed: &[u8; 32]) -> Vec<u8> {
    let pair = Ed25519KeyPair::from_seed_unchecked(seed).expect("any 32 bytes are a valid seed");
    pair.public_key().as_ref().to_vec()
}

pub(crate) fn to_uri(endorsement: &v1::Endorsement) -> String {
    URI_PREFIX.to_owned() + &URL_SAFE_NO_PAD.encode(endorsement.encode_to_vec())
}

pub(crate) fn to_chain(certificates: &[impl AsRef<[u8]>]) -> Chain {
    let to_der = |der: &[u8]| CertificateDer::from(der.to_vec());
    Vec::from_iter(certificates.iter().map(|der| to_der(der.as_ref())))
}

/// Returns the message that the creator of a token signs.
pub(crate) fn signed_bytes(terms: &v1::JoinTerms) -> Vec<u8> {
    [TERMS_DOMAIN, &terms.encode_to_vec()].concat()
}

pub(crate) fn has_signed(key: &[u8], terms: &v1::JoinTerms, signature: &[u8]) -> bool {
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, key)
        .verify(&signed_bytes(terms), signature)
        .is_ok()
}

/// Verifies the links, and returns the identity and the public key at their end. `anchor` is the
/// verified identity of the first certificate in `endorsement`.
pub(crate) fn follow_links(
    endorsement: &v1::Endorsement,
    anchor: Identity,
) -> Result<(Identity, Vec<u8>), Error> {
    let invalid = || Error::Untrusted {
        reason: "no operator has endorsed the key".to_owned(),
    };
    let mut identity = anchor;
    let mut key = extract_public_key(endorsement.anchor.first().ok_or_else(invalid)?)?;
    for link in &endorsement.links {
        let terms = link.terms.as_ref().ok_or_else(invalid)?;
        let holder = principal(terms.role(), &terms.name).ok_or_else(invalid)?;
        let token_key = UnparsedPublicKey::new(&ED25519, &terms.token_key);
        if identity.role != Role::Operator
            || !has_signed(&key, terms, &link.signature)
            || token_key.verify(&link.key, &link.key_signature).is_err()
        {
            return Err(invalid());
        }
        identity.role = Role::from_principal(&holder);
        identity.name.clone_from(&terms.name);
        key = link.key.to_vec();
    }
    Ok((identity, key))
}
