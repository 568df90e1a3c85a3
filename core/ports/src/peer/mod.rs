//! The RPCs that nodes serve.
//!
//! A [`Peer`] sends a [`Request`], and a [`Service`] responds with the [`Reply`] of the same name.
//! [`Call`] pairs the two types. The `transport` crate carries requests over gRPC, and the
//! simulator carries them over its own network.
//!
//! Each RPC is declared once, in `rpc.rs`. Everything else that depends on the list of RPCs is
//! generated from there.
//!
//! # Invariants
//!
//! - Every call ends with either a reply or a [`RequestError`]. Its timeout measures lack of
//!   progress and not total duration (see [`Peer::call`]).
//! - After an error of class `Unknown`, the request may or may not have been executed.
//! - Every request is safe to repeat.

mod codec;
mod error;
mod isolation;
mod macros;
mod messages;
mod probe;
mod rpc;
mod service;
mod site_cache;
mod spec;
mod wire;

pub use codec::Encoded;
pub use error::{RequestError, check_outcomes, rejection_to_error};
pub use isolation::{GetIsolation, NodeIsolation};
pub use messages::*;
pub use pacsvault_model::{
    codes::{Class, ErrorCode},
    origin::Principal,
};
pub use probe::probe_link;
pub use rpc::*;
pub use service::{CALL_DURATION_MAX, Peer, PeerExt, Search, Service, extract_reply};
pub use site_cache::{ListCachedShards, OfferShards, ProbeCache, ReportStudyUse, parse_study};
pub use spec::{ActorUse, Authorization, Check, Effect, Lane, PolicyFreshness, Spec};
