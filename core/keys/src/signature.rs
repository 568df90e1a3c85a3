//! Signatures of the root key, which authenticate key generations, CAs and policy resets.
//!
//! The signing key is derived from the root key, so no running process has it. A keyring names the
//! public key, and the catalog pins it (see [`Keys::pin`](crate::Keys::pin)).

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use pacsvault_model::{
    ids::{ClusterId, Digest},
    wire::v1,
};
use prost::Message;
use zeroize::Zeroizing;

use crate::Secret;

/// The Ed25519 public key that verifies the signatures of a root key.
pub type PublicKey = [u8; 32];

/// A message that the root key can sign. It may contain secrets, which a signature does not reveal.
pub struct Statement(Zeroizing<Vec<u8>>);

impl Statement {
    pub(crate) fn generation(number: u32, generation_key: &Secret, naming_key: &Secret) -> Self {
        Self::new(&[
            b"generation",
            &number.to_be_bytes(),
            generation_key.expose(),
            naming_key.expose(),
        ])
    }

    /// Covers all fields of `reset` except its signature.
    pub fn policy_reset(cluster: ClusterId, reset: &v1::ResetPolicy) -> Self {
        Self::new(&[
            b"policy reset",
            &cluster.0,
            &reset.signed_millis.to_be_bytes(),
            // A valid subject cannot contain the separator.
            reset.administrators.join("\n").as_bytes(),
            b"\0",
            &Vec::from_iter(
                reset
                    .tokens
                    .iter()
                    .flat_map(Message::encode_length_delimited_to_vec),
            ),
        ])
    }

    pub(crate) fn trust(trusted: &str, record: &v1::TrustRecord) -> Self {
        Self::new(&[
            b"trust",
            &record.serial.to_be_bytes(),
            &Digest::of(trusted.as_bytes()).0,
            record.former.as_bytes(),
        ])
    }

    fn new(parts: &[&[u8]]) -> Self {
        Self(Zeroizing::new(parts.concat()))
    }

    pub(crate) fn sign(&self, root: &Secret) -> Vec<u8> {
        key_pair(root).sign(&self.0).as_ref().to_vec()
    }

    pub fn is_signed_by(&self, key: &PublicKey, signature: &[u8]) -> bool {
        UnparsedPublicKey::new(&ED25519, key)
            .verify(&self.0, signature)
            .is_ok()
    }
}

pub(crate) fn public_key(root: &Secret) -> PublicKey {
    PublicKey::try_from(key_pair(root).public_key().as_ref()).expect("an Ed25519 key has 32 bytes")
}

fn key_pair(root: &Secret) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(root.derive("signing", &[]).expose())
        .expect("any 32 bytes are a valid seed")
}
