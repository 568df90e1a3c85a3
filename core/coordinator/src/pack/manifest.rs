//! Reads the manifest that is stored in a pack.

use std::sync::Arc;

use pacsvault_model::{catalog::CommittedVersion, pack::PackManifest};
use pacsvault_ports::peer::RequestError;

use crate::{
    coordinator::Coordinator, member_reader::corrupt_pack_error, stripe_reader::StripeSource,
};

/// Reads the manifest stripe of a pack. No key is needed.
///
/// # Errors
///
/// Fails if the stripe cannot be read from its recorded shards, or does not contain a manifest.
pub async fn read_manifest(
    coordinator: &Coordinator,
    pack: &CommittedVersion,
) -> Result<PackManifest, RequestError> {
    let commit = &pack.commit;
    let start: u64 = commit
        .content_stripes()
        .iter()
        .map(|stripe| stripe.stripe_bytes)
        .sum();
    let end: u64 = commit
        .stripes
        .iter()
        .map(|stripe| stripe.stripe_bytes)
        .sum();
    let source = StripeSource::new(
        coordinator.committer.cluster.clone(),
        Arc::new(pack.clone()),
        None,
    );
    let bytes = source
        .read(start..end)
        .bytes()
        .await
        .map_err(|failure| failure.error)?;
    PackManifest::decode(&bytes).map_err(|error| corrupt_pack_error(commit.write_id, error))
}
