//! S3 buckets: their settings, writes that follow their versioning state, and multipart uploads.
//!
//! # Invariants
//!
//! - A [`Put`] checks its condition, deletes the versions that it replaces and creates its version
//!   atomically.
//! - Replaced versions are [deleted](crate::deletion) like any others. If the deletion is rejected,
//!   the write is rejected too.
//! - An upload ends exactly once, with or without an object. Its parts are deleted in the same
//!   step, and no part is accepted afterwards.
//! - A key has at most one null version outside the trash. A null version is one that was written
//!   while versioning was not enabled, and S3 reports its version ID as `null`.
//! - A bucket with Object Lock has versioning enabled permanently.
//!
//! SPEC: Amazon S3 User Guide, "Retaining multiple versions of objects" and "Uploading and copying
//! objects using multipart upload".

pub mod listing;

use pacsvault_model::{
    catalog::{
        CommitRecord, CommittedVersion, Error, Outcome, Rejection, View,
        buckets::{BucketChange, PARTS_MAX, Put, RESERVED_PREFIX, SETTING_BYTES_MAX, parts_prefix},
        structure::check_structure,
    },
    documents::is_disposable,
    ids::{BucketName, Date, ObjectKey, ObjectName, ObjectScope, VersionNumber, WallMillis},
    policy::check_label,
    wire::{
        decode_framed, encode_framed, parse, required,
        v1::{self, bucket_change::Kind, update_version::Kind as Update},
    },
};
use prost::Message;

use crate::{
    audit::AuditEvent,
    context::{CommandContext, CommandError, not_allowed},
    deletion,
    durability::DurabilityChecker,
    history, key_rotation, keys, nearline,
    object_lock::{
        self, active_retention, check_settings, initial_settings, mode_name, retention_error,
        schedule_expiry,
    },
    objects::{
        self, by_write_id, is_delete_marker, is_null_version, is_protected, noncurrent_versions,
        read_object, read_version,
    },
    overlay::Overlay,
    storage_quota,
    tables::{Table, read_message, scan_prefix, scope_prefix},
    trash::is_trashed,
    txn::Txn,
    validation::{already_committed, current_encoding, next_version},
    versions::Versions,
    write_quota,
};

/// The most settings that a bucket can have. Gateways currently use three.
const SETTINGS_MAX: usize = 8;
/// The maximum size of the record of a multipart upload. It leaves space for the object's name, its
/// tags and 3 KiB of metadata.
const UPLOAD_BYTES_MAX: usize = 8 * 1_024 + object_lock::TAGS_BYTES_MAX;

/// Returns the bucket that `scope` names. A bucket that contains objects but was never created
/// explicitly has default settings.
pub fn find(view: &dyn View, scope: &ObjectScope) -> Result<Option<v1::BucketRecord>, Error> {
    let Some(bucket) = scope.bucket() else {
        return Ok(None);
    };
    match read_message(view, &Table::Bucket.scope_key(scope))? {
        None if objects::object_count(view, scope)? > 0 => Ok(Some(default_record(bucket))),
        found => Ok(found),
    }
}

pub(crate) fn default_record(bucket: &BucketName) -> v1::BucketRecord {
    v1::BucketRecord {
        name: bucket.to_string(),
        ..v1::BucketRecord::default()
    }
}

fn require_bucket(view: &dyn View, scope: &ObjectScope) -> Result<v1::BucketRecord, CommandError> {
    find(view, scope)?.ok_or_else(|| Rejection::NotFound(format!("bucket {scope}")).into())
}

pub(crate) fn upload_key(scope: &ObjectScope, object: &str, id: &str) -> Vec<u8> {
    Table::Upload.key(&[&scope_prefix(scope), object.as_bytes(), &[0], id.as_bytes()])
}

fn check_upload_exists(
    view: &dyn View,
    scope: &ObjectScope,
    upload: &v1::UploadRecord,
) -> Result<(), CommandError> {
    let found = view.get(&upload_key(scope, &upload.name, &upload.id))?;
    found
        .map(drop)
        .ok_or_else(|| Rejection::NotFound("multipart upload".to_owned()).into())
}

fn object_key(scope: &ObjectScope, object: &str) -> Result<ObjectKey, Rejection> {
    let name: ObjectName = object.parse().map_err(not_allowed)?;
    let bucket = scope
        .bucket()
        .ok_or_else(|| not_allowed(format!("{scope} is not a bucket")))?;
    Ok(ObjectKey::in_bucket(
        scope.tenant.clone(),
        bucket.clone(),
        name,
    ))
}

/// Returns whether a put writes a part of a multipart upload. Rejects a put that is neither a valid
/// part nor a regular object.
fn is_part(Put { commit, options }: &Put) -> Result<bool, Rejection> {
    let object = commit
        .key
        .object_name()
        .ok_or_else(|| not_allowed("this operation applies only to objects in buckets"))?
        .as_str();
    let is_numbered = |upload: &v1::UploadRecord| {
        let digits = object
            .strip_prefix(&parts_prefix(&upload.id))
            .filter(|digits| digits.len() == 5);
        digits
            .and_then(|digits| digits.parse().ok())
            .is_some_and(|number| (1..=PARTS_MAX).contains(&number))
    };
    match (
        object.starts_with(RESERVED_PREFIX),
        is_disposable(&commit.media_type),
        &options.upload,
    ) {
        (true, true, Some(upload)) if is_numbered(upload) => Ok(true),
        (false, false, upload) if upload.as_ref().is_none_or(|upload| upload.name == object) => {
            Ok(false)
        }
        _ => Err(not_allowed(format!(
            "object names that start with {RESERVED_PREFIX} are reserved for the parts of \
             multipart uploads"
        ))),
    }
}

/// Checks the condition of a conditional write. An `expected` version of 0 requires that the object
/// has no current version, or that its current version is a delete marker.
fn check_expected_version(
    object: &v1::ObjectRecord,
    expected: Option<u32>,
) -> Result<(), Rejection> {
    let current = object
        .current
        .as_ref()
        .filter(|record| !is_delete_marker(record))
        .map_or(0, |record| record.version);
    match expected {
        Some(expected) if expected != current => Err(Rejection::PreconditionFailed(
            "the current version of the object does not match the expected version".to_owned(),
        )),
        _ => Ok(()),
    }
}

/// Returns the versions that a new version of the object replaces. The result depends on the
/// bucket's versioning state.
fn superseded_versions(
    view: &dyn View,
    name: &[u8],
    object: &v1::ObjectRecord,
    versioning: v1::Versioning,
) -> Result<Vec<v1::StoredVersion>, Error> {
    Ok(match (versioning, &object.current) {
        (v1::Versioning::Enabled, _) | (_, None) => Vec::new(),
        (_, Some(current)) if is_null_version(current) => vec![current.clone()],
        // Numbered versions are kept. In an unversioned bucket, they were written through an
        // interface other than S3, or were superseded by a restore.
        (v1::Versioning::Never | v1::Versioning::Suspended, _) => noncurrent_versions(view, name)?
            .into_iter()
            .filter(is_null_version)
            .collect(),
    })
}

/// Imports a bucket's record during a disaster recovery. Returns `false` if an identical record
/// already exists.
pub(crate) fn import(
    overlay: &mut Overlay<'_>,
    scope: &ObjectScope,
    backed_up: &v1::BucketRecord,
) -> Result<bool, CommandError> {
    let name = scope
        .bucket()
        .ok_or_else(|| not_allowed(format!("{scope} is not a bucket")))?;
    let mut bucket = v1::BucketRecord {
        created_millis: backed_up.created_millis,
        ..default_record(name)
    };
    if backed_up.versioning != v1::Versioning::Never as i32 {
        set_versioning(&mut bucket, backed_up.versioning)?;
    }
    backed_up
        .lock
        .into_iter()
        .try_for_each(|lock| object_lock::configure(&mut bucket, lock))?;
    backed_up
        .settings
        .iter()
        .try_for_each(|setting| apply_setting(&mut bucket, setting))?;
    let is_changed =
        read_message(overlay, &Table::Bucket.scope_key(scope))?.as_ref() != Some(&bucket);
    overlay.put(Table::Bucket.scope_key(scope), encode_framed(&bucket));
    Ok(is_changed)
}

fn apply_setting(
    bucket: &mut v1::BucketRecord,
    setting: &v1::BucketSetting,
) -> Result<(), Rejection> {
    check_label("setting", &setting.name).map_err(not_allowed)?;
    bucket.settings.retain(|other| other.name != setting.name);
    bucket
        .settings
        .extend(Some(setting.clone()).filter(|setting| !setting.value.is_empty()));
    if setting.value.len() > SETTING_BYTES_MAX || bucket.settings.len() > SETTINGS_MAX {
        return Err(not_allowed(format!(
            "a bucket can have at most {SETTINGS_MAX} settings of up to {SETTING_BYTES_MAX} bytes \
             each"
        )));
    }
    Ok(())
}

fn set_versioning(bucket: &mut v1::BucketRecord, requested: i32) -> Result<(), Rejection> {
    match v1::Versioning::try_from(requested) {
        Ok(v1::Versioning::Suspended) if bucket.lock.is_some() => {
            Err(Rejection::PreconditionFailed(
                "cannot suspend versioning on a bucket with Object Lock".to_owned(),
            ))
        }
        Ok(requested @ (v1::Versioning::Enabled | v1::Versioning::Suspended)) => {
            bucket.set_versioning(requested);
            Ok(())
        }
        Ok(v1::Versioning::Never) | Err(_) => Err(not_allowed(
            "the versioning state must be enabled or suspended",
        )),
    }
}

/// Commits an S3 write: an object, a delete marker or a part of a multipart upload.
pub(crate) fn put(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    durability: &mut DurabilityChecker,
    put: &Put,
) -> Result<Outcome, CommandError> {
    let Put { commit, options } = put;
    let layout = txn.layout;
    let (encoding_profile, latest_profile) = durability.profiles_for(layout, commit)?;
    check_structure(commit, encoding_profile, layout).map_err(Rejection::Malformed)?;
    if let Some(earlier) = by_write_id(txn.overlay, commit.write_id)? {
        return Ok(already_committed(
            layout,
            commit,
            current_encoding(txn.overlay, earlier)?,
        )?);
    }
    if txn
        .overlay
        .get(&keys::deduplicated(commit.write_id))?
        .is_some()
    {
        let reason = format!("write ID {} has already been used", commit.write_id);
        return Err(Rejection::Malformed(reason).into());
    }
    key_rotation::check_not_retired(txn.overlay, commit)?;
    if let Some(original) = &options.original {
        let assessment = durability.assess(layout, commit, latest_profile);
        let unused = v1::ObjectRecord::default();
        let new = next_version(
            layout,
            txn.context,
            commit,
            &unused,
            latest_profile,
            assessment,
        )?;
        return recover(
            txn,
            versions,
            new,
            original,
            options.settings.clone().unwrap_or_default(),
        );
    }
    let is_part = is_part(put)?;
    let scope = ObjectScope::containing(&commit.key);
    let name = keys::object_name(&commit.key);
    let bucket = require_bucket(txn.overlay, &scope)?;
    options
        .upload
        .iter()
        .try_for_each(|upload| check_upload_exists(txn.overlay, &scope, upload))?;
    let object = nearline::object_for_write(txn.overlay, &commit.key)?;
    check_expected_version(&object, options.expected)?;
    let versioning = if is_part {
        v1::Versioning::Never
    } else {
        bucket.versioning()
    };
    let requested = options.settings.clone().unwrap_or_default();
    let settings = v1::VersionSettings {
        is_null: versioning != v1::Versioning::Enabled,
        ..requested
    };
    let settings = object_lock::initial_settings(&bucket, txn.context, commit, settings)?;
    let assessment = durability.assess(layout, commit, latest_profile);
    let committed = CommittedVersion {
        settings,
        ..next_version(
            layout,
            txn.context,
            commit,
            &object,
            latest_profile,
            assessment,
        )?
    };
    let admission = write_quota::admit(txn, commit)?;
    let superseded = superseded_versions(txn.overlay, &name, &object, versioning)?;
    let purged_parts = match &options.upload {
        Some(_) if is_part => superseded.clone(),
        Some(upload) => stored_parts(txn.overlay, &scope, upload)?,
        None => Vec::new(),
    };
    storage_quota::check_put(txn, &versions.open_packs, commit, &purged_parts)?;
    deletion::admit_deletion(txn, &commit.key, &superseded)?;

    admission.count(txn);
    versions.store_version(txn, &name, object, &committed)?;
    deletion::move_to_trash(txn, versions, &commit.key, superseded)?;
    if let Some(upload) = options.upload.as_ref().filter(|_| !is_part) {
        end_upload(txn, versions, &scope, upload)?;
    }
    // If the bucket was never created explicitly, store its record now, so that it continues to
    // exist after its objects are deleted.
    if bucket.created_millis == 0 {
        txn.overlay.put(
            Table::Bucket.scope_key(&scope),
            encode_framed(&v1::BucketRecord {
                created_millis: txn.context.time.0,
                ..bucket
            }),
        );
    }
    Ok(Outcome::Committed {
        version: Box::new(committed),
        created: true,
    })
}

/// Stores a version of a nearline bucket again. It becomes current only if the object has no current
/// version, so the copy job must begin with the one that was current.
fn recover(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    new: CommittedVersion,
    original: &v1::OriginalVersion,
    settings: v1::VersionSettings,
) -> Result<Outcome, CommandError> {
    let key = &new.commit.key.clone();
    let version = VersionNumber(original.version);
    if key.object_name().is_none() || !nearline::is_restoring_key(txn, key)? {
        return Err(
            not_allowed("only a disaster recovery can choose the number of a version").into(),
        );
    }
    if version.0 == 0
        || original.time_millis > txn.context.time.0
        || settings.tags.len() > object_lock::TAGS_BYTES_MAX
    {
        return Err(not_allowed("the version has no number, too many tags or a time in the future; check the cluster's clock").into());
    }
    let name = keys::object_name(key);
    if read_version(txn.overlay, &name, version)?.is_some() {
        return Err(Rejection::PreconditionFailed(format!(
            "version {version} has already been stored"
        ))
        .into());
    }
    let committed = CommittedVersion {
        version,
        highest_version: Some(VersionNumber(original.highest_version))
            .filter(|highest| *highest > version),
        time: WallMillis(original.time_millis),
        origin: parse("origin", original.origin.clone()).map_err(not_allowed)?,
        settings,
        ..new
    };
    versions.insert_version(txn, &name, &committed)?;
    if original.highest_version > 0 {
        history::set_first_version(txn.overlay, &name, version)?;
    }
    let current = read_object(txn.overlay, &name)?.and_then(|object| object.current);
    let replaced = Vec::from_iter(read_version(txn.overlay, &name, version)?);
    if committed.settings.is_null
        && current.is_some_and(|current| current.version != version.0 && is_null_version(&current))
    {
        // A new write has replaced this version. If it cannot be deleted, it is kept as after a restore.
        match deletion::admit_deletion(txn, key, &replaced) {
            Ok(()) => deletion::move_to_trash(txn, versions, key, replaced)?,
            Err(CommandError::Rejected(_)) => {}
            Err(fatal) => return Err(fatal),
        }
    }
    objects::keep_one_null(txn.overlay, &name)?;
    Ok(Outcome::Committed {
        version: Box::new(committed),
        created: true,
    })
}

pub(crate) fn apply(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    BucketChange { scope, kind }: &BucketChange,
) -> Result<Outcome, CommandError> {
    // Setting the first access policy makes the retention clock (see `crate::retention`) jump to
    // catalog time, which could make existing locks expire early. Object Lock therefore requires a
    // policy.
    if matches!(kind, Kind::Create(true) | Kind::Lock(_)) && txn.policy.message().version == 0 {
        return Err(not_allowed(
            "cannot enable Object Lock: the cluster has no access policy yet; `pacsvault \
             access key create` creates one",
        )
        .into());
    }
    match kind {
        Kind::Create(has_lock) => {
            create_bucket(txn, scope, has_lock.then(v1::ObjectLock::default))?
        }
        Kind::Remove(_) => remove_bucket(txn, scope)?,
        Kind::Versioning(requested) => {
            let detail = if *requested == v1::Versioning::Enabled as i32 {
                "versioning enabled"
            } else {
                "versioning suspended"
            };
            configure(txn, scope, detail, |bucket| {
                set_versioning(bucket, *requested)
            })?;
        }
        Kind::Lock(requested) => {
            configure(
                txn,
                scope,
                &object_lock::describe_default(requested),
                |bucket| object_lock::configure(bucket, *requested),
            )?;
        }
        Kind::Setting(setting) => configure(txn, scope, &setting.name, |bucket| {
            apply_setting(bucket, setting)
        })?,
        Kind::UpdateVersion(update) => update_version(txn, versions, scope, update)?,
        Kind::Delete(v1::VersionName { name, version }) => {
            let txn = &mut txn.with_context(CommandContext {
                bypasses_governance: true,
                ..txn.context
            });
            return deletion::delete(
                txn,
                versions,
                &object_key(scope, name)?,
                Some(VersionNumber(*version)),
            );
        }
        Kind::BeginUpload(upload) => begin_upload(txn.overlay, txn.context, scope, upload)?,
        Kind::AbortUpload(upload) => end_upload(txn, versions, scope, upload)?,
    }
    Ok(Outcome::Done)
}

fn create_bucket(
    txn: &mut Txn<'_, '_>,
    scope: &ObjectScope,
    lock: Option<v1::ObjectLock>,
) -> Result<(), CommandError> {
    let name = scope
        .bucket()
        .ok_or_else(|| not_allowed(format!("cannot create bucket {scope}: the name is invalid")))?;
    match find(txn.overlay, scope)? {
        Some(bucket) if bucket.lock.is_none() && lock.is_some() => {
            Err(Rejection::PreconditionFailed(format!(
                "bucket {scope} already exists without Object Lock"
            ))
            .into())
        }
        Some(_) => Ok(()),
        None => {
            let versioning = if lock.is_some() {
                v1::Versioning::Enabled
            } else {
                v1::Versioning::Never
            } as i32;
            let bucket = v1::BucketRecord {
                created_millis: txn.context.time.0,
                versioning,
                lock,
                ..default_record(name)
            };
            txn.overlay
                .put(Table::Bucket.scope_key(scope), encode_framed(&bucket));
            let detail = if lock.is_some() {
                "with Object Lock"
            } else {
                ""
            };
            txn.record(AuditEvent::new(
                "create-bucket",
                Some(scope.clone()),
                detail,
            ));
            Ok(())
        }
    }
}

fn remove_bucket(txn: &mut Txn<'_, '_>, scope: &ObjectScope) -> Result<(), CommandError> {
    if find(txn.overlay, scope)?.is_none() {
        return Ok(());
    }
    if objects::object_count(txn.overlay, scope)? > 0
        || !scan_prefix(txn.overlay, Table::Upload.scope_key(scope), 1)?.is_empty()
    {
        return Err(Rejection::PreconditionFailed(format!("bucket {scope} is not empty")).into());
    }
    txn.overlay.delete(Table::Bucket.scope_key(scope));
    txn.record(AuditEvent::new("delete-bucket", Some(scope.clone()), ""));
    Ok(())
}

fn configure(
    txn: &mut Txn<'_, '_>,
    scope: &ObjectScope,
    detail: &str,
    change: impl FnOnce(&mut v1::BucketRecord) -> Result<(), Rejection>,
) -> Result<(), CommandError> {
    let mut bucket = require_bucket(txn.overlay, scope)?;
    change(&mut bucket)?;
    txn.overlay
        .put(Table::Bucket.scope_key(scope), encode_framed(&bucket));
    txn.record(AuditEvent::new("set-bucket", Some(scope.clone()), detail));
    Ok(())
}

/// Removes an upload, if it exists, and deletes its parts. There are at most [`PARTS_MAX`] parts,
/// and deleting that many takes a few hundred milliseconds.
fn end_upload(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    scope: &ObjectScope,
    upload: &v1::UploadRecord,
) -> Result<(), Error> {
    let row = upload_key(scope, &upload.name, &upload.id);
    if txn.overlay.get(&row)?.is_none() {
        return Ok(());
    }
    txn.overlay.delete(row);
    for part in stored_parts(txn.overlay, scope, upload)? {
        let commit = required("commit", part.commit)?;
        if is_disposable(&commit.media_type)
            && let Err(CommandError::Fatal(error)) = deletion::delete(
                txn,
                versions,
                &parse("key", commit.key)?,
                Some(VersionNumber(part.version)),
            )
        {
            return Err(error);
        }
    }
    Ok(())
}

/// Returns the current version of each part of `upload`.
fn stored_parts(
    view: &dyn View,
    scope: &ObjectScope,
    upload: &v1::UploadRecord,
) -> Result<Vec<v1::StoredVersion>, Error> {
    let prefix =
        keys::object(&[&scope_prefix(scope), parts_prefix(&upload.id).as_bytes()].concat());
    let mut parts = Vec::new();
    for (_, value) in scan_prefix(view, prefix, PARTS_MAX as usize)? {
        parts.extend(decode_framed::<v1::ObjectRecord>("object record", &value)?.current);
    }
    Ok(parts)
}

fn begin_upload(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
    scope: &ObjectScope,
    upload: &v1::UploadRecord,
) -> Result<(), CommandError> {
    let bucket = require_bucket(overlay, scope)?;
    object_key(scope, &upload.name)?;
    let is_valid_id =
        upload.id.len() == 32 && upload.id.bytes().all(|digit| digit.is_ascii_hexdigit());
    if !is_valid_id
        || upload.name.starts_with(RESERVED_PREFIX)
        || upload.encoded_len() > UPLOAD_BYTES_MAX
    {
        return Err(not_allowed(
            "the multipart upload has an invalid ID, a reserved name or too much metadata",
        )
        .into());
    }
    upload
        .settings
        .iter()
        .try_for_each(|settings| object_lock::check_settings(&bucket, settings))?;
    let row = upload_key(scope, &upload.name, &upload.id);
    if overlay.get(&row)?.is_none() {
        let created_by = context.origin.on_behalf_of.clone();
        overlay.put(
            row,
            encode_framed(&v1::UploadRecord {
                created_millis: context.time.0,
                created_by,
                ..upload.clone()
            }),
        );
    }
    Ok(())
}

/// Returns the settings of a version that is written through an interface other than S3. The
/// bucket's default retention applies to it too.
pub(crate) fn default_settings(
    txn: &Txn<'_, '_>,
    commit: &CommitRecord,
) -> Result<v1::VersionSettings, CommandError> {
    match find(txn.overlay, &ObjectScope::containing(&commit.key))? {
        Some(bucket) => Ok(initial_settings(
            &bucket,
            txn.context,
            commit,
            v1::VersionSettings::default(),
        )?),
        None => Ok(v1::VersionSettings::default()),
    }
}

/// Changes the retention, legal hold or tags of one version.
fn update_version(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    scope: &ObjectScope,
    update: &v1::UpdateVersion,
) -> Result<(), CommandError> {
    let target = required("version", update.version.as_ref()).map_err(not_allowed)?;
    let bucket = require_bucket(txn.overlay, scope)?;
    let key = object_key(scope, &target.name)?;
    let version = VersionNumber(target.version);
    let name = keys::object_name(&key);
    let is_updatable = |record: &v1::StoredVersion| {
        record.deleted.is_none() && !is_delete_marker(record) && is_protected(record)
    };
    let mut record = match read_version(txn.overlay, &name, version)?.filter(is_updatable) {
        Some(record) if !is_trashed(txn.overlay, &name, version.0)? => record,
        _ => return Err(Rejection::NotFound(format!("version {version} of {key}")).into()),
    };
    let mut settings = record.settings.take().unwrap_or_default();
    let (action, detail) = match required("kind", update.kind.as_ref()).map_err(not_allowed)? {
        Update::Retention(new) => {
            let is_weaker = |old: &v1::RetainUntil| {
                new.until_millis < old.until_millis || new.compliance != old.compliance
            };
            let overridden = active_retention(txn.overlay, &settings)?.filter(is_weaker);
            if let Some(old) = overridden.filter(|old| old.compliance || !update.bypass_governance)
            {
                return Err(retention_error(&key, version.0, old));
            }
            settings.retention = Some(*new).filter(|new| new.until_millis > 0);
            let action = if overridden.is_some() {
                "bypass-governance"
            } else {
                "retain"
            };
            (
                action,
                format!(
                    " until {}, {}",
                    Date(WallMillis(new.until_millis)),
                    mode_name(new.compliance)
                ),
            )
        }
        Update::LegalHold(enabled) => {
            settings.legal_hold = Some(*enabled);
            (if *enabled { "hold" } else { "release" }, String::new())
        }
        Update::Tags(tags) => {
            settings.tags = tags.clone();
            ("tag", String::new())
        }
    };
    check_settings(&bucket, &settings)?;

    schedule_expiry(txn.overlay, &settings)?;
    record.settings = Some(settings).filter(|settings| *settings != v1::VersionSettings::default());
    let object = read_object(txn.overlay, &name)?.unwrap_or_default();
    let current = if object
        .current
        .as_ref()
        .is_some_and(|record| record.version == version.0)
    {
        Some(record)
    } else {
        txn.overlay
            .put(keys::version(&name, version), encode_framed(&record));
        object.current.clone()
    };
    versions.set_current(txn, &key, &object, current)?;
    let mut event = AuditEvent::for_version(action, &key, version);
    event.detail.push_str(&detail);
    txn.record(event);
    Ok(())
}
