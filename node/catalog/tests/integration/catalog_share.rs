//! Shares in `apply`: their bounds, and that none comes back.
#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_catalog::shares::{self, SHARES_MAX};
use pacsvault_model::{
    catalog::{
        Command, Outcome,
        command::Govern,
        shares::{LASTS_MS_MAX, Share},
    },
    ids::{Digest, WallMillis},
    wire::{frame, raw, v1},
};

use crate::catalog_support::{Replica, START};

const DAY: u64 = 86_400_000;

fn digest(number: usize) -> Digest {
    Digest::of(&number.to_be_bytes())
}

fn asked(number: usize, lasts_ms: u64) -> v1::Share {
    v1::Share {
        scope: "main/1.2".into(),
        digest: raw(&digest(number).0),
        duration_ms: lasts_ms,
        ..v1::Share::default()
    }
}

fn make(number: usize) -> Command {
    Govern::Share(Box::new(asked(number, DAY).try_into().unwrap())).into()
}

fn revoke(number: usize) -> Command {
    Govern::Unshare("main/1.2".parse().unwrap(), pacsvault_model::catalog::shares::id(digest(number))).into()
}

#[test]
fn a_proposal_that_comes_again_neither_revives_nor_prolongs_a_share() {
    let mut replica = Replica::with_cluster();
    replica.apply(START, vec![make(1), make(2), revoke(1)]);
    assert_eq!(replica.apply(START + DAY / 2, vec![make(1), make(2), revoke(1)]), vec![Outcome::Done; 3]);
    let in_force = [DAY - 1, DAY].map(|later| shares::count(&replica.state, WallMillis(START + later)).unwrap());
    assert_eq!(in_force, [1, 0]);
    let mut same_id = digest(2);
    same_id.0[31] ^= 1;
    assert_eq!(shares::by_digest(&replica.state, same_id).unwrap(), None, "an id opens nothing");
    assert!([0, LASTS_MS_MAX + 1].iter().all(|lasts_ms| Share::try_from(asked(3, *lasts_ms)).is_err()));
}

#[test]
fn shares_are_bounded_and_those_that_have_ended_are_cleared() {
    let mut replica = Replica::with_cluster();
    replica.one(START, make(0));
    // Each that is made reads all others: these are put there.
    let id = pacsvault_model::catalog::shares::id(digest(0));
    let row = replica.state.keys().find(|key| key.ends_with(format!("1.2\0{id}").as_bytes())).unwrap().clone();
    for number in 1..SHARES_MAX {
        let record = v1::ShareRecord { share: Some(asked(number, DAY)), since_millis: START, ..Default::default() };
        let key =
            [&row[..row.len() - id.len()], pacsvault_model::catalog::shares::id(digest(number)).as_bytes()].concat();
        replica.state.insert(key, frame(&record));
    }
    assert!(replica.refused(START, make(SHARES_MAX)).to_string().contains("revoke some"));
    assert_eq!(replica.apply(START, vec![revoke(0), make(SHARES_MAX)]), vec![Outcome::Done; 2]);
    let rows = |replica: &Replica| {
        let (mut token, mut rows) = (Vec::new(), 0);
        loop {
            let (some, next) = shares::page(&replica.state, &"main".parse().unwrap(), &token, 999).unwrap();
            (token, rows) = (next, rows + some.len());
            if token.is_empty() {
                return rows;
            }
        }
    };
    assert_eq!(rows(&replica), SHARES_MAX);
    for (days, number, left) in [(1, 1, 1), (31, 2, 2), (32, 3, 2)] {
        replica.one(START + days * DAY, make(SHARES_MAX + number));
        assert_eq!(rows(&replica), left, "after {days} days");
    }
}
