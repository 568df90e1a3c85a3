//! Text that describes an object version in more than one command.

use pacsvault_model::catalog::CommittedVersion;

use crate::output::failures;

pub const DELETE_MARKER_LABEL: &str = "delete marker";

/// Describes the failures that `version` tolerates and whether it is degraded. The caller must
/// first update the version's durability for the current layout.
pub fn tolerance_text(version: &CommittedVersion) -> String {
    match (version.durability.is_empty(), version.degraded) {
        (true, _) => "NONE (too few shards are available; reads may still succeed)".to_owned(),
        (false, degraded) => {
            failures(&version.durability).join("; ") + if degraded { " (degraded)" } else { "" }
        }
    }
}
