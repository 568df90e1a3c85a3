//! Stores instances, packs them, and applies the switch-over to the minimal catalog.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_coordinator::{
    Coordinator, Options, PutHeader,
    pack::{PackOptions, PackWriter, VerifyError, WrittenPack, verify_pack},
    unthrottled,
};
use pacsvault_model::{
    catalog::{CommittedVersion, Outcome, command::Attribute},
    pack::PackManifest,
};

use super::{TestCluster, content, key};

/// Disables hedged reads and short deadlines, so that the requests do not depend on timing.
pub fn wait_for_every_shard(options: &mut Options) {
    let timeout = Duration::from_secs(60);
    options.background = true;
    options.shard_deadline = timeout;
    options.straggler_grace = timeout;
    options.shard_hedge_delay = timeout;
    options.operation_deadline = timeout;
}

/// Returns a DICOM file whose pixel data compresses to about half of its size.
pub fn image(pixel_bytes: u32) -> Bytes {
    let mut file = vec![0; 128];
    file.extend(b"DICM\x02\0\0\0UL\x04\0\x1c\0\0\0");
    file.extend(b"\x02\0\x10\0UI\x14\x001.2.840.10008.1.2.1\0");
    file.extend(b"\x10\0\x10\0PN\x08\0DOE^JANE");
    file.extend(b"\xe0\x7f\x10\0OW\0\0");
    file.extend(pixel_bytes.to_le_bytes());
    for noise in content(pixel_bytes as usize / 2) {
        file.extend([noise, 0]);
    }
    file.into()
}

/// Returns a Patient ID, which the study shares, and an Instance Number.
pub fn attributes(number: u32) -> Vec<Attribute> {
    let attribute = |tag| Attribute {
        tag,
        value: number.to_string(),
    };
    vec![attribute(0x0010_0020), attribute(0x0020_0013)]
}

pub async fn begin_pack(coordinator: &Coordinator) -> PackWriter<'static> {
    let options = PackOptions {
        tenant: key(0).tenant,
        collection: key(0).collection(),
        profile: None,
        strict: true,
    };
    PackWriter::begin(coordinator, options, &unthrottled)
        .await
        .expect("the pack is started")
}

/// A cluster with one study and its most recently written pack.
pub struct PackedStudy {
    pub cluster: Arc<TestCluster>,
    pub coordinator: Coordinator,
    pub originals: Vec<CommittedVersion>,
    pub pack: CommittedVersion,
    pub manifest: PackManifest,
}

impl PackedStudy {
    /// Stores `contents` as loose instances, and writes a pending pack of them.
    pub async fn new(contents: &[Bytes], configure: impl FnOnce(&mut Options)) -> Self {
        let cluster = TestCluster::new(4, 2);
        let coordinator = cluster.coordinator(|options| {
            wait_for_every_shard(options);
            configure(options);
        });
        for (number, content) in (100..).zip(contents) {
            let mut header = PutHeader::new(key(number), "application/dicom");
            header.attributes = attributes(number);
            coordinator
                .put(header, content.clone())
                .await
                .expect("the instance is stored");
        }
        let originals = cluster.state().versions.clone();
        Self::from_versions(cluster, coordinator, originals).await
    }

    pub async fn from_versions(
        cluster: Arc<TestCluster>,
        coordinator: Coordinator,
        originals: Vec<CommittedVersion>,
    ) -> Self {
        let mut writer = begin_pack(&coordinator).await;
        writer
            .add_versions(&originals)
            .await
            .expect("the versions are copied");
        let written = writer.finish().await.expect("the pack is stored");
        Self {
            originals,
            ..Self::from_written(cluster, coordinator, written)
        }
    }

    pub fn from_written(
        cluster: Arc<TestCluster>,
        coordinator: Coordinator,
        written: WrittenPack,
    ) -> Self {
        let Outcome::Committed { version, .. } = cluster.commit(written.commit) else {
            panic!("the minimal catalog accepts every commit");
        };
        Self {
            cluster,
            coordinator,
            originals: Vec::new(),
            pack: *version,
            manifest: written.manifest,
        }
    }

    pub async fn verify(&self) -> Result<(), VerifyError> {
        let mut originals: Vec<_> = self.originals.iter().cloned().map(Some).collect();
        originals.resize(self.manifest.members.len(), None);
        verify_pack(
            &self.coordinator,
            &self.pack,
            &self.manifest,
            &originals,
            &unthrottled,
        )
        .await
    }

    /// Switches over to the pack, frees all other shards, and returns the records of the members.
    pub fn activate(&self) -> Vec<CommittedVersion> {
        let members: Vec<_> = self
            .manifest
            .members
            .iter()
            .map(|member| member.to_version(&self.pack))
            .collect();
        let mut state = self.cluster.state();
        state.versions = members.clone();
        state.versions.push(self.pack.clone());
        state
            .shards
            .retain(|(_, id), _| id.write_id == self.pack.commit.write_id);
        members
    }
}
