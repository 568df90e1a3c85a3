//! Bulk import, which stores many new DICOM instances of a study directly as packs.
//!
//! Instances that are stored with [`Client::store`] are packed later by the cluster, so their content
//! is written twice. An import writes it once, compressed, and needs one commit for each pack.
//!
//! Divide the instances of a study with [`plan`], and pass each group to [`store_pack`]. A pack is
//! stored completely or not at all. If it fails for any reason, store its instances with
//! [`Client::store`], which retries, detects duplicates and reports the error of each instance.

use futures::{Stream, TryStreamExt};
use pacsvault_coordinator::{
    PutHeader,
    import::commit_import,
    pack::{NewMember, PackOptions, PackWriter, WrittenPack},
    unthrottled,
};
use pacsvault_dicom::Patient;
use pacsvault_imaging::accept::{Sender, StoreOptions, pack_member};
use pacsvault_model::{
    catalog::{Command, command::GovernanceCommand},
    ids::{ObjectKey, ObjectScope, Tenant, Uid, WallMillis},
    origin::Origin,
    pack::{CONTENT_BYTES_MAX, MEMBERS_MAX, PackCommand},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError, check_outcomes};

use crate::{
    Client, Mode, Source,
    write::{ProgressCallback, PutOutput},
};

/// The smallest number of new instances of one study that [`plan`] packs. Fewer instances are often
/// only a part of their study, which the cluster packs better once it is complete.
pub const INSTANCES_MIN: usize = 32;
/// The number of bytes that are read from a source at a time.
const CHUNK_BYTES: u64 = 1 << 20;

/// Declares that the caller is about to copy a study from another archive. The call is safe to
/// repeat.
///
/// For the next 24 hours, the caller's writes to the study are marked as imported in the
/// [change feed](crate::feed), and do not count as use of the study. If the study is new, the idle
/// period after which it moves to the cold tier starts at `acquired_at`. Without that time, the
/// study counts as old.
///
/// # Errors
/// Fails if the study has been erased. Requires the `writer` role.
pub async fn begin_migration(
    client: &Client,
    tenant: &Tenant,
    study: &Uid,
    acquired_at: Option<WallMillis>,
) -> Result<(), RequestError> {
    let study = ObjectScope::for_study(tenant, study.clone());
    let command = GovernanceCommand::BeginMigration { study, acquired_at };
    check_outcomes(&client.coordinator().propose(vec![command.into()]).await?)
}

/// Divides new instances of one study into packs. Each instance is given as its key and its size in
/// bytes, and the keys must be distinct.
///
/// Returns, for each pack, the positions of its instances in the order that [`store_pack`] requires.
/// Returns no packs if there are fewer than [`INSTANCES_MIN`] instances, or if the client is not in
/// [`Mode::Direct`].
pub fn plan(mode: Mode, instances: &[(&ObjectKey, u64)]) -> Vec<Vec<usize>> {
    if mode != Mode::Direct || instances.len() < INSTANCES_MIN {
        return Vec::new();
    }
    divide(instances)
}

/// Like [`plan`], for any number of instances and any client.
pub fn divide(instances: &[(&ObjectKey, u64)]) -> Vec<Vec<usize>> {
    let mut positions = Vec::from_iter(0..instances.len());
    positions.sort_by_key(|position| instances[*position].0);
    let mut packs: Vec<Vec<usize>> = Vec::new();
    let mut pack_bytes = 0_u64;
    for position in positions {
        let (_, size_bytes) = instances[position];
        pack_bytes = pack_bytes.saturating_add(size_bytes);
        match packs.last_mut() {
            Some(pack) if pack.len() < MEMBERS_MAX && pack_bytes <= CONTENT_BYTES_MAX => {
                pack.push(position);
            }
            _ => {
                packs.push(vec![position]);
                pack_bytes = size_bytes;
            }
        }
    }
    packs
}

/// Makes one attempt to store `instances` as a pack, and returns their results in the same order.
/// Requires the `writer` role and [`Mode::Direct`].
///
/// The instances must be in ascending key order, and must have the same study, patient, profile and
/// strictness. None of their keys may have been stored before. The stream is read one instance at a
/// time, so it can open each source on demand.
///
/// # Errors
/// If the error's class is [`Class::Unknown`], all instances may have been stored (see
/// [`fallback_error`]). After any other error, none was stored.
///
/// # Cancellation safety
/// If the future is dropped, either all instances are stored or none is.
pub async fn store_pack(
    client: &Client,
    instances: impl Stream<Item = Result<(StoreOptions, Source), RequestError>>,
    progress: ProgressCallback<'_>,
) -> Result<Vec<PutOutput>, RequestError> {
    let sender = &Sender::current(client, &client.config().tenant).await?;
    let arrival = &tokio::sync::OnceCell::new();
    let members = instances.and_then(|(options, source)| async move {
        pack_member(client, arrival, sender, &options, &source).await
    });
    restore_pack(client, members, progress).await
}

/// Like [`store_pack`], but stores the given bytes and attributes without applying the DICOM rules.
///
/// # Errors
/// See [`store_pack`].
pub async fn restore_pack(
    client: &Client,
    instances: impl Stream<Item = Result<(PutHeader, Source), RequestError>>,
    progress: ProgressCallback<'_>,
) -> Result<Vec<PutOutput>, RequestError> {
    import_pack(client, instances, progress)
        .await
        .inspect_err(log_failure)
}

/// Like [`restore_pack`], for the operator who runs a disaster recovery. The instances get their
/// original `writer` and `times`, and no receipts. Requires the keyring, but not [`Mode::Direct`].
///
/// # Errors
/// See [`store_pack`].
pub async fn recover_pack(
    client: &Client,
    instances: impl Stream<Item = Result<(PutHeader, Source), RequestError>>,
    writer: Origin,
    times: &[WallMillis],
) -> Result<(), RequestError> {
    let attempt = async {
        let Some(WrittenPack { commit, manifest }) =
            write_pack(client, instances, times, &|_| {}).await?
        else {
            return Ok(());
        };
        let command = Command::Pack(Box::new(PackCommand::Import {
            commit,
            manifest,
            original_writer: Some(writer),
        }));
        check_outcomes(&client.coordinator().propose(vec![command]).await?)
    };
    attempt.await.inspect_err(log_failure)
}

/// The caller falls back to single writes, which can succeed and hide the cause.
fn log_failure(error: &RequestError) {
    if error.class == Class::Bug {
        tracing::error!(code = %error.code, reason = %error, "cannot import a pack");
    } else {
        // The message may contain a file name, which can identify a patient.
        tracing::info!(code = %error.code, "cannot import a pack");
    }
}

async fn import_pack(
    client: &Client,
    instances: impl Stream<Item = Result<(PutHeader, Source), RequestError>>,
    progress: ProgressCallback<'_>,
) -> Result<Vec<PutOutput>, RequestError> {
    if client.mode() != Mode::Direct {
        return Err(invalid(
            "this requires a gateway certificate and the keyring",
        ));
    }
    let Some(pack) = write_pack(client, instances, &[], progress).await? else {
        return Ok(Vec::new());
    };
    let writes = Box::pin(commit_import(client.coordinator(), pack)).await?;
    let outputs = writes.into_iter().map(|write| PutOutput {
        receipt: write.receipt,
        signed_receipt: write.signed_receipt,
        created: write.created,
        attempts: 1,
        is_null_version: false,
    });
    Ok(outputs.collect())
}

/// Stores the shards of a pack, unless there are no instances. `original_times` is empty for new
/// instances.
async fn write_pack(
    client: &Client,
    instances: impl Stream<Item = Result<(PutHeader, Source), RequestError>>,
    original_times: &[WallMillis],
    progress: ProgressCallback<'_>,
) -> Result<Option<WrittenPack>, RequestError> {
    let coordinator = client.coordinator();
    if let Some(outage) = coordinator.leader_watch().recent_outage() {
        return Err(outage);
    }
    let mut instances = Box::pin(instances);
    let mut next = instances.try_next().await?;
    let Some(first) = next.as_ref().map(|(header, _)| header.clone()) else {
        return Ok(None);
    };
    if first.key.study().is_none() {
        return Err(invalid("only DICOM instances can be packed"));
    }
    let options = PackOptions {
        tenant: first.key.tenant.clone(),
        collection: first.key.collection(),
        profile: first.profile.clone(),
        strict: first.strict,
    };
    let mut writer = PackWriter::begin(coordinator, options, &unthrottled).await?;
    let mut sent_bytes = 0;
    while let Some((header, source)) = next {
        check_compatible(&first, &header)?;

        let member = NewMember {
            key: header.key,
            media_type: header.media_type,
            attributes: header.attributes,
            declared_digest: header.declared_digest,
        };
        let start_bytes = sent_bytes;
        let content = source.chunks(CHUNK_BYTES).inspect_ok(|chunk| {
            sent_bytes += chunk.len() as u64;
            progress(sent_bytes);
        });
        Box::pin(writer.add_new(member, content)).await?;
        let declared_bytes = source.size_bytes().or(header.declared_size_bytes);
        if declared_bytes.is_some_and(|declared| declared != sent_bytes - start_bytes) {
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::SizeMismatch,
                "cannot import the pack: an instance does not have its declared size",
            ));
        }
        next = instances.try_next().await?;
    }
    writer.backdate(original_times);
    Box::pin(writer.finish()).await.map(Some)
}

/// Returns the error to report for an instance whose single write failed with `write_error`.
/// `pack_error` is the error of an earlier [`store_pack`] that included the instance, if there was
/// one. If that pack may have been stored, the outcome of the instance is unknown too.
pub fn fallback_error(
    pack_error: Option<&RequestError>,
    write_error: RequestError,
) -> RequestError {
    match pack_error {
        Some(pack_error)
            if pack_error.class == Class::Unknown && write_error.class != Class::Unknown =>
        {
            let message = format!(
                "an earlier attempt may have stored the instance in a pack ({pack_error}); the \
                 last attempt failed: {write_error}"
            );
            RequestError::new(Class::Unknown, ErrorCode::UnknownOutcome, message)
        }
        _ => write_error,
    }
}

/// Fails unless `header` can be in the same pack as `first`.
fn check_compatible(first: &PutHeader, header: &PutHeader) -> Result<(), RequestError> {
    let is_compatible = ObjectScope::containing(&header.key) == ObjectScope::containing(&first.key)
        && header.profile == first.profile
        && header.strict == first.strict;
    if !is_compatible {
        return Err(invalid(
            "its instances differ in their study, profile or strictness",
        ));
    }
    if !header.on_behalf_of.is_empty() {
        return Err(invalid("an instance is stored on behalf of another system"));
    }
    // All instances of a pack are stored at the same time, so the order in which conflicting
    // patients arrived would be lost.
    let first_patient = Patient::from_attributes(&first.attributes);
    let patients = first_patient.zip(Patient::from_attributes(&header.attributes));
    if patients.is_some_and(|(first, patient)| first.differs_from(&patient)) {
        return Err(invalid("its instances belong to different patients"));
    }
    Ok(())
}

fn invalid(reason: &str) -> RequestError {
    let message = format!("cannot import the pack: {reason}; store the instances one at a time");
    RequestError::new(Class::Reject, ErrorCode::InvalidArgument, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans instances with the given sizes. Their keys are in descending order.
    fn plan_sizes(mode: Mode, sizes: &[u64]) -> Vec<Vec<usize>> {
        let keys: Vec<ObjectKey> = (0..sizes.len())
            .map(|position| format!("main/1/2/{}", 99_999 - position))
            .map(|text| text.parse().expect("the key is valid"))
            .collect();
        plan(
            mode,
            &Vec::from_iter(keys.iter().zip(sizes.iter().copied())),
        )
    }

    #[test]
    fn few_instances_are_not_packed() {
        assert!(plan_sizes(Mode::Direct, &[1; INSTANCES_MIN - 1]).is_empty());
        assert_eq!(plan_sizes(Mode::Direct, &[1; INSTANCES_MIN]).len(), 1);
    }

    #[test]
    fn thin_client_does_not_pack() {
        assert!(plan_sizes(Mode::ViaNode, &[1; INSTANCES_MIN]).is_empty());
    }

    #[test]
    fn packs_are_filled_in_key_order_up_to_their_limits() {
        let mut sizes = vec![1; MEMBERS_MAX + 1];
        sizes.extend([CONTENT_BYTES_MAX + 1, 1, CONTENT_BYTES_MAX - 1]);
        let packs = plan_sizes(Mode::Direct, &sizes);
        let lengths = Vec::from_iter(packs.iter().map(Vec::len));
        assert_eq!(lengths, [2, 1, MEMBERS_MAX, 1]);
        assert_eq!(packs.concat(), Vec::from_iter((0..sizes.len()).rev()));
    }

    #[test]
    fn unknown_outcome_of_pack_survives_failed_single_write() {
        let definite = invalid("a reason");
        let unknown = RequestError::new(Class::Unknown, ErrorCode::UnknownOutcome, "timed out");
        let class_after = |pack_error| fallback_error(pack_error, definite.clone()).class;
        assert_eq!(class_after(Some(&unknown)), Class::Unknown);
        assert_eq!(class_after(Some(&definite)), Class::Reject);
        assert_eq!(class_after(None), Class::Reject);
    }
}
