//! What a recovery may do in `apply`, and when it may not.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::catalog_support::{Replica, START, instance, key, origin, seal};
use bytes::Bytes;
use pacsvault_catalog::{audit, objects::lookup};
use pacsvault_model::catalog::command::Govern;
use pacsvault_model::catalog::recovery::{Step, Stored};
use pacsvault_model::catalog::{Command, Outcome};
use pacsvault_model::ids::{Extent, VersionNumber, WallMillis};
use pacsvault_model::origin::Origin;
use pacsvault_model::policy::Policy;
use pacsvault_model::wire::{Proposal, raw};

const KEY: &str = "main/1.2/1.3/1.4";

fn is_done(replica: &mut Replica, command: impl Into<Command>) -> bool {
    let operator = Origin { principal: "operator/admin".parse().unwrap(), ..origin() };
    !matches!(replica.propose(START, Proposal::new(operator, [command.into()]))[0], Outcome::Rejected(_))
}

fn takes(replica: &mut Replica, step: Step) -> bool {
    is_done(replica, Govern::Recover(step))
}

/// A cluster with so many holds, each with a reason.
fn cluster(holds: u8) -> Replica {
    let mut replica = Replica::with_cluster();
    for number in 0..holds {
        let (study, name) = (format!("main/9.{}", number % 3).parse().unwrap(), format!("case-{holds}-{number}"));
        assert!(is_done(&mut replica, Govern::Hold(study, name, raw(&[holds, number]))));
    }
    replica
}

fn lines(replica: &Replica, about: Option<&Extent>) -> Vec<(String, Bytes)> {
    let page = audit::page(&replica.state, about, 0..audit::size(&replica.state).unwrap()).unwrap().0;
    let reason = |record| audit::reason(&replica.state, &record).unwrap().unwrap_or_default().into();
    page.into_iter().map(|(record, line)| (line, reason(record))).collect()
}

fn begin(old: &Replica) -> Step {
    let records = audit::size(&old.state).unwrap();
    Step::Begin { records, root: audit::tree(&old.state, records).unwrap().root(), revoked: Vec::new() }
}

fn backdate() -> Step {
    Step::Backdate(vec![Stored {
        key: key(KEY),
        version: VersionNumber(3),
        time: WallMillis(7),
        origin: origin(),
        terms: None,
    }])
}

#[test]
fn the_old_log_is_continued_in_pieces_of_any_size_and_no_own_record_is_lost() {
    let old = cluster(100);
    let all = lines(&old, None);
    for size in [1, 7, 32, 1_000] {
        let mut new = cluster(40);
        assert!(takes(&mut new, begin(&old)));
        let own = lines(&new, None);
        for piece in all.chunks(size) {
            assert!(!takes(&mut new, Step::End(Policy::first())), "the log is not whole");
            assert!(takes(&mut new, Step::Log(piece.to_vec())) && takes(&mut new, Step::Log(piece.to_vec())));
            new.reload();
        }
        let now = lines(&new, None);
        assert_eq!(now[..all.len()], all);
        let behind_number =
            |(line, reason): &(String, Bytes)| (line.split_once(',').unwrap().1.to_owned(), reason.clone());
        assert!(now[all.len()..].iter().map(behind_number).eq(own.iter().map(behind_number)));
        for size in 0..=all.len() as u64 {
            assert_eq!(audit::tree(&new.state, size).unwrap().root(), audit::tree(&old.state, size).unwrap().root());
        }
        let of_study = now.iter().filter(|(line, _)| line.contains("main/9.1")).cloned();
        assert_eq!(lines(&new, Some(&"main/9.1".parse().unwrap())), Vec::from_iter(of_study));
        assert!(takes(&mut new, Step::End(Policy::first())));
    }
}

#[test]
fn a_log_with_a_gap_or_another_root_is_refused() {
    let (old, mut new) = (cluster(5), cluster(0));
    let mut all = lines(&old, None);
    assert!(takes(&mut new, begin(&old)));
    assert!(!takes(&mut new, begin(&cluster(6))));
    assert!(!takes(&mut new, Step::Log(all[1..].to_vec())));
    let hold = all.len() - 2;
    all[hold].0 = all[hold].0.replace("operator/admin", "operator/other");
    assert!(!takes(&mut new, Step::Log(all)));
}

#[test]
fn history_changes_only_while_an_empty_cluster_is_closed() {
    let (old, mut used, mut new) = (cluster(1), cluster(0), cluster(0));
    used.sealed(START, seal(KEY, "first", instance(START, 1)));
    assert!(is_done(&mut used, Command::Delete { key: key(KEY), version: None }));
    assert!(!takes(&mut used, begin(&old)));
    assert!(!takes(&mut new, Step::Skip(key(KEY), VersionNumber(2))));

    assert!(takes(&mut new, begin(&old)) && takes(&mut new, Step::Log(lines(&old, None))));
    for number in [3, 4] {
        assert!(takes(&mut new, Step::Expect(key(KEY), VersionNumber(number))));
        let mut write = |attempt| new.sealed(START, seal(KEY, "same", instance(START, attempt))).0.version.0;
        assert_eq!([write(number.into()), write(u64::from(number) + 10)], [number; 2], "a repetition is no version");
    }
    assert!(takes(&mut new, backdate()));
    assert_eq!(lookup(&new.state, &key(KEY), Some(VersionNumber(3))).unwrap().unwrap().time, WallMillis(7));
    let delete = Command::Delete { key: key(KEY), version: None };
    assert!(!is_done(&mut new, delete.clone()));
    assert!(!is_done(&mut new, Govern::SetPolicy(Policy::first().next())));

    assert!(takes(&mut new, Step::End(Policy::first())));
    // Repeating the beginning opens nothing.
    takes(&mut new, begin(&old));
    assert!(!takes(&mut new, backdate()) && !takes(&mut new, Step::Log(Vec::new())));
    assert!(is_done(&mut new, delete));
}
