//! Tests the limits of the gateway registry.
#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_catalog::gateways;
use pacsvault_model::catalog::{Command, Outcome, gateways::GATEWAYS_PER_CERTIFICATE_MAX};

use crate::catalog_support::{Replica, START};

fn register(replica: &mut Replica, name: &str) -> bool {
    let name = name.parse().unwrap();
    replica.apply_one(START, Command::RegisterGateway { name, site: None }) == Outcome::Done
}

#[test]
fn one_certificate_cannot_fill_the_registry() {
    let mut replica = Replica::with_cluster();
    for number in 0..GATEWAYS_PER_CERTIFICATE_MAX {
        assert!(register(&mut replica, &format!("stolen@{number}")));
    }
    assert!(!register(&mut replica, "stolen@extra"));
    assert!(register(&mut replica, "stolen@0"), "a retry must succeed");
    assert!(register(&mut replica, "east@host"));
    replica.apply_one(START, Command::ForgetGateway("stolen@0".parse().unwrap()));
    assert!(register(&mut replica, "stolen@extra"));
    let count = gateways::all(&replica.state).unwrap().len();
    assert_eq!(count, GATEWAYS_PER_CERTIFICATE_MAX + 1);
}
