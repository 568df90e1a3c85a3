//! The functions that evaluate the checks, grouped by subject.

pub(crate) mod capacity;
pub(crate) mod consensus;
pub(crate) mod data;
pub(crate) mod gateways;
pub(crate) mod keyrings;
pub(crate) mod links;
pub(crate) mod nodes;
pub(crate) mod requests;
pub(crate) mod site_loss;
pub(crate) mod sites;
pub(crate) mod unfinished;
pub(crate) mod warnings;
