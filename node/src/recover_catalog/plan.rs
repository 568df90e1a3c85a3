//! Decides which members of the packs on the volumes are restored, and in which order the packs and
//! the loose writes are committed.
//!
//! The volumes can hold several copies of one version: its original write, packs that were made from
//! it, and packs that were made from those. Only the lost catalog recorded which packs had been
//! verified, and a pack cannot be verified without keys. Labels are not authenticated either, so
//! these rules protect against a faulty pack, but not against a write that poses as an original.
//!
//! # Invariants
//!
//! - Every readable loose write is committed.
//! - A member is omitted only in favor of a loose write, of the pack or encoding from which it was
//!   copied, or of an earlier import of the same content. An unverified pack therefore never
//!   displaces its source.
//! - If several packs have a copy and none of these rules applies, any of them may be the verified
//!   one. Each copy is then restored as a version.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use pacsvault_model::{
    catalog::CommitRecord,
    ids::{Digest, ObjectKey, WallMillis, WriteId},
    pack::{PackManifest, PackMember},
};

/// A write whose stripes all have enough shards.
pub struct ReadableWrite {
    pub commit: CommitRecord,
    /// The manifest, if the write is a pack.
    pub manifest: Option<PackManifest>,
}

impl ReadableWrite {
    fn members(&self) -> &[PackMember] {
        self.manifest
            .as_ref()
            .map_or(&[], |manifest| &manifest.members)
    }

    fn has_copy_of(&self, member: &PackMember) -> bool {
        let found = self.members().binary_search_by(|other| {
            (&other.key, other.version).cmp(&(&member.key, member.version))
        });
        found.is_ok() || self.commit.key == member.key
    }
}

pub type ReadableWrites = BTreeMap<WriteId, ReadableWrite>;

/// The position of a version among those of its key, from the oldest content to the newest. All
/// versions of a key that is not in any pack have rank 0.
pub type Rank = usize;

/// One write to commit.
pub struct Step {
    /// The catalog time of the commit. For a loose write, it is the time in the write ID.
    pub time: WallMillis,
    pub commit: CommitRecord,
    pub content: Content,
}

/// The versions that a write restores.
pub enum Content {
    Loose(Rank),
    /// At least one member, in the order of the manifest.
    Members(Vec<(PackMember, Rank)>),
}

/// The commits that rebuild the catalog.
pub struct Plan {
    /// The writes in the order of their IDs, except that a pack precedes the writes that have newer
    /// versions of its members.
    pub steps: Vec<Step>,
    /// The number of packs of which no member is needed.
    pub redundant_packs: u64,
    /// The number of members that are restored in addition to another copy of the same version.
    pub extra_copies: u64,
}

/// A loose write or a member.
#[derive(Clone, Copy)]
struct Candidate<'a> {
    commit: &'a CommitRecord,
    member: Option<&'a PackMember>,
    /// The position of the member in its manifest, or 0 for a loose write.
    position: usize,
}

impl Candidate<'_> {
    fn content_id(&self) -> Digest {
        self.member
            .map_or(self.commit.content_id, |member| member.content_id)
    }

    fn is_imported(&self) -> bool {
        self.member.is_some_and(|member| member.source.is_none())
    }
}

/// Recognizes the writes from which a readable pack was made. Garbage collection may have removed
/// some of their shards, which does not indicate a missing disk.
#[derive(Default)]
pub struct PackSources<'a> {
    sources: BTreeSet<WriteId>,
    newest_encodings: BTreeMap<&'a ObjectKey, WriteId>,
}

impl<'a> PackSources<'a> {
    pub fn new(writes: &'a ReadableWrites) -> Self {
        let mut found = Self::default();
        for (write_id, pack) in writes.iter().filter(|(_, write)| write.manifest.is_some()) {
            let sources = pack.members().iter().filter_map(|member| member.source);
            found.sources.extend(sources);
            found.newest_encodings.insert(&pack.commit.key, *write_id);
        }
        found
    }

    /// Returns whether a readable pack was copied or re-encoded from this write.
    pub fn contains(&self, write_id: WriteId, key: &ObjectKey) -> bool {
        self.sources.contains(&write_id)
            || self
                .newest_encodings
                .get(key)
                .is_some_and(|newest| write_id < *newest)
    }
}

impl Plan {
    pub fn new(mut writes: ReadableWrites) -> Self {
        let mut ranks = BTreeMap::<(WriteId, usize), Rank>::new();
        let mut preceding_packs = BTreeMap::<WriteId, BTreeSet<WriteId>>::new();
        let mut extra_copies = 0;
        for candidates in candidates_by_key(&writes).into_values() {
            let mut previous_member: Option<Candidate<'_>> = None;
            let versions = without_duplicates(&in_version_order(candidates));
            for (rank, candidate) in versions.into_iter().enumerate() {
                let write_id = candidate.commit.write_id;
                ranks.insert((write_id, candidate.position), rank);
                if let Some(previous) = previous_member {
                    let packs = preceding_packs.entry(write_id).or_default();
                    packs.insert(previous.commit.write_id);
                    let version = |member: &PackMember| member.version;
                    let is_same_version =
                        previous.member.map(version) == candidate.member.map(version);
                    extra_copies += u64::from(is_same_version);
                }
                if candidate.member.is_some() {
                    previous_member = Some(candidate);
                }
            }
        }
        let mut plan = Self {
            steps: Vec::new(),
            redundant_packs: 0,
            extra_copies,
        };
        // A depth-first traversal. Each write is removed when it is first visited, so cycles end.
        let mut stack: Vec<(WriteId, ReadableWrite)> = Vec::new();
        while let Some((write_id, write)) = stack.pop().or_else(|| writes.pop_first()) {
            match preceding_packs
                .get_mut(&write_id)
                .and_then(BTreeSet::pop_first)
            {
                Some(pack) => {
                    stack.push((write_id, write));
                    stack.extend(writes.remove_entry(&pack));
                }
                None => {
                    // A pack that is committed early must not advance the clock past other writes.
                    let oldest = stack.first().map_or(write_id, |(oldest, _)| *oldest);
                    plan.push(oldest.time(), write, &ranks);
                }
            }
        }
        plan
    }

    fn push(
        &mut self,
        time: WallMillis,
        write: ReadableWrite,
        ranks: &BTreeMap<(WriteId, usize), Rank>,
    ) {
        let ReadableWrite { commit, manifest } = write;
        let rank_of = |position: usize| ranks.get(&(commit.write_id, position)).copied();
        let content = match manifest {
            None => Content::Loose(rank_of(0).unwrap_or_default()),
            Some(manifest) => {
                let members = manifest.members.into_iter().enumerate();
                let restored = Vec::from_iter(
                    members.filter_map(|(position, member)| Some((member, rank_of(position)?))),
                );
                if restored.is_empty() {
                    self.redundant_packs += 1;
                    return;
                }
                Content::Members(restored)
            }
        };
        self.steps.push(Step {
            time,
            commit,
            content,
        });
    }
}

/// Returns the members whose source is not readable, and the loose writes with the same keys.
fn candidates_by_key(writes: &ReadableWrites) -> BTreeMap<&ObjectKey, Vec<Candidate<'_>>> {
    // Re-encoding preserves the ID of the write that encrypted the content.
    let mut by_first_id = BTreeMap::new();
    for write in writes.values() {
        by_first_id
            .entry(write.commit.encryption.write_id)
            .or_insert(write);
    }
    let mut candidates = BTreeMap::<&ObjectKey, Vec<Candidate<'_>>>::new();
    let mut seen_packs = BTreeSet::new();
    for pack in writes.values().filter(|write| write.manifest.is_some()) {
        let commit = &pack.commit;
        // A later encoding of the same pack may not have been verified.
        if !seen_packs.insert(&commit.key) {
            continue;
        }
        for (position, member) in pack.members().iter().enumerate() {
            let source = member
                .source
                .and_then(|id| writes.get(&id).or_else(|| by_first_id.get(&id).copied()));
            if !source.is_some_and(|source| source.has_copy_of(member)) {
                let candidate = Candidate {
                    commit,
                    member: Some(member),
                    position,
                };
                candidates.entry(&member.key).or_default().push(candidate);
            }
        }
    }
    for ReadableWrite { commit, .. } in writes.values() {
        if let Some(candidates) = candidates.get_mut(&commit.key) {
            candidates.push(Candidate {
                commit,
                member: None,
                position: 0,
            });
        }
    }
    candidates
}

/// Orders the candidates of one key from the oldest content to the newest.
fn in_version_order(mut candidates: Vec<Candidate<'_>>) -> Vec<Candidate<'_>> {
    // Among the copies of one version, the one that is most likely to have been verified comes last:
    // the latest attempt to pack the oldest source.
    candidates.sort_by_key(|candidate| {
        let member = candidate.member;
        let order = member.map(|member| (member.time, member.version, Reverse(member.source)));
        (order, candidate.commit.encryption.write_id)
    });
    let mut loose = candidates
        .iter()
        .filter(|candidate| candidate.member.is_none())
        .peekable();
    let mut ordered = Vec::new();
    for candidate in &candidates {
        let Some(member) = candidate.member else {
            continue;
        };
        while let Some(write) = loose.next_if(|write| precedes(write.commit, member, ordered.len()))
        {
            ordered.push(*write);
        }
        ordered.push(*candidate);
    }
    ordered.extend(loose.copied());
    ordered
}

/// Returns whether the loose `write` is older than `member`, which already has `older_count` older
/// versions.
fn precedes(write: &CommitRecord, member: &PackMember, older_count: usize) -> bool {
    let written = write.encryption.write_id;
    // A disaster recovery writes all versions again but keeps their times, so the time of a member
    // can be earlier than the writes of its older versions.
    let fills_gap = older_count + 1 < member.version.0 as usize
        && member.source.is_some_and(|source| written < source);
    written.time() < member.time || fills_gap
}

/// Removes the members that repeat the content of an adjacent loose write, and the imports that
/// repeat an earlier import. The catalog rejects a repeated import, but its shards remain for a day.
fn without_duplicates<'a>(ordered: &[Candidate<'a>]) -> Vec<Candidate<'a>> {
    let mut kept = Vec::new();
    for run in ordered.chunk_by(|left, right| left.content_id() == right.content_id()) {
        let has_loose = run.iter().any(|candidate| candidate.member.is_none());
        let mut has_import = false;
        for candidate in run {
            let is_duplicate = (has_loose && candidate.member.is_some())
                || (has_import && candidate.is_imported());
            has_import |= candidate.is_imported();
            if !is_duplicate {
                kept.push(*candidate);
            }
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use pacsvault_model::{
        encryption::Encryption,
        ids::{LayoutVersion, VersionNumber},
        pack::PackExtent,
    };

    use super::*;

    /// Returns the ID of the write that started at `time`.
    fn id(time: u64) -> WriteId {
        WriteId::new(WallMillis(time), 0)
    }

    fn key(instance: u64) -> ObjectKey {
        format!("main/1/2/{instance}")
            .parse()
            .expect("the key is valid")
    }

    /// Returns a write whose content is unique to `time`.
    fn loose(time: u64, instance: u64) -> ReadableWrite {
        let commit = CommitRecord {
            write_id: id(time),
            key: key(instance),
            size_bytes: 1,
            content_id: Digest::of(&time.to_be_bytes()),
            profile: "standard".parse().expect("the name is valid"),
            profile_version: 1,
            code: "2+1".parse().expect("the code is valid"),
            layout: LayoutVersion(1),
            stripes: Vec::new(),
            media_type: String::new(),
            encryption: Encryption::placeholder(id(time)),
            strict: false,
            coordinator: String::new(),
        };
        ReadableWrite {
            commit,
            manifest: None,
        }
    }

    /// Returns a copy of `loose(time, instance)`.
    fn member(time: u64, instance: u64, version: u32) -> PackMember {
        PackMember {
            key: key(instance),
            version: VersionNumber(version),
            time: WallMillis(time + 1),
            source: Some(id(time)),
            size_bytes: 1,
            content_id: loose(time, instance).commit.content_id,
            media_type: String::new(),
            extent: PackExtent {
                offset: 0,
                length: 1,
            },
            details: Bytes::new(),
            study: Bytes::new(),
            series: Bytes::new(),
        }
    }

    fn copied_from(source: Option<u64>, member: PackMember) -> PackMember {
        PackMember {
            source: source.map(id),
            ..member
        }
    }

    fn pack(time: u64, members: Vec<PackMember>) -> ReadableWrite {
        let mut commit = loose(time, 0).commit;
        commit.key = format!("main/1/@/pack-{time}")
            .parse()
            .expect("the key is valid");
        ReadableWrite {
            commit,
            manifest: Some(PackManifest { members }),
        }
    }

    fn reencoded(time: u64, mut write: ReadableWrite) -> ReadableWrite {
        write.commit.write_id = id(time);
        write
    }

    fn by_id(writes: Vec<ReadableWrite>) -> ReadableWrites {
        writes
            .into_iter()
            .map(|write| (write.commit.write_id, write))
            .collect()
    }

    /// Returns the restored versions in the order of their commits, each as `WRITE:INSTANCE#RANK`.
    fn restored(writes: Vec<ReadableWrite>) -> String {
        let mut descriptions = Vec::new();
        for Step {
            commit, content, ..
        } in Plan::new(by_id(writes)).steps
        {
            let versions = match content {
                Content::Loose(rank) => vec![(commit.key, rank)],
                Content::Members(members) => members
                    .into_iter()
                    .map(|(member, rank)| (member.key, rank))
                    .collect(),
            };
            for (key, rank) in versions {
                let instance = key.instance().expect("the key is an instance");
                descriptions.push(format!("{}:{instance}#{rank}", commit.write_id.time().0));
            }
        }
        descriptions.join(" ")
    }

    #[test]
    fn only_collected_originals_are_restored_from_pack() {
        let packed = pack(50, vec![member(10, 1, 1), member(20, 2, 1)]);
        assert_eq!(restored(vec![loose(10, 1), packed]), "10:1#0 50:2#0");
    }

    #[test]
    fn faulty_pack_does_not_displace_original() {
        for original in [loose(10, 1), reencoded(60, loose(10, 1))] {
            let expected = format!("{}:1#0", original.commit.write_id.time().0);
            let faulty = pack(50, vec![copied_from(Some(10), member(40, 1, 2))]);
            assert_eq!(restored(vec![original, faulty]), expected);
        }
    }

    #[test]
    fn rewritten_pack_does_not_displace_its_source() {
        let old = pack(50, vec![member(10, 1, 1)]);
        let merged = pack(
            70,
            vec![copied_from(Some(50), member(10, 1, 1)), member(60, 2, 1)],
        );
        assert_eq!(restored(vec![old, merged]), "50:1#0 70:2#0");
    }

    #[test]
    fn oldest_readable_encoding_of_pack_is_restored() {
        let encoding = |time| reencoded(time, pack(50, vec![member(10, 1, 1)]));
        let rewritten = pack(80, vec![copied_from(Some(70), member(10, 1, 1))]);
        assert_eq!(
            restored(vec![encoding(60), encoding(70), rewritten]),
            "60:1#0"
        );
    }

    #[test]
    fn competing_packs_are_all_restored() {
        let attempts = || Vec::from([50, 60].map(|time| pack(time, vec![member(10, 1, 1)])));
        assert_eq!(restored(attempts()), "50:1#0 60:1#1");
        assert_eq!(Plan::new(by_id(attempts())).extra_copies, 1);
    }

    #[test]
    fn rejected_imports_add_no_versions() {
        let import = |time| pack(time, vec![copied_from(None, member(10, 1, 1))]);
        assert_eq!(restored(vec![import(5), loose(10, 1)]), "10:1#0");
        assert_eq!(restored(vec![import(5), import(7)]), "5:1#0");
    }

    #[test]
    fn pack_is_committed_between_older_and_newer_loose_versions() {
        let rewritten = pack(90, vec![copied_from(Some(50), member(20, 1, 2))]);
        let writes = vec![loose(10, 1), loose(30, 1), rewritten];
        assert_eq!(restored(writes), "10:1#0 90:1#1 30:1#2");
    }

    #[test]
    fn backdated_member_follows_its_older_versions() {
        let backdated = PackMember {
            time: WallMillis(1),
            ..member(20, 1, 2)
        };
        let writes = vec![loose(10, 1), pack(50, vec![backdated])];
        assert_eq!(restored(writes), "10:1#0 50:1#1");
    }

    #[test]
    fn ranks_identify_newest_content_if_no_commit_order_does() {
        let first = pack(50, vec![member(10, 1, 1), member(40, 2, 2)]);
        let second = pack(60, vec![member(30, 1, 2), member(20, 2, 1)]);
        assert_eq!(restored(vec![first, second]), "60:1#1 60:2#0 50:1#0 50:2#1");
    }

    #[test]
    fn only_sources_of_readable_packs_may_lack_shards() {
        let writes = by_id(vec![reencoded(60, pack(50, vec![member(10, 1, 1)]))]);
        let pack_key = &writes[&id(60)].commit.key;
        let sources = PackSources::new(&writes);
        assert!(sources.contains(id(10), &key(1)));
        assert!(sources.contains(id(50), pack_key));
        assert!(!sources.contains(id(60), pack_key));
        assert!(!sources.contains(id(20), &key(1)));
    }
}
