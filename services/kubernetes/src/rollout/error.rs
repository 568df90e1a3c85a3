//! The errors of a rollout.

use crate::api;

/// The reason why a step failed. The caller should try again.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Api(#[from] api::Error),
    #[error(
        "cannot update the nodes: {field} of StatefulSet {name} is missing or invalid; apply the \
         chart or the manifests again"
    )]
    StatefulSet { name: String, field: &'static str },
    #[error(
        "cannot update the nodes: ConfigMap pacsvault-rollout is invalid: {0}; delete it to reset \
         the state of the rollout"
    )]
    Record(#[from] serde_json::Error),
}
