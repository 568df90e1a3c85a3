//! Tests of the verifier against a packer that has the keys and stores whatever it wants.
#![allow(clippy::unwrap_used, reason = "tests")]

use bytes::Bytes;
use pacsvault_coordinator::{
    pack::VerifyError,
    pack_format::{ExcerptWriter, MemberEncoder, Piece},
};
use pacsvault_keys::{ContentKey, Keys, pack as pack_keys};
use pacsvault_model::{
    codec::Coder,
    ids::{Digest, StripeIndex},
    interleave::interleave,
    shard::build_headers,
};
use pacsvault_ports::peer::ErrorCode;

use crate::support::{
    content,
    packs::{PackedStudy, attributes},
};

/// The members are incompressible, so a changed byte of content still decodes.
const MEMBER_BYTES: usize = 140_000;

/// The parts of a pack of two members with one content stripe. Unless a test changes them, they
/// form a valid pack.
struct Forgery {
    study: PackedStudy,
    key: ContentKey,
    extents: Vec<u8>,
    excerpt_extent_offset: u64,
    excerpt: Piece,
    /// The manifest stripe, if it differs from the manifest in the catalog.
    stored_manifest: Option<Vec<u8>>,
    is_interleaved: bool,
    /// Changes the shards before their Merkle root is computed.
    edit_shards: fn(&mut [Bytes]),
    /// Changes the records or the volumes after the pack has been stored.
    edit_stored: fn(&mut PackedStudy),
}

impl Forgery {
    async fn new() -> Self {
        let content = content(MEMBER_BYTES);
        let study = PackedStudy::new(&[content.clone(), content.clone()], |_| {}).await;
        let commit = &study.pack.commit;
        let keyring = study.coordinator.keyring().unwrap();
        let mut extent = Vec::new();
        let mut encoder = MemberEncoder::default();
        encoder.push(&content, &mut extent);
        encoder.finish(&mut extent);
        Self {
            key: keyring
                .unwrap_content_key(&commit.key, &commit.encryption)
                .unwrap(),
            study,
            extents: extent.repeat(2),
            excerpt_extent_offset: 0,
            excerpt: Piece {
                offset: 65_000,
                bytes: content.slice(65_000..66_000),
            },
            stored_manifest: None,
            is_interleaved: true,
            edit_shards: |_| {},
            edit_stored: |_| {},
        }
    }

    /// Gives the first member authentic metadata with another digest or Instance Number.
    fn describe_first_member(&mut self, content: &[u8], number: u32) {
        let member = &mut self.study.manifest.members[0];
        let description = pack_keys::NewMember {
            key: &member.key,
            size_bytes: member.size_bytes,
            digest: Digest::of(content),
            attributes: &attributes(number),
            extent: member.extent,
        };
        let keyring = self.study.coordinator.keyring().unwrap();
        let metadata = pack_keys::new_member(&keyring, &self.key, &description).unwrap();
        member.content_id = metadata.content_id;
        member.details = metadata.details;
    }

    fn store(self) -> PackedStudy {
        let mut study = self.study;
        let mut excerpts = ExcerptWriter::default();
        assert!(excerpts.add(self.excerpt_extent_offset, &[self.excerpt]));
        let tail = excerpts.finish(self.extents.len() as u64);
        let plaintext = [self.extents, tail].concat();
        let commit = &mut study.pack.commit;
        commit.size_bytes = plaintext.len() as u64;
        commit.encryption.extent.length = commit.size_bytes;
        let description = pack_keys::NewMember {
            key: &commit.key,
            size_bytes: commit.size_bytes,
            digest: Digest::of(&plaintext),
            attributes: &[],
            extent: commit.encryption.extent,
        };
        let keyring = study.coordinator.keyring().unwrap();
        let metadata = pack_keys::new_member(&keyring, &self.key, &description).unwrap();
        commit.content_id = metadata.content_id;
        commit.encryption.details = metadata.details;
        let code = study.pack.commit.code;
        let write_id = study.pack.commit.write_id;
        let stripe_key = self
            .key
            .stripe_key(StripeIndex(0), &study.pack.commit.stripes[0].salt, 0);
        let mut encrypted = stripe_key.encrypt(&plaintext, true);
        if self.is_interleaved {
            encrypted = interleave(code, &encrypted);
        }
        let manifest = self
            .stored_manifest
            .unwrap_or_else(|| study.manifest.encode());
        for (index, bytes) in (0_u32..).zip([encrypted, manifest]) {
            let label = study.pack.shard_label(StripeIndex(index)).encode();
            let record = &mut study.pack.commit.stripes[index as usize];
            record.stripe_bytes = bytes.len() as u64;
            let mut shards = Coder::new(code).encode(bytes.into()).unwrap();
            (self.edit_shards)(&mut shards);
            let (root, headers) = build_headers(
                write_id,
                StripeIndex(index),
                code,
                record.stripe_bytes,
                &label,
                &shards,
            );
            record.shard_root = root;
            for ((volume, header), data) in record.placement.iter().zip(headers).zip(shards) {
                study
                    .cluster
                    .state()
                    .shards
                    .insert((*volume, header.id), (header, data));
            }
        }
        (self.edit_stored)(&mut study);
        study
    }
}

/// A part of the expected reason, and the change that causes it.
type Attack = (&'static str, fn(&mut Forgery));

const ATTACKS: &[Attack] = &[
    ("does not match its digest", |pack| pack.extents[100] ^= 1),
    ("block 0", |pack| pack.extents[0] = 9),
    ("table", |pack| *pack.extents.last_mut().unwrap() ^= 1),
    ("where the members end", |pack| pack.extents.push(0)),
    ("excerpt differs", |pack| pack.excerpt.offset += 1),
    ("excerpt extends past", |pack| {
        pack.excerpt.offset = MEMBER_BYTES as u64
    }),
    ("excerpt belongs to no member", |pack| {
        pack.excerpt_extent_offset = 1
    }),
    ("cannot read the end", |pack| pack.is_interleaved = false),
    ("Merkle root", |pack| {
        pack.edit_shards = |shards| shards.swap(4, 5)
    }),
    ("manifest stripe differs", |pack| {
        let mut manifest = pack.study.manifest.clone();
        manifest.members.pop();
        pack.stored_manifest = Some(manifest.encode());
    }),
    ("member 0 differs", |pack| {
        let mut changed = content(MEMBER_BYTES).to_vec();
        changed[0] ^= 1;
        pack.extents[4] ^= 1;
        pack.describe_first_member(&changed, 100);
    }),
    ("member 0 differs", |pack| {
        pack.describe_first_member(&content(MEMBER_BYTES), 7)
    }),
    ("member 0 differs", |pack| {
        let members = &mut pack.study.manifest.members;
        members[0].study = members[1].study.clone();
    }),
    ("member 1 differs", |pack| {
        pack.study.manifest.members[1].time.0 += 1
    }),
    ("member 1 differs", |pack| {
        pack.study.manifest.members[1].media_type.clear()
    }),
    ("details of member 1", |pack| {
        pack.study.manifest.members[1].size_bytes -= 1
    }),
    ("invalid extent", |pack| {
        pack.study.manifest.members[1].extent.length = u64::MAX
    }),
    ("bytes at offset 0", |pack| {
        pack.study.manifest.members.remove(0);
    }),
    ("data key", |pack| {
        let other = pack.study.originals[0].commit.encryption.key.clone();
        pack.study.pack.commit.encryption.key = other;
    }),
    ("size of the pack", |pack| {
        pack.edit_stored = |study| study.pack.commit.size_bytes += 1
    }),
    ("wrong label", |pack| {
        pack.edit_stored = |study| study.pack.commit.profile_version += 1
    }),
    ("no such shard", |pack| {
        pack.edit_stored = |study| study.pack.commit.stripes[0].placement.swap(4, 5)
    }),
    ("shard 5 is corrupt", |pack| {
        pack.edit_stored = |study| {
            for (header, data) in study.cluster.state().shards.values_mut() {
                if header.id.shard.0 == 5 {
                    *data = vec![0; data.len()].into();
                }
            }
        };
    }),
];

#[tokio::test]
async fn malicious_packs_are_invalid() {
    let unchanged = Forgery::new().await.store();
    unchanged.verify().await.unwrap();
    let mut failures = Vec::new();
    for (index, (expected, attack)) in ATTACKS.iter().enumerate() {
        let mut forgery = Forgery::new().await;
        attack(&mut forgery);
        match forgery.store().verify().await {
            Err(VerifyError::Invalid(reason)) if reason.contains(expected) => {}
            result => failures.push(format!("attack {index} ({expected}): {result:?}")),
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[tokio::test]
async fn verification_is_postponed_while_a_node_is_down() {
    let study = PackedStudy::new(&[content(100)], |_| {}).await;
    study.cluster.state().stopped_nodes.insert(3);
    let result = study.verify().await;
    assert!(
        matches!(result, Err(VerifyError::Unavailable(_))),
        "{result:?}"
    );
    study.cluster.state().stopped_nodes.clear();
    study.verify().await.unwrap();
}

#[tokio::test]
async fn verification_is_postponed_without_keys() {
    let mut study = PackedStudy::new(&[content(100)], |_| {}).await;
    study.coordinator = study
        .cluster
        .coordinator(|options| options.keys = Keys::none());
    let result = study.verify().await;
    assert!(
        matches!(result, Err(VerifyError::Unavailable(_))),
        "{result:?}"
    );
}

#[tokio::test]
async fn whole_read_fails_if_content_does_not_match_its_digest() {
    let mut forgery = Forgery::new().await;
    forgery.extents[100] ^= 1;
    let study = forgery.store();
    let mut download = study
        .coordinator
        .read(study.activate().remove(0), 0, None)
        .unwrap();
    let mut received_bytes = 0;
    let error = loop {
        match download
            .next()
            .await
            .expect("the download fails before its end")
        {
            Ok(piece) => received_bytes += piece.len(),
            Err(error) => break error,
        }
    };
    assert_eq!(error.code, ErrorCode::DecryptionFailed);
    assert!(received_bytes < MEMBER_BYTES);
}
