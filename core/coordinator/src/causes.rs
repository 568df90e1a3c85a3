//! Describes why nodes cannot serve a request, by site and node name.
//!
//! Nodes that fail for the same reason share one clause, so the length of a description does not
//! depend on the size of the cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use pacsvault_model::{
    ids::{NodeName, SiteName},
    layout::{Layout, Node, NodeState, VolumeState},
    text::{list_text, shorten},
};
use pacsvault_ports::peer::{ErrorCode, RequestError, Target};

/// The maximum number of items in a list of sites or nodes.
pub const NAMES_MAX: usize = 4;
/// The maximum number of distinct reasons in a description.
const REASONS_MAX: usize = 4;
/// The maximum length of a quoted error.
const REASON_BYTES_MAX: usize = 320;

/// The reasons why nodes are unusable, in the order in which they were added.
#[derive(Default)]
pub struct Causes(Vec<Cause>);

struct Cause {
    /// Errors with the same code share one cause, which quotes the first of them.
    code: Option<ErrorCode>,
    reason: String,
    nodes: BTreeMap<SiteName, BTreeSet<NodeName>>,
}

impl Causes {
    /// Adds the error of a request. `node` is `None` if the layout does not list its target.
    pub fn add_error(&mut self, node: Option<&Node>, error: &RequestError) {
        let reason = shorten(format!("{}: {error}", error.code), REASON_BYTES_MAX);
        self.add(node, Some(error.code), &reason);
    }

    /// Adds the storage nodes that have no writable volume according to `layout`.
    pub fn add_unwritable_nodes(&mut self, layout: &Layout) {
        for node in layout.nodes.values().filter(|node| node.roles.storage) {
            if let Some(reason) = unwritable_reason(layout, node) {
                self.add(Some(node), None, reason);
            }
        }
    }

    fn add(&mut self, node: Option<&Node>, code: Option<ErrorCode>, reason: &str) {
        let is_same =
            |cause: &Cause| cause.code == code && (code.is_some() || cause.reason == reason);
        let index = self.0.iter().position(is_same).unwrap_or(self.0.len());
        if index == self.0.len() {
            self.0.push(Cause {
                code,
                reason: reason.to_owned(),
                nodes: BTreeMap::new(),
            });
        }
        if let Some(node) = node {
            let names = self.0[index].nodes.entry(node.site.clone()).or_default();
            names.insert(node.name.clone());
        }
    }
}

impl fmt::Display for Causes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("no further nodes are available");
        }
        for (index, cause) in self.0.iter().take(REASONS_MAX).enumerate() {
            if index > 0 {
                f.write_str("; ")?;
            }
            if !cause.nodes.is_empty() {
                let sites = cause
                    .nodes
                    .iter()
                    .map(|(site, names)| format!("site {site} ({})", list_text(names, NAMES_MAX)));
                write!(f, "{}: ", list_text(sites, NAMES_MAX))?;
            }
            f.write_str(&cause.reason)?;
        }
        if self.0.len() > REASONS_MAX {
            f.write_str("; further causes are omitted")?;
        }
        Ok(())
    }
}

/// Returns a clause that starts with a semicolon and lists `failures`, or nothing if there are none.
pub fn describe_unreachable(
    layout: Option<&Layout>,
    failures: &BTreeMap<Target, RequestError>,
) -> String {
    if failures.is_empty() {
        return String::new();
    }
    let mut causes = Causes::default();
    for (target, error) in failures {
        let mut nodes = layout.into_iter().flat_map(|layout| layout.nodes.values());
        let node =
            nodes.find(|node| node.address == target.address && node.state != NodeState::Removed);
        causes.add_error(node, error);
    }
    format!("; unreachable: {causes}")
}

fn unwritable_reason(layout: &Layout, node: &Node) -> Option<&'static str> {
    let volumes = || {
        layout
            .volumes
            .values()
            .filter(|volume| volume.node == node.id)
    };
    match node.state {
        NodeState::Removed => None,
        NodeState::Suspect | NodeState::Down | NodeState::Lost => {
            Some("down or cut off from the leader")
        }
        NodeState::Up if volumes().any(|volume| layout.is_writable(volume.id)) => None,
        NodeState::Up if volumes().any(|volume| layout.is_draining(volume.id)) => {
            Some("being drained")
        }
        NodeState::Up if volumes().any(|volume| volume.state == VolumeState::ReadOnly) => {
            Some("the volumes are full or read-only")
        }
        NodeState::Up => Some("the volumes are down or fenced"),
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::layout::testing::cluster;
    use pacsvault_ports::peer::Class;

    use super::*;

    #[test]
    fn description_of_a_large_cluster_is_short() {
        let layout = cluster(&[20, 20, 20], 1);
        let mut causes = Causes::default();
        for node in layout.nodes.values() {
            let text = format!("cannot reach {}", node.address);
            let error = RequestError::new(Class::Retry, ErrorCode::NodeUnreachable, text);
            causes.add_error(Some(node), &error);
        }
        let text = causes.to_string();
        assert!(text.len() < 400 && text.contains("site site-2 ("), "{text}");
    }

    #[test]
    fn full_site_is_named() {
        let mut layout = cluster(&[1, 1], 1);
        layout.volumes.values_mut().next().expect("a volume").state = VolumeState::ReadOnly;
        let mut causes = Causes::default();
        causes.add_unwritable_nodes(&layout);
        let text = causes.to_string();
        assert!(
            text.starts_with("site site-0 (") && text.contains("full"),
            "{text}"
        );
        assert!(!text.contains("site-1"), "{text}");
    }
}
