//! Verification of stored shards by the nodes that store them, without transferring shard data.
//!
//! A shard is reported as verified only if its node read it during this call and it matches the Merkle root in the
//! catalog. A shard that moves during the call is checked in its new location. An object that is deleted during the
//! call is omitted from the result.

use std::{collections::BTreeMap, sync::Arc};

use futures::{StreamExt, stream};
use pacsvault_coordinator::{ShardCheck, ShardFinding};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{Digest, ShardIndex, StripeIndex, VolumeId},
    layout::Layout,
    receipt::Receipt,
    shard::ShardId,
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, RequestError, ShardProof, VerifyShards};
use pacsvault_security::Role;

use crate::{
    connection::{Connection, target_of},
    objects::{ObjectReader, ObjectWriter},
};

/// A stored version and the verification result for each of its shards.
pub type VerifiedObject = (CommittedVersion, Vec<ShardCheck>);

/// The maximum size of the shards in one request, which takes about two seconds on a slow disk.
const BATCH_BYTES: u64 = 64 << 20;
/// The maximum number of shards in one request.
const BATCH_SHARDS: usize = 256;
/// The number of volumes that are verified concurrently. Each has one request in flight.
const VOLUMES_AT_ONCE: usize = 16;
/// The timeout for one request.
const BATCH_WITHIN: std::time::Duration = std::time::Duration::from_secs(60);
/// The number of times that an object is looked up again because its shards have moved.
const RENEWALS_MAX: usize = 4;

/// A shard to be verified.
struct Wanted {
    /// The index of the object in the result. `check` is the index of the shard within that object's checks.
    object: usize,
    check: usize,
    id: ShardId,
    root: Digest,
    bytes: u64,
}

/// Verifies stored versions and issues receipts for them. Returned by
/// [`Client::verification`](crate::Client::verification).
pub struct Verification {
    connection: Arc<Connection>,
    reader: ObjectReader,
    writer: ObjectWriter,
}

impl Verification {
    pub(crate) fn new(connection: Arc<Connection>, reader: ObjectReader, writer: ObjectWriter) -> Self {
        Self { connection, reader, writer }
    }

    /// Reads and verifies every shard of the given versions.
    ///
    /// With an operator certificate, the nodes verify their shards locally. With other certificates, or if a node does
    /// not support that, this method falls back to [`Verification::verify_by_transfer`], which transfers the shards.
    ///
    /// # Errors
    /// Fails if the catalog is unavailable or the request is denied. Missing, corrupt and unreachable shards are
    /// reported in the result.
    pub async fn verify_objects(&self, versions: &[CommittedVersion]) -> Result<Vec<VerifiedObject>, RequestError> {
        if self.connection.trust.present().identity().role == Role::Operator {
            match self.verify_on_nodes(versions).await {
                Err(fault) if fault.code == ErrorCode::Unsupported => {
                    tracing::info!(reason = %fault, "node does not support shard verification; verifying through another node");
                }
                other => return other,
            }
        }
        let mut proven = Vec::with_capacity(versions.len());
        for sealed in versions {
            proven.push((sealed.clone(), self.reader.verify(sealed).await?));
        }
        Ok(proven)
    }

    /// Has the nodes verify every shard of the given versions locally. Requires an operator or node certificate.
    ///
    /// # Errors
    /// Fails like [`Verification::verify_objects`], and with `PV-UNSUPPORTED` if a node does not support local
    /// verification.
    pub async fn verify_on_nodes(&self, versions: &[CommittedVersion]) -> Result<Vec<VerifiedObject>, RequestError> {
        let mut proven = Vec::new();
        let mut open: Vec<CommittedVersion> = versions.to_vec();
        for round in 0..=RENEWALS_MAX {
            let mut moved = Vec::new();
            for (held, checks) in self.prove_once(open).await? {
                let doubtful = checks.iter().any(|check| !matches!(check.finding, ShardFinding::Proven));
                if !doubtful || round == RENEWALS_MAX {
                    proven.push((held, checks));
                    continue;
                }
                match self.renewed(&held).await? {
                    None => {}
                    Some(now) if now.commit == held.commit => proven.push((held, checks)),
                    Some(now) => moved.push(now),
                }
            }
            if moved.is_empty() {
                break;
            }
            open = moved;
        }
        Ok(proven)
    }

    /// Transfers every shard of one version to the coordinator and verifies it. To verify many objects, prefer
    /// [`Verification::verify_objects`].
    ///
    /// # Errors
    /// Fails if the request is denied or cannot be made. Missing and corrupt shards are reported in the result.
    pub async fn verify_by_transfer(&self, stored: &CommittedVersion) -> Result<Vec<ShardCheck>, RequestError> {
        self.reader.verify(stored).await
    }

    /// Issues a new receipt for a stored version, and returns it in both decoded and signed form.
    ///
    /// # Errors
    /// Fails if the version's metadata cannot be decrypted or the receipt cannot be signed.
    pub async fn issue_receipt(&self, stored: &CommittedVersion) -> Result<(Receipt, Vec<u8>), RequestError> {
        self.writer.receipt(stored).await
    }

    /// Returns the current catalog record of a version, or `None` if it has been deleted.
    async fn renewed(&self, held: &CommittedVersion) -> Result<Option<CommittedVersion>, RequestError> {
        let now = self.reader.lookup_with_freshness(&held.key(), Some(held.version), Freshness::Linearizable).await;
        match now {
            Err(fault) if fault.class == Class::NotFound => Ok(None),
            other => other.map(Some),
        }
    }

    async fn prove_once(&self, objects: Vec<CommittedVersion>) -> Result<Vec<VerifiedObject>, RequestError> {
        let layout = self.connection.coordinator.layout().await?;
        let mut proven: Vec<VerifiedObject> = objects
            .into_iter()
            .map(|sealed| {
                let checks = unproven(&sealed, &layout);
                (sealed, checks)
            })
            .collect();
        let mut volumes: BTreeMap<VolumeId, Vec<Wanted>> = BTreeMap::new();
        for (object, (sealed, checks)) in proven.iter().enumerate() {
            for wanted in wanted(object, sealed, checks) {
                volumes.entry(checks[wanted.check].volume).or_default().push(wanted);
            }
        }
        let asked = volumes.into_iter().map(|(volume, shards)| self.ask_volume(&layout, volume, shards));
        let mut answers = stream::iter(asked).buffer_unordered(VOLUMES_AT_ONCE);
        while let Some(findings) = answers.next().await {
            for (wanted, finding) in findings? {
                proven[wanted.object].1[wanted.check].finding = finding;
            }
        }
        drop(answers);
        Ok(proven)
    }

    async fn ask_volume(
        &self,
        layout: &Layout,
        volume: VolumeId,
        shards: Vec<Wanted>,
    ) -> Result<Vec<(Wanted, ShardFinding)>, RequestError> {
        let Some(node) = layout.node_of(volume) else {
            let away = || ShardFinding::Away("the volume does not belong to any node in the cluster layout".to_owned());
            return Ok(shards.into_iter().map(|wanted| (wanted, away())).collect());
        };
        let target = target_of(node);
        let mut findings = Vec::with_capacity(shards.len());
        for batch in batches(shards) {
            let ids = batch.iter().map(|wanted| wanted.id).collect();
            let asked = self.connection.call_node(&target, VerifyShards { volume, shards: ids }, BATCH_WITHIN).await;
            let reply = asked.map(|told| told.response);
            findings.extend(judge(batch, reply)?);
        }
        Ok(findings)
    }
}

/// Returns the initial result for each shard, based only on the catalog record.
fn unproven(sealed: &CommittedVersion, layout: &Layout) -> Vec<ShardCheck> {
    let mut checks = Vec::new();
    for (stripe, number) in sealed.commit.stripes.iter().zip(0_u32..) {
        for (volume, shard) in stripe.placement.iter().zip(0_u8..) {
            let node = layout.node_of(*volume);
            let persisted = stripe.persisted >> shard & 1 == 1;
            let finding = if persisted { ShardFinding::Away("not checked".to_owned()) } else { ShardFinding::Missing };
            checks.push(ShardCheck {
                stripe: StripeIndex(number),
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

/// Returns the shards of an object that the catalog records as durable.
fn wanted<'a>(
    object: usize,
    sealed: &'a CommittedVersion,
    checks: &'a [ShardCheck],
) -> impl Iterator<Item = Wanted> + 'a {
    let k = sealed.commit.code.data() as u64;
    let stripes = checks.iter().enumerate().filter(|(_, check)| check.finding != ShardFinding::Missing);
    stripes.filter_map(move |(at, check)| {
        let stripe = sealed.commit.stripes.get(usize::try_from(check.stripe.0).ok()?)?;
        Some(Wanted {
            object,
            check: at,
            id: ShardId { instance: sealed.commit.write_id, stripe: check.stripe, shard: check.shard },
            root: stripe.shard_root,
            bytes: stripe.stripe_bytes.div_ceil(k),
        })
    })
}

/// Groups shards into requests that respect [`BATCH_BYTES`] and [`BATCH_SHARDS`].
fn batches(shards: Vec<Wanted>) -> Vec<Vec<Wanted>> {
    let mut batches: Vec<Vec<Wanted>> = Vec::new();
    let mut bytes = 0;
    for wanted in shards {
        match batches.last_mut() {
            Some(batch) if batch.len() < BATCH_SHARDS && bytes + wanted.bytes <= BATCH_BYTES => {
                bytes += wanted.bytes;
                batch.push(wanted);
            }
            _ => {
                bytes = wanted.bytes;
                batches.push(vec![wanted]);
            }
        }
    }
    batches
}

fn judge(
    batch: Vec<Wanted>,
    proofs: Result<Vec<ShardProof>, RequestError>,
) -> Result<Vec<(Wanted, ShardFinding)>, RequestError> {
    let proofs = match proofs {
        Ok(proofs) if proofs.len() == batch.len() => proofs,
        Ok(_) => {
            return Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                "internal error: a node returned the wrong number of shard verification results",
            ));
        }
        Err(fault) if matches!(fault.code, ErrorCode::Unsupported | ErrorCode::PermissionDenied) => return Err(fault),
        Err(fault) => {
            let away = || ShardFinding::Away(fault.message.clone());
            return Ok(batch.into_iter().map(|wanted| (wanted, away())).collect());
        }
    };
    let finding = |wanted: &Wanted, proof: ShardProof| match proof {
        ShardProof::Sound(root) if root == wanted.root => ShardFinding::Proven,
        ShardProof::Sound(_) => ShardFinding::Damaged("the shard belongs to a different stripe".to_owned()),
        ShardProof::Missing(_) => ShardFinding::Damaged("the shard is missing from the volume".to_owned()),
        ShardProof::Damaged(why) => ShardFinding::Damaged(why),
    };
    let judged = batch.into_iter().zip(proofs).map(|(wanted, proof)| {
        let finding = finding(&wanted, proof);
        (wanted, finding)
    });
    Ok(judged.collect())
}

#[cfg(test)]
mod tests {
    use pacsvault_model::ids::WriteId;

    use super::*;

    fn wanted_of(bytes: u64) -> Wanted {
        let id = ShardId { instance: WriteId([1; 16]), stripe: StripeIndex(0), shard: ShardIndex(0) };
        Wanted { object: 0, check: 0, id, root: Digest([1; 32]), bytes }
    }

    #[test]
    fn no_request_asks_for_more_than_its_bound() {
        let counts = |sizes: Vec<u64>| -> Vec<usize> {
            batches(sizes.into_iter().map(wanted_of).collect()).iter().map(Vec::len).collect()
        };
        assert_eq!(counts(vec![BATCH_BYTES / 2; 5]), [2, 2, 1]);
        assert_eq!(counts(vec![2 * BATCH_BYTES, 1]), [1, 1]);
        assert_eq!(counts(vec![1; BATCH_SHARDS + 1]), [BATCH_SHARDS, 1]);
        assert!(counts(vec![]).is_empty());
    }

    #[test]
    fn only_a_shard_of_the_right_stripe_is_proven() {
        let proofs = vec![
            ShardProof::Sound(Digest([1; 32])),
            ShardProof::Sound(Digest([2; 32])),
            ShardProof::Missing(7),
            ShardProof::Damaged("chunk 1".to_owned()),
        ];
        let batch = || (0..4).map(|_| wanted_of(1)).collect::<Vec<_>>();
        let judged = judge(batch(), Ok(proofs.clone())).expect("an answer");
        let damaged = judged.iter().filter(|(_, finding)| matches!(finding, ShardFinding::Damaged(_))).count();
        assert_eq!((judged[0].1.clone(), damaged), (ShardFinding::Proven, 3));
        assert_eq!(judge(batch(), Ok(proofs[1..].to_vec())).err().map(|it| it.code), Some(ErrorCode::Internal));
        let away = judge(batch(), Err(RequestError::new(Class::Retry, ErrorCode::NodeUnreachable, "no answer")))
            .expect("a finding");
        assert!(away.iter().all(|(_, finding)| matches!(finding, ShardFinding::Away(_))));
        assert!(judge(batch(), Err(RequestError::new(Class::Reject, ErrorCode::PermissionDenied, "no"))).is_err());
    }
}
