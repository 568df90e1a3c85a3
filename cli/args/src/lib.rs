//! The command-line grammar and its help text.
//!
//! Commands have the form `pacsvault GROUP [NOUN] VERB`; only the few that are used daily are at the
//! top level. The doc comments on commands and arguments are the help text: the first paragraph is the
//! summary, and the rest is shown by `--help`. The man pages and `docs/reference/cli` are generated
//! from the same definitions.
//!
//! # Invariants
//!
//! - A long flag has the same meaning, value name and arity in every command.
//! - Every command without subcommands has an example, and every example parses.

pub mod access;
pub mod access_key;
pub mod audit;
pub mod backup;
mod bench;
mod browse;
pub mod cache;
mod cluster;
mod command;
pub mod config;
mod conflict;
pub mod dev;
mod examples;
pub mod feed;
mod format;
mod gateway;
mod groups;
pub mod help;
pub mod host;
mod job;
mod keys;
pub mod kubernetes;
mod label;
pub mod man;
pub mod media;
pub mod migrate;
mod node;
mod object;
pub mod pack;
mod patient;
pub mod peer;
mod pki;
pub mod quota;
#[cfg(test)]
mod reference;
mod repair;
mod requests;
pub mod research;
pub mod retention;
pub mod rewind;
pub mod security;
pub mod share;
mod study;
#[cfg(test)]
mod tests;
pub mod tier;
mod values;

pub use self::{
    bench::{Bench, Benchmark, Load, Probe},
    browse::{AsOf, Find, Health, Ls, ResultLevel, Status},
    cluster::{Cluster, EvictionWebhook, Maintenance, Plan, WhatIf},
    command::{Cli, Command, Global},
    conflict::{Conflict, Keep},
    format::Format,
    gateway::Gateway,
    groups::{
        AccessGroup, ClusterGroup, ExchangeGroup, GatewayGroup, NodeGroup, ObjectGroup,
        PatientGroup, RetentionGroup, SecurityGroup, StorageGroup, StudyGroup, ToolsGroup,
    },
    job::Job,
    keys::{Key, KeyBackup, Provider},
    label::{Label, LabelChange},
    node::{Node, Remove, Volume},
    object::{Bucket, Object, ObjectDelete, ObjectStat, Receipt, Verify},
    patient::{ErasureWait, Merge, Patient, PatientChange, PatientUpdate},
    pki::Pki,
    repair::{MediaArg, Profile, Repair, Scrub, ScrubCommand},
    requests::{Drain, Get, Restore, Target, Undrain},
    study::{Correct, InstanceSelection, ReasonCode, Study, StudyGenerate, StudyImport},
};
