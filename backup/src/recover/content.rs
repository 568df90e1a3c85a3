//! Versions, from a snapshot into a cluster, by ordinary writes.
//!
//! **Invariants.** A write announces size and digest, so the cluster takes no damaged file. Nothing is deleted, and what is there is not
//! written again. The versions of one key are written one after the other.

use std::{
    collections::BTreeMap,
    io::{self, Read},
    sync::Arc,
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_client::{Client, Source};
use pacsvault_coordinator::PutHeader;
use pacsvault_model::{
    catalog::{
        command::{Attribute, Govern},
        history::Point,
        recovery::{Step, Stored},
    },
    ids::{Extent, ObjectKey, VersionNumber},
    layout::Layout,
    origin::{Origin, RequestId},
};
use pacsvault_ports::peer::{ErrorCode, RequestError};
use tokio::sync::{Semaphore, mpsc};

use super::{bucket, propose, read};
use crate::{
    Error,
    facts::{self, Snapshot, Terms, Version},
};

/// Studies under way at once. Each has its facts in memory.
const STUDIES_AT_ONCE: usize = 8;
/// Of a file, read at once.
const PIECE_BYTES: u64 = 1 << 20;
/// Versions of one step: some 80 KiB, and up to 4 MiB of tags.
const BACKDATED_AT_ONCE: usize = 256;
/// What a write ends with when its file is missing, unreadable or not what the facts say.
const DAMAGE: [ErrorCode; 3] = [ErrorCode::FileError, ErrorCode::DigestMismatch, ErrorCode::SizeMismatch];

/// Something that a snapshot should hold, and does not give.
#[derive(Debug, Clone)]
pub struct Lost {
    /// In the snapshot.
    pub path: String,
    /// For people.
    pub why: String,
}

/// What was done, or would be.
#[derive(Debug, Clone, Default)]
pub struct Sums {
    /// Versions that the cluster lacks.
    pub versions: u64,
    /// Their bytes.
    pub size_bytes: u64,
    /// Versions that it has.
    pub present: u64,
    /// Objects whose current version gives way to that of the snapshot.
    pub replaced: u64,
    /// Versions that have another number than they had.
    pub renumbered: u64,
    /// What is damaged.
    pub lost: Vec<Lost>,
}

impl Sums {
    fn add(mut self, other: Self) -> Self {
        self.versions += other.versions;
        self.size_bytes += other.size_bytes;
        self.present += other.present;
        self.replaced += other.replaced;
        self.renumbered += other.renumbered;
        self.lost.extend(other.lost);
        self
    }
}

/// Brings studies and buckets into a cluster.
pub struct Copier<'a> {
    /// With an operator's certificate, and the keyring.
    pub client: &'a Client,
    /// Where from.
    pub snapshot: Arc<dyn Snapshot>,
    /// A recovery is under way: versions get their old numbers, times and origins. Else they are new versions.
    pub is_recovery: bool,
    /// Go on with the later versions of a key when one is damaged. Its number is lost then.
    pub skips_damaged: bool,
    /// Writes under way at once.
    pub jobs: usize,
    /// Is told the bytes of each version that was written.
    pub watch: &'a (dyn Fn(u64) + Sync),
}

/// The versions of one key, each in the order of their numbers.
#[derive(Default)]
struct Object {
    wanted: Vec<Version>,
    present: Vec<Version>,
}

/// What became of an [`Object`].
#[derive(Default)]
struct Copied {
    sums: Sums,
    stored: Vec<Stored>,
    revert: Option<Govern>,
}

impl Copier<'_> {
    /// What [`Copier::copy`] would do. Reads only facts.
    ///
    /// # Errors
    /// The cluster refuses.
    pub async fn plan(&self, extents: &[Extent]) -> Result<Sums, Error> {
        let one = |extent| async move {
            let (objects, mut sums) = self.objects(extent).await?;
            for object in objects {
                for version in &object.wanted {
                    match self.found(&object, version) {
                        Some(_) => sums.present += 1,
                        None => {
                            (sums.versions, sums.size_bytes) = (sums.versions + 1, sums.size_bytes + version.size_bytes)
                        }
                    }
                }
                let current = |all: &[Version]| all.iter().find(|one| one.current).map(|one| one.blake3);
                sums.replaced +=
                    u64::from(current(&object.present).is_some_and(|it| Some(it) != current(&object.wanted)));
            }
            Ok::<_, Error>(sums)
        };
        let all = stream::iter(extents).map(one).buffer_unordered(STUDIES_AT_ONCE);
        all.try_fold(Sums::default(), |sums, one| async { Ok(sums.add(one)) }).await
    }

    /// Writes what the cluster lacks, and makes current what was so. Damage does not end it: see [`Sums::lost`].
    ///
    /// # Errors
    /// The cluster refuses. The same call again goes on.
    pub async fn copy(&self, extents: &[Extent]) -> Result<Sums, Error> {
        let (turns, layout) = (Semaphore::new(self.jobs), self.client.coordinator().true_layout().await?);
        let all = stream::iter(extents).map(|extent| self.collection(extent, &layout, &turns));
        all.buffer_unordered(STUDIES_AT_ONCE).try_fold(Sums::default(), |sums, one| async { Ok(sums.add(one)) }).await
    }

    /// The objects that the snapshot has of a study or bucket; none, and the reason, when its facts are damaged.
    async fn objects(&self, extent: &Extent) -> Result<(Vec<Object>, Sums), Error> {
        let own = extent.clone();
        let wanted = match read(&self.snapshot, move |snapshot| facts::read_collection(snapshot, &own)).await {
            Ok(facts) => facts.into_all(),
            Err(error) => {
                let lost = vec![Lost { path: facts::folder(extent), why: error.to_string() }];
                return Ok((Vec::new(), Sums { lost, ..Sums::default() }));
            }
        };
        let mut objects: BTreeMap<ObjectKey, Object> = BTreeMap::new();
        for version in wanted {
            objects.entry(version.key.clone()).or_default().wanted.push(version);
        }
        for version in facts::collection(self.client, extent).await?.into_all() {
            if let Some(object) = objects.get_mut(&version.key) {
                object.present.push(version);
            }
        }
        for all in objects.values_mut().flat_map(|object| [&mut object.wanted, &mut object.present]) {
            all.sort_by_key(|one| one.version);
        }
        Ok((objects.into_values().collect(), Sums::default()))
    }

    /// The number under which the cluster has this version.
    fn found(&self, object: &Object, wanted: &Version) -> Option<u32> {
        let same =
            || object.present.iter().filter(|one| one.blake3 == wanted.blake3 && one.is_marker() == wanted.is_marker());
        let is_free = self.is_recovery && object.present.last().is_none_or(|last| last.version < wanted.version);
        let other = || same().max_by_key(|one| one.current).filter(|_| !is_free);
        same().find(|one| one.version == wanted.version).or_else(other).map(|one| one.version)
    }

    async fn collection(&self, extent: &Extent, layout: &Layout, turns: &Semaphore) -> Result<Sums, Error> {
        let (objects, mut sums) = self.objects(extent).await?;
        if !self.is_recovery {
            bucket::set_up(self.client, &self.snapshot, extent).await?;
        }
        let one = |object| async move {
            let _turn = turns.acquire().await;
            self.object(object, layout).await
        };
        let (mut copied, mut stored, mut reverts) =
            (stream::iter(objects).map(one).buffer_unordered(self.jobs), vec![], vec![]);
        while let Some(one) = copied.try_next().await? {
            sums = sums.add(one.sums);
            stored.extend(one.stored);
            reverts.extend(one.revert);
        }
        propose(self.client, reverts).await?;
        for some in stored.chunks(BACKDATED_AT_ONCE) {
            propose(self.client, [Govern::Recover(Step::Backdate(some.to_vec()))]).await?;
        }
        Ok(sums)
    }

    async fn object(&self, mut object: Object, layout: &Layout) -> Result<Copied, RequestError> {
        let (mut copied, mut current) = (Copied::default(), None);
        for wanted in std::mem::take(&mut object.wanted) {
            let key = self.client.coordinator().catalog_key(&wanted.key)?;
            let number = if let Some(number) = self.found(&object, &wanted) {
                copied.sums.present += 1;
                number
            } else {
                let number = match self.write(&wanted, (&key, object.present.last()), layout).await {
                    Err(fault) if DAMAGE.contains(&fault.code) => {
                        copied.sums.lost.push(Lost { path: path_of(&wanted), why: fault.message });
                        if self.skips_damaged { continue } else { break }
                    }
                    written => written?,
                };
                (self.watch)(wanted.size_bytes);
                copied.sums.versions += 1;
                copied.sums.size_bytes += wanted.size_bytes;
                object.present.iter_mut().for_each(|one| one.current = false);
                object.present.push(Version { version: number, current: true, terms: None, ..wanted.clone() });
                number
            };
            copied.sums.renumbered += u64::from(number != wanted.version);
            if let Some(has) = object.present.iter().find(|one| !self.is_recovery && one.version == number) {
                bucket::add_terms(self.client, &wanted, has).await?;
            }
            if wanted.current {
                current = Some((key.clone(), number));
            }
            let (version, time) = (VersionNumber(number), facts::millis(wanted.time));
            let origin = origin(&wanted.origin).filter(|_| self.is_recovery);
            let terms = wanted.terms.as_ref().map(Terms::to_record);
            copied.stored.extend(origin.map(|origin| Stored { key, version, time, origin, terms }));
        }
        let is_current = |number| object.present.iter().any(|one| one.current && one.version == number);
        let other = current.filter(|(_, number)| !is_current(*number));
        copied.revert = other.map(|(key, number)| Govern::Revert(key, Point::Version(VersionNumber(number))));
        Ok(copied)
    }

    /// Writes a version behind the `last` one of `key`, as the catalog has it. Answers its number.
    async fn write(
        &self,
        it: &Version,
        (key, last): (&ObjectKey, Option<&Version>),
        layout: &Layout,
    ) -> Result<u32, RequestError> {
        let is_next = last.map_or(it.version == 1, |last| last.version + 1 == it.version && last.blake3 != it.blake3);
        if self.is_recovery && !is_next {
            propose(self.client, [Govern::Recover(Step::Expect(key.clone(), VersionNumber(it.version)))]).await?;
        }
        let attribute = |(tag, value): (&String, &String)| {
            Some(Attribute { tag: u32::from_str_radix(tag, 16).ok()?, value: value.clone() })
        };
        let mut header = PutHeader::new(it.key.clone(), it.media_type.clone());
        header.attributes = it.attributes.iter().filter_map(attribute).collect();
        header.profile = it.profile.parse().ok().filter(|name| layout.profiles.contains_key(name));
        (header.declared_size_bytes, header.declared_digest) = (Some(it.size_bytes), Some(it.blake3));
        let content =
            if it.is_marker() { Source::stream(stream::empty()) } else { source(self.snapshot.clone(), path_of(it)) };
        Ok(self.client.put(header, &content, &|_| {}).await?.receipt.version.0)
    }
}

fn path_of(version: &Version) -> String {
    format!("{}/{}", facts::folder(&Extent::of(&version.key)), version.path)
}

fn origin(told: &facts::Origin) -> Option<Origin> {
    let (principal, request) = (told.by.parse().ok()?, RequestId::parse(&told.request)?);
    Some(Origin { principal, on_behalf_of: told.behind.clone(), request })
}

/// A file of a snapshot, read on a thread that may wait.
fn source(snapshot: Arc<dyn Snapshot>, path: String) -> Source {
    let (sender, mut receiver) = mpsc::channel(1);
    tokio::task::spawn_blocking(move || {
        let send_all = || -> io::Result<()> {
            let mut file = snapshot.open(&path)?;
            loop {
                let mut piece = Vec::new();
                if file.by_ref().take(PIECE_BYTES).read_to_end(&mut piece)? == 0
                    || sender.blocking_send(Ok(Bytes::from(piece))).is_err()
                {
                    return Ok(());
                }
            }
        };
        if let Err(error) = send_all() {
            // Nobody listens when the write was given up.
            let _ = sender.blocking_send(Err(error));
        }
    });
    Source::stream(stream::poll_fn(move |context| receiver.poll_recv(context)))
}
