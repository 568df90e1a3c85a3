//! Selects the Kubernetes cluster and the pods that the driver acts on.

use std::{path::PathBuf, time::Duration};

/// Which cluster, and how.
#[derive(Debug, Clone)]
pub struct Options {
    /// The program; `kubectl` from the path by default.
    pub program: PathBuf,
    /// Context of its configuration; the current one when absent.
    pub context: Option<String>,
    /// Namespace of the pods.
    pub namespace: String,
    /// Finds the pods of storage nodes and witnesses.
    pub selector: String,
    /// Container of the node in these pods; the pod's default one when absent.
    pub container: Option<String>,
    /// Only say what would be done.
    pub dry_run: bool,
    /// For each call.
    pub call_within: Duration,
    /// For a pod to be ready again.
    pub ready_within: Duration,
}

impl Options {
    /// With the time limits that suit most clusters.
    pub fn new(namespace: impl Into<String>, selector: impl Into<String>) -> Self {
        Self {
            program: PathBuf::from("kubectl"),
            context: None,
            namespace: namespace.into(),
            selector: selector.into(),
            container: None,
            dry_run: false,
            call_within: Duration::from_secs(30),
            ready_within: Duration::from_secs(180),
        }
    }
}
