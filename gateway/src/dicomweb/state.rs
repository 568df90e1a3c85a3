//! The state that all DICOMweb handlers share.

use std::sync::Arc;

use pacsvault_web::Application;

use crate::gateway::Gateway;

/// The state of the DICOMweb router.
#[derive(Clone)]
pub struct WebState {
    pub gateway: Arc<Gateway>,
    pub application: Arc<Application>,
    pub is_tls: bool,
    /// The port of the listener.
    pub port: u16,
}
