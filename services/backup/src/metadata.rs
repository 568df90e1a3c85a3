//! The layout of a snapshot: object content as plain files, and catalog metadata as JSON.
//!
//! ```text
//! TENANT/studies/3fa/UID/SERIES/INSTANCE.dcm  the current version; others are INSTANCE~v2.dcm
//! TENANT/studies/3fa/UID/documents/NAME
//! TENANT/studies/3fa/UID/metadata.json        a Collection
//! TENANT/buckets/BUCKET/objects/NAME          in a large bucket: objects/GROUP/NAME (see `groups`)
//! TENANT/buckets/BUCKET/metadata.json         a Collection
//! catalog/                                    cluster-wide data; a tenant named "catalog" uses catalog~
//! ```
//!
//! `3fa` stands for the first three hexadecimal digits of the BLAKE3 digest of the UID. This
//! fan-out keeps directories small, because restic rewrites the entire listing of a directory when
//! any entry changes.
//!
//! # Invariants
//!
//! - Different versions have different paths, even on case-insensitive file systems.
//! - No path component is `..` or longer than 200 bytes.
//! - The metadata of a study or bucket depends only on its versions. The retention dates of studies
//!   and the legal holds on tenants, studies and buckets change independently of the versions, so
//!   they are stored in `catalog/`, as are bucket settings. The S3 Object Lock settings of a
//!   version are stored with that version.

mod bucket;
mod catalog;
mod files;
pub mod groups;
mod identity;
mod json;
mod summary;

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, Read},
    path::PathBuf,
    sync::Arc,
};

use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::{CommittedVersion, buckets::RESERVED_PREFIX, command::Attribute},
    documents::{DELETE_MARKER, is_disposable},
    ids::{self, Digest, ObjectKey, ObjectLocation, ObjectScope, StudyItem, Uid, VersionNumber},
    wire::v1,
};
use pacsvault_ports::peer::{Class, ErrorCode, ListScope, RequestError};
use serde::{Deserialize, Serialize};

use self::json::to_timestamp;
pub use self::{
    bucket::{Bucket, VersionSettings},
    catalog::{
        AUDIT_DIR, CA_FILE, CATALOG_DIR, CHECKPOINT_FILE, CLUSTER_FILE, CONFIG_FILE,
        CatalogIncarnation, Cluster, HOLDS_FILE, HOSTS_FILE, LegalHold, POLICY_FILE, Placement,
        Profile, REASONS_DIR, REPORTS_FILE, RetentionDate,
    },
    files::{CatalogFile, SnapshotFiles, read_json},
    identity::IdentityPage,
    json::{FORMAT_VERSION, to_wall_millis},
    summary::InstanceGroup,
};
pub(crate) use self::{
    catalog::{export_catalog, fetch_overview},
    files::invalid_data,
    identity::IdentityRow,
    json::{pretty_json, text},
    summary::summarize,
};

/// The name of the file that contains a [`Collection`], in the collection's [`scope_dir`].
pub const METADATA_FILE: &str = "metadata.json";

const STUDIES_DIR: &str = "studies";
const BUCKETS_DIR: &str = "buckets";
/// File name stems are truncated to this length. With the hash and version suffixes, a name stays
/// below the 143-byte limit of eCryptfs.
const STEM_BYTES_MAX: usize = 80;
/// The number of hexadecimal digits in a hash suffix. 96 bits make it impractical to find two names
/// with the same suffix.
const HASH_SUFFIX_DIGITS: usize = 24;
/// The number of objects whose versions are looked up concurrently.
pub(crate) const LOOKUP_CONCURRENCY: usize = 16;

/// All versions of a study or bucket, except for deleted versions and disposable ones (derived or
/// temporary data; see `is_disposable`).
#[derive(Clone, Serialize, Deserialize)]
pub struct Collection {
    /// The format version. See [`FORMAT_VERSION`].
    pub format: u32,
    /// `TENANT/STUDY` or `TENANT/@BUCKET`.
    #[serde(with = "text")]
    pub scope: ObjectScope,
    /// The versions that have content, sorted by path.
    pub versions: Vec<Version>,
    /// S3 delete markers. They have no file, and their `path` is empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub delete_markers: Vec<Version>,
    /// The groups of a large bucket, whose versions are listed in separate files.
    /// [`read_collection`] replaces them with their versions.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub groups: BTreeMap<String, groups::Totals>,
}

/// The metadata of one object version. It does not implement `Debug`, because names and attributes
/// can contain PHI.
#[derive(Clone, Serialize, Deserialize)]
pub struct Version {
    /// The path relative to the collection's [`scope_dir`], with `/` as the separator.
    pub path: String,
    /// The plaintext key, as the client wrote it.
    #[serde(with = "text")]
    pub key: ObjectKey,
    /// The version number. Deleted versions leave gaps.
    pub version: u32,
    /// Whether this is the current version of its key.
    pub current: bool,
    pub size_bytes: u64,
    /// The BLAKE3 digest of the content.
    #[serde(with = "text")]
    pub blake3: Digest,
    /// The media type, such as `application/dicom`.
    pub media_type: String,
    /// The name of the profile with which the cluster stored the version.
    pub profile: String,
    /// The time at which the version was stored.
    #[serde(with = "text")]
    pub time: rustic_core::jiff::Timestamp,
    pub origin: Origin,
    /// The searchable attributes. Keys are tags in the DICOM JSON format: eight hexadecimal digits.
    pub attributes: BTreeMap<String, String>,
    /// The Object Lock settings and tags of a version in a bucket.
    #[serde(rename = "s3", default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<VersionSettings>,
    /// The catalog record of an instance that was listed by the cluster, with which it can be read.
    #[serde(skip)]
    pub(crate) record: Option<Arc<CommittedVersion>>,
}

/// The writer of a version. The JSON field names match those of the audit log.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The identity in the writer's certificate.
    pub principal: String,
    /// The user or system for which the principal acted.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub on_behalf_of: String,
    /// The request ID, which also appears in process logs.
    pub request_id: String,
}

impl Collection {
    pub(crate) fn new(scope: &ObjectScope, mut versions: Vec<Version>) -> Self {
        versions.sort_by(Version::walk_order);
        let mut delete_markers: Vec<Version> = versions
            .extract_if(.., |version| version.is_delete_marker())
            .collect();
        delete_markers
            .iter_mut()
            .for_each(|marker| marker.path.clear());
        Self {
            format: FORMAT_VERSION,
            scope: scope.clone(),
            versions,
            delete_markers,
            groups: BTreeMap::new(),
        }
    }

    /// Returns the versions with content, followed by the delete markers.
    pub fn into_versions(self) -> impl Iterator<Item = Version> {
        self.versions.into_iter().chain(self.delete_markers)
    }

    /// Returns the content of [`METADATA_FILE`].
    pub fn to_json(&self) -> Vec<u8> {
        pretty_json(self)
    }

    /// Returns the totals of the versions and groups, or `None` if there are none.
    pub(crate) fn totals(&self) -> Option<groups::Totals> {
        let versions = self.versions.iter().chain(&self.delete_markers);
        versions
            .map(|version| groups::Totals {
                objects: u64::from(!version.is_delete_marker()),
                size_bytes: version.size_bytes,
                first_stored_millis: to_wall_millis(version.time).0,
                highest_version: version.version,
            })
            .chain(self.groups.values().copied())
            .reduce(groups::Totals::merge)
    }
}

impl Version {
    fn from_committed(
        committed: &CommittedVersion,
        current: Option<VersionNumber>,
    ) -> Result<Self, RequestError> {
        let keys_unavailable = || {
            RequestError::new(
                Class::Retry,
                ErrorCode::KeysUnavailable,
                "cannot decrypt object metadata: neither this client nor the node has the keyring",
            )
        };
        let key = committed.key();
        let commit = &committed.commit;
        let origin = &committed.origin;
        Ok(Self {
            path: version_path(
                &key,
                (Some(committed.version) != current).then_some(committed.version),
            ),
            record: key.is_instance().then(|| Arc::new(committed.clone())),
            key,
            version: committed.version.0,
            current: Some(committed.version) == current,
            size_bytes: commit.size_bytes,
            blake3: committed.digest().ok_or_else(keys_unavailable)?,
            media_type: commit.media_type.clone(),
            profile: commit.profile.to_string(),
            time: to_timestamp(committed.time.0),
            origin: Origin {
                principal: origin.principal.to_string(),
                on_behalf_of: origin.on_behalf_of.clone(),
                request_id: origin.request.to_string(),
            },
            attributes: attributes_to_json(committed.attributes()),
            settings: (committed.settings != v1::VersionSettings::default())
                .then(|| VersionSettings::from_record(&committed.settings)),
        })
    }

    /// Returns whether this version is an S3 delete marker.
    pub fn is_delete_marker(&self) -> bool {
        self.media_type == DELETE_MARKER && self.size_bytes == 0 && self.key.object_name().is_some()
    }

    /// Compares paths in the order of a depth-first directory walk.
    pub(crate) fn walk_order(&self, other: &Self) -> Ordering {
        self.path.split('/').cmp(other.path.split('/'))
    }
}

fn attributes_to_json(attributes: &[Attribute]) -> BTreeMap<String, String> {
    let entry = |attribute: &Attribute| (format!("{:08X}", attribute.tag), attribute.value.clone());
    attributes.iter().map(entry).collect()
}

pub(crate) fn attributes_from_json(attributes: &BTreeMap<String, String>) -> Vec<Attribute> {
    let attribute = |(tag, value): (&String, &String)| {
        Some(Attribute {
            tag: u32::from_str_radix(tag, 16).ok()?,
            value: value.clone(),
        })
    };
    attributes.iter().filter_map(attribute).collect()
}

/// Fetches the current metadata of a study or bucket from the cluster. The result has no versions
/// if there is nothing to back up.
///
/// # Errors
/// Fails if access is denied, if the cluster is unavailable, or if neither the client nor the node
/// has the keyring.
pub async fn fetch_collection(
    client: &Client,
    scope: &ObjectScope,
) -> Result<Collection, RequestError> {
    Ok(Collection::new(
        scope,
        fetch_versions(client, scope, None).await?,
    ))
}

/// Fetches the versions and delete markers of a study or bucket, or only those of the object `name`
/// in a bucket.
pub(crate) async fn fetch_versions(
    client: &Client,
    scope: &ObjectScope,
    name: Option<&str>,
) -> Result<Vec<Version>, RequestError> {
    let can_list_versions = scope.bucket().is_some() && client.coordinator().keyring().is_ok();
    if can_list_versions {
        return fetch_bucket_versions(client, scope, name).await;
    }
    let list_scope = match scope.collection.clone() {
        Some(ids::Collection::Study(study)) => ListScope::Study(study),
        Some(ids::Collection::Bucket(bucket)) => ListScope::Bucket {
            bucket,
            prefix: name.unwrap_or_default().to_owned(),
        },
        None => {
            return Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                format!("{scope} is neither a study nor a bucket"),
            ));
        }
    };
    let mut versions = Vec::new();
    let mut token = Vec::new();
    loop {
        let mut page = client
            .list_in_tenant(&scope.tenant, list_scope.clone(), token)
            .await?;
        if name.is_some() {
            // A name sorts before all other names that begin with it, so it is on the first page.
            page.versions.retain(|version| {
                version
                    .commit
                    .key
                    .object_name()
                    .map(|listed| listed.as_str())
                    == name
            });
            page.next_page_token.clear();
        }
        let fetch_history = |current: CommittedVersion| async move {
            let history = client.versions_of(&current).await?;
            let retained = history
                .iter()
                .filter(|version| !is_disposable(&version.commit.media_type));
            retained
                .map(|version| Version::from_committed(version, Some(current.version)))
                .collect::<Result<Vec<_>, RequestError>>()
        };
        let per_object: Vec<Vec<Version>> = stream::iter(page.versions)
            .map(fetch_history)
            .buffered(LOOKUP_CONCURRENCY)
            .try_collect()
            .await?;
        versions.extend(per_object.into_iter().flatten());
        token = page.next_page_token;
        if token.is_empty() {
            return Ok(versions);
        }
    }
}

/// Returns the directory of a tenant, study or bucket in a snapshot.
pub fn scope_dir(scope: &ObjectScope) -> String {
    let suffix = if scope.tenant.as_str() == CATALOG_DIR {
        "~"
    } else {
        ""
    };
    let tenant = format!("{}{suffix}", scope.tenant);
    match &scope.collection {
        None => tenant,
        Some(ids::Collection::Study(study)) => {
            format!(
                "{tenant}/{STUDIES_DIR}/{}/{}",
                fanout_dir(study.as_str()),
                uid_name(study)
            )
        }
        Some(ids::Collection::Bucket(bucket)) => format!("{tenant}/{BUCKETS_DIR}/{bucket}"),
    }
}

/// Returns the path of a version relative to its [`scope_dir`]. `noncurrent` is the version number,
/// or `None` for the current version.
pub fn version_path(key: &ObjectKey, noncurrent: Option<VersionNumber>) -> String {
    let version = noncurrent
        .map(|number| format!("~v{number}"))
        .unwrap_or_default();
    match &key.location {
        ObjectLocation::Study {
            item: StudyItem::Instance { series, instance },
            ..
        } => {
            format!("{}/{}{version}.dcm", uid_name(series), uid_name(instance))
        }
        ObjectLocation::Study {
            item: StudyItem::Document(name),
            ..
        } => format!("documents/{}", file_name(name.as_str(), &version)),
        ObjectLocation::Bucket { name, .. } => {
            format!("objects/{}", file_name(name.as_str(), &version))
        }
    }
}

pub(crate) fn fanout_dir(name: &str) -> String {
    Digest::of(name.as_bytes()).to_string()[..3].to_owned()
}

fn hash_suffix(name: &str) -> String {
    format!(
        "~{}",
        &Digest::of(name.as_bytes()).to_string()[..HASH_SUFFIX_DIGITS]
    )
}

/// Returns the file name for a UID. Some file systems ignore case or a trailing dot, so a UID that
/// contains an uppercase letter or ends with a dot gets a hash suffix.
fn uid_name(uid: &Uid) -> String {
    let uid = uid.as_str();
    let is_portable = !uid.ends_with('.') && !uid.contains(|c: char| c.is_ascii_uppercase());
    if is_portable {
        uid.to_owned()
    } else {
        format!("{uid}{}", hash_suffix(uid))
    }
}

/// Returns a file name that is valid and unique on common file systems. A name that is not portable
/// is sanitized and gets a hash suffix. `version` is a suffix such as `~v2`, or empty, and is
/// inserted before the extension.
fn file_name(name: &str, version: &str) -> String {
    let is_extension = |suffix: &str| {
        (1..=16).contains(&suffix.len()) && suffix.bytes().all(|byte| byte.is_ascii_alphanumeric())
    };
    let extension_start = name
        .rfind('.')
        .filter(|index| *index > 0 && is_extension(&name[index + 1..]))
        .unwrap_or(name.len());
    let (stem, extension) = name.split_at(extension_start);
    let sanitize = |c: char| {
        if c.is_alphanumeric() || "-_.".contains(c) {
            c
        } else {
            '_'
        }
    };
    let mut sanitized: String = stem.chars().map(sanitize).collect();
    sanitized.truncate(
        (0..=STEM_BYTES_MAX.min(sanitized.len()))
            .rfind(|end| sanitized.is_char_boundary(*end))
            .unwrap_or(0),
    );
    let base = sanitized
        .split('.')
        .next()
        .unwrap_or_default()
        .trim_end_matches(|c: char| c.is_ascii_digit());
    let is_device = ["con", "prn", "aux", "nul", "com", "lpt"]
        .iter()
        .any(|device| base.eq_ignore_ascii_case(device));
    if is_device || sanitized.starts_with(['.', '-']) {
        sanitized.insert(0, '_');
    }
    let is_portable = sanitized == stem
        && name.is_ascii()
        && name == name.to_ascii_lowercase()
        && !name.ends_with('.');
    format!(
        "{sanitized}{}{version}{extension}",
        if is_portable {
            String::new()
        } else {
            hash_suffix(name)
        }
    )
}

/// A local directory to which `restic restore` has written a snapshot and all of its parts.
pub struct RestoredDir(pub PathBuf);

impl SnapshotFiles for RestoredDir {
    fn open_part(&self, _: u32, _: &str) -> io::Result<Arc<dyn SnapshotFiles>> {
        Ok(Arc::new(Self(self.0.clone())))
    }

    fn for_reading(self: Arc<Self>, _: &[String]) -> Arc<dyn SnapshotFiles> {
        self
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        fs::read_dir(self.0.join(dir))?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn Read + Send>> {
        Ok(Box::new(fs::File::open(self.0.join(path))?))
    }
}

/// Returns the sorted names in a directory, or an empty list if it does not exist.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn list_sorted(snapshot: &dyn SnapshotFiles, dir: &str) -> io::Result<Vec<String>> {
    let mut names = match snapshot.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        listed => listed?,
    };
    names.sort_unstable();
    Ok(names)
}

/// Reads and validates the metadata of a study or bucket in a snapshot.
///
/// Every key in the result belongs to `scope`, every version occurs once, and no path leaves the
/// collection's directory.
///
/// # Errors
/// Fails if the metadata is unreadable or violates these conditions.
pub fn read_collection(
    snapshot: &dyn SnapshotFiles,
    scope: &ObjectScope,
) -> io::Result<Collection> {
    let file = format!("{}/{METADATA_FILE}", scope_dir(scope));
    let mut collection = read_metadata_file(snapshot, scope, &file)?;
    for (name, totals) in std::mem::take(&mut collection.groups) {
        let group = read_group(snapshot, scope, &name, totals)?;
        collection.versions.extend(group.versions);
        collection.delete_markers.extend(group.delete_markers);
    }
    Ok(collection)
}

/// Reads the metadata of one group of a large bucket, and checks that it has the given totals.
pub(crate) fn read_group(
    snapshot: &dyn SnapshotFiles,
    scope: &ObjectScope,
    name: &str,
    totals: groups::Totals,
) -> io::Result<Collection> {
    let file = format!("{}/{}", scope_dir(scope), groups::metadata_path(name));
    let group = read_metadata_file(snapshot, scope, &file)?;
    if group.totals() == Some(totals) {
        Ok(group)
    } else {
        Err(invalid_data(
            &file,
            "does not match the metadata of its bucket",
        ))
    }
}

/// Reads and validates one file that contains a [`Collection`], without reading its groups.
pub(crate) fn read_metadata_file(
    snapshot: &dyn SnapshotFiles,
    scope: &ObjectScope,
    file: &str,
) -> io::Result<Collection> {
    let collection: Collection = read_json(snapshot, file)?;
    check_format(file, collection.format)?;
    let has_versions = !collection.versions.is_empty() || !collection.delete_markers.is_empty();
    let is_group_name = |name: &String| name.parse::<u64>().is_ok();
    let has_valid_groups = collection.groups.is_empty()
        || (!has_versions && collection.groups.keys().all(is_group_name));
    let mut seen = BTreeSet::new();
    let is_relative_path = |version: &Version| {
        version
            .path
            .split('/')
            .all(|part| !["", ".", ".."].contains(&part))
    };
    let has_valid_entries = collection.versions.iter().all(is_relative_path)
        && collection
            .delete_markers
            .iter()
            .all(Version::is_delete_marker);
    let is_valid = has_valid_entries
        && collection
            .versions
            .iter()
            .chain(&collection.delete_markers)
            .all(|version| {
                version.version > 0
                    && ObjectScope::containing(&version.key) == *scope
                    && seen.insert((&version.key, version.version))
            });
    if is_valid && has_valid_groups && collection.scope == *scope {
        Ok(collection)
    } else {
        Err(invalid_data(
            file,
            "contains an invalid entry, or an entry for another study or bucket",
        ))
    }
}

/// Rejects a file in an unsupported format, such as one that a later release wrote.
///
/// # Errors
/// Fails if `format` is not [`FORMAT_VERSION`].
pub fn check_format(path: &str, format: u32) -> io::Result<()> {
    if format == FORMAT_VERSION {
        Ok(())
    } else {
        Err(invalid_data(
            path,
            &format!("format version {format} is not supported; upgrade pacsvault"),
        ))
    }
}

/// Returns all versions of a bucket or of its object `name`, except disposable ones, fetching up to
/// 1,000 per request. The client must have the keyring.
async fn fetch_bucket_versions(
    client: &Client,
    bucket: &ObjectScope,
    name: Option<&str>,
) -> Result<Vec<Version>, RequestError> {
    let mut versions = Vec::new();
    let mut last_current = None;
    // Listings omit the reserved prefix by default, but interfaces other than S3 can store objects
    // under it.
    for prefix in name.map_or_else(|| vec!["", RESERVED_PREFIX], |name| vec![name]) {
        let scope = bucket.to_string();
        let prefix = prefix.to_owned();
        let mut request = v1::ListObjectsRequest {
            scope,
            prefix,
            versions: true,
            exact: name.is_some(),
            ..Default::default()
        };
        loop {
            let page = match client.buckets().list_objects(request.clone()).await {
                Err(error) if error.class == Class::NotFound => return Ok(Vec::new()),
                page => page?,
            };
            for listed in page
                .versions
                .iter()
                .filter(|listed| !is_disposable(&listed.committed.commit.media_type))
            {
                // Another version of a key may become current between two pages. Only the first
                // version that is listed as current is marked as current.
                let key = &listed.committed.commit.key;
                let is_current =
                    listed.is_current && last_current.replace(key.clone()).as_ref() != Some(key);
                versions.push(Version::from_committed(
                    &listed.committed,
                    is_current.then_some(listed.committed.version),
                )?);
            }
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                break;
            }
        }
    }
    Ok(versions)
}
