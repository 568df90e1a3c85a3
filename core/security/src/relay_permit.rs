//! Permits that let a witness relay the read of one shard.
//!
//! A witness cannot read shards in its own name, but it is the only path between two sites whose
//! link has failed. The reader therefore signs the ID of the shard, and the witness presents that
//! signature to the node that has it. A permit is encoded like a [`SignedReceipt`], but has another
//! domain separation prefix.
//!
//! # Invariants
//!
//! A permit is valid only for its shard. It does not expire, because a replay gives the witness
//! only encrypted data that has already passed through it.

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use pacsvault_model::{ids::WallMillis, shard::ShardId};
use rustls_pki_types::CertificateDer;

use crate::{Identity, SignedReceipt, Signer, identity::extract_public_key};

impl Signer {
    /// Returns a permit to read `shard`.
    pub fn sign_relay_permit(&self, shard: ShardId) -> Vec<u8> {
        let payload = signed_text(shard);
        SignedReceipt {
            signature: self.sign_prefixed(&payload),
            payload,
            chain: self.chain.iter().map(|der| der.to_vec()).collect(),
        }
        .encode()
    }

    /// Returns the issuer of `permit`, or `None` unless it is a permit for `shard` from a certificate
    /// that this signer trusts at the time `now`.
    pub fn verify_relay_permit(
        &self,
        permit: &[u8],
        shard: ShardId,
        now: WallMillis,
    ) -> Option<Identity> {
        let permit = SignedReceipt::decode(permit).ok()?;
        let chain = Vec::from_iter(permit.chain.into_iter().map(CertificateDer::from));
        let issuer = self.trust.verify(&chain, now).ok()?;
        UnparsedPublicKey::new(
            &ECDSA_P256_SHA256_ASN1,
            extract_public_key(chain.first()?).ok()?,
        )
        .verify(&signed_text(shard), &permit.signature)
        .ok()?;
        issuer.role.may_sign_receipts().then_some(issuer)
    }
}

fn signed_text(shard: ShardId) -> Vec<u8> {
    let ShardId {
        write_id,
        stripe,
        shard,
    } = shard;
    format!(
        "pacsvault relay permit v1\n{write_id}\n{}\n{}\n",
        stripe.0, shard.0
    )
    .into_bytes()
}
