//! The controller that installs and upgrades a cluster on Kubernetes.

pub mod api;
pub mod rollout;
