//! Text that describes an object version in more than one command.

use pacsvault_model::catalog::CommittedVersion;

use crate::output::failures;

pub const MARKER: &str = "delete marker";

/// Of a record as it holds now: what it survives, and whether that is less than was promised.
pub fn survives_text(sealed: &CommittedVersion) -> String {
    match (sealed.durability.is_empty(), sealed.degraded) {
        (true, _) => "NONE (too few shards are available; reads may still succeed)".to_owned(),
        (false, degraded) => failures(&sealed.durability).join("; ") + if degraded { " (degraded)" } else { "" },
    }
}
