//! Verification of stored shards by the nodes that store them, without transferring shard data.
//!
//! A shard is reported as verified only if its node read it during this call and it matches the
//! Merkle root in the catalog. A shard that moves during the call is checked in its new location.
//! If a shard fails verification and its object has been deleted in the meantime, the object is
//! omitted from the result.
//!
//! The result for a member of a pack covers the stripes that contain it and the manifest stripe.
//! Members share those shards, so their findings are reused within one verification.

use std::{collections::BTreeMap, sync::Arc};

use futures::{FutureExt, StreamExt, stream};
pub use pacsvault_coordinator::PackFindings;
use pacsvault_coordinator::{ShardCheck, ShardFinding};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{Digest, ShardIndex, VolumeId},
    layout::Layout,
    receipt::Receipt,
    shard::ShardId,
};
use pacsvault_ports::peer::{
    Class, ErrorCode, Freshness, RequestError, ShardVerification, VerifyShards,
};
use pacsvault_security::Role;

use crate::{
    connection::{Connection, target_of},
    objects::{ObjectReader, ObjectWriter},
};

/// A stored version and the verification result for each of its shards.
pub type VerifiedObject = (CommittedVersion, Vec<ShardCheck>);

/// The maximum total size of the shards in one request, unless a single shard is larger. A slow
/// disk reads this amount in about two seconds.
const BATCH_BYTES_MAX: u64 = 64 << 20;
/// The maximum number of shards in one request.
const BATCH_SHARDS_MAX: usize = 256;
/// The number of volumes that are verified concurrently. Each has one request in flight.
const CONCURRENT_VOLUMES: usize = 16;
/// The timeout for one request.
const BATCH_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);
/// The maximum number of times that an object is looked up again because its shards have moved.
const REFRESHES_MAX: usize = 4;

/// A shard to be verified.
struct PendingShard {
    id: ShardId,
    /// The Merkle root of the stripe, as recorded in the catalog.
    root: Digest,
    size_bytes: u64,
}

/// Verifies stored versions and issues receipts for them. Returned by
/// [`Client::verification`](crate::Client::verification).
pub struct Verification {
    connection: Arc<Connection>,
    reader: ObjectReader,
    writer: ObjectWriter,
}

impl Verification {
    pub(crate) fn new(
        connection: Arc<Connection>,
        reader: ObjectReader,
        writer: ObjectWriter,
    ) -> Self {
        Self {
            connection,
            reader,
            writer,
        }
    }

    /// Reads and verifies every shard of the given versions.
    ///
    /// With an operator certificate, the nodes verify their shards locally. With other
    /// certificates, this method uses [`Verification::verify_by_transfer`], which transfers the
    /// shards.
    ///
    /// If one verification consists of several calls, pass the same `pack_findings` to each.
    ///
    /// # Errors
    /// Fails if the catalog is unavailable or the request is denied. Missing, corrupt and
    /// unreachable shards are reported in the result.
    pub async fn verify_objects(
        &self,
        versions: &[CommittedVersion],
        pack_findings: &mut PackFindings,
    ) -> Result<Vec<VerifiedObject>, RequestError> {
        if self.connection.credential_store.current().identity().role == Role::Operator {
            return self.verify_on_nodes(versions, pack_findings).await;
        }
        let mut results = Vec::with_capacity(versions.len());
        for version in versions {
            results.extend(
                self.verify_through_coordinator(version, pack_findings)
                    .await?,
            );
        }
        Ok(results)
    }

    /// Requests that the nodes verify every shard of the given versions locally. Requires an
    /// operator or node certificate.
    async fn verify_on_nodes(
        &self,
        versions: &[CommittedVersion],
        pack_findings: &mut PackFindings,
    ) -> Result<Vec<VerifiedObject>, RequestError> {
        let mut results = Vec::new();
        let mut remaining: Vec<CommittedVersion> = versions.to_vec();
        for round in 0..=REFRESHES_MAX {
            let mut moved = Vec::new();
            for (version, checks) in self.verify_round(remaining, pack_findings).await? {
                let has_problem = checks
                    .iter()
                    .any(|check| !matches!(check.finding, ShardFinding::Verified));
                if !has_problem || round == REFRESHES_MAX {
                    results.push((version, checks));
                    continue;
                }
                match self.refresh_version(&version).await? {
                    None => {}
                    Some(latest) if latest.commit == version.commit => {
                        results.push((version, checks))
                    }
                    Some(latest) => moved.push(latest),
                }
            }
            if moved.is_empty() {
                break;
            }
            remaining = moved;
        }
        Ok(results)
    }

    /// Transfers every shard of one version to the coordinator and verifies it. To verify many
    /// objects, prefer [`Verification::verify_objects`].
    ///
    /// # Errors
    /// Fails if the request is denied or cannot be made. Missing and corrupt shards are reported in
    /// the result.
    pub async fn verify_by_transfer(
        &self,
        version: &CommittedVersion,
    ) -> Result<Vec<ShardCheck>, RequestError> {
        self.reader.verify(version).await
    }

    /// Issues a new receipt for a stored version, and returns it in both decoded and signed form.
    ///
    /// # Errors
    /// Fails if the version's metadata cannot be decrypted or the receipt cannot be signed.
    pub async fn issue_receipt(
        &self,
        version: &CommittedVersion,
    ) -> Result<(Receipt, Vec<u8>), RequestError> {
        self.writer.issue_receipt(version).await
    }

    /// Verifies one version by transferring its shards. Returns `None` if it has been deleted.
    async fn verify_through_coordinator(
        &self,
        version: &CommittedVersion,
        pack_findings: &mut PackFindings,
    ) -> Result<Option<VerifiedObject>, RequestError> {
        if self
            .connection
            .credential_store
            .current()
            .identity()
            .role
            .may_sign_receipts()
            && !self.connection.config.via_node
        {
            let coordinator = &self.connection.coordinator;
            return coordinator
                .verify_latest(version, pack_findings)
                .await
                .map(Some);
        }
        let mut version = version.clone();
        for _ in 0..=REFRESHES_MAX {
            if let Some(checks) = pack_findings.checks_of(&version) {
                return Ok(Some((version, checks)));
            }
            let checks = self.reader.verify(&version).await?;
            // A node verifies its own record. If the version has been packed in the meantime, its
            // findings refer to other shards.
            match self.refresh_version(&version).await? {
                None => return Ok(None),
                Some(latest) if latest.commit.write_id == version.commit.write_id => {
                    pack_findings.record(&version, &checks);
                    return Ok(Some((version, checks)));
                }
                Some(latest) => version = latest,
            }
        }
        let message = format!(
            "{} was rewritten repeatedly during verification; run the verification again",
            version.commit.key
        );
        Err(RequestError::new(
            Class::Retry,
            ErrorCode::Conflict,
            message,
        ))
    }

    /// Returns the current catalog record of a version, or `None` if it has been deleted.
    async fn refresh_version(
        &self,
        version: &CommittedVersion,
    ) -> Result<Option<CommittedVersion>, RequestError> {
        let latest = self
            .reader
            .lookup_with_freshness(
                &version.key(),
                Some(version.version),
                Freshness::Linearizable,
            )
            .await;
        match latest {
            Err(error) if error.class == Class::NotFound => Ok(None),
            other => other.map(Some),
        }
    }

    /// Verifies each shard at the location that its record in `objects` names.
    async fn verify_round(
        &self,
        objects: Vec<CommittedVersion>,
        pack_findings: &mut PackFindings,
    ) -> Result<Vec<VerifiedObject>, RequestError> {
        let layout = self.connection.coordinator.layout().await?;
        let mut results: Vec<VerifiedObject> = objects
            .into_iter()
            .map(|version| {
                let checks = initial_checks(&version, &layout);
                (version, checks)
            })
            .collect();
        let mut findings: BTreeMap<(VolumeId, ShardId), ShardFinding> = BTreeMap::new();
        let mut volumes: BTreeMap<VolumeId, BTreeMap<ShardId, PendingShard>> = BTreeMap::new();
        for (version, checks) in &results {
            for (volume, pending) in durable_shards(version, checks) {
                if let Some(known) = pack_findings.get(pending.id, volume) {
                    findings.insert((volume, pending.id), known.finding.clone());
                } else {
                    volumes
                        .entry(volume)
                        .or_default()
                        .insert(pending.id, pending);
                }
            }
        }
        let requests = volumes.into_iter().map(|(volume, shards)| {
            self.verify_volume(&layout, volume, shards.into_values().collect())
                .map(move |result| (volume, result))
        });
        let mut responses = stream::iter(requests).buffer_unordered(CONCURRENT_VOLUMES);
        while let Some((volume, result)) = responses.next().await {
            for (pending, finding) in result? {
                findings.insert((volume, pending.id), finding);
            }
        }
        drop(responses);
        for (version, checks) in &mut results {
            for check in checks.iter_mut() {
                if let Some(finding) = findings.get(&(check.volume, check.shard_id(version))) {
                    check.finding = finding.clone();
                }
            }
            pack_findings.record(version, checks);
        }
        Ok(results)
    }

    async fn verify_volume(
        &self,
        layout: &Layout,
        volume: VolumeId,
        shards: Vec<PendingShard>,
    ) -> Result<Vec<(PendingShard, ShardFinding)>, RequestError> {
        let Some(node) = layout.node_of(volume) else {
            let unreachable = || {
                ShardFinding::Unreachable(
                    "the volume does not belong to any node in the cluster layout".to_owned(),
                )
            };
            return Ok(shards
                .into_iter()
                .map(|pending| (pending, unreachable()))
                .collect());
        };
        let target = target_of(node);
        let mut findings = Vec::with_capacity(shards.len());
        for batch in into_batches(shards) {
            let ids = batch.iter().map(|pending| pending.id).collect();
            let result = self
                .connection
                .call_node(
                    &target,
                    VerifyShards {
                        volume,
                        shards: ids,
                    },
                    BATCH_TIMEOUT,
                )
                .await;
            let reply = result.map(|node_response| node_response.response);
            findings.extend(to_findings(batch, reply)?);
        }
        Ok(findings)
    }
}

/// Returns the initial result for each shard, based only on the catalog record.
fn initial_checks(version: &CommittedVersion, layout: &Layout) -> Vec<ShardCheck> {
    let mut checks = Vec::new();
    for (index, stripe) in version.commit.required_stripes() {
        for (volume, shard) in stripe.placement.iter().zip(0_u8..) {
            let node = layout.node_of(*volume);
            let persisted = stripe.persisted >> shard & 1 == 1;
            let finding = if persisted {
                ShardFinding::Unreachable("not checked".to_owned())
            } else {
                ShardFinding::Missing
            };
            checks.push(ShardCheck {
                stripe: index,
                shard: ShardIndex(shard),
                volume: *volume,
                node: node.map(|node| node.id),
                site: node.map(|node| node.site.clone()),
                finding,
            });
        }
    }
    checks
}

/// Returns the shards of an object that the catalog records as durable, with their volumes.
fn durable_shards<'a>(
    version: &'a CommittedVersion,
    checks: &'a [ShardCheck],
) -> impl Iterator<Item = (VolumeId, PendingShard)> + 'a {
    let data_shards = version.commit.code.data() as u64;
    let durable = checks
        .iter()
        .filter(|check| check.finding != ShardFinding::Missing);
    durable.filter_map(move |check| {
        let stripe = version
            .commit
            .stripes
            .get(usize::try_from(check.stripe.0).ok()?)?;
        let pending = PendingShard {
            id: check.shard_id(version),
            root: stripe.shard_root,
            size_bytes: stripe.stripe_bytes.div_ceil(data_shards),
        };
        Some((check.volume, pending))
    })
}

/// Groups shards into requests that respect [`BATCH_BYTES_MAX`] and [`BATCH_SHARDS_MAX`].
fn into_batches(shards: Vec<PendingShard>) -> Vec<Vec<PendingShard>> {
    let mut batches: Vec<Vec<PendingShard>> = Vec::new();
    let mut batch_bytes = 0;
    for pending in shards {
        match batches.last_mut() {
            Some(batch)
                if batch.len() < BATCH_SHARDS_MAX
                    && batch_bytes + pending.size_bytes <= BATCH_BYTES_MAX =>
            {
                batch_bytes += pending.size_bytes;
                batch.push(pending);
            }
            _ => {
                batch_bytes = pending.size_bytes;
                batches.push(vec![pending]);
            }
        }
    }
    batches
}

/// Converts a node's response into one finding per shard. If the request was denied, the error is
/// returned. After any other failed request, the shards are reported as unreachable.
fn to_findings(
    batch: Vec<PendingShard>,
    verifications: Result<Vec<ShardVerification>, RequestError>,
) -> Result<Vec<(PendingShard, ShardFinding)>, RequestError> {
    let verifications = match verifications {
        Ok(verifications) if verifications.len() == batch.len() => verifications,
        Ok(_) => {
            return Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                "internal error: a node returned the wrong number of shard verification results",
            ));
        }
        Err(error) if error.code == ErrorCode::PermissionDenied => return Err(error),
        Err(error) => {
            let unreachable = || ShardFinding::Unreachable(error.message.clone());
            return Ok(batch
                .into_iter()
                .map(|pending| (pending, unreachable()))
                .collect());
        }
    };
    let classify = |pending: &PendingShard, verification: ShardVerification| match verification {
        ShardVerification::Valid(root) if root == pending.root => ShardFinding::Verified,
        ShardVerification::Valid(_) => {
            ShardFinding::Corrupt("the shard belongs to a different stripe".to_owned())
        }
        ShardVerification::Missing(_) => {
            ShardFinding::Corrupt("the shard is missing from the volume".to_owned())
        }
        ShardVerification::Corrupt(reason) => ShardFinding::Corrupt(reason),
    };
    let findings = batch
        .into_iter()
        .zip(verifications)
        .map(|(pending, verification)| {
            let finding = classify(&pending, verification);
            (pending, finding)
        });
    Ok(findings.collect())
}

#[cfg(test)]
mod tests {
    use pacsvault_model::ids::{StripeIndex, WriteId};

    use super::*;

    fn pending_shard(size_bytes: u64) -> PendingShard {
        let id = ShardId {
            write_id: WriteId([1; 16]),
            stripe: StripeIndex(0),
            shard: ShardIndex(0),
        };
        PendingShard {
            id,
            root: Digest([1; 32]),
            size_bytes,
        }
    }

    #[test]
    fn batches_respect_size_and_count_limits() {
        let counts = |sizes: Vec<u64>| -> Vec<usize> {
            into_batches(sizes.into_iter().map(pending_shard).collect())
                .iter()
                .map(Vec::len)
                .collect()
        };
        assert_eq!(counts(vec![BATCH_BYTES_MAX / 2; 5]), [2, 2, 1]);
        assert_eq!(counts(vec![2 * BATCH_BYTES_MAX, 1]), [1, 1]);
        assert_eq!(counts(vec![1; BATCH_SHARDS_MAX + 1]), [BATCH_SHARDS_MAX, 1]);
        assert!(counts(vec![]).is_empty());
    }

    fn pending_batch(len: usize) -> Vec<PendingShard> {
        (0..len).map(|_| pending_shard(1)).collect()
    }

    #[test]
    fn only_shard_with_expected_root_is_verified() {
        let response = vec![
            ShardVerification::Valid(Digest([1; 32])),
            ShardVerification::Valid(Digest([2; 32])),
            ShardVerification::Missing(7),
            ShardVerification::Corrupt("chunk 1".to_owned()),
        ];
        let findings = to_findings(pending_batch(4), Ok(response)).expect("a valid response");
        let corrupt_count = findings
            .iter()
            .filter(|(_, finding)| matches!(finding, ShardFinding::Corrupt(_)))
            .count();
        assert_eq!(findings[0].1, ShardFinding::Verified);
        assert_eq!(corrupt_count, 3);
    }

    #[test]
    fn response_with_wrong_number_of_results_is_rejected() {
        let response = vec![ShardVerification::Valid(Digest([1; 32])); 3];
        let result = to_findings(pending_batch(4), Ok(response));
        assert_eq!(
            result.err().map(|error| error.code),
            Some(ErrorCode::Internal)
        );
    }

    #[test]
    fn shards_of_unreachable_node_are_reported_as_unreachable() {
        let error = RequestError::new(Class::Retry, ErrorCode::NodeUnreachable, "no response");
        let findings =
            to_findings(pending_batch(4), Err(error)).expect("the error is reported per shard");
        assert!(
            findings
                .iter()
                .all(|(_, finding)| matches!(finding, ShardFinding::Unreachable(_)))
        );
    }

    #[test]
    fn denied_request_fails_the_verification() {
        let error = RequestError::new(
            Class::Reject,
            ErrorCode::PermissionDenied,
            "permission denied",
        );
        assert!(to_findings(pending_batch(4), Err(error)).is_err());
    }
}
