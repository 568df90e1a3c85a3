//! Verifies redundancy directly from the volumes of a stopped cluster.
//!
//! The inventory opens every volume, verifies every shard, and determines which failures each
//! stripe would survive. It does not consult the catalog: the caller supplies the writes that must
//! exist, normally from receipts.
//!
//! # Invariants
//!
//! - A shard is intact only if its bytes match its digest and its Merkle path is valid. Reading the
//!   inventory fails if two shards of a stripe lead to different Merkle roots.
//! - Failure tolerance is computed by trying each site and each node in turn, independently of the
//!   code under test.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, ensure};
use bytes::Bytes;
use pacsvault_coordinator::pack_format::decode_extent;
use pacsvault_harness::Cluster;
use pacsvault_keys::{Keyring, KeyringFile, file::KEYRING_FILE};
use pacsvault_model::{
    codec::Coder,
    encryption::{FRAME_BYTES, stored_bytes},
    ids::{ClusterId, Digest, NodeName, ShardIndex, StripeIndex, WriteId},
    interleave::deinterleave,
    layout::profile::Code,
    merkle,
    shard::{Label, ShardHeader, ShardId},
};
use pacsvault_security::Authority;
use pacsvault_volume::{FileDisk, Options, Owner, Store, file_disk::FileDiskOptions};

/// Number of shards to list in each call.
const LIST_PAGE_SIZE: usize = 1_000;

/// The site and the node that store a shard.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardLocation {
    pub site: String,
    pub node: String,
}

/// The intact shards of one stripe, and the metadata from their headers.
#[derive(Debug, Clone)]
pub struct Stripe {
    pub code: Code,
    pub stripe_bytes: u64,
    /// The label, which describes the object that the stripe belongs to.
    pub label: Label,
    /// The Merkle root that all shards of the stripe share.
    pub root: Digest,
    /// The locations of each shard.
    pub shards: BTreeMap<ShardIndex, BTreeSet<ShardLocation>>,
}

/// The contents of all volumes of a cluster.
#[derive(Default)]
pub struct Inventory {
    /// The intact shards, by stripe.
    pub stripes: BTreeMap<(WriteId, StripeIndex), Stripe>,
    /// A description of each corrupt shard.
    pub corrupt_shards: Vec<String>,
    volumes: Vec<(ShardLocation, Store)>,
    keyring: Option<Keyring>,
}

/// The amount of data that was verified.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VerificationStats {
    pub writes: usize,
    pub stripes: usize,
    /// The number of distinct intact shards in the verified stripes.
    pub shards: usize,
    /// The number of content bytes that were decoded and compared with their digest.
    pub decoded_bytes: u64,
}

impl Inventory {
    /// Reads all volumes of `cluster`, whose nodes must be stopped.
    pub fn read(cluster: &Cluster) -> anyhow::Result<Self> {
        let cluster_id = Authority::open(&cluster.pki_dir())?.cluster();
        let keyring = Some(KeyringFile::load(&cluster.pki_dir().join(KEYRING_FILE))?.keyring);
        let mut inventory = Self {
            keyring,
            ..Self::default()
        };
        for node in &cluster.nodes {
            ensure!(
                cluster.pid(&node.name).is_none(),
                "node {} is still running",
                node.name
            );
            for path in volume_paths(&node.dir)? {
                let location = ShardLocation {
                    site: node.site.clone(),
                    node: node.name.clone(),
                };
                let store = open_volume(&path, cluster_id, &node.name)
                    .with_context(|| format!("volume {}", path.display()))?;
                inventory.scan_volume(&location, &store)?;
                inventory.volumes.push((location, store));
            }
        }
        Ok(inventory)
    }

    fn scan_volume(&mut self, location: &ShardLocation, store: &Store) -> anyhow::Result<()> {
        let mut after: Option<ShardId> = None;
        loop {
            let page = store.list(after, LIST_PAGE_SIZE);
            let Some(last) = page.last() else {
                return Ok(());
            };
            after = Some(*last);
            for id in page {
                match verify_shard(store, id) {
                    Ok((header, root)) => self.add_shard(location, &header, root)?,
                    Err(reason) => self
                        .corrupt_shards
                        .push(format!("{id} on {location:?}: {reason}")),
                }
            }
        }
    }

    fn add_shard(
        &mut self,
        location: &ShardLocation,
        header: &ShardHeader,
        root: Digest,
    ) -> anyhow::Result<()> {
        let id = header.id;
        let stripe = match self.stripes.entry((id.write_id, id.stripe)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let label = Label::decode(&header.label)?;
                let shards = BTreeMap::new();
                entry.insert(Stripe {
                    code: header.code,
                    stripe_bytes: header.stripe_bytes,
                    label,
                    root,
                    shards,
                })
            }
        };
        ensure!(
            stripe.root == root && stripe.code == header.code,
            "shards of stripe {}/{} disagree about its root: {id} on {location:?}",
            id.write_id,
            id.stripe
        );
        stripe
            .shards
            .entry(id.shard)
            .or_default()
            .insert(location.clone());
        Ok(())
    }

    /// Verifies that every stripe of the `expected` writes has all its shards and survives the loss
    /// of any one site or node. Also decodes each write and compares it with the expected size and
    /// digest.
    pub fn verify_redundancy(
        &self,
        expected: &BTreeMap<WriteId, (u64, Digest)>,
    ) -> anyhow::Result<VerificationStats> {
        let mut stats = VerificationStats::default();
        let mut failures = Vec::new();
        for (write_id, (size_bytes, digest)) in expected {
            let stripes: Vec<_> = self
                .stripes
                .range((*write_id, StripeIndex(0))..=(*write_id, StripeIndex(u32::MAX)))
                .map(|((_, index), stripe)| (*index, stripe))
                .collect();

            for (index, stripe) in &stripes {
                if let Some(reason) = stripe.redundancy_shortfall() {
                    failures.push(format!("{write_id}/{index}: {reason}"));
                }
                stats.shards += stripe.shards.len();
            }
            stats.writes += 1;
            stats.stripes += stripes.len();
            let decoded = self
                .decode(*write_id, &stripes)
                .with_context(|| write_id.to_string())?;
            ensure!(
                decoded.len() as u64 == *size_bytes && Digest::of(&decoded) == *digest,
                "{write_id}: the content decoded from the shards does not match its digest"
            );
            stats.decoded_bytes += decoded.len() as u64;
        }
        ensure!(
            failures.is_empty(),
            "{} stripes are not fully redundant, for example {}",
            failures.len(),
            failures[0]
        );
        Ok(stats)
    }

    /// Decodes and decrypts the content of a write. It uses the `k` shards with the highest indexes
    /// in each stripe, so that the parity shards are exercised.
    fn decode(
        &self,
        write_id: WriteId,
        stripes: &[(StripeIndex, &Stripe)],
    ) -> anyhow::Result<Vec<u8>> {
        let mut content = Vec::new();
        let (_, last_stripe) = stripes.last().context("no stripe")?;
        let label = &last_stripe.label;
        let object = label
            .object
            .as_ref()
            .context("the label of the last stripe has no object metadata")?;
        let content_key = self
            .keyring
            .as_ref()
            .context("no keys")?
            .unwrap_content_key(&label.key, &object.encryption)?;
        let key = content_key.extent_key(&stripes[0].1.label.salt);
        for (index, stripe) in stripes {
            let mut shards: Vec<Option<Bytes>> = vec![None; stripe.code.total()];
            for (shard, locations) in stripe.shards.iter().rev().take(stripe.code.data()) {
                let location = locations.first().context("the shard has no location")?;
                let id = ShardId {
                    write_id,
                    stripe: *index,
                    shard: *shard,
                };
                let stores = self.volumes.iter().filter(|(store_location, store)| {
                    store_location == location && store.contains(id)
                });
                let read = stores
                    .map(|(_, store)| store.read(id, 0, u64::MAX))
                    .find_map(Result::ok);
                shards[usize::from(shard.0)] =
                    Some(read.context("an intact shard cannot be read")?.data);
            }
            let data = Coder::new(stripe.code).data_shards(&shards)?;
            let mut ciphertext = deinterleave(&data, stripe.stripe_bytes.try_into()?)
                .context("the shards are too short")?;
            let offset = content.len() as u64;
            let remaining = object.encryption.extent.length - offset;
            if remaining == 0 {
                break;
            }
            let is_last_section = stored_bytes(remaining) <= stripe.stripe_bytes;
            ciphertext.truncate(stored_bytes(remaining).try_into()?);
            let section_key = key.section_key(&stripe.label.salt, offset);
            let frames = ciphertext.chunks(FRAME_BYTES.try_into()?);
            let frame_count = frames.len();
            for (frame, number) in frames.zip(0_u32..) {
                let is_last = is_last_section && number as usize + 1 == frame_count;
                section_key.decrypt(number, is_last, frame, &mut content)?;
            }
        }
        Ok(decode_extent(&content, object.size_bytes)?)
    }
}

impl Stripe {
    /// Returns the reason why the stripe is not fully redundant: the loss of a site or node would
    /// leave fewer than `k` distinct shards, or a shard is missing.
    fn redundancy_shortfall(&self) -> Option<String> {
        let all_locations: BTreeSet<&ShardLocation> = self.shards.values().flatten().collect();
        let count_surviving = |is_lost: &dyn Fn(&ShardLocation) -> bool| {
            self.shards
                .values()
                .filter(|locations| locations.iter().any(|location| !is_lost(location)))
                .count()
        };
        let sites: BTreeSet<&str> = all_locations
            .iter()
            .map(|location| location.site.as_str())
            .collect();
        for site in sites {
            let remaining = count_surviving(&|location| location.site == site);
            if remaining < self.code.data() {
                return Some(format!(
                    "without site {site} {remaining} shards remain, {} needed",
                    self.code.data()
                ));
            }
        }
        for node in &all_locations {
            let remaining = count_surviving(&|location| location == *node);
            if remaining < self.code.data() {
                return Some(format!(
                    "without node {} {remaining} shards remain, {} needed",
                    node.node,
                    self.code.data()
                ));
            }
        }
        let missing = self.code.total() - self.shards.len();
        (missing > 0).then(|| format!("{missing} of {} shards are missing", self.code.total()))
    }
}

fn volume_paths(node_dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(node_dir)? {
        let path = entry?.path();
        if path.join(pacsvault_volume::format::IDENTITY_NAME).is_file() {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

fn open_volume(path: &Path, cluster: ClusterId, node: &str) -> anyhow::Result<Store> {
    let disk = Arc::new(FileDisk::open(path, FileDiskOptions::default())?);
    let owner = Owner {
        cluster,
        node: node.parse::<NodeName>()?,
    };
    let (store, _) = Store::open(disk, &owner, Options::new(rand::random()))?;
    Ok(store)
}

/// Reads a shard and verifies its digest. Returns its header and the Merkle root that its path
/// leads to.
fn verify_shard(store: &Store, id: ShardId) -> Result<(ShardHeader, Digest), String> {
    let read = store
        .read(id, 0, u64::MAX)
        .map_err(|error| error.to_string())?;
    if Digest::of(&read.data) != read.header.digest {
        return Err("the shard does not match its digest".to_owned());
    }
    let header = read.header;
    let root = merkle::root_from_path(
        header.digest,
        id.shard,
        header.code.total(),
        &header.merkle_path,
    );
    root.map(|root| (header, root))
        .ok_or_else(|| "the Merkle path is invalid".to_owned())
}
