//! Reads the local catalog on a blocking thread, so that a long read does not delay other tasks.

use std::sync::Arc;

use pacsvault_consensus::Replica;
use pacsvault_model::catalog::{Error, View};
use pacsvault_ports::{
    env::{SharedEnv, blocking},
    peer::{Class, ErrorCode, RequestError},
};

/// Runs queries against the state that the local replica has applied.
#[derive(Clone)]
pub(crate) struct CatalogReader {
    env: SharedEnv,
    replica: Arc<dyn Replica>,
}

impl CatalogReader {
    pub(crate) fn new(env: SharedEnv, replica: Arc<dyn Replica>) -> Self {
        Self { env, replica }
    }

    /// Runs `query` against the local replica, which may be stale.
    ///
    /// # Errors
    ///
    /// Fails if the query fails or the node is shutting down.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&dyn View) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, RequestError> {
        let view = self.replica.view();
        let result = blocking(self.env.as_ref(), move || query(view.as_ref())).await;
        result
            .ok_or_else(RequestError::shutting_down)?
            .map_err(|error| catalog_read_failed(&error))
    }
}

pub(crate) fn catalog_read_failed(error: &pacsvault_model::catalog::Error) -> RequestError {
    RequestError::new(
        Class::Bug,
        ErrorCode::CatalogReadFailed,
        format!("cannot read the catalog on this node: {error}"),
    )
}
