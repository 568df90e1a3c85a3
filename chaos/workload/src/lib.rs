//! A hospital workload and its checker. `docs/operations/chaos-testing.md` is the user's guide.
//!
//! As in Jepsen, the workload, the fault injector and the checker are separate. This crate injects
//! no faults and uses only public interfaces, so it works against any cluster.
//!
//! The actors in [`hospital`] append their requests and responses to the [`ledger`], and [`verify`]
//! reads everything back. The checker and the [`report`] are pure functions of the ledger and of
//! the results of the reads.

mod check;
mod clients;
pub mod config;
mod exam;
mod history;
pub mod hospital;
mod instance;
pub mod ledger;
mod pixels;
pub mod record;
pub mod report;
mod site;
#[cfg(test)]
mod tests;
pub mod verify;
