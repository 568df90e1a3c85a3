//! Remembers the members that a host last saw, so that it finds its cluster after the nodes in its
//! configuration have been replaced.
//!
//! The file is next to the host's certificate. It has the configured addresses on its first line,
//! and then the address of one member per line. It is only a hint, because TLS authenticates every
//! node.
//!
//! # Invariants
//!
//! The file applies only to the addresses that were configured when it was written. A host that is
//! pointed at another copy of the cluster, as in a recovery test, never contacts the former one.

use std::{
    fs,
    path::{Path, PathBuf},
};

use pacsvault_model::layout::{Layout, NodeState};
use pacsvault_runtime::files::{self, IfExists};

/// The addresses at which one host looks for its cluster.
#[derive(Debug, Clone)]
pub struct KnownMembers {
    path: PathBuf,
    configured: Vec<String>,
}

impl KnownMembers {
    /// `configured` has the form `host:port`, in order of preference.
    pub fn new(certificate: &Path, configured: Vec<String>) -> Self {
        Self {
            path: certificate.with_extension("members"),
            configured,
        }
    }

    /// Returns the configured addresses, followed by those of the other remembered members.
    pub fn addresses(&self) -> Vec<String> {
        let text = fs::read_to_string(&self.path).unwrap_or_default();
        let remembered = text.strip_prefix(&self.heading()).unwrap_or_default();
        let others = remembered
            .lines()
            .map(str::to_owned)
            .filter(|address| !self.configured.contains(address));
        self.configured.iter().cloned().chain(others).collect()
    }

    /// Replaces the remembered members with those of `layout`. Does nothing if the directory is
    /// read-only, as on Kubernetes, where the configured names do not change.
    pub fn record(&self, layout: &Layout) {
        let mut text = self.heading();
        for node in layout.nodes.values() {
            if node.state != NodeState::Removed {
                text.push_str(&node.address);
                text.push('\n');
            }
        }
        if fs::read_to_string(&self.path).is_ok_and(|stored| stored == text) {
            return;
        }
        if let Err(error) = files::write(&self.path, text.as_bytes(), 0o644, IfExists::Replace) {
            tracing::debug!(%error, "cannot remember the members of the cluster");
        }
    }

    fn heading(&self) -> String {
        format!("# Found through [{}]\n", self.configured.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::{ids::NodeId, layout::testing::cluster};

    use super::*;

    #[test]
    fn members_are_remembered_only_for_the_same_configuration() {
        let dir = tempfile::tempdir().expect("a directory");
        let certificate = dir.path().join("host.pem");
        let known = |configured: &str| KnownMembers::new(&certificate, vec![configured.to_owned()]);
        let mut layout = cluster(&[3], 1);
        layout.nodes.get_mut(&NodeId(2)).expect("a node").state = NodeState::Removed;
        known("node-1:7000").record(&layout);
        assert_eq!(
            known("node-1:7000").addresses(),
            ["node-1:7000", "node-0:7000"]
        );
        assert_eq!(known("other:1").addresses(), ["other:1"]);
    }
}
