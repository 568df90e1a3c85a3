//! What a snapshot holds, and where: plain files, and what the catalog knows of them as JSON.
//!
//! ```text
//! TENANT/studies/3fa/UID/SERIES/INSTANCE.dcm  the current version; others are INSTANCE~v2.dcm
//! TENANT/studies/3fa/UID/documents/NAME
//! TENANT/studies/3fa/UID/metadata.json        a Collection
//! TENANT/buckets/BUCKET/objects/NAME          in a large bucket: objects/3fa/NAME
//! TENANT/buckets/BUCKET/metadata.json         a Collection
//! catalog/                                    see [`catalog()`]; a tenant of this name has the folder catalog~
//! ```
//!
//! `3fa` begins the BLAKE3 of the UID or key. restic writes the list of a folder anew when anything in it changes, so folders must stay small.
//!
//! To write a snapshot: [`folder`] and [`collection`] for each study and bucket, and [`catalog()`] after them. To read one: [`Snapshot`],
//! [`read_collection`].
//!
//! **Invariants.**
//! - Different versions have different paths, also on file systems that ignore case. No part of a path is `..` or has over 200 bytes.
//! - The facts of a study or bucket follow from its versions alone. Dates and holds, which change by themselves, are in `catalog/`,
//!   and so are the settings of buckets.

mod bucket;
mod catalog;

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, BufReader, Read},
    path::PathBuf,
};

use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::CommittedVersion,
    documents::{DELETE_MARKER, is_disposable},
    ids::{self, Digest, Extent, Leaf, ObjectKey, Place, Uid, VersionNumber, WallMillis},
    wire::v1,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError, Scope};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

pub use self::{
    bucket::{Bucket, Terms},
    catalog::{
        AUDIT, CA, CATALOG, CHECKPOINT, CLUSTER, Cluster, Dates, Entry, HOLDS, Hold, POLICY, Profile, REASONS, REPORTS,
        Until, catalog, retention_file,
    },
};

/// Of all JSON in a snapshot. Fields may be added without changing it.
pub const FORMAT: u32 = 1;
/// Name of the file with a [`Collection`], in its [`folder`].
pub const FACTS: &str = "metadata.json";

const STUDIES: &str = "studies";
const BUCKETS: &str = "buckets";
/// Of a name so many bytes are kept. With a mark and a version it stays below the 143 of eCryptfs.
const STEM_BYTES_MAX: usize = 80;
/// Digits of a mark: 96 bits, so that nobody finds two names with the same one.
const MARK_DIGITS: usize = 24;
/// Objects whose versions are looked up at once.
const LOOKUPS_AT_ONCE: usize = 16;
/// Most files of a bucket in one folder, whose list then has some 3 MiB.
const FLAT_MAX: usize = 10_000;

/// All versions of a study or bucket that are neither deleted nor disposable.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Collection {
    /// [`FORMAT`].
    pub format: u32,
    /// `TENANT/STUDY` or `TENANT/@BUCKET`.
    #[serde(rename = "scope", with = "text")]
    pub extent: Extent,
    /// The files, by their names.
    pub versions: Vec<Version>,
    /// Versions that say that their object is deleted. They have no file, and their `path` is empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub delete_markers: Vec<Version>,
}

/// One file. It has no `Debug`: names and attributes may tell patients.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// Within the collection's [`folder`], with `/` between its parts.
    pub path: String,
    /// As its writer named it.
    #[serde(with = "text")]
    pub key: ObjectKey,
    /// Its number. Those of deleted versions are missing.
    pub version: u32,
    /// Readers get this one of its key.
    pub current: bool,
    /// Of the content.
    pub size_bytes: u64,
    /// Of the content.
    #[serde(with = "text")]
    pub blake3: Digest,
    /// Such as `application/dicom`.
    pub media_type: String,
    /// How the vault kept it.
    pub profile: String,
    /// When it was stored.
    #[serde(with = "text")]
    pub time: jiff::Timestamp,
    /// Who stored it.
    pub origin: Origin,
    /// What searches find it by. Keys are tags as DICOM's JSON has them: eight hexadecimal digits.
    pub attributes: BTreeMap<String, String>,
    /// In a bucket: its lock and tags.
    #[serde(rename = "s3", default, skip_serializing_if = "Option::is_none")]
    pub terms: Option<Terms>,
}

/// Who stored a version. Fields are called as in the audit log.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The certificate.
    #[serde(rename = "principal")]
    pub by: String,
    /// The person or system behind it.
    #[serde(rename = "on_behalf_of", default, skip_serializing_if = "String::is_empty")]
    pub behind: String,
    /// As in the logs of processes.
    #[serde(rename = "request_id")]
    pub request: String,
}

impl Collection {
    fn new(extent: &Extent, mut versions: Vec<Version>) -> Self {
        versions.sort_by(Version::walk_order);
        let mut delete_markers: Vec<Version> = versions.extract_if(.., |one| one.is_marker()).collect();
        delete_markers.iter_mut().for_each(|marker| marker.path.clear());
        if extent.bucket().is_some() && versions.len() > FLAT_MAX {
            for one in &mut versions {
                one.path = one.path.replacen('/', &format!("/{}/", group(&one.key.to_string())), 1);
            }
        }
        Self { format: FORMAT, extent: extent.clone(), versions, delete_markers }
    }

    /// Files and delete markers.
    pub fn into_all(self) -> impl Iterator<Item = Version> {
        self.versions.into_iter().chain(self.delete_markers)
    }

    /// The content of [`FACTS`].
    pub fn to_json(&self) -> Vec<u8> {
        pretty(self)
    }

    /// Of all versions together.
    pub fn size_bytes(&self) -> u64 {
        self.versions.iter().map(|version| version.size_bytes).sum()
    }
}

impl Version {
    fn of(sealed: &CommittedVersion, current: Option<VersionNumber>) -> Result<Self, RequestError> {
        let no_keys = || {
            RequestError::new(
                Class::Retry,
                ErrorCode::KeysUnavailable,
                "cannot decrypt object metadata: neither this client nor the node has the keyring",
            )
        };
        let (key, seal, origin) = (sealed.key(), &sealed.commit, &sealed.origin);
        Ok(Self {
            path: path(&key, (Some(sealed.version) != current).then_some(sealed.version)),
            key,
            version: sealed.version.0,
            current: Some(sealed.version) == current,
            size_bytes: seal.size_bytes,
            blake3: sealed.digest().ok_or_else(no_keys)?,
            media_type: seal.media_type.clone(),
            profile: seal.profile.to_string(),
            time: timestamp(sealed.time.0),
            origin: Origin {
                by: origin.principal.to_string(),
                behind: origin.on_behalf_of.clone(),
                request: origin.request.to_string(),
            },
            attributes: sealed.attributes().iter().map(|it| (format!("{:08X}", it.tag), it.value.clone())).collect(),
            terms: (sealed.settings != v1::VersionSettings::default()).then(|| Terms::of(&sealed.settings)),
        })
    }

    /// Whether it says that its object is deleted.
    pub fn is_marker(&self) -> bool {
        self.media_type == DELETE_MARKER && self.size_bytes == 0 && self.key.object().is_some()
    }

    /// The order of a walk through the folder.
    pub(crate) fn walk_order(&self, other: &Self) -> Ordering {
        self.path.split('/').cmp(other.path.split('/'))
    }
}

/// The facts of a study or bucket as it is now. Without versions when it has nothing that needs a backup.
///
/// # Errors
/// It is denied, nobody answers, or nobody has keys.
pub async fn collection(client: &Client, extent: &Extent) -> Result<Collection, RequestError> {
    let can_list = extent.bucket().is_some() && client.coordinator().keyring().is_ok();
    if can_list {
        return Ok(Collection::new(extent, bucket::versions(client, extent).await?));
    }
    let scope = match extent.collection.clone() {
        Some(ids::Collection::Study(study)) => Scope::Study(study),
        Some(ids::Collection::Bucket(bucket)) => Scope::Bucket { bucket, prefix: String::new() },
        None => {
            return Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                format!("{extent} is neither a study nor a bucket"),
            ));
        }
    };
    let (mut versions, mut token) = (Vec::new(), Vec::new());
    loop {
        let page = client.list_in_tenant(&extent.tenant, scope.clone(), token).await?;
        let of_object = |current: CommittedVersion| async move {
            let all = client.versions_of(&current).await?;
            let wanted = all.iter().filter(|one| !is_disposable(&one.commit.media_type));
            wanted.map(|one| Version::of(one, Some(current.version))).collect::<Result<Vec<_>, RequestError>>()
        };
        let found: Vec<Vec<Version>> =
            stream::iter(page.instances).map(of_object).buffered(LOOKUPS_AT_ONCE).try_collect().await?;
        versions.extend(found.into_iter().flatten());
        token = page.next_page_token;
        if token.is_empty() {
            return Ok(Collection::new(extent, versions));
        }
    }
}

/// The folder of a tenant, a study or a bucket in a snapshot.
pub fn folder(extent: &Extent) -> String {
    let mark = if extent.tenant.as_str() == CATALOG { "~" } else { "" };
    let tenant = format!("{}{mark}", extent.tenant);
    match &extent.collection {
        None => tenant,
        Some(ids::Collection::Study(study)) => {
            format!("{tenant}/{STUDIES}/{}/{}", group(study.as_str()), uid_name(study))
        }
        Some(ids::Collection::Bucket(bucket)) => format!("{tenant}/{BUCKETS}/{bucket}"),
    }
}

/// The path of a version within its [`folder`]. `older` is its number, unless it is the current one.
pub fn path(key: &ObjectKey, older: Option<VersionNumber>) -> String {
    let version = older.map(|number| format!("~v{number}")).unwrap_or_default();
    match &key.place {
        Place::Study { leaf: Leaf::Instance { series, instance }, .. } => {
            format!("{}/{}{version}.dcm", uid_name(series), uid_name(instance))
        }
        Place::Study { leaf: Leaf::Document(name), .. } => format!("documents/{}", file_name(name.as_str(), &version)),
        Place::Bucket { name, .. } => format!("objects/{}", file_name(name.as_str(), &version)),
    }
}

fn group(name: &str) -> String {
    Digest::of(name.as_bytes()).to_string()[..3].to_owned()
}

fn mark(name: &str) -> String {
    format!("~{}", &Digest::of(name.as_bytes()).to_string()[..MARK_DIGITS])
}

/// Some file systems ignore case, or a dot at the end.
fn uid_name(uid: &Uid) -> String {
    let uid = uid.as_str();
    let is_plain = !uid.ends_with('.') && !uid.contains(|c: char| c.is_ascii_uppercase());
    if is_plain { uid.to_owned() } else { format!("{uid}{}", mark(uid)) }
}

/// A name that every file system takes and tells from all others stays. Another is made harmless, and gets a mark.
fn file_name(name: &str, version: &str) -> String {
    let is_extension = |it: &str| (1..=16).contains(&it.len()) && it.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let at = name.rfind('.').filter(|at| *at > 0 && is_extension(&name[at + 1..])).unwrap_or(name.len());
    let (stem, extension) = name.split_at(at);
    let harmless = |c: char| if c.is_alphanumeric() || "-_.".contains(c) { c } else { '_' };
    let mut kept: String = stem.chars().map(harmless).collect();
    kept.truncate((0..=STEM_BYTES_MAX.min(kept.len())).rfind(|end| kept.is_char_boundary(*end)).unwrap_or(0));
    let first = kept.split('.').next().unwrap_or_default().trim_end_matches(|c: char| c.is_ascii_digit());
    let is_device = ["con", "prn", "aux", "nul", "com", "lpt"].iter().any(|it| first.eq_ignore_ascii_case(it));
    if is_device || kept.starts_with(['.', '-']) {
        kept.insert(0, '_');
    }
    let is_plain = kept == stem && name.is_ascii() && name == name.to_ascii_lowercase() && !name.ends_with('.');
    format!("{kept}{}{version}{extension}", if is_plain { String::new() } else { mark(name) })
}

/// A snapshot, in a repository or in a folder. Paths begin at its top, have `/` between their parts, and none in front. Calls may block.
pub trait Snapshot: Send + Sync {
    /// The names in a folder, in any order. `""` is the top.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] when there is no such folder.
    fn list(&self, folder: &str) -> io::Result<Vec<String>>;

    /// The content of a file.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] when there is no such file.
    fn open(&self, path: &str) -> io::Result<Box<dyn Read + Send>>;
}

/// A snapshot that `restic restore` has written into this folder.
pub struct Folder(pub PathBuf);

impl Snapshot for Folder {
    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        fs::read_dir(self.0.join(folder))?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn Read + Send>> {
        Ok(Box::new(fs::File::open(self.0.join(path))?))
    }
}

/// The names in a folder, in order; none when it is not there.
///
/// # Errors
/// It cannot be read.
pub fn names(snapshot: &dyn Snapshot, folder: &str) -> io::Result<Vec<String>> {
    let mut names = match snapshot.list(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        listed => listed?,
    };
    names.sort_unstable();
    Ok(names)
}

/// The facts of a study or bucket in a snapshot. They name only keys of it, each version once, and no path outside its folder.
///
/// # Errors
/// They cannot be read, or are not sound.
pub fn read_collection(snapshot: &dyn Snapshot, extent: &Extent) -> io::Result<Collection> {
    let file = format!("{}/{FACTS}", folder(extent));
    let facts: Collection = read_json(snapshot, &file)?;
    check_format(&file, facts.format)?;
    let mut seen = BTreeSet::new();
    let is_inside = |one: &Version| one.path.split('/').all(|part| !["", ".", ".."].contains(&part));
    let are_apart = facts.versions.iter().all(is_inside) && facts.delete_markers.iter().all(Version::is_marker);
    let is_sound = are_apart
        && facts
            .versions
            .iter()
            .chain(&facts.delete_markers)
            .all(|one| one.version > 0 && Extent::of(&one.key) == *extent && seen.insert((&one.key, one.version)));
    if is_sound && facts.extent == *extent {
        Ok(facts)
    } else {
        Err(invalid(&file, "contains an invalid entry, or an entry for another study or bucket"))
    }
}

/// A file of JSON.
///
/// # Errors
/// It cannot be read, or is something else. The error tells the place, and nothing of the content.
pub fn read_json<T: DeserializeOwned>(snapshot: &dyn Snapshot, path: &str) -> io::Result<T> {
    let file = snapshot.open(path).map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")))?;
    serde_json::from_reader(BufReader::new(file)).map_err(|error| match error.is_io() {
        true => invalid(path, &error.to_string()),
        false => invalid(path, &format!("invalid JSON or unexpected structure at line {}", error.line())),
    })
}

/// Refuses a file of a later release.
///
/// # Errors
/// Its format is not [`FORMAT`].
pub fn check_format(path: &str, format: u32) -> io::Result<()> {
    if format == FORMAT {
        Ok(())
    } else {
        Err(invalid(path, &format!("format version {format} is not supported; upgrade pacsvault")))
    }
}

fn invalid(path: &str, why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{path}: {why}"))
}

fn pretty(value: &impl Serialize) -> Vec<u8> {
    let mut json = serde_json::to_vec_pretty(value).expect("texts and numbers");
    json.push(b'\n');
    json
}

fn timestamp(millis: u64) -> jiff::Timestamp {
    let time = i64::try_from(millis).ok().and_then(|millis| jiff::Timestamp::from_millisecond(millis).ok());
    time.unwrap_or(jiff::Timestamp::MAX)
}

/// A time of the facts as the catalog has it.
pub fn millis(time: jiff::Timestamp) -> WallMillis {
    WallMillis(u64::try_from(time.as_millisecond()).unwrap_or(0))
}

/// A value in JSON as the text that it is shown as.
pub(crate) mod text {
    use std::{fmt::Display, str::FromStr};

    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub fn serialize<S: Serializer>(value: &impl Display, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(value)
    }

    pub fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
        String::deserialize(from)?.parse().map_err(Error::custom)
    }
}
