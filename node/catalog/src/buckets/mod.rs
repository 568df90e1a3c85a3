//! S3 buckets: their settings, writes that follow their versioning state, and multipart uploads.
//!
//! **Invariants.**
//! - A [`Put`] checks its condition, deletes the versions that it replaces and creates its version atomically.
//! - Replaced versions are [deleted](crate::deletion) like any others. If the deletion is rejected, the write is
//!   rejected too.
//! - An upload ends exactly once, with or without an object. Its parts are deleted in the same step, and no part is
//!   accepted afterwards.
//! - At most one live version of a key is its null version.
//! - A bucket with Object Lock has versioning enabled permanently.
//!
//! SPEC: Amazon S3 User Guide, "Retaining multiple versions of objects" and "Uploading and copying objects using
//! multipart upload".

pub mod listing;

use pacsvault_model::{
    catalog::{
        CommitRecord, CommittedVersion, Error, Outcome, Rejection, View,
        buckets::{Change, PARTS_MAX, Put, RESERVED, SETTING_BYTES_MAX, parts_prefix},
    },
    documents::is_disposable,
    ids::{BucketName, Date, Extent, ObjectKey, ObjectName, STUDIES, VersionNumber, WallMillis},
    policy::check_label,
    wire::{
        frame, open, parse, required,
        v1::{self, bucket_change::Kind, update_version::Kind as Update},
    },
};
use prost::Message;

use crate::{
    audit::Event,
    context::{At, Stop, not_allowed},
    deletion,
    durability::Durability,
    keys,
    object_lock::{self, check_fits, first_terms, lasting, mode, note_expiry, retained},
    objects::{self, by_instance, counts, is_marker, is_null, older_live, read_object, read_version},
    overlay::Overlay,
    tables::{Table, name, read, within},
    trash::is_trashed,
    txn::Txn,
    validation::{check_structure, living, next_version, sealed_before},
    versions::Versions,
};

/// Most settings of a bucket; gateways know three.
const SETTINGS_MAX: usize = 8;
/// Longest record of an upload: a name, a description of 3 KiB, tags.
const UPLOAD_BYTES_MAX: usize = 8 * 1_024 + object_lock::TAGS_BYTES_MAX;

/// The bucket that `extent` is. One that holds objects and was never created has the defaults.
pub fn find(view: &dyn View, extent: &Extent) -> Result<Option<v1::BucketRecord>, Error> {
    let Some(bucket) = extent.bucket() else { return Ok(None) };
    match read(view, &Table::Bucket.of(extent))? {
        None if objects::objects_in(view, extent)? > 0 => Ok(Some(plain(bucket))),
        found => Ok(found),
    }
}

pub(crate) fn plain(bucket: &BucketName) -> v1::BucketRecord {
    v1::BucketRecord { name: bucket.to_string(), ..v1::BucketRecord::default() }
}

fn existing(view: &dyn View, extent: &Extent) -> Result<v1::BucketRecord, Stop> {
    find(view, extent)?.ok_or_else(|| Rejection::NotFound(format!("bucket {extent}")).into())
}

pub(crate) fn upload_row(extent: &Extent, object: &str, id: &str) -> Vec<u8> {
    Table::Upload.key(&[&name(extent), object.as_bytes(), &[0], id.as_bytes()])
}

fn check_begun(view: &dyn View, extent: &Extent, upload: &v1::UploadRecord) -> Result<(), Stop> {
    let found = view.get(&upload_row(extent, &upload.name, &upload.id))?;
    found.map(drop).ok_or_else(|| Rejection::NotFound("multipart upload".to_owned()).into())
}

fn key_in(extent: &Extent, object: &str) -> Result<ObjectKey, Rejection> {
    let name: ObjectName = object.parse().map_err(not_allowed)?;
    let bucket = extent.bucket().ok_or_else(|| not_allowed(format!("{extent} is not a bucket")))?;
    Ok(ObjectKey::in_bucket(extent.tenant.clone(), bucket.clone(), name))
}

/// Whether `put` is a part of its upload. Refuses what is neither that nor an object.
fn is_part(Put { seal, options }: &Put) -> Result<bool, Rejection> {
    let object =
        seal.key.object().ok_or_else(|| not_allowed("this operation applies only to objects in buckets"))?.as_str();
    let is_numbered = |upload: &v1::UploadRecord| {
        let digits = object.strip_prefix(&parts_prefix(&upload.id)).filter(|digits| digits.len() == 5);
        digits.and_then(|digits| digits.parse().ok()).is_some_and(|number| (1..=PARTS_MAX).contains(&number))
    };
    match (object.starts_with(RESERVED), is_disposable(&seal.media_type), &options.upload) {
        (true, true, Some(upload)) if is_numbered(upload) => Ok(true),
        (false, false, upload) if upload.as_ref().is_none_or(|upload| upload.name == object) => Ok(false),
        _ => Err(not_allowed(format!(
            "object names that start with {RESERVED} are reserved for the parts of multipart uploads"
        ))),
    }
}

fn check_expected(object: &v1::ObjectRecord, expected: Option<u32>) -> Result<(), Rejection> {
    let current = object.live.as_ref().filter(|live| !is_marker(live)).map_or(0, |live| live.version);
    match expected {
        Some(expected) if expected != current => {
            Err(Rejection::Unmet("the current version of the object does not match the expected version".to_owned()))
        }
        _ => Ok(()),
    }
}

/// The versions that a new one deletes.
fn replaced(
    view: &dyn View,
    (name, object): (&[u8], &v1::ObjectRecord),
    versioning: v1::Versioning,
) -> Result<Vec<v1::StoredVersion>, Error> {
    Ok(match (versioning, &object.live) {
        (v1::Versioning::Enabled, _) | (_, None) => Vec::new(),
        (_, Some(live)) if is_null(live) => vec![live.clone()],
        // Versions with numbers stay. Without versioning they came through another door, or a restore has put them aside.
        (v1::Versioning::Never | v1::Versioning::Suspended, _) => {
            older_live(view, name)?.into_iter().filter(is_null).collect()
        }
    })
}

/// Takes the record of a bucket from a backup; false when it is so already.
pub(crate) fn adopt(overlay: &mut Overlay<'_>, extent: &Extent, old: &v1::BucketRecord) -> Result<bool, Stop> {
    let name = extent.bucket().ok_or_else(|| not_allowed(format!("{extent} is not a bucket")))?;
    let mut bucket = v1::BucketRecord { created_millis: old.created_millis, ..plain(name) };
    if old.versioning != v1::Versioning::Never as i32 {
        set_versioning(&mut bucket, old.versioning)?;
    }
    old.lock.into_iter().try_for_each(|lock| object_lock::set(&mut bucket, lock))?;
    old.settings.iter().try_for_each(|setting| set(&mut bucket, setting))?;
    let is_new = read(overlay, &Table::Bucket.of(extent))?.as_ref() != Some(&bucket);
    overlay.put(Table::Bucket.of(extent), frame(&bucket));
    Ok(is_new)
}

fn set(bucket: &mut v1::BucketRecord, setting: &v1::BucketSetting) -> Result<(), Rejection> {
    check_label("setting", &setting.name).map_err(not_allowed)?;
    bucket.settings.retain(|other| other.name != setting.name);
    bucket.settings.extend(Some(setting.clone()).filter(|setting| !setting.value.is_empty()));
    if setting.value.len() > SETTING_BYTES_MAX || bucket.settings.len() > SETTINGS_MAX {
        return Err(not_allowed(format!(
            "a bucket can have at most {SETTINGS_MAX} settings of up to {SETTING_BYTES_MAX} bytes each"
        )));
    }
    Ok(())
}

fn set_versioning(bucket: &mut v1::BucketRecord, wanted: i32) -> Result<(), Rejection> {
    match v1::Versioning::try_from(wanted) {
        Ok(v1::Versioning::Suspended) if bucket.lock.is_some() => {
            Err(Rejection::Unmet("cannot suspend versioning on a bucket with Object Lock".to_owned()))
        }
        Ok(wanted @ (v1::Versioning::Enabled | v1::Versioning::Suspended)) => {
            bucket.set_versioning(wanted);
            Ok(())
        }
        Ok(v1::Versioning::Never) | Err(_) => Err(not_allowed("the versioning state must be enabled or suspended")),
    }
}

pub(crate) fn put(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    durability: &mut Durability,
    put: &Put,
) -> Result<Outcome, Stop> {
    let Put { seal, options } = put;
    let layout = txn.layout;
    let (named, promise) = durability.profiles_of(layout, seal)?;
    check_structure(seal, named, layout).map_err(Rejection::Malformed)?;
    if let Some(earlier) = by_instance(txn.overlay, seal.write_id)? {
        return Ok(sealed_before(layout, seal, living(txn.overlay, earlier)?)?);
    }
    if versions.staging.own_stage(seal)?.is_some() {
        return Err(Rejection::Unsettled.into());
    }
    let (is_part, extent, name) = (is_part(put)?, Extent::of(&seal.key), keys::object_name(&seal.key));
    let bucket = existing(txn.overlay, &extent)?;
    options.upload.iter().try_for_each(|upload| check_begun(txn.overlay, &extent, upload))?;
    let object = read_object(txn.overlay, &name)?.unwrap_or_default();
    check_expected(&object, options.expected)?;
    let versioning = if is_part { v1::Versioning::Never } else { bucket.versioning() };
    let asked = options.settings.clone().unwrap_or_default();
    let terms = v1::VersionSettings { is_null: versioning != v1::Versioning::Enabled, ..asked };
    let terms = object_lock::first_terms(&bucket, txn.at, seal, terms)?;
    let worth = durability.worth(layout, seal, promise);
    let sealed = CommittedVersion { settings: terms, ..next_version(layout, txn.at, seal, &object, (promise, worth))? };
    let doomed = replaced(txn.overlay, (&name, &object), versioning)?;
    // Counted by bucket: a writer must not be able to stop all deleting in its tenant.
    deletion::allow_discarding(txn, &seal.key, &extent, &doomed)?;

    versions.store_version(txn, &name, object, &sealed)?;
    deletion::discard(txn, versions, &seal.key, doomed)?;
    if let Some(upload) = options.upload.as_ref().filter(|_| !is_part) {
        end_upload(txn, versions, &extent, upload)?;
    }
    // From now on it outlives its objects.
    if bucket.created_millis == 0 {
        txn.overlay
            .put(Table::Bucket.of(&extent), frame(&v1::BucketRecord { created_millis: txn.at.time.0, ..bucket }));
    }
    Ok(Outcome::Sealed { sealed: Box::new(sealed), first: true })
}

pub(crate) fn apply(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    Change { extent, kind }: &Change,
) -> Result<Outcome, Stop> {
    // The first policy sets the retention clock to whatever wall clocks say then.
    if matches!(kind, Kind::Create(true) | Kind::Lock(_)) && txn.policy.message().version == 0 {
        return Err(not_allowed(
            "cannot enable Object Lock: the cluster has no access policy yet; `pacsvault access-key create` \
             creates one",
        )
        .into());
    }
    match kind {
        Kind::Create(has_lock) => create_bucket(txn, extent, has_lock.then(v1::ObjectLock::default))?,
        Kind::Remove(_) => remove_bucket(txn, versions, extent)?,
        Kind::Versioning(wanted) => {
            let detail =
                if *wanted == v1::Versioning::Enabled as i32 { "versioning enabled" } else { "versioning suspended" };
            configure(txn, extent, detail, |bucket| set_versioning(bucket, *wanted))?;
        }
        Kind::Lock(wanted) => {
            configure(txn, extent, &object_lock::default_in_words(wanted), |it| object_lock::set(it, *wanted))?;
        }
        Kind::Setting(setting) => configure(txn, extent, &setting.name, |it| set(it, setting))?,
        Kind::UpdateVersion(amend) => update_version(txn, versions, extent, amend)?,
        Kind::Delete(v1::VersionName { name, version }) => {
            let txn = &mut txn.with(At { bypasses_governance: true, ..txn.at });
            return deletion::delete(txn, versions, &key_in(extent, name)?, Some(VersionNumber(*version)));
        }
        Kind::BeginUpload(upload) => begin_upload(txn.overlay, txn.at, extent, upload)?,
        Kind::AbortUpload(upload) => end_upload(txn, versions, extent, upload)?,
    }
    Ok(Outcome::Done)
}

fn create_bucket(txn: &mut Txn<'_, '_>, extent: &Extent, lock: Option<v1::ObjectLock>) -> Result<(), Stop> {
    let name = extent.bucket().filter(|name| name.as_str() != STUDIES);
    let name =
        name.ok_or_else(|| not_allowed(format!("cannot create bucket {extent}: the name is reserved or invalid")))?;
    match find(txn.overlay, extent)? {
        Some(known) if known.lock.is_none() && lock.is_some() => {
            Err(Rejection::Unmet(format!("bucket {extent} already exists without Object Lock")).into())
        }
        Some(_) => Ok(()),
        None => {
            let versioning = if lock.is_some() { v1::Versioning::Enabled } else { v1::Versioning::Never } as i32;
            let bucket = v1::BucketRecord { created_millis: txn.at.time.0, versioning, lock, ..plain(name) };
            txn.overlay.put(Table::Bucket.of(extent), frame(&bucket));
            let detail = if lock.is_some() { "with Object Lock" } else { "" };
            txn.record(Event::new("create-bucket", Some(extent.clone()), detail));
            Ok(())
        }
    }
}

fn remove_bucket(txn: &mut Txn<'_, '_>, versions: &mut Versions, extent: &Extent) -> Result<(), Stop> {
    if find(txn.overlay, extent)?.is_none() {
        return Ok(());
    }
    versions.staging.check_settled(extent)?;
    if objects::objects_in(txn.overlay, extent)? > 0 || !within(txn.overlay, Table::Upload.of(extent), 1)?.is_empty() {
        return Err(Rejection::Unmet(format!("bucket {extent} is not empty")).into());
    }
    txn.overlay.delete(Table::Bucket.of(extent));
    txn.record(Event::new("delete-bucket", Some(extent.clone()), ""));
    Ok(())
}

fn configure(
    txn: &mut Txn<'_, '_>,
    extent: &Extent,
    detail: &str,
    change: impl FnOnce(&mut v1::BucketRecord) -> Result<(), Rejection>,
) -> Result<(), Stop> {
    let mut bucket = existing(txn.overlay, extent)?;
    change(&mut bucket)?;
    txn.overlay.put(Table::Bucket.of(extent), frame(&bucket));
    txn.record(Event::new("set-bucket", Some(extent.clone()), detail));
    Ok(())
}

/// Forgets an upload, if it is there, and deletes its parts: at most [`PARTS_MAX`], in some tenths of a second.
fn end_upload(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    extent: &Extent,
    upload: &v1::UploadRecord,
) -> Result<(), Error> {
    let row = upload_row(extent, &upload.name, &upload.id);
    if txn.overlay.get(&row)?.is_none() {
        return Ok(());
    }
    txn.overlay.delete(row);
    let parts = keys::object(&[&name(extent), parts_prefix(&upload.id).as_bytes()].concat());
    for (_, value) in within(txn.overlay, parts, PARTS_MAX as usize)? {
        let Some(part) = open::<v1::ObjectRecord>("object record", &value)?.live else { continue };
        let seal = required("commit", part.commit)?;
        if is_disposable(&seal.media_type)
            && let Err(Stop::Fail(error)) =
                deletion::delete(txn, versions, &parse("key", seal.key)?, Some(VersionNumber(part.version)))
        {
            return Err(error);
        }
    }
    Ok(())
}

fn begin_upload(overlay: &mut Overlay<'_>, at: At<'_>, extent: &Extent, upload: &v1::UploadRecord) -> Result<(), Stop> {
    let bucket = existing(overlay, extent)?;
    key_in(extent, &upload.name)?;
    let is_id = upload.id.len() == 32 && upload.id.bytes().all(|digit| digit.is_ascii_hexdigit());
    if !is_id || upload.name.starts_with(RESERVED) || upload.encoded_len() > UPLOAD_BYTES_MAX {
        return Err(not_allowed("the multipart upload has an invalid ID, a reserved name or too much metadata").into());
    }
    upload.settings.iter().try_for_each(|terms| object_lock::check_fits(&bucket, terms))?;
    let row = upload_row(extent, &upload.name, &upload.id);
    if overlay.get(&row)?.is_none() {
        let by = at.origin.on_behalf_of.clone();
        overlay.put(row, frame(&v1::UploadRecord { created_millis: at.time.0, created_by: by, ..upload.clone() }));
    }
    Ok(())
}

/// The terms of what is sealed through another door than S3: the default of a bucket holds there, too.
pub(crate) fn default_settings(txn: &Txn<'_, '_>, seal: &CommitRecord) -> Result<v1::VersionSettings, Stop> {
    match find(txn.overlay, &Extent::of(&seal.key))? {
        Some(bucket) => Ok(first_terms(&bucket, txn.at, seal, v1::VersionSettings::default())?),
        None => Ok(v1::VersionSettings::default()),
    }
}

fn update_version(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    extent: &Extent,
    amend: &v1::UpdateVersion,
) -> Result<(), Stop> {
    let of = required("version", amend.version.as_ref()).map_err(not_allowed)?;
    let (bucket, key, version) = (existing(txn.overlay, extent)?, key_in(extent, &of.name)?, VersionNumber(of.version));
    if versions.staging.contains(&key) {
        return Err(Rejection::Unsettled.into());
    }
    let name = keys::object_name(&key);
    let is_there = |record: &v1::StoredVersion| record.deleted.is_none() && !is_marker(record) && counts(record);
    let mut record = match read_version(txn.overlay, &name, version)?.filter(is_there) {
        Some(record) if !is_trashed(txn.overlay, &name, version.0)? => record,
        _ => return Err(Rejection::NotFound(format!("version {version} of {key}")).into()),
    };
    let mut terms = record.settings.take().unwrap_or_default();
    let (action, detail) = match required("kind", amend.kind.as_ref()).map_err(not_allowed)? {
        Update::Retention(new) => {
            let is_weaker =
                |old: &v1::RetainUntil| new.until_millis < old.until_millis || new.compliance != old.compliance;
            let overridden = lasting(txn.overlay, &terms)?.filter(is_weaker);
            if let Some(old) = overridden.filter(|old| old.compliance || !amend.bypass_governance) {
                return Err(retained(&key, version.0, old));
            }
            terms.retention = Some(*new).filter(|new| new.until_millis > 0);
            let action = if overridden.is_some() { "bypass-governance" } else { "retain" };
            (action, format!(" until {}, {}", Date(WallMillis(new.until_millis)), mode(new.compliance)))
        }
        Update::LegalHold(is_on) => {
            terms.legal_hold = Some(*is_on);
            (if *is_on { "hold" } else { "release" }, String::new())
        }
        Update::Tags(tags) => {
            terms.tags = tags.clone();
            ("tag", String::new())
        }
    };
    check_fits(&bucket, &terms)?;

    note_expiry(txn.overlay, &terms);
    record.settings = Some(terms).filter(|terms| *terms != v1::VersionSettings::default());
    let object = read_object(txn.overlay, &name)?.unwrap_or_default();
    let current = if object.live.as_ref().is_some_and(|live| live.version == version.0) {
        Some(record)
    } else {
        txn.overlay.put(keys::version(&name, version), frame(&record));
        object.live.clone()
    };
    versions.set_current(txn, &key, &object, current)?;
    let mut event = Event::of_version(action, &key, version);
    event.detail.push_str(&detail);
    txn.record(event);
    Ok(())
}
