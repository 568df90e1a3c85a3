//! The HL7 v2 listener, through which a hospital information system updates and merges patients
//! (`SPEC: IHE RAD TF-2 §4.12`).
//!
//! ```text
//! server ──▶ mllp ──▶ service ──▶ message ──▶ adt ──▶ cluster
//!    ▲                   │
//!    └─ acknowledgement ◀┘
//! ```
//!
//! [`server`] accepts the connections of listed peers, and `mllp` delimits their messages.
//! `service` authorizes a message and commits its changes. `message` parses the HL7 encoding, and
//! `adt` translates an ADT (admission, discharge and transfer) event to changes of patients.
//!
//! # Invariants
//!
//! - A positive acknowledgement is sent only after the cluster has committed every change.
//! - A message is validated completely before its first change is made.
//! - The messages of one connection are processed one at a time, in order.
//! - An error names the field that is invalid, and never contains its value.

mod acknowledgement;
mod adt;
mod error;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod message;
mod mllp;
pub mod server;
mod service;

pub(crate) use self::service::Outcome;
