//! Acknowledges instances that were imported directly into a pack.

use pacsvault_model::catalog::CommittedVersion;
use pacsvault_ports::peer::RequestError;

use crate::{catalog_client::unknown_outcome, commit::CompletedWrite, coordinator::Coordinator};

/// Signs the receipt of a member that the catalog has just committed, and makes later reads of this
/// coordinator see that member.
///
/// # Errors
///
/// Errors have the class `Unknown`, because the member is stored even if it has no receipt.
pub async fn member_receipt(
    coordinator: &Coordinator,
    member: CommittedVersion,
    created: bool,
) -> Result<CompletedWrite, RequestError> {
    let layout = coordinator
        .layout()
        .await
        .map_err(|error| unknown_outcome(&error))?;
    coordinator.committer.acknowledge(member, created, &layout)
}
