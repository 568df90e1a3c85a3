//! Runs openraft's storage test suite on this crate's stores, so that every implementation of `Kv`
//! can be tested with it.
//!
//! The suite requires a Tokio runtime.

use std::{any::Any, sync::Arc};

use crate::TokioRuntime;
use openraft::{
    StorageError,
    testing::log::{StoreBuilder, Suite},
};
use pacsvault_ports::{env::SharedEnv, kv::Kv};

use crate::{
    log_store::{LogLimits, LogStore},
    state::{State, StateMachine},
    types::Types,
};

/// The empty stores of one replica.
pub struct Stores {
    /// The store for the Raft log.
    pub log: Arc<dyn Kv>,
    /// The store for the catalog.
    pub state: Arc<dyn Kv>,
    /// A resource that must outlive the stores, such as a temporary directory.
    pub guard: Box<dyn Any + Send + Sync>,
}

struct Builder<F> {
    env: SharedEnv,
    new_stores: F,
}

type Guard = Box<dyn Any + Send + Sync>;

impl<F: Fn() -> Stores + Send + Sync>
    StoreBuilder<Types<TokioRuntime>, LogStore, StateMachine, Guard> for Builder<F>
{
    async fn build(
        &self,
    ) -> Result<(Guard, LogStore, StateMachine), StorageError<Types<TokioRuntime>>> {
        let stores = (self.new_stores)();
        let state = State::open(stores.state, self.env.clone()).expect("an empty state opens");
        // Use a small cache, so that reads also reach the store.
        let limits = LogLimits {
            cache_bytes_max: 64,
            payload_bytes_max: 64,
        };
        let log = LogStore::open(stores.log, self.env.clone(), state.clone(), limits)
            .expect("an empty log opens");
        Ok((stores.guard, log, StateMachine(state)))
    }
}

/// Runs openraft's storage suite. `new_stores` must return new, empty stores on each call.
///
/// # Errors
///
/// Returns the first storage error.
///
/// # Panics
///
/// Panics if an assertion of the suite fails.
pub async fn storage_suite(
    env: SharedEnv,
    new_stores: impl Fn() -> Stores + Send + Sync,
) -> Result<(), String> {
    Suite::test_all(Builder { env, new_stores })
        .await
        .map_err(|error| error.to_string())
}
