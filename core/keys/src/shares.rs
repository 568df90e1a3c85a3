//! Recovery shares of the root key, using Shamir's secret sharing (Shamir 1979) over GF(2⁸).
//!
//! Any `threshold` shares reconstruct the key. Fewer shares do not reveal it.
//!
//! # Format
//!
//! A share is one line of text that can be printed and retyped: `pacsvault-share-1 THRESHOLD
//! DIGITS`. The hexadecimal digits encode these fields:
//!
//! ```text
//! length  field
//!      4  prefix of the cluster ID
//!      4  fingerprint of the root key
//!     33  Shamir share
//!      4  CRC32C of the preceding fields
//! ```
//!
//! # Invariants
//!
//! - A share with a typing error in its hexadecimal digits is rejected. The checksum does not cover
//!   the prefix or the threshold.
//! - A set of shares that does not reconstruct the root key is rejected. This happens if there are
//!   too few shares, or if they come from different clusters or different runs of
//!   `pacsvault security key export`.

use blahaj::{Share, Sharks};
use pacsvault_model::{checksum::crc32c, ids::ClusterId};

use crate::{Error, RootKey, hex, secret::Secret};

pub const SHARE_PREFIX: &str = "pacsvault-share-1";
/// The length of the fingerprint that identifies the cluster and the root key of a share.
const FINGERPRINT_BYTES: usize = 8;
/// The length of a Shamir share: its x-coordinate and one y-coordinate for each byte of the key.
const SHARE_BYTES: usize = 33;

/// Splits the root key into `count` shares, any `threshold` of which reconstruct it.
///
/// # Errors
///
/// Returns [`Error::Shares`] unless `2 <= threshold <= count`.
pub fn split(
    root: &RootKey,
    cluster: ClusterId,
    count: u8,
    threshold: u8,
) -> Result<Vec<String>, Error> {
    if threshold < 2 || threshold > count {
        let reason = format!(
            "invalid threshold of {threshold} for {count} recovery shares: it must be at least 2 \
             and at most the number of shares"
        );
        return Err(Error::Shares { reason });
    }
    let format_share = |share: Share| {
        let mut bytes = fingerprint(root, cluster);
        bytes.extend(Vec::from(&share));
        bytes.extend(crc32c(&bytes).to_be_bytes());
        format!("{SHARE_PREFIX} {threshold} {}", hex::encode(&bytes))
    };
    Ok(Sharks(threshold)
        .dealer(root.0.expose())
        .take(count.into())
        .map(format_share)
        .collect())
}

/// Reconstructs the root key of `cluster` from the shares in `texts`. Lines that are not shares are
/// ignored.
///
/// # Errors
///
/// Returns [`Error::Shares`] if a share is invalid, there are too few shares, or the shares do not
/// belong together.
pub fn combine<'a>(
    cluster: ClusterId,
    texts: impl IntoIterator<Item = &'a str>,
) -> Result<RootKey, Error> {
    let shares_error = |reason: String| Error::Shares { reason };
    let mut shares = Vec::<Vec<u8>>::new();
    let mut threshold = 0;
    let lines = texts
        .into_iter()
        .flat_map(str::lines)
        .filter_map(|line| line.trim().strip_prefix(SHARE_PREFIX));
    for (line, number) in lines.zip(1..) {
        let (threshold_text, digits) = line.trim().split_once(' ').unwrap_or_default();
        let digits: String = digits.split_whitespace().collect();
        let decoded = hex::decode(&digits)
            .filter(|decoded| decoded.len() == FINGERPRINT_BYTES + SHARE_BYTES + 4)
            .and_then(|decoded| {
                let (body, checksum) = decoded.split_last_chunk::<4>()?;
                (crc32c(body).to_be_bytes() == *checksum).then(|| body.to_vec())
            });
        let decoded = decoded.ok_or_else(|| {
            shares_error(format!(
                "recovery share {number} is invalid; check it for typing errors"
            ))
        })?;
        if decoded[..4] != cluster.0[..4] {
            return Err(shares_error(format!(
                "recovery share {number} belongs to a different cluster"
            )));
        }
        threshold = threshold_text.parse::<u8>().map_err(|_| {
            shares_error(format!(
                "recovery share {number} is invalid; check it for typing errors"
            ))
        })?;
        if !shares.contains(&decoded) {
            shares.push(decoded);
        }
    }
    if shares.is_empty() {
        return Err(shares_error(format!(
            "no recovery share found: expected a line that starts with {SHARE_PREFIX}"
        )));
    }
    if shares.len() < threshold.into() {
        return Err(shares_error(format!(
            "not enough recovery shares: {} provided, {threshold} required",
            shares.len()
        )));
    }
    let points: Result<Vec<Share>, _> = shares
        .iter()
        .map(|share| Share::try_from(&share[FINGERPRINT_BYTES..]))
        .collect();
    let secret = points
        .ok()
        .and_then(|points| Sharks(threshold).recover(&points).ok()?.try_into().ok());
    let root = secret.map(|secret| RootKey(Secret::new(secret)));
    let verified = root.filter(|root| {
        shares
            .iter()
            .all(|share| share[..FINGERPRINT_BYTES] == fingerprint(root, cluster))
    });
    verified.ok_or_else(|| {
        shares_error(
            "the recovery shares do not match; use shares from a single `pacsvault security key export`"
                .to_owned(),
        )
    })
}

fn fingerprint(root: &RootKey, cluster: ClusterId) -> Vec<u8> {
    [&cluster.0[..4], &root.0.derive("mark", &[]).expose()[..4]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_of_five_shares_reconstruct_the_root_key() {
        let root = RootKey::new([9; 32]);
        let cluster = ClusterId([7; 16]);
        let shares = split(&root, cluster, 5, 3).expect("the threshold is valid");
        for missing in 0..5 {
            let remaining = shares
                .iter()
                .enumerate()
                .filter(|(index, _)| *index != missing && *index != (missing + 1) % 5);
            let recovered = combine(cluster, remaining.map(|(_, share)| share.as_str()))
                .expect("three shares are sufficient");
            assert!(recovered.0 == root.0);
        }
    }

    #[test]
    fn insufficient_or_invalid_shares_are_rejected() {
        let root = RootKey::new([9; 32]);
        let cluster = ClusterId([7; 16]);
        let shares = split(&root, cluster, 5, 3).expect("the threshold is valid");
        let other_export = split(&root, cluster, 5, 3).expect("the threshold is valid");
        let error_for = |texts: &[&str]| {
            combine(cluster, texts.iter().copied())
                .expect_err("the shares are rejected")
                .to_string()
        };
        assert!(
            error_for(&[&shares[0], &shares[1], &shares[1]]).contains("2 provided, 3 required")
        );
        assert!(error_for(&[&shares[0].replace('7', "8")]).contains("typing error"));
        assert!(error_for(&[&shares[0], &shares[1], &other_export[2]]).contains("do not match"));
        assert!(error_for(&["hello"]).contains("pacsvault-share-1"));
        assert!(combine(ClusterId([8; 16]), shares.iter().map(String::as_str)).is_err());
    }

    #[test]
    fn invalid_threshold_is_rejected() {
        let root = RootKey::new([9; 32]);
        let cluster = ClusterId([7; 16]);
        assert!(split(&root, cluster, 2, 3).is_err());
        assert!(split(&root, cluster, 3, 1).is_err());
    }
}
