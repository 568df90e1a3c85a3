//! Tests the limits, expiry and revocation of share links in the catalog state machine.
#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_catalog::shares::{self, SHARES_MAX};
use pacsvault_model::{
    catalog::{
        Command, Outcome,
        command::GovernanceCommand,
        shares::{DURATION_MS_MAX, Share},
    },
    ids::{Digest, WallMillis},
    wire::{copy_bytes, encode_framed, v1},
};

use crate::catalog_support::{Replica, START};

const DAY_MILLIS: u64 = 86_400_000;

fn digest(number: usize) -> Digest {
    Digest::of(&number.to_be_bytes())
}

fn share_request(number: usize, duration_ms: u64) -> v1::Share {
    v1::Share {
        scope: "main/1.2".into(),
        digest: copy_bytes(&digest(number).0),
        duration_ms,
        ..v1::Share::default()
    }
}

pub fn create_share(number: usize) -> Command {
    GovernanceCommand::Share(Box::new(
        share_request(number, DAY_MILLIS).try_into().unwrap(),
    ))
    .into()
}

pub fn revoke(number: usize) -> Command {
    GovernanceCommand::RevokeShare(
        "main/1.2".parse().unwrap(),
        pacsvault_model::catalog::shares::id(digest(number)),
    )
    .into()
}

#[test]
fn repeated_proposal_neither_restores_nor_extends_a_share() {
    let mut replica = Replica::with_cluster();
    replica.apply(START, vec![create_share(1), create_share(2), revoke(1)]);
    assert_eq!(
        replica.apply(
            START + DAY_MILLIS / 2,
            vec![create_share(1), create_share(2), revoke(1)]
        ),
        vec![Outcome::Done; 3]
    );
    let active = [DAY_MILLIS - 1, DAY_MILLIS].map(|offset_ms| {
        shares::count_active(&replica.state, WallMillis(START + offset_ms)).unwrap()
    });
    assert_eq!(active, [1, 0]);
    let mut same_id = digest(2);
    same_id.0[31] ^= 1;
    assert_eq!(
        shares::by_digest(&replica.state, same_id).unwrap(),
        None,
        "a matching ID alone grants no access"
    );
}

#[test]
fn share_duration_must_be_within_limits() {
    assert!(
        [0, DURATION_MS_MAX + 1]
            .iter()
            .all(|duration_ms| Share::try_from(share_request(3, *duration_ms)).is_err())
    );
}

#[test]
fn share_limit_counts_only_active_links() {
    let mut replica = Replica::with_cluster();
    replica.apply_one(START, create_share(0));
    // Creating a link reads all existing links, so insert these rows directly to keep the test
    // fast.
    let id = pacsvault_model::catalog::shares::id(digest(0));
    let row = replica
        .state
        .keys()
        .find(|key| key.ends_with(format!("1.2\0{id}").as_bytes()))
        .unwrap()
        .clone();
    for number in 1..SHARES_MAX {
        let record = v1::ShareRecord {
            share: Some(share_request(number, DAY_MILLIS)),
            since_millis: START,
            ..Default::default()
        };
        let key = [
            &row[..row.len() - id.len()],
            pacsvault_model::catalog::shares::id(digest(number)).as_bytes(),
        ]
        .concat();
        replica.state.insert(key, encode_framed(&record));
    }
    assert!(
        replica
            .expect_rejection(START, create_share(SHARES_MAX))
            .to_string()
            .contains("revoke some")
    );
    assert_eq!(
        replica.apply(START, vec![revoke(0), create_share(SHARES_MAX)]),
        vec![Outcome::Done; 2]
    );
    let count_links = |replica: &Replica| {
        let mut token = Vec::new();
        let mut rows = 0;
        loop {
            let (links, next) =
                shares::page(&replica.state, &"main".parse().unwrap(), &token, 999).unwrap();
            token = next;
            rows += links.len();
            if token.is_empty() {
                return rows;
            }
        }
    };
    assert_eq!(count_links(&replica), SHARES_MAX);
    // Creating a link also removes links that expired at least 30 days ago or, if the tenant is at
    // the limit, all expired and revoked links.
    for (days, number, remaining) in [(1, 1, 1), (31, 2, 2), (32, 3, 2)] {
        replica.apply_one(START + days * DAY_MILLIS, create_share(SHARES_MAX + number));
        assert_eq!(count_links(&replica), remaining, "after {days} days");
    }
}
