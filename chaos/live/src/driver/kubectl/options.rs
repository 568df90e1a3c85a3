//! Selects the Kubernetes cluster and the pods that the driver acts on.

use std::{path::PathBuf, time::Duration};

/// The configuration of the Kubernetes driver.
#[derive(Debug, Clone)]
pub struct Options {
    /// The path of the `kubectl` binary. By default, the binary is looked up in `PATH`.
    pub binary: PathBuf,
    /// The kubeconfig context, or `None` for the current context.
    pub context: Option<String>,
    /// The namespace of the pods.
    pub namespace: String,
    /// The label selector that matches the pods of storage nodes and witnesses.
    pub selector: String,
    /// The container that runs the node, or `None` for the pod's default container.
    pub container: Option<String>,
    /// Whether to print the commands that would modify the cluster instead of running them.
    pub dry_run: bool,
    /// The timeout for each `kubectl` call.
    pub call_timeout: Duration,
    /// The time that a recreated pod has to become ready.
    pub ready_timeout: Duration,
}

impl Options {
    /// Creates options with timeouts that suit most clusters.
    pub fn new(namespace: impl Into<String>, selector: impl Into<String>) -> Self {
        Self {
            binary: PathBuf::from("kubectl"),
            context: None,
            namespace: namespace.into(),
            selector: selector.into(),
            container: None,
            dry_run: false,
            call_timeout: Duration::from_secs(30),
            ready_timeout: Duration::from_secs(180),
        }
    }
}
