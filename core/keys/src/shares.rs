//! The root key in shares: some of them together give it back, fewer tell nothing (Shamir 1979, over GF(2⁸)).
//!
//! A share is a line of text that can be printed, and typed again: `pacsvault-share-1 THRESHOLD DIGITS`, where the digits are those of the
//! cluster's id (4 bytes), a mark of the root key (4 bytes), the share (33 bytes), and a CRC32C of all before (4 bytes).
//!
//! **Invariants.** A share with a typing error is refused, and so are shares that do not give the root key: too few, or of different
//! clusters or exports.

use blahaj::{Share, Sharks};
use pacsvault_model::{checksum::crc32c, ids::ClusterId};

use crate::{Error, RootKey, hex, secret::Secret};

const BEGINNING: &str = "pacsvault-share-1";
/// Bytes that tell what a share is of: a part of the cluster's id, and of a digest of the root key.
const MARK_BYTES: usize = 8;
const SHARE_BYTES: usize = 33;

/// `count` shares of the root key, any `threshold` of which give it back.
///
/// # Errors
/// [`Error::Shares`] when no such shares exist.
pub fn split(root: &RootKey, cluster: ClusterId, count: u8, threshold: u8) -> Result<Vec<String>, Error> {
    if threshold < 2 || threshold > count {
        let reason = format!(
            "invalid threshold of {threshold} for {count} recovery shares: it must be at least 2 and at most the \
             number of shares"
        );
        return Err(Error::Shares { reason });
    }
    let one = |share: Share| {
        let mut line = mark(root, cluster);
        line.extend(Vec::from(&share));
        line.extend(crc32c(&line).to_be_bytes());
        format!("{BEGINNING} {threshold} {}", hex::encode(&line))
    };
    Ok(Sharks(threshold).dealer(root.0.expose()).take(count.into()).map(one).collect())
}

/// The root key of `cluster` in the shares of these texts. Other lines are passed over.
///
/// # Errors
/// [`Error::Shares`]: what is missing or wrong.
pub fn join<'a>(cluster: ClusterId, texts: impl IntoIterator<Item = &'a str>) -> Result<RootKey, Error> {
    let wrong = |reason: String| Error::Shares { reason };
    let (mut shares, mut threshold) = (Vec::<Vec<u8>>::new(), 0);
    let lines = texts.into_iter().flat_map(str::lines).filter_map(|line| line.trim().strip_prefix(BEGINNING));
    for (line, number) in lines.zip(1..) {
        let (least, typed) = line.trim().split_once(' ').unwrap_or_default();
        let typed: String = typed.split_whitespace().collect();
        let read = hex::decode(&typed).filter(|read| read.len() == MARK_BYTES + SHARE_BYTES + 4).and_then(|read| {
            let (line, sum) = read.split_last_chunk::<4>()?;
            (crc32c(line).to_be_bytes() == *sum).then(|| line.to_vec())
        });
        let read =
            read.ok_or_else(|| wrong(format!("recovery share {number} is invalid; check it for typing errors")))?;
        if read[..4] != cluster.0[..4] {
            return Err(wrong(format!("recovery share {number} belongs to a different cluster")));
        }
        threshold = least
            .parse::<u8>()
            .map_err(|_| wrong(format!("recovery share {number} is invalid; check it for typing errors")))?;
        if !shares.contains(&read) {
            shares.push(read);
        }
    }
    if shares.is_empty() {
        return Err(wrong(format!("no recovery share found: expected a line that starts with {BEGINNING}")));
    }
    if shares.len() < threshold.into() {
        return Err(wrong(format!("not enough recovery shares: {} provided, {threshold} required", shares.len())));
    }
    let points: Result<Vec<Share>, _> = shares.iter().map(|share| Share::try_from(&share[MARK_BYTES..])).collect();
    let secret = points.ok().and_then(|points| Sharks(threshold).recover(&points).ok()?.try_into().ok());
    let root = secret.map(|secret| RootKey(Secret::new(secret)));
    let fits = root.filter(|root| shares.iter().all(|share| share[..MARK_BYTES] == mark(root, cluster)));
    fits.ok_or_else(|| {
        wrong("the recovery shares do not match; use shares from a single `pacsvault key export`".to_owned())
    })
}

fn mark(root: &RootKey, cluster: ClusterId) -> Vec<u8> {
    [&cluster.0[..4], &root.0.derive("mark", &[]).expose()[..4]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_three_of_five_give_the_key_back_and_two_do_not() {
        let (root, cluster) = (RootKey::new([9; 32]), ClusterId([7; 16]));
        let shares = split(&root, cluster, 5, 3).expect("a fair split");
        for missing in 0..5 {
            let left = shares.iter().enumerate().filter(|(at, _)| *at != missing && *at != (missing + 1) % 5);
            let joined = join(cluster, left.map(|(_, share)| share.as_str())).expect("three are enough");
            assert!(joined.0 == root.0);
        }
        let other = split(&root, cluster, 5, 3).expect("a fair split");
        let refused = |texts: &[&str]| join(cluster, texts.iter().copied()).expect_err("refused").to_string();
        assert!(refused(&[&shares[0], &shares[1], &shares[1]]).contains("2 provided, 3 required"));
        assert!(refused(&[&shares[0].replace('7', "8")]).contains("typing error"));
        assert!(refused(&[&shares[0], &shares[1], &other[2]]).contains("do not match"));
        assert!(refused(&["hello"]).contains("pacsvault-share-1"));
        assert!(join(ClusterId([8; 16]), shares.iter().map(String::as_str)).is_err());
        assert!(split(&root, cluster, 2, 3).is_err() && split(&root, cluster, 3, 1).is_err());
    }
}
