//! The state that all DICOMweb handlers share.

use std::sync::Arc;

use pacsvault_security::http_auth::HttpAuthenticator;

use crate::gateway::Gateway;

/// The state of the DICOMweb router.
#[derive(Clone)]
pub struct WebState {
    pub gateway: Arc<Gateway>,
    pub authenticator: Arc<HttpAuthenticator>,
    pub is_tls: bool,
    /// The port of the listener.
    pub port: u16,
}
