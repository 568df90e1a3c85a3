//! Decides whether a sender may delete its copy of an instance (`SPEC: PS3.4 Annex J`).
//!
//! A request identifies an instance only by its UID, and any writer can store other content under
//! that UID first. A report therefore confirms an instance only if the requester, or a sender in its
//! `commitment_senders` setting, last sent the content that readers receive.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_coordinator::CheckedVersion;
use pacsvault_dicom::{attribute_value, tags};
use pacsvault_model::{
    catalog::CommittedVersion,
    config::{CommitmentPolicy, Peer},
    ids::Uid,
    limits::LIST_ROWS_MAX,
    policy::matches_subject,
    wire::v1,
};
use pacsvault_ports::{
    peer::RequestError,
    trace_context::{Actor, TraceContext, current_actor},
};

use crate::{
    accept::Hold,
    storage::{Archive, without_client},
};

/// The number of instances whose shards one report checks concurrently.
const CONCURRENT_CHECKS_MAX: usize = 8;
/// The delay before an incomplete check is repeated.
const RECHECK_DELAY: Duration = Duration::from_secs(1);

/// The Failure Reason values of a report (`SPEC: PS3.3 §C.14.1.1`).
pub mod reason {
    pub const PROCESSING_FAILURE: u16 = 0x0110;
    pub const NO_SUCH_OBJECT_INSTANCE: u16 = 0x0112;
    pub const CLASS_INSTANCE_CONFLICT: u16 = 0x0119;
    /// The instance is stored, but does not currently meet the commitment policy.
    pub const RESOURCE_LIMITATION: u16 = 0x0213;
}

/// An instance for which commitment is requested. The UIDs need not be valid: an invalid one is
/// reported as not stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reference {
    pub class: String,
    pub instance: String,
}

/// Returns the Failure Reason of each reference, or `None` if the volumes confirm its instance.
/// While an instance lacks redundancy, the check is repeated during `hold`.
///
/// # Errors
/// Fails if the catalog is unavailable, or if the certificate may not read it.
pub async fn check(
    archive: &Archive,
    peer: &Peer,
    references: &[Reference],
    hold: Hold,
) -> Result<Vec<Option<u16>>, RequestError> {
    let recipient = current_actor()
        .map(|actor| actor.recipient.clone())
        .unwrap_or_default();
    let actor = Actor {
        recipient,
        ..without_client().unwrap_or_default()
    };
    let mut pending = HashSet::new();
    let states = TraceContext::current()
        .with_actor(Some(actor))
        .attach(instance_states(
            archive,
            peer,
            references,
            hold,
            &mut pending,
        ))
        .await?;
    let reasons = references.iter().map(|Reference { class, instance }| {
        if pending.contains(instance) {
            return Some(reason::PROCESSING_FAILURE);
        }
        let stored = states.get(instance).map(Vec::as_slice).unwrap_or_default();
        failure_reason(stored, class, peer.storage_commitment)
    });
    Ok(reasons.collect())
}

/// Checks the shards of the stored objects that `references` name, and that `peer` has sent. Adds the
/// UIDs for which it has sent other content to `pending`.
async fn check_instances(
    archive: &Archive,
    peer: &Peer,
    references: &[Reference],
    pending: &mut HashSet<String>,
) -> Result<Vec<CheckedVersion>, RequestError> {
    let uids: Vec<Uid> = references
        .iter()
        .filter_map(|reference| reference.instance.parse().ok())
        .collect();
    let mut located = archive.locate(&peer.tenant, &uids).await?;
    located.sort_by(|left, right| left.commit.key.cmp(&right.commit.key));
    let studies =
        located.chunk_by(|left, right| left.commit.key.study() == right.commit.key.study());
    let batches = Vec::from_iter(studies.flat_map(|study| study.chunks(LIST_ROWS_MAX)));
    let own_subject = format!("ae/{}", peer.ae_title);
    let is_trusted = |senders: &[String]| senders.iter().any(|sender| trusts_sender(peer, sender));
    let mut versions = Vec::new();
    let mut untrusted = Vec::new();
    for batch in batches {
        let keys = batch
            .iter()
            .map(|version| version.commit.key.to_string())
            .collect();
        let response = archive.call(v1::ListSendersRequest { keys }).await?;
        for (version, senders) in batch.iter().zip(response.instances) {
            if is_trusted(&senders.unconfirmed) && !senders.confirmed.contains(&own_subject) {
                pending.extend(version.commit.key.instance().map(Uid::to_string));
            } else if is_trusted(&senders.confirmed) {
                versions.push(version.clone());
            } else {
                untrusted.push(version);
            }
        }
    }
    if let Some(version) = untrusted.first() {
        let sender = version.origin.sender();
        tracing::warn!(
            peer = peer.ae_title,
            instance_count = untrusted.len(),
            "storage commitment does not confirm instances that another sender stored; only if you \
             expect {sender} to send this peer's instances, add \"{sender}\" to the peer's `commitment_senders` \
             with `pacsvault gateway peer set`"
        );
    }
    stream::iter(versions)
        .map(|version| archive.coordinator().check_stored(version))
        .buffer_unordered(CONCURRENT_CHECKS_MAX)
        .try_collect()
        .await
}

/// Returns the states of the stored objects that `references` name, by SOP Instance UID.
async fn instance_states(
    archive: &Archive,
    peer: &Peer,
    references: &[Reference],
    hold: Hold,
    pending: &mut HashSet<String>,
) -> Result<HashMap<String, Vec<InstanceState>>, RequestError> {
    let mut checked = check_instances(archive, peer, references, pending).await?;
    let fails = |checked: &CheckedVersion| {
        !InstanceState::of(&checked.version).meets(peer.storage_commitment)
    };
    if checked
        .iter()
        .any(|version| fails(version) && !version.is_complete)
    {
        // The study may have been packed during the check, or a request may have been lost.
        tokio::time::sleep(RECHECK_DELAY).await;
        checked = check_instances(archive, peer, references, pending).await?;
    }
    // A node may be restarting, or repair may be about to restore the redundancy.
    while checked.iter().any(fails) {
        let recheck = async {
            tokio::time::sleep(RECHECK_DELAY).await;
            check_instances(archive, peer, references, pending).await
        };
        match hold.limit(recheck).await {
            Some(Ok(newer)) => checked = newer,
            Some(Err(_)) => {}
            None => break,
        }
    }
    let mut states: HashMap<String, Vec<InstanceState>> = HashMap::new();
    for CheckedVersion { version, .. } in checked {
        let Some(uid) = version.commit.key.instance() else {
            continue;
        };
        let state = InstanceState::of(&version);
        states.entry(uid.to_string()).or_default().push(state);
    }
    Ok(states)
}

/// Returns whether `peer` accepts commitment for the instances that the subject `sender` has stored.
fn trusts_sender(peer: &Peer, sender: &str) -> bool {
    sender.strip_prefix("ae/") == Some(&peer.ae_title)
        || peer
            .commitment_senders
            .iter()
            .any(|pattern| matches_subject(pattern, sender))
}

/// The current state of one stored object with a referenced SOP Instance UID.
struct InstanceState {
    class: String,
    /// Whether the volumes have confirmed enough shards to read the object.
    is_readable: bool,
    /// Whether the object meets the durability target of its profile.
    is_fully_redundant: bool,
}

impl InstanceState {
    fn of(version: &CommittedVersion) -> Self {
        Self {
            class: attribute_value(version.attributes(), tags::SOP_CLASS_UID).to_owned(),
            is_readable: !version.durability.is_empty(),
            is_fully_redundant: !version.degraded,
        }
    }

    fn meets(&self, policy: CommitmentPolicy) -> bool {
        self.is_readable && (self.is_fully_redundant || policy == CommitmentPolicy::AllowDegraded)
    }
}

/// Returns the Failure Reason for an instance, or `None` if it is committed. `stored` lists all
/// objects with its SOP Instance UID.
fn failure_reason(stored: &[InstanceState], class: &str, policy: CommitmentPolicy) -> Option<u16> {
    if stored.is_empty() {
        return Some(reason::NO_SUCH_OBJECT_INSTANCE);
    }
    let mut same_class = stored
        .iter()
        .filter(|instance| instance.class.is_empty() || instance.class == class)
        .peekable();
    if same_class.peek().is_none() {
        return Some(reason::CLASS_INSTANCE_CONFLICT);
    }
    let meets_policy = same_class.all(|instance| instance.meets(policy));
    (!meets_policy).then_some(reason::RESOURCE_LIMITATION)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stored_instances_that_meet_the_policy_are_committed() {
        let ct = |is_fully_redundant| {
            let class = "1.2.840.10008.5.1.4.1.1.2".to_owned();
            vec![InstanceState {
                class,
                is_readable: true,
                is_fully_redundant,
            }]
        };
        let reason_for =
            |stored: &[InstanceState], class: &str, policy| failure_reason(stored, class, policy);
        let class = "1.2.840.10008.5.1.4.1.1.2";
        assert_eq!(
            reason_for(&[], class, CommitmentPolicy::AllowDegraded),
            Some(reason::NO_SUCH_OBJECT_INSTANCE)
        );
        assert_eq!(
            reason_for(&ct(true), "1.2.3", CommitmentPolicy::FullyRedundant),
            Some(reason::CLASS_INSTANCE_CONFLICT)
        );
        assert_eq!(
            reason_for(&ct(false), class, CommitmentPolicy::FullyRedundant),
            Some(reason::RESOURCE_LIMITATION)
        );
        assert_eq!(
            reason_for(&ct(false), class, CommitmentPolicy::AllowDegraded),
            None
        );
        assert_eq!(
            reason_for(&ct(true), class, CommitmentPolicy::FullyRedundant),
            None
        );
        let lost = [InstanceState {
            is_readable: false,
            ..ct(false).remove(0)
        }];
        assert_eq!(
            reason_for(&lost, class, CommitmentPolicy::AllowDegraded),
            Some(reason::RESOURCE_LIMITATION)
        );
    }
}
