//! The state that all DICOMweb handlers share.

use std::sync::Arc;

use pacsvault_security::gate::Gate;

use crate::gateway::Gateway;

/// The state of the DICOMweb router.
#[derive(Clone)]
pub struct Shared {
    pub gateway: Arc<Gateway>,
    pub gate: Gate,
    /// The origins that may send cross-origin requests.
    pub origins: Arc<[String]>,
}
