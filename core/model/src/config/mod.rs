//! The cluster configuration: the settings and the peers that all nodes and gateways share.
//!
//! The catalog stores the values that have been set, under keys such as `healing.down_after` and
//! `peers.CT1.address`. Users edit them one by one, or as a document with a table for each prefix.
//!
//! # Invariants
//!
//! - A configuration is valid as a whole, or is not constructed.
//! - Replicas validate a change when they apply it. A new setting or a different rule therefore
//!   needs a new cluster version.

mod cluster;
mod draft;
mod gateways;
mod maintenance;
mod nodes;
mod schema;
#[cfg(test)]
mod tests;

pub use cluster::{ClusterConfig, ConfigChange, affects_access};
pub use draft::Draft;
pub use gateways::{
    CommitmentPolicy, DicomConfig, HL7_CHARSETS, Peer, Right, S3Config, TenantConfig, WebConfig,
    check_issuer, dicom_charset_name,
};
pub use maintenance::{MaintenanceTarget, MaintenanceWindow};
pub use nodes::{
    CertificatesConfig, ErasureConfig, GcConfig, HealingConfig, IsolationConfig, PackingConfig,
};
pub use schema::{Field, Section, Size};
