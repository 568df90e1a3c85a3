//! Fetches the outgoing view for the commands that list or retrieve instances.

use pacsvault_client::{Client, OutgoingView};
use pacsvault_imaging::open::listing::study_view;
use pacsvault_model::catalog::CommittedVersion;

use crate::failure::Failure;

/// Returns the outgoing view for `versions`, which belong to one study or bucket. Returns `None` if
/// they include no instance.
pub async fn outgoing_view(
    client: &Client,
    versions: &[CommittedVersion],
) -> Result<Option<OutgoingView>, Failure> {
    let instance_key = versions
        .iter()
        .map(|version| &version.commit.key)
        .find(|key| key.is_instance());
    let Some((tenant, study)) = instance_key.and_then(|key| Some((&key.tenant, key.study()?)))
    else {
        return Ok(None);
    };
    Ok(Some(study_view(client, tenant, study).await?))
}
