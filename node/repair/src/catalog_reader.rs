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

    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn View) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, RequestError> {
        let view = self.replica.view();
        let made = blocking(self.env.as_ref(), move || read(view.as_ref())).await;
        made.ok_or_else(stopping)?.map_err(|error| unreadable(&error))
    }
}

pub(crate) fn stopping() -> RequestError {
    RequestError::new(Class::Retry, ErrorCode::ShuttingDown, "the node is shutting down")
}

pub(crate) fn unreadable(error: &pacsvault_model::catalog::Error) -> RequestError {
    RequestError::new(
        Class::Bug,
        ErrorCode::CatalogReadFailed,
        format!("cannot read the catalog on this node: {error}"),
    )
}
