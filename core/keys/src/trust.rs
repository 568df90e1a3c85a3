//! The root key's signature of `ca.pem`, which lets a host accept new CAs from any source.
//!
//! The signature is a comment on the last line, which other software ignores. It is a `TrustRecord`
//! in hexadecimal. The first CA in the file is the one that issues new certificates.

use pacsvault_model::wire::v1;
use prost::Message;

use crate::{
    RootKey, hex,
    signature::{self, Statement},
};

const RECORD_PREFIX: &str = "# pacsvault-trust ";

/// The contents of a `ca.pem` whose signature is valid.
pub struct SignedTrust {
    /// The trusted CA certificates in PEM format.
    pub trusted: String,
    pub record: v1::TrustRecord,
}

impl SignedTrust {
    /// Returns the text of a `ca.pem`. `trusted` and `former` are certificates in PEM format.
    pub fn sign(root: &RootKey, trusted: &str, former: &str, serial: u64) -> String {
        let trusted = format!("{}\n", trusted.trim());
        let mut record = v1::TrustRecord {
            serial,
            former: former.to_owned(),
            root_public_key: signature::public_key(&root.0).to_vec().into(),
            ..Default::default()
        };
        record.signature = root.sign(&Statement::trust(&trusted, &record)).into();
        let record = hex::encode(&record.encode_to_vec());
        format!("{trusted}{RECORD_PREFIX}{record}\n")
    }

    /// Returns `None` unless the root key that `text` names has signed it.
    pub fn parse(text: &str) -> Option<Self> {
        let (trusted, record) = text.split_once(RECORD_PREFIX)?;
        let record = v1::TrustRecord::decode(&hex::decode(record.trim())?[..]).ok()?;
        let key = record.root_public_key[..].try_into().ok()?;
        let is_signed = Statement::trust(trusted, &record).is_signed_by(&key, &record.signature);
        is_signed.then(|| Self {
            trusted: trusted.to_owned(),
            record,
        })
    }

    /// Returns whether `text` is a later version with the signature of the same root key.
    pub fn is_replaced_by(&self, text: &str) -> bool {
        Self::parse(text).is_some_and(|other| {
            other.record.root_public_key == self.record.root_public_key
                && other.record.serial > self.record.serial
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_signature_of_the_same_root_key_replaces_the_cas() {
        let sign = |key, serial| SignedTrust::sign(&RootKey::new([key; 32]), "CA", "", serial);
        let current = SignedTrust::parse(&sign(1, 5)).expect("a valid signature");
        for (text, is_accepted) in [
            (sign(1, 6), true),
            (sign(1, 5), false),
            (sign(2, 6), false),
            (sign(1, 6).replacen("CA", "forged", 1), false),
            (sign(1, 6) + "forged\n", false),
        ] {
            assert_eq!(current.is_replaced_by(&text), is_accepted, "{text}");
        }
    }
}
