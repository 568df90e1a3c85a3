//! Keeps stored data decryptable during and after a key rotation.
//!
//! # Invariants
//!
//! - Only nodes rewrap. A client learns which generations are in use, but receives no ciphertext.
//! - A `Rewrap` command replaces the only wrapped copy of a key in the catalog. It enters the log
//!   only on a node that has computed the same value from the old one with its own keyring. That
//!   node appends the command itself and never forwards it.
//! - A node that has the keyring rejects new objects that use a key generation which it lacks. No
//!   process with a current keyring could read an object of a retired generation. While a study
//!   needs any missing generation, no patient of its tenant can be looked up for a hold or an
//!   erasure.
//! - Such a node also rejects an object whose data key it cannot decrypt, as happens if the writer's
//!   keyring was derived from another root key.

use pacsvault_authz::{Permission, command::commit_record};
use pacsvault_catalog::{
    key_rotation::{SharedScan, access_key_generations, find_shared_attributes, key_usage},
    objects,
};
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, Outcome, Rejection, View,
        command::{Rewrap, WrappedItem},
        query::OutdatedItem,
    },
    encryption::{Encryption, generation},
    ids::{NodeName, ObjectScope},
    pack::{PackCommand, PackManifest},
    wire::{Proposal, parse_optional_text, v1},
};
use pacsvault_ports::peer::{Class, ErrorCode, Reply, RequestError, Warning};

use crate::{
    context::{Authorized, Permit, RequestContext},
    error::{Error, denied},
    local::LocalNode,
};

const TRANSFER_LEADER_HINT: &str =
    "make a node that has the keyring the leader with `pacsvault cluster transfer-leader NODE`";
/// The number of rows of shared attributes after which a page of a scan ends.
const SHARED_ROWS_PER_PAGE: usize = 16_384;

/// Reports which key generations are in use, and scans the shared attributes if `request` asks for
/// that.
pub async fn get_key_usage(
    context: &RequestContext<'_>,
    permit: Permit,
    request: v1::GetKeyUsageRequest,
) -> Result<Authorized<v1::GetKeyUsageResponse>, Error> {
    let node = context.node;
    // A retirement must also see the keys of open packs.
    node.wait_for_acknowledged_writes(None).await?;
    let usage = node.scan(|view| {
        Ok(v1::GetKeyUsageResponse {
            versions: key_usage(view)?.into_iter().collect(),
            access_key_generations: access_key_generations(view)?.into_iter().collect(),
            ..v1::GetKeyUsageResponse::default()
        })
    });
    let mut response = usage.await?;
    if request.scan_before_generation > 0 {
        context.require(Permission::OPERATE, None).await?;
        let after = parse_optional_text("page_token", &request.page_token)?;
        match find_older_shared_attributes(node, request.scan_before_generation, after).await? {
            SharedScan::Found => response.has_older_shared_attributes = true,
            SharedScan::NotFound => {}
            SharedScan::PausedAfter(study) => {
                // The token discloses that the study exists.
                response.next_page_token = study.to_string();
                context
                    .record(context.describe_access("explain", [study]))
                    .await?;
            }
        }
    }
    Ok(Authorized::new(permit, response))
}

/// Scans one page for shared attributes that need a generation before `oldest`.
///
/// A forged value that no key can decrypt is never rewrapped, so it must not prevent a retirement.
/// Only a node that has the keyring can recognize it.
async fn find_older_shared_attributes(
    node: &LocalNode,
    oldest: u32,
    after: Option<ObjectScope>,
) -> Result<SharedScan, Error> {
    let keyring = node.parts.keys.for_read().ok();
    node.scan(move |view| {
        let is_forged = |item: &OutdatedItem| {
            let rewrapped = keyring.as_ref().map(|keyring| keyring.rewrap(item));
            matches!(
                rewrapped,
                Some(Err(pacsvault_keys::Error::DecryptionFailed))
            )
        };
        let is_older =
            |item: &OutdatedItem| generation(&item.encrypted) < oldest && !is_forged(item);
        Ok(find_shared_attributes(
            view,
            after.as_ref(),
            SHARED_ROWS_PER_PAGE,
            is_older,
        )?)
    })
    .await
}

/// Returns whether `proposal` must be submitted with [`submit_rewraps`].
pub fn contains_rewrap(proposal: &Proposal) -> bool {
    proposal
        .iter()
        .any(|command| matches!(command, Command::Rewrap(_)))
}

/// Verifies the `Rewrap` commands of an authorized proposal, and appends them to the log.
///
/// # Errors
///
/// Fails unless this node is the leader and has the keyring, and every command is a `Rewrap` with
/// the correct value. Nothing is appended in that case.
pub async fn submit_rewraps(node: &LocalNode, mut proposal: Proposal) -> Result<Reply, Error> {
    let replica = node.replica()?;
    let status = replica.status();
    if status.leader != Some(status.node) {
        let text = "this node is not the leader";
        return Err(RequestError::new(Class::Retry, ErrorCode::NotLeader, text).into());
    }
    let keyring = node.parts.keys.for_write().map_err(|_| {
        let text = format!(
            "cannot verify the rewrapped keys: the leader, node {}, has no usable keyring; \
             {TRANSFER_LEADER_HINT}",
            node.parts.name
        );
        RequestError::new(Class::Reject, ErrorCode::KeysUnavailable, text)
    })?;
    let (verified, rejections) = node
        .scan(move |view| {
            let mut rejections = Vec::new();
            for encoded in std::mem::take(&mut proposal.commands) {
                let Command::Rewrap(rewrap) = encoded.command() else {
                    return Err(denied(
                        "rewrapped keys cannot be submitted together with other catalog changes",
                    ));
                };
                let rejection = verify(view, &keyring, rewrap)?;
                if rejection.is_none() {
                    proposal.commands.push(encoded);
                }
                rejections.push(rejection);
            }
            Ok((proposal, rejections))
        })
        .await?;
    let applied = if verified.commands.is_empty() {
        Vec::new()
    } else {
        replica.propose_local(verified).await?
    };
    let mut applied = applied.into_iter();
    let outcomes = rejections
        .into_iter()
        .filter_map(|rejection| rejection.map(Outcome::Rejected).or_else(|| applied.next()));
    Ok(Reply::Propose(outcomes.collect()))
}

/// Checks that `rewrap.after` is `rewrap.before` encrypted with the active generation. The catalog
/// then checks that `rewrap.before` is the stored value.
///
/// Returns a rejection if the version does not exist. That is normal after a concurrent deletion,
/// but the command must not enter the log, because it cannot be verified and the version might
/// exist by the time it is applied.
fn verify(view: &dyn View, keyring: &Keyring, rewrap: &Rewrap) -> Result<Option<Rejection>, Error> {
    let content = match &rewrap.item {
        WrappedItem::Shared(_) => None,
        WrappedItem::Key(write_id) => {
            let version = objects::by_write_id(view, *write_id)?;
            let Some(version) = version.filter(|version| version.deleted.is_none()) else {
                return Ok(Some(Rejection::NotFound(format!("write {write_id}"))));
            };
            Some((version.commit.key, version.commit.encryption.write_id))
        }
    };
    let outdated = OutdatedItem {
        item: rewrap.item.clone(),
        content,
        encrypted: rewrap.before.clone(),
    };
    if keyring.rewrap(&outdated)?.as_ref() == Some(&rewrap.after) {
        return Ok(None);
    }
    Err(denied(format!(
        "the rewrapped value is not the original value encrypted with key generation {}, which is \
         active on the leader",
        keyring.active_generation()
    )))
}

/// Rejects an authorized proposal if this node has a keyring that cannot decrypt one of its commits.
pub fn check_commits(node: &LocalNode, proposal: &Proposal) -> Result<(), Error> {
    let Ok(keyring) = node.parts.keys.for_read() else {
        return Ok(());
    };
    let mut commits = proposal.iter().filter_map(commit_record);
    commits.try_for_each(|commit| check_commit(&node.parts.name, &keyring, commit))?;
    for command in proposal.iter() {
        if let Command::Pack(pack) = command
            && let PackCommand::Import {
                commit, manifest, ..
            } = pack.as_ref()
        {
            check_members(&node.parts.name, &keyring, commit, manifest)?;
        }
    }
    Ok(())
}

/// Checks one member of an imported pack for each key generation in the shared attributes. All
/// members have the data key of the pack.
fn check_members(
    node: &NodeName,
    keyring: &Keyring,
    pack: &CommitRecord,
    manifest: &PackManifest,
) -> Result<(), Error> {
    let mut checked = Vec::new();
    for member in &manifest.members {
        for shared in [&member.study, &member.series] {
            if !shared.is_empty() && !checked.contains(&generation(shared)) {
                check_commit(node, keyring, &member.to_commit(pack))?;
                checked.push(generation(shared));
            }
        }
    }
    Ok(())
}

fn check_commit(node: &NodeName, keyring: &Keyring, commit: &CommitRecord) -> Result<(), Error> {
    let writer = &commit.coordinator;
    let (class, reason) = match describe_unusable_generation(keyring, &commit.encryption) {
        Some((Class::Reject, cause)) => (
            Class::Reject,
            format!("{cause}; install the current keyring for {writer}"),
        ),
        Some((class, cause)) => (
            class,
            format!("{cause}; install the current keyring on node {node}"),
        ),
        None if keyring
            .unwrap_content_key(&commit.key, &commit.encryption)
            .is_ok() =>
        {
            return Ok(());
        }
        // The wrong keyring may be that of this node, so the writer tries the others.
        None => (
            Class::Retry,
            format!(
                "node {node} cannot decrypt its data key; check that the keyrings of {writer} and \
                 of the node come from the same root key"
            ),
        ),
    };
    let text = format!("cannot store the object: {reason}");
    Err(RequestError::new(class, ErrorCode::KeysUnavailable, text).into())
}

/// Returns the error class and the cause for the first generation in `encryption` that `keyring`
/// lacks.
///
/// The error for a later generation is retryable, because a writer may receive the new keyring
/// before this node. The writer then tries the other nodes.
fn describe_unusable_generation(
    keyring: &Keyring,
    encryption: &Encryption,
) -> Option<(Class, String)> {
    let newest = keyring.newest_generation();
    let number = encryption
        .generations()
        .find(|number| !keyring.generations.contains_key(number))?;
    if number < newest {
        let cause = format!("it is encrypted with key generation {number}, which has been retired");
        return Some((Class::Reject, cause));
    }
    let cause = format!(
        "it is encrypted with key generation {number}, but the newest generation on this node is \
         {newest}"
    );
    Some((Class::Retry, cause))
}

/// Returns a warning if stored data needs a generation that this node's keyring lacks, or if this
/// node is the leader and its lack of a keyring stalls a rotation.
pub fn warning(node: &LocalNode) -> Result<Option<Warning>, Error> {
    let replica = node.replica()?;
    let in_use = key_usage(replica.view().as_ref())?;
    let Ok(keyring) = node.parts.keys.for_read() else {
        let status = replica.status();
        let is_stalled = status.leader == Some(status.node) && in_use.len() > 1;
        return Ok(is_stalled.then(|| {
            Warning::new(
                ErrorCode::KeysUnavailable,
                "the key rotation cannot finish, because the leader has no keyring",
                TRANSFER_LEADER_HINT,
            )
        }));
    };
    let (missing, version_counts): (Vec<u32>, Vec<u64>) = in_use
        .into_iter()
        .filter(|(number, _)| !keyring.generations.contains_key(number))
        .unzip();
    Ok((!missing.is_empty()).then(|| {
        let text = format!(
            "this node cannot decrypt {} object versions, because its keyring lacks key \
             generations {missing:?}",
            version_counts.iter().sum::<u64>()
        );
        let action = "see docs/runbooks/keyring-outdated.md";
        Warning::new(ErrorCode::KeysUnavailable, text, action)
    }))
}

#[cfg(test)]
mod tests {
    use pacsvault_keys::RootKey;
    use pacsvault_model::ids::{ClusterId, WriteId};

    use super::*;

    /// A compromised gateway commits attributes under a generation that will never exist, so that
    /// holds and erasures by patient fail permanently in its tenant.
    #[test]
    fn commit_cannot_use_a_generation_that_will_never_exist() {
        let keyring = Keyring::initial(ClusterId([7; 16]), &RootKey::new([1; 32]));
        let cases = [
            (0, Some(Class::Reject)),
            (1, None),
            (2, Some(Class::Retry)),
            (3, Some(Class::Retry)),
        ];
        for (number, expected_class) in cases {
            for field in 0..3 {
                let mut encryption = Encryption::placeholder(WriteId([0; 16]));
                let fields = [
                    &mut encryption.key,
                    &mut encryption.study,
                    &mut encryption.series,
                ];
                *fields[field] = u32::to_be_bytes(number).repeat(17).into();
                let cause = describe_unusable_generation(&keyring, &encryption);
                let class = cause.map(|(class, _)| class);
                assert_eq!(class, expected_class, "{number} in field {field}");
            }
        }
    }
}
