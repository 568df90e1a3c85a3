//! Tests of the verifier against a packer that has the keys and stores whatever it wants.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use bytes::Bytes;
use pacsvault_coordinator::{
    pack::VerifyError,
    pack_format::{ExcerptWriter, Piece},
};
use pacsvault_keys::{ExtentKey, Keys, WriteEncryptor, pack as pack_keys};
use pacsvault_model::{
    codec::Coder,
    ids::{Digest, NodeId, ShardIndex, StripeIndex},
    interleave::{deinterleave, interleave},
    layout::{Layout, NodeState},
    shard::{ShardId, build_headers},
};
use pacsvault_ports::peer::ErrorCode;

use crate::support::{
    content,
    packs::{PackedStudy, attributes, image},
};

const PIXEL_BYTES: u32 = 140_000;
const DATA_KEY: [u8; 32] = [7; 32];

/// The parts of a pack of two members in one joined stripe. Unless a test changes them, they form a
/// valid pack.
struct Forgery {
    study: PackedStudy,
    encryptor: WriteEncryptor,
    /// The key that [`Self::describe_first_member`] stores.
    extent_key: ExtentKey,
    /// The stored bytes of the joined stripe.
    extents: Vec<u8>,
    excerpt_extent_offset: u64,
    excerpt: Piece,
    /// The manifest stripe, if it differs from the manifest in the catalog.
    stored_manifest: Option<Vec<u8>>,
    /// Changes the shards of the joined stripe before their Merkle root is computed.
    edit_shards: fn(&mut [Bytes]),
    /// Changes the records or the volumes after the pack has been stored.
    edit_stored: fn(&mut PackedStudy),
}

impl Forgery {
    async fn new() -> Self {
        let file = image(PIXEL_BYTES);
        let mut study = PackedStudy::new(&[file.clone(), file.clone()], |_| {}).await;
        let commit = &study.pack.commit;
        let keyring = study.coordinator.keyring().unwrap();
        let collection = commit.key.collection();
        let encryptor = pack_keys::begin_pack(
            &keyring,
            &commit.key.tenant,
            &collection,
            commit.write_id,
            DATA_KEY,
        )
        .unwrap();
        for (member, original) in study.manifest.members.iter_mut().zip(&study.originals) {
            member.details = pack_keys::member_details(
                &keyring,
                &encryptor.content_key,
                &original.commit,
                member.extent,
            )
            .unwrap();
        }
        let data_shards = (0..4)
            .zip(&commit.stripes[0].placement)
            .map(|(shard, volume)| {
                let id = ShardId {
                    write_id: commit.write_id,
                    stripe: StripeIndex(0),
                    shard: ShardIndex(shard),
                };
                study.cluster.state().shards[&(*volume, id)].1.clone()
            });
        let stripe_bytes = commit.stripes[0].stripe_bytes.try_into().unwrap();
        Self {
            encryptor,
            extent_key: keyring.extent_key(&study.originals[0].commit).unwrap(),
            extents: deinterleave(&Vec::from_iter(data_shards), stripe_bytes).unwrap(),
            study,
            excerpt_extent_offset: 0,
            excerpt: Piece {
                offset: 0,
                bytes: file.slice(..file.len() - PIXEL_BYTES as usize),
            },
            stored_manifest: None,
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
            extent_key: &self.extent_key,
        };
        let keyring = self.study.coordinator.keyring().unwrap();
        let metadata =
            pack_keys::new_member(&keyring, &self.encryptor.content_key, &description).unwrap();
        member.content_id = metadata.content_id;
        member.details = metadata.details;
    }

    fn store(self) -> PackedStudy {
        let mut study = self.study;
        let mut excerpts = ExcerptWriter::default();
        assert!(excerpts.add(self.excerpt_extent_offset, &[self.excerpt]));
        let commit = &mut study.pack.commit;
        let salt = commit.stripes[1].salt;
        let key = self
            .encryptor
            .content_key
            .excerpt_key(&salt)
            .section_key(&salt, 0);
        let manifest = self
            .stored_manifest
            .unwrap_or_else(|| study.manifest.encode());
        let stripes = [
            self.extents,
            key.encrypt(&excerpts.finish(), true),
            manifest,
        ];
        for (record, bytes) in commit.stripes.iter_mut().zip(&stripes) {
            record.stripe_bytes = bytes.len() as u64;
        }
        commit.size_bytes = commit.plaintext_bytes();
        let code = commit.code;
        let write_id = commit.write_id;
        (commit.content_id, commit.encryption) =
            self.encryptor
                .commit_metadata(Digest([0; 32]), commit.size_bytes, commit.size_bytes);
        for (index, bytes) in (0_u32..).zip(stripes) {
            let label = study.pack.shard_label(StripeIndex(index)).encode();
            let record = &mut study.pack.commit.stripes[index as usize];
            let mut shards = Coder::new(code)
                .encode(interleave(code, &bytes).into())
                .unwrap();
            if index == 0 {
                (self.edit_shards)(&mut shards);
            }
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
    ("differs from the originals", |pack| pack.extents[100] ^= 1),
    ("end of a stripe", |pack| pack.extents.extend([0; 32])),
    ("sections of member 0 differ", |pack| {
        pack.study.manifest.members[0].extent.length -= 1;
        pack.describe_first_member(&image(PIXEL_BYTES), 100);
    }),
    ("excerpt differs", |pack| pack.excerpt.offset += 1),
    ("excerpt belongs to no member", |pack| {
        pack.excerpt_extent_offset = 1
    }),
    ("Merkle root", |pack| {
        pack.edit_shards = |shards| shards.swap(4, 5)
    }),
    ("manifest stripe differs", |pack| {
        let mut manifest = pack.study.manifest.clone();
        manifest.members.pop();
        pack.stored_manifest = Some(manifest.encode());
    }),
    ("member 0 differs", |pack| {
        pack.describe_first_member(b"other content", 100)
    }),
    ("member 0 differs", |pack| {
        pack.describe_first_member(&image(PIXEL_BYTES), 7)
    }),
    ("member 0 differs", |pack| {
        pack.extent_key = pack.encryptor.content_key.extent_key(&[0; 16]);
        pack.describe_first_member(&image(PIXEL_BYTES), 100);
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
    ("member 0 does not follow", |pack| {
        pack.study.manifest.members.remove(0);
        pack.study.originals.remove(0);
    }),
    ("details of the pack", |pack| {
        pack.edit_stored = |study| {
            study.pack.commit.encryption.key = study.originals[0].commit.encryption.key.clone();
        };
    }),
    ("size of the pack", |pack| {
        pack.edit_stored = |study| study.pack.commit.size_bytes += 1
    }),
    ("wrong label", |pack| {
        pack.edit_stored = |study| study.pack.commit.profile_version += 1
    }),
    ("wrong label", |pack| {
        pack.edit_stored = |study| study.pack.commit.stripes[0].salt[0] ^= 1
    }),
    ("no such shard", |pack| {
        pack.edit_stored = |study| study.pack.commit.stripes[0].placement.swap(4, 5)
    }),
    ("shard 5 is corrupt", |pack| {
        pack.edit_stored = |study| {
            for (header, data) in study.cluster.state().shards.values_mut() {
                if header.id.write_id == study.pack.commit.write_id && header.id.shard.0 == 5 {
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

#[tokio::test(start_paused = true)]
async fn verification_does_not_wait_for_a_node_that_is_marked_down() {
    let mut study = PackedStudy::new(&[content(100)], |_| {}).await;
    let mut layout = Layout::clone(&study.cluster.layout);
    layout.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Down;
    study.cluster.state().black_holed_nodes.insert(3);
    study.cluster.state().partitioned_nodes =
        (1..=6).map(|node| (node, layout.clone().into())).collect();
    study.coordinator = study.cluster.coordinator(|_| {});
    let result = tokio::time::timeout(Duration::from_secs(1), study.verify()).await;
    assert!(
        matches!(result, Ok(Err(VerifyError::Unavailable(_)))),
        "{result:?}"
    );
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
    forgery.describe_first_member(b"other content", 100);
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
    assert!(received_bytes < PIXEL_BYTES as usize);
}
