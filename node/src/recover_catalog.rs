//! Implements `pacsvault-node recover-catalog`, the last resort when the catalog is lost on every
//! node but the volumes are intact.
//!
//! Recovery has two steps, and all nodes must be stopped for both:
//!
//! 1. On each node, [`take_inventory`] lists the shards on the node's volumes.
//! 2. On one node, [`rebuild`] reads all inventories, initializes the cluster, adds the nodes and
//!    commits every recoverable object. It uses the normal commands and state machine, with a clock
//!    that advances through the times of the original writes.
//!
//! The other nodes then join that node and receive a snapshot from it. Recovery needs no encryption
//! keys, because the encryption metadata is in the shard labels. A label is the part of a shard's
//! header that describes its object. The members of a pack are described by its manifest, whose
//! shards the inventories include.
//!
//! # Invariants
//!
//! - Shard data is never modified. The remains of the old catalog are moved aside, not deleted.
//! - An object is committed only if every stripe has at least `k` shards and the stripe sizes add
//!   up to the object size.
//! - No node may run until the catalog is complete, because garbage collection would delete the
//!   shards that the catalog does not yet reference.
//!
//! # Limitations
//!
//! State that existed only in the catalog is lost: the policy, the audit log, legal holds, the
//! profiles of studies, drains, patient merges and updates, rejections, and deletions whose shards
//! were not yet garbage collected. Recently deleted objects and rejected instances therefore
//! reappear, and a write that was never acknowledged may become visible.
//! A replacement that was refused leaves shards too, so the study of an instance with several
//! contents is withheld until an operator has chosen one.
//! Recovery places a legal hold on every tenant that has recovered objects, because the former
//! holds are unknown.

mod manifest;
mod plan;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{BufReader, BufWriter, Read, Write},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use futures::future::{join_all, ready};
use pacsvault_consensus::{Options, Replica};
use pacsvault_model::{
    catalog::{
        COMMANDS_VERSION, Command, CommitRecord, Outcome, StripeRecord,
        buckets::RESERVED_PREFIX,
        command::{GovernanceCommand, JoinNode},
        history::RestorePoint,
    },
    documents::is_disposable,
    encryption::Salt,
    ids::{
        ClusterId, Digest, Incarnation, LayoutVersion, NodeId, NodeName, ObjectKey, ObjectScope,
        ProfileName, ShardIndex, SiteName, StripeIndex, VersionNumber, VolumeId, WallMillis,
        WriteId,
    },
    layout::{
        DurabilityTarget, Failures, Media, Profile,
        plan::{Topology, defaults_for},
        profile::Code,
    },
    limits::WRITE_WINDOW_MILLIS,
    merkle::root_from_path,
    origin::{Origin, Principal, RequestId},
    pack::{PackCommand, PackManifest, PackMember, is_pack},
    policy::Policy,
    shard::{Label, ObjectLabel, ShardId},
    wire::{Proposal, copy_bytes, parse, parse_fixed, v1},
};
use pacsvault_ports::{
    BoxFuture,
    env::{Env, Job, MonoTime, SharedEnv},
    peer::{Class, ErrorCode, GetStatus, Peer, PeerExt, Reply, Request, RequestError, Target},
};
use pacsvault_runtime::{TokioEnv, wall_now};
use pacsvault_security::identity::key_digest;
use pacsvault_service::{Membership, MembershipOrigin, Registry};
use pacsvault_transport::TonicPeer;
use pacsvault_volume::{Identity, Purpose, ShardVolume, Store, Volume, format::IDENTITY_NAME};
use prost::Message;

use self::plan::{Content, PackSources, Plan, Rank, ReadableWrite, ReadableWrites, Step};
use crate::{
    config::Config,
    credentials,
    daemon::{open_history, open_stores_offline},
    identity::{self, IdentityFile},
    object_store::IfUnused,
    quarantine::QUARANTINE_DIR,
    volumes,
};

/// The number of shard IDs read from a volume's index per call.
const LIST_BATCH_SIZE: usize = 4_096;
/// The maximum number of commits in one proposal.
const COMMIT_BATCH_SIZE: usize = 128;
/// The maximum time between the writes of one batch. All commits of a batch are proposed at the
/// same clock time, which must be within `WRITE_WINDOW_MILLIS` of the time in each write ID.
const BATCH_SPAN_MAX_MILLIS: u64 = 3_600_000;
/// The timeout of the request that checks whether a node is still running.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// If the fraction of stripes with missing shards exceeds the reciprocal of this number (1%), the
/// likely cause is a missing disk or node rather than degraded writes.
const INCOMPLETE_STRIPES_DIVISOR: usize = 100;
/// The maximum number of lines in each list of the final report.
const REPORT_LINES_MAX: usize = 10;

/// Writes an inventory of the shards on this node's volumes to `output_path`. If `confirmed` is
/// true, first moves any remaining Raft log and catalog aside.
///
/// # Errors
///
/// Fails if the node is running, if a volume is missing or unreadable, or if the data directory is
/// in use and `confirmed` is false.
pub async fn take_inventory(
    config: &Config,
    output_path: &Path,
    confirmed: bool,
) -> anyhow::Result<()> {
    let cluster = credentials::load(config)?.cluster();
    let env: SharedEnv = TokioEnv::current();
    for volume in &config.volumes {
        // Check this first. Once the identity file has been moved aside, an empty mount point would
        // be formatted as a new disk.
        let identity_path = volume.path.join(IDENTITY_NAME);
        let advice =
            "mount its disk, or remove the volume from the configuration if it is permanently lost";
        fs::metadata(&identity_path).with_context(|| {
            format!(
                "{} does not contain a volume; {advice}",
                volume.path.display()
            )
        })?;
    }
    if !identity::is_unused(&config.data_dir) {
        ensure!(
            confirmed,
            "{} contains a Raft log and a catalog. If any node still has an intact catalog, start \
             that node instead, and the others will copy it. Otherwise run this command again \
             with --yes to move the log and the catalog aside",
            config.data_dir.display()
        );
        // The lock ensures that the catalog is not moved while the node is running.
        let _lock = identity::lock(&config.data_dir)
            .context("cannot open the data directory (the node must be stopped)")?;
        let backup_dir = move_catalog_aside(&config.data_dir)?;
        println!(
            "Moved the old Raft log and catalog to {}",
            backup_dir.display()
        );
    }
    let volume_identity = config
        .volumes
        .iter()
        .find_map(|volume| Identity::decode(&fs::read(volume.path.join(IDENTITY_NAME)).ok()?).ok());
    let incarnation = volume_identity.map_or_else(
        || Incarnation(rand::random()),
        |volume_identity| volume_identity.incarnation,
    );
    let identity = IdentityFile::open(&config.data_dir, &config.name, cluster, incarnation)?;
    if let Some(history) = open_history(config, &config.data_dir, &env)? {
        history.begin_timeline(None)?;
    }
    write_inventory(config, &identity, output_path, None, |_| {}).await?;
    println!(
        "When you have an inventory from every node, run this on one node: pacsvault-node \
         --config FILE recover-catalog --from INVENTORY..."
    );
    Ok(())
}

/// Describes this node and its shards in `output_path`. For a rewind, it lists only the IDs of
/// recent shards. `prepare` can first add shards to the disks.
pub(crate) async fn write_inventory(
    config: &Config,
    identity: &IdentityFile,
    output_path: &Path,
    rewind: Option<v1::InventoryRewind>,
    prepare: impl FnOnce(&[Arc<Store>]),
) -> anyhow::Result<()> {
    let credentials = credentials::load(config)?;
    let cluster = credentials.cluster();
    let env: SharedEnv = TokioEnv::current();
    let mut opened = volumes::open_all(config, cluster, identity, &env)?;
    if let Some(object_store) = &config.object_store {
        let keys = crate::daemon::load_keys(config, cluster)?;
        let local =
            crate::object_store::open(object_store, &keys, identity, &env, IfUnused::Fail).await?;
        local.volume.refresh_index(true).await?;
        opened.volumes.insert(local.volume.id(), local);
    }
    for absent in &opened.absent {
        eprintln!("warning: {}", absent.message);
    }
    anyhow::ensure!(
        opened.absent.is_empty() || !opened.volumes.is_empty(),
        "no volume can be opened; mount the disks"
    );
    let disks = opened
        .volumes
        .values()
        .filter_map(|local| local.volume.as_disk());
    prepare(&Vec::from_iter(disks.map(Volume::store)));
    let join = JoinNode {
        name: config.name.clone(),
        incarnation: identity.incarnation()?,
        site: config.site.clone(),
        address: config.advertise.clone(),
        roles: config.roles,
        volumes: opened
            .volumes
            .iter()
            .map(|(id, local_volume)| (*id, local_volume.capacity_bytes))
            .collect(),
        version: COMMANDS_VERSION,
        key: Some(key_digest(credentials.chain())?),
    };
    let file = File::create(output_path)
        .with_context(|| format!("cannot write {}", output_path.display()))?;
    let mut file = BufWriter::new(file);
    write_part(&mut file, v1::inventory_part::Kind::Node((&join).into()))?;
    if let Some(rewind) = &rewind {
        write_part(&mut file, v1::inventory_part::Kind::Rewind(rewind.clone()))?;
    }
    let mut shard_count = 0;
    for local_volume in opened.volumes.values() {
        let volume = local_volume.volume.as_ref();
        let mut after = None;
        loop {
            let ids = volume.list(after, LIST_BATCH_SIZE).await?;
            let Some(last) = ids.last() else { break };
            after = Some(*last);
            for id in ids {
                let entry = match &rewind {
                    Some(rewind) if id.write_id.time().0 < rewind.since_millis => continue,
                    Some(_) => Ok(v1::InventoryShard {
                        id: Some((&id).into()),
                        volume: copy_bytes(&volume.id().0),
                        ..Default::default()
                    }),
                    None => inventory_entry(volume, id).await,
                };
                match entry {
                    Ok(entry) => {
                        write_part(&mut file, v1::inventory_part::Kind::Shard(entry))?;
                        shard_count += 1;
                    }
                    // A failed request does not show that the shard is unusable.
                    Err(error)
                        if matches!(
                            error.downcast_ref(),
                            Some(pacsvault_volume::Error::ObjectStore { .. })
                        ) =>
                    {
                        return Err(error);
                    }
                    Err(error) => eprintln!("warning: skipped shard {id}: {error:#}"),
                }
            }
        }
    }
    write_part(&mut file, v1::inventory_part::Kind::Shards(shard_count))?;
    file.into_inner()
        .map_err(|error| error.into_error())?
        .sync_all()?;
    println!(
        "Listed {shard_count} shards from {} volumes in {}",
        opened.volumes.len(),
        output_path.display()
    );
    Ok(())
}

/// Moves the Raft log, the catalog and the identity file into a new subdirectory of `dir`, and
/// returns its path.
fn move_catalog_aside(dir: &Path) -> anyhow::Result<PathBuf> {
    let backup_dir = dir.join(format!("lost-catalog-{}", wall_now().0));
    fs::create_dir(&backup_dir)?;
    for name in ["log", "state", QUARANTINE_DIR, "identity.toml"] {
        match fs::rename(dir.join(name), backup_dir.join(name)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(error)
                    .context(format!("cannot move {name} into {}", backup_dir.display()));
            }
            _ => {}
        }
    }
    Ok(backup_dir)
}

/// Builds the inventory entry of a shard from its header and, for a manifest, from its content.
async fn inventory_entry(
    volume: &dyn ShardVolume,
    id: ShardId,
) -> anyhow::Result<v1::InventoryShard> {
    let header = volume.header(id).await?;
    let root = root_from_path(
        header.digest,
        id.shard,
        header.code.total(),
        &header.merkle_path,
    );
    let mut data = Bytes::new();
    if manifest::is_manifest_shard(&Label::decode(&header.label)?) {
        data = volume
            .get(id, 0, header.shard_bytes(), Purpose::Client)
            .await?
            .data;
        ensure!(
            Digest::of(&data) == header.digest,
            "the shard does not match its digest"
        );
    }
    Ok(v1::InventoryShard {
        id: Some((&id).into()),
        volume: copy_bytes(&volume.id().0),
        code: Some(header.code.into()),
        stripe_bytes: header.stripe_bytes,
        shard_root: copy_bytes(
            &root
                .context("cannot compute the Merkle root from the shard header")?
                .0,
        ),
        label: header.label,
        data,
    })
}

fn write_part(file: &mut impl Write, kind: v1::inventory_part::Kind) -> std::io::Result<()> {
    file.write_all(&v1::InventoryPart { kind: Some(kind) }.encode_length_delimited_to_vec())
}

/// The shards found for one write ID.
#[derive(Default)]
struct RecoveredWrite {
    stripes: BTreeMap<StripeIndex, RecoveredStripe>,
    label: Option<Label>,
    /// The index of the last stripe, and the description of the object from that stripe's label.
    last_stripe: Option<(StripeIndex, ObjectLabel)>,
    /// If the write is a pack, the content of the shards of its manifest.
    manifest_shards: BTreeMap<ShardIndex, Bytes>,
}

struct RecoveredStripe {
    code: Code,
    stripe_bytes: u64,
    salt: Salt,
    shard_root: Digest,
    locations: BTreeMap<ShardIndex, VolumeId>,
}

/// The merged inventories of all nodes.
#[derive(Default)]
pub(crate) struct Inventory {
    pub(crate) nodes: Vec<JoinNode>,
    pub(crate) rewinds: BTreeMap<NodeName, v1::InventoryRewind>,
    /// The shards in the inventories for a rewind, which add nothing to `writes`.
    pub(crate) recent_shards: BTreeMap<ShardId, Vec<VolumeId>>,
    writes: BTreeMap<WriteId, RecoveredWrite>,
}

impl Inventory {
    /// Reads the inventories. Fails if that of this node is missing, or if one of their nodes runs.
    pub(crate) async fn load(config: &Config, inventories: &[PathBuf]) -> anyhow::Result<Self> {
        let mut inventory = Self::default();
        inventories
            .iter()
            .try_for_each(|path| inventory.read_file(path))?;
        // Sort this node first, because the first node to join receives `FIRST_NODE_ID`.
        inventory.nodes.sort_by_key(|node| node.name != config.name);
        ensure!(
            inventory
                .nodes
                .first()
                .is_some_and(|node| node.name == config.name),
            "the inventory of this node ({}) is missing; add it to --from",
            config.name
        );
        let peer = TonicPeer::with_source(config.source_address, credentials::load(config)?);
        let running = join_all(inventory.nodes[1..].iter().map(|node| async {
            let target = Target {
                address: node.address.clone(),
                name: Some(node.name.clone()),
            };
            peer.invoke(&target, GetStatus, STATUS_TIMEOUT)
                .await
                .is_ok()
                .then(|| node.name.to_string())
        }));
        let running: Vec<String> = running.await.into_iter().flatten().collect();
        ensure!(
            running.is_empty(),
            "nodes are still running: {}; stop all nodes so that garbage collection cannot delete \
             shards that are not yet in the catalog",
            running.join(", ")
        );
        Ok(inventory)
    }

    /// Adds the inventory file at `path`. Fails if the file is incomplete or if its node was
    /// already added.
    fn read_file(&mut self, path: &Path) -> anyhow::Result<()> {
        let file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
        let mut file = BufReader::new(file);
        let mut shard_count = 0;
        let incomplete_message = || {
            format!(
                "{} is not a complete inventory; create it again",
                path.display()
            )
        };
        loop {
            match read_part(&mut file).with_context(incomplete_message)? {
                v1::inventory_part::Kind::Node(node) => {
                    let node = JoinNode::try_from(node).with_context(incomplete_message)?;
                    ensure!(
                        !self.nodes.iter().any(|existing| existing.name == node.name),
                        "the inventory of node {} was specified more than once",
                        node.name
                    );
                    self.nodes.push(node);
                }
                v1::inventory_part::Kind::Rewind(rewind) => {
                    let node = self.nodes.last().with_context(incomplete_message)?;
                    self.rewinds.insert(node.name.clone(), rewind);
                }
                v1::inventory_part::Kind::Shard(entry) => {
                    self.add_shard(entry).with_context(incomplete_message)?;
                    shard_count += 1;
                }
                v1::inventory_part::Kind::Shards(expected) => {
                    ensure!(expected == shard_count, "{}", incomplete_message());
                    return Ok(());
                }
            }
        }
    }

    /// Removes all writes from the inventory, and returns those that can be recovered. Counts the
    /// others, and the stripes that are missing shards, in `summary`.
    fn take_readable_writes(&mut self, summary: &mut RecoverySummary) -> ReadableWrites {
        let volumes = self
            .nodes
            .iter()
            .flat_map(|node| &node.volumes)
            .map(|(id, _)| *id)
            .collect();
        let now = wall_now();
        let mut readable = ReadableWrites::new();
        let mut incomplete = Vec::new();
        for (write_id, write) in std::mem::take(&mut self.writes) {
            let failure = match write.to_readable(write_id, &volumes, now) {
                Ok(found) => {
                    readable.insert(write_id, found);
                    None
                }
                Err(reason) => Some(reason),
            };
            if failure.is_some() || write.incomplete_stripes() > 0 {
                incomplete.push((write_id, write, failure));
            } else {
                summary.stripes += write.stripes.len();
            }
        }
        let sources = PackSources::new(&readable);
        for (write_id, write, failure) in incomplete {
            let label = write.label.as_ref();
            if label.is_some_and(|label| sources.contains(write_id, &label.key)) {
                summary.remnants += u64::from(failure.is_some());
                continue;
            }
            summary.stripes += write.stripes.len();
            summary.incomplete_stripes += write.incomplete_stripes();
            if let Some(reason) = failure {
                summary.record_skipped(reason);
            }
        }
        readable
    }

    fn add_shard(&mut self, entry: v1::InventoryShard) -> anyhow::Result<()> {
        let id: ShardId = parse("id", entry.id)?;
        let volume = VolumeId(parse_fixed("volume", &entry.volume)?);
        if !self.rewinds.is_empty() {
            self.recent_shards.entry(id).or_default().push(volume);
            return Ok(());
        }
        let root = Digest(parse_fixed("shard_root", &entry.shard_root)?);
        let code: Code = parse("code", entry.code)?;
        let label = Label::decode(&entry.label)?;
        let write = self.writes.entry(id.write_id).or_default();
        if let Some(object) = &label.object {
            write.last_stripe = Some((id.stripe, object.clone()));
        }
        let salt = label.salt;
        write.label = Some(label);
        let stripe = write
            .stripes
            .entry(id.stripe)
            .or_insert_with(|| RecoveredStripe {
                code,
                stripe_bytes: entry.stripe_bytes,
                salt,
                shard_root: root,
                locations: BTreeMap::new(),
            });
        // A shard with a different Merkle root does not belong to this stripe.
        if stripe.shard_root == root {
            stripe.locations.insert(id.shard, volume);
            if !entry.data.is_empty() {
                write.manifest_shards.insert(id.shard, entry.data);
            }
        }
        Ok(())
    }
}

/// Reads one protobuf record that is prefixed with its length as a varint.
fn read_part(file: &mut impl Read) -> anyhow::Result<v1::inventory_part::Kind> {
    let mut length = 0_usize;
    let mut shift = 0;
    let mut byte = [0];
    loop {
        file.read_exact(&mut byte)?;
        length |= usize::from(byte[0] & 0x7f) << shift;
        shift += 7;
        if byte[0] & 0x80 == 0 {
            break;
        }
        ensure!(shift < 28, "an inventory record is too long");
    }
    let mut bytes = vec![0; length];
    file.read_exact(&mut bytes)?;
    v1::InventoryPart::decode(&bytes[..])?
        .kind
        .context("an inventory record was written by a newer version")
}

impl RecoveredWrite {
    /// Returns the number of stripes that are missing shards.
    fn incomplete_stripes(&self) -> usize {
        self.stripes
            .values()
            .filter(|stripe| stripe.locations.len() < stripe.code.total())
            .count()
    }

    /// Builds the records of this write, or returns the reason why it cannot be recovered.
    fn to_readable(
        &self,
        write_id: WriteId,
        volumes: &BTreeSet<VolumeId>,
        now: WallMillis,
    ) -> Result<ReadableWrite, &'static str> {
        if write_id.time().0 > now.0 + WRITE_WINDOW_MILLIS {
            return Err("the writer's clock was more than a day ahead, so the write was rejected");
        }
        let commit = self.to_commit_record(write_id, volumes)?;
        let manifest = is_pack(&commit)
            .then(|| manifest::decode(&commit, &self.manifest_shards))
            .transpose()?;
        Ok(ReadableWrite { commit, manifest })
    }

    /// Builds the commit record of this write, or returns the reason why the write cannot be
    /// recovered.
    fn to_commit_record(
        &self,
        write_id: WriteId,
        volumes: &BTreeSet<VolumeId>,
    ) -> Result<CommitRecord, &'static str> {
        let (Some(label), Some((last_index, object))) = (&self.label, &self.last_stripe) else {
            return Err(
                "the last stripe is missing, because the write never completed or too many shards \
                 are lost",
            );
        };
        let mut stripes = Vec::new();
        for index in 0..=last_index.0 {
            let stripe = self
                .stripes
                .get(&StripeIndex(index))
                .ok_or("a stripe is missing")?;
            if stripe.locations.len() < stripe.code.data() {
                return Err("a stripe has too few shards");
            }
            stripes.push(stripe.to_stripe_record(volumes));
        }
        let commit = CommitRecord {
            write_id,
            key: label.key.clone(),
            size_bytes: object.size_bytes,
            content_id: object.content_id,
            profile: object.profile.clone(),
            profile_version: object.profile_version,
            code: self.stripes[last_index].code,
            layout: LayoutVersion(1),
            stripes,
            media_type: object.media_type.clone(),
            encryption: object.encryption.clone(),
            strict: false,
            coordinator: object.coordinator.clone(),
        };
        if commit.has_consistent_size() {
            Ok(commit)
        } else {
            Err("the stripe sizes do not add up to the object size")
        }
    }
}

impl RecoveredStripe {
    /// Builds the stripe record. Missing shards are marked as not persisted and assigned to
    /// arbitrary volumes, preferring those that store no other shard of this stripe. Repair later
    /// rebuilds them in suitable locations.
    fn to_stripe_record(&self, volumes: &BTreeSet<VolumeId>) -> StripeRecord {
        let used_volumes: BTreeSet<VolumeId> = self.locations.values().copied().collect();
        let mut spare_volumes = volumes
            .difference(&used_volumes)
            .chain(&used_volumes)
            .copied()
            .cycle();
        let mut placement = Vec::new();
        let mut persisted = 0;
        for shard in (0..self.code.total()).filter_map(|shard| u8::try_from(shard).ok()) {
            let location = self.locations.get(&ShardIndex(shard));
            persisted |= u32::from(location.is_some()) << shard;
            placement.extend(location.copied().or_else(|| spare_volumes.next()));
        }
        StripeRecord {
            stripe_bytes: self.stripe_bytes,
            salt: self.salt,
            shard_root: self.shard_root,
            placement,
            persisted,
        }
    }
}

/// Rebuilds the catalog from the inventories of all nodes, with this node as the first member of
/// the cluster.
///
/// # Errors
///
/// Fails if a node in the inventories is running, an inventory file is unreadable or incomplete,
/// this node's inventory is not among `inventories`, or this node already has a catalog. Unless
/// `confirmed` is true, also fails if many stripes are missing shards or if any write cannot be
/// recovered.
pub async fn rebuild(
    config: &Config,
    inventories: &[PathBuf],
    confirmed: bool,
) -> anyhow::Result<()> {
    let cluster = credentials::load(config)?.cluster();
    let mut inventory = Inventory::load(config, inventories).await?;
    ensure!(
        inventory.rewinds.is_empty(),
        "an inventory was created with --to; specify the same time in this step"
    );
    let identity = IdentityFile::open(
        &config.data_dir,
        &config.name,
        cluster,
        inventory.nodes[0].incarnation,
    )
    .context("cannot open the data directory (the node must be stopped)")?;
    ensure!(
        !identity.has_stores(),
        "this node already has a catalog; first run `recover-catalog --inventory` on every node"
    );

    let target_profiles = default_profiles_for(&inventory);
    let mut summary = RecoverySummary::default();
    let writes = inventory.take_readable_writes(&mut summary);
    let RecoverySummary {
        incomplete_stripes,
        stripes,
        ..
    } = summary;
    ensure!(
        confirmed || incomplete_stripes * INCOMPLETE_STRIPES_DIVISOR <= stripes,
        "{incomplete_stripes} of {stripes} stripes are missing shards. Check for a missing \
         inventory or an unmounted disk. If the shards are permanently lost, run this command \
         again with --yes. Nothing was changed"
    );

    let first_write_id = writes.keys().next();
    let start_time = first_write_id.map_or(wall_now(), |write_id| write_id.time());
    let clock = Arc::new(AtomicU64::new(start_time.0));
    let env: SharedEnv = Arc::new(ReplayEnv {
        inner: TokioEnv::current(),
        wall_millis: clock.clone(),
    });
    let stores = open_stores_offline(&config.data_dir, &identity)?;
    let mut options = Options::new(
        FIRST_NODE_ID,
        cluster,
        identity.incarnation()?,
        config.name.clone(),
        config.site.clone(),
        config.advertise.clone(),
    );
    options.autopilot = false;
    options.follows_clock_jumps = true;
    let replica = pacsvault_consensus::start(
        options,
        env,
        Arc::new(DisconnectedPeer),
        stores.log,
        stores.state,
    )
    .await?;
    replica.initialize().await?;
    let summary = CatalogRebuilder {
        replica: replica.clone(),
        clock,
    }
    .run(
        cluster,
        &inventory.nodes,
        target_profiles,
        Plan::new(writes),
        summary,
    )
    .await;
    replica.stop().await;
    drop(replica);
    let summary = summary?;
    summary.print();
    if !summary.skipped.is_empty() && !confirmed {
        let partial_dir = move_catalog_aside(&config.data_dir)?;
        bail!(
            "the shards of the skipped writes would be DELETED one day after the cluster starts. \
             Check for a missing inventory or an unmounted disk, and repeat this step. Run this \
             command again with --yes only if the missing shards are permanently lost. Nothing \
             was changed; the partial catalog is in {}",
            partial_dir.display()
        );
    }
    // Save the membership last. Until this point the node is not a cluster member, and recovery can
    // be repeated.
    identity.save(&Membership {
        node: FIRST_NODE_ID,
        cluster,
        origin: MembershipOrigin::Initialized,
    })?;
    println!("Catalog recovery is complete. Start this node, then the others.");
    println!(
        "Recent deletions, the profiles and tiers of studies, and drains were not recovered. \
         Review the result with `pacsvault ls`."
    );
    println!(
        "WARNING: Patient merges, demographic updates and rejections were not recovered. Studies \
         may appear under their former patients, and rejected images are visible again. Repeat \
         these changes before you start the gateways."
    );
    Ok(())
}

/// The ID of the node that initializes a cluster.
const FIRST_NODE_ID: NodeId = NodeId(1);

/// Summarizes what recovery did with the writes in the inventory.
#[derive(Default)]
struct RecoverySummary {
    /// The number of stripes, and how many of them are missing shards. Neither includes the partly
    /// collected sources of packs.
    stripes: usize,
    incomplete_stripes: usize,
    committed: u64,
    packs: u64,
    /// See [`Plan::redundant_packs`].
    redundant_packs: u64,
    /// See [`Plan::extra_copies`].
    extra_copies: u64,
    /// The number of unreadable writes from which a readable pack was made.
    remnants: u64,
    /// The number of writes whose content equals that of the previous version.
    duplicates: u64,
    /// The number of skipped writes, by reason.
    skipped: BTreeMap<String, u64>,
    versions_by_key: BTreeMap<ObjectKey, RecoveredVersions>,
}

/// Tracks the versions of one key, so that recovery can make the right content current.
///
/// Writes are committed in the order of their IDs. Re-encoding gives old content a new write ID, and
/// all members of a pack are committed together, so the version that was committed last may not
/// have the newest content.
#[derive(Default)]
struct RecoveredVersions {
    /// The number and the content ID of each version, from the oldest content to the newest.
    by_recency: BTreeMap<Recency, (VersionNumber, Digest)>,
    /// The version that was committed last.
    last_committed: VersionNumber,
}

/// The rank of some content, and the ID of the write that encrypted it.
type Recency = (Rank, WriteId);

impl RecoveredVersions {
    /// Returns the version to make current, followed by those that need a review.
    ///
    /// The newest content of an instance may have been refused, so its first content stays current.
    fn choices(&self, key: &ObjectKey) -> Vec<VersionNumber> {
        let mut choices: Vec<(VersionNumber, Digest)> = Vec::new();
        for &(version, content_id) in self.by_recency.values() {
            if !key.is_instance() {
                choices.clear();
            }
            match choices.iter_mut().find(|(_, other)| *other == content_id) {
                Some(choice) => choice.0 = version,
                None => choices.push((version, content_id)),
            }
        }
        choices.into_iter().map(|(version, _)| version).collect()
    }
}

impl RecoverySummary {
    fn record_version(
        &mut self,
        key: &ObjectKey,
        version: VersionNumber,
        content_id: Digest,
        recency: Recency,
    ) {
        let versions = self.versions_by_key.entry(key.clone()).or_default();
        versions.by_recency.insert(recency, (version, content_id));
        versions.last_committed = version;
    }

    fn record_skipped(&mut self, reason: &str) {
        *self.skipped.entry(reason.to_owned()).or_default() += 1;
    }

    /// Returns each key whose last committed version must not stay current, together with the version
    /// that replaces it.
    fn keys_to_revert(&self) -> impl Iterator<Item = (&ObjectKey, VersionNumber)> {
        self.versions_by_key.iter().filter_map(|(key, versions)| {
            let current = *versions.choices(key).first()?;
            (current != versions.last_committed).then_some((key, current))
        })
    }

    fn versions_to_review(&self) -> impl Iterator<Item = (&ObjectKey, VersionNumber)> {
        self.versions_by_key.iter().flat_map(|(key, versions)| {
            let others = versions.choices(key).into_iter().skip(1);
            others.map(move |version| (key, version))
        })
    }

    fn print(&self) {
        println!("Recovered {} object versions", self.committed);
        if self.packs > 0 {
            println!("Recovered {} packs", self.packs);
        }
        if self.redundant_packs > 0 {
            println!(
                "{} packs contain only instances that were recovered from other writes; garbage \
                 collection will delete their shards",
                self.redundant_packs
            );
        }
        if self.remnants > 0 {
            println!(
                "{} incomplete writes had been copied into packs, and are not needed",
                self.remnants
            );
        }
        if self.extra_copies > 0 {
            println!(
                "{} versions are additional copies from other packs. They were kept because it is \
                 unknown which pack had been verified",
                self.extra_copies
            );
        }
        if self.duplicates > 0 {
            println!(
                "{} writes duplicate the previous version; garbage collection will delete their \
                 shards",
                self.duplicates
            );
        }
        for (reason, count) in self.skipped.iter().take(REPORT_LINES_MAX) {
            println!("Skipped {count} writes: {reason}");
        }
        let review_count = self.versions_to_review().count();
        if review_count > 0 {
            println!(
                "{review_count} versions differ from the first content of their instances. Their \
                 studies are withheld until you decide the items of `pacsvault cluster rewind list`"
            );
        }
        let reverted = self.keys_to_revert();
        let mut reverted = reverted.filter(|(key, _)| !key.is_instance()).peekable();
        if reverted.peek().is_some() {
            println!(
                "Packing or re-encoding changed the order of some versions. The most recently \
                 written content is current, but has a new version number:"
            );
            reverted
                .take(REPORT_LINES_MAX)
                .for_each(|(key, _)| println!("  pacsvault object stat {key} --versions"));
        }
    }
}

/// Replays the recovered writes into a new catalog.
struct CatalogRebuilder {
    replica: Arc<dyn Replica>,
    /// The wall clock of the replica's [`ReplayEnv`], in milliseconds since the Unix epoch.
    clock: Arc<AtomicU64>,
}

impl CatalogRebuilder {
    async fn run(
        &self,
        cluster: ClusterId,
        nodes: &[JoinNode],
        target_profiles: Vec<Profile>,
        plan: Plan,
        mut summary: RecoverySummary,
    ) -> anyhow::Result<RecoverySummary> {
        summary.redundant_packs = plan.redundant_packs;
        summary.extra_copies = plan.extra_copies;
        let mut profile_versions = ProfileVersions::default();
        let default_name = target_profiles
            .first()
            .context("the inventories do not include a storage node")?
            .name
            .clone();
        let relaxed_profiles = target_profiles
            .iter()
            .map(without_minimum_durability)
            .collect();
        self.execute(Command::InitCluster {
            cluster,
            profiles: relaxed_profiles,
            default_profile: default_name.clone(),
        })
        .await?;
        for node in nodes {
            // A join does not adopt a volume that another data directory has created.
            let join = JoinNode {
                volumes: Vec::new(),
                ..node.clone()
            };
            let outcomes = self
                .propose(recovery_origin(), vec![Command::JoinNode(join)])
                .await?;
            let [Outcome::Joined(id)] = outcomes[..] else {
                bail!(
                    "cannot add node {} to the recovered catalog: {outcomes:?}",
                    node.name
                );
            };
            for &(volume, capacity_bytes) in &node.volumes {
                self.execute(Command::AddVolume {
                    node: id,
                    volume,
                    capacity_bytes,
                })
                .await?;
            }
        }
        if let Some(activate) = Command::activate_newest_version() {
            self.execute(activate).await?;
        }
        // Only a listed node receives new keys, and the list keeps other certificates out.
        for node in nodes {
            let role = if node.roles.stores_shards() {
                v1::HostRole::Node
            } else {
                v1::HostRole::Witness
            };
            let key = node.key.context("an inventory has no key")?;
            let host = v1::Host {
                name: node.name.to_string(),
                key: copy_bytes(&key.0),
                role: role.into(),
                site: node.site.to_string(),
                ..Default::default()
            };
            self.execute(GovernanceCommand::Host(v1::host_command::Kind::Admit(host)).into())
                .await?;
        }
        target_profiles
            .iter()
            .for_each(|profile| profile_versions.insert(profile, 1));
        let mut tenants = BTreeSet::new();
        let mut batch: Vec<(CommitRecord, Rank)> = Vec::new();
        let mut batch_start = WallMillis(0);
        let write_count = plan.steps.len();
        let media_by_profile = infer_media(nodes, &plan.steps);
        for (position, step) in plan.steps.into_iter().enumerate() {
            let Step {
                time,
                mut commit,
                content,
            } = step;
            // Skip the parts of multipart uploads. The uploads are not recovered, so nothing would
            // ever delete their parts.
            if is_disposable(&commit.media_type)
                && commit
                    .key
                    .object_name()
                    .is_some_and(|name| name.as_str().starts_with(RESERVED_PREFIX))
            {
                continue;
            }
            if profile_versions
                .version_of(&commit.profile, commit.code)
                .is_none()
            {
                let base_profile = target_profiles
                    .iter()
                    .find(|candidate| candidate.name == commit.profile)
                    .or(target_profiles.first())
                    .context("no profile is available")?;
                let media = media_by_profile
                    .get(&commit.profile)
                    .copied()
                    .unwrap_or_default();
                let profile = Profile {
                    name: commit.profile.clone(),
                    code: commit.code,
                    media,
                    ..without_minimum_durability(base_profile)
                };
                self.commit_batch(&mut batch, &mut summary).await?;
                let version = profile_versions.next_version(&profile.name);
                // If these nodes cannot meet the durability target, fall back to tolerating one
                // node failure, or none for data that is only in object storage.
                let fallback_profile = Profile {
                    durability_target: DurabilityTarget::single(Failures {
                        sites: 0,
                        nodes: media.uses_disks().into(),
                    }),
                    media: if media.uses_disks() {
                        media
                    } else {
                        Media::SingleProvider
                    },
                    ..profile.clone()
                };
                if self
                    .execute(Command::SetProfile {
                        profile: profile.clone(),
                        make_default: false,
                    })
                    .await
                    .is_err()
                {
                    self.execute(Command::SetProfile {
                        profile: fallback_profile,
                        make_default: false,
                    })
                    .await?;
                }
                profile_versions.insert(&profile, version);
            }
            commit.profile_version = profile_versions
                .version_of(&commit.profile, commit.code)
                .unwrap_or(1);
            tenants.insert(commit.key.tenant.clone());
            match content {
                Content::Loose(rank) => {
                    if batch.len() >= COMMIT_BATCH_SIZE
                        || time.0.saturating_sub(batch_start.0) > BATCH_SPAN_MAX_MILLIS
                    {
                        self.commit_batch(&mut batch, &mut summary).await?;
                        batch_start = time;
                    }
                    self.advance_clock(time);
                    batch.push((commit, rank));
                }
                Content::Members(members) => {
                    self.commit_batch(&mut batch, &mut summary).await?;
                    self.advance_clock(time);
                    self.commit_pack(commit, members, &mut summary).await?;
                }
            }
            if position % 100_000 == 99_999 {
                println!("Processed {} of {write_count} writes", position + 1);
            }
        }
        self.commit_batch(&mut batch, &mut summary).await?;
        self.clock.fetch_max(wall_now().0, Ordering::SeqCst);
        for profile in target_profiles {
            let make_default = profile.name == default_name;
            self.execute(Command::SetProfile {
                profile,
                make_default,
            })
            .await?;
        }
        for (key, version) in summary.keys_to_revert() {
            self.execute(
                GovernanceCommand::Revert(key.clone(), RestorePoint::Version(version)).into(),
            )
            .await?;
        }
        for (key, version) in summary.versions_to_review() {
            self.execute(GovernanceCommand::ReviewVersion(key.clone(), version).into())
                .await?;
        }
        self.execute(GovernanceCommand::SetPolicy(Policy::fallback()).into())
            .await?;
        // The former legal holds and retention dates are unknown, so place a legal hold on every
        // tenant that has recovered objects. The hold protects the data until an operator has
        // entered the holds and dates again.
        for tenant in tenants {
            self.execute(
                GovernanceCommand::Hold(
                    ObjectScope::for_tenant(&tenant),
                    "recovered".to_owned(),
                    Bytes::new(),
                )
                .into(),
            )
            .await?;
        }
        Ok(summary)
    }

    /// Proposes all commits in `batch`, and records the outcomes in `summary`. Consecutive commits
    /// with the same origin share one proposal.
    async fn commit_batch(
        &self,
        batch: &mut Vec<(CommitRecord, Rank)>,
        summary: &mut RecoverySummary,
    ) -> anyhow::Result<()> {
        for group in batch.chunk_by(|(left, _), (right, _)| left.coordinator == right.coordinator) {
            let commands = group
                .iter()
                .map(|(commit, _)| Command::Commit(Box::new(commit.clone())))
                .collect();
            let outcomes = self.propose(writer_origin(&group[0].0), commands).await?;
            for (outcome, (commit, rank)) in outcomes.into_iter().zip(group) {
                match outcome {
                    Outcome::Committed {
                        version: committed,
                        created,
                    } => {
                        let recency = (*rank, commit.encryption.write_id);
                        summary.record_version(
                            &commit.key,
                            committed.version,
                            commit.content_id,
                            recency,
                        );
                        summary.committed += u64::from(created);
                        summary.duplicates += u64::from(!created);
                    }
                    Outcome::Rejected(reason) => summary.record_skipped(&reason.to_string()),
                    other => bail!("unexpected outcome of a commit: {other:?}"),
                }
            }
        }
        batch.clear();
        Ok(())
    }

    /// Commits `members` as the next versions of their keys, and records the outcome in `summary`.
    async fn commit_pack(
        &self,
        commit: CommitRecord,
        mut members: Vec<(PackMember, Rank)>,
        summary: &mut RecoverySummary,
    ) -> anyhow::Result<()> {
        for versions in members.chunk_by_mut(|(left, _), (right, _)| left.key == right.key) {
            let earlier = summary.versions_by_key.get(&versions[0].0.key);
            let highest = earlier.map_or(0, |earlier| earlier.last_committed.0);
            for ((member, _), number) in versions.iter_mut().zip(highest + 1..) {
                member.version = VersionNumber(number);
            }
        }
        let origin = writer_origin(&commit);
        let pack_id = commit.encryption.write_id;
        let manifest = PackManifest {
            members: members.iter().map(|(member, _)| member.clone()).collect(),
        };
        let command = Command::Pack(Box::new(PackCommand::Recover { commit, manifest }));
        match self.propose(origin, vec![command]).await?.pop() {
            Some(Outcome::Committed { .. }) => {
                summary.packs += 1;
                for (member, rank) in members {
                    summary.record_version(
                        &member.key,
                        member.version,
                        member.content_id,
                        (rank, pack_id),
                    );
                    summary.committed += 1;
                }
            }
            Some(Outcome::Rejected(reason)) => summary.record_skipped(&reason.to_string()),
            other => bail!("unexpected outcome of the commit of a pack: {other:?}"),
        }
        Ok(())
    }

    /// Advances the clock to `time`, but never beyond the present, because catalog time cannot move
    /// backward.
    fn advance_clock(&self, time: WallMillis) {
        self.clock
            .fetch_max(time.0.min(wall_now().0), Ordering::SeqCst);
    }

    /// Proposes `command`, and fails unless its outcome is `Done`.
    async fn execute(&self, command: Command) -> anyhow::Result<()> {
        match self.propose(recovery_origin(), vec![command]).await?.pop() {
            Some(Outcome::Done) => Ok(()),
            other => bail!("unexpected outcome of a catalog command: {other:?}"),
        }
    }

    async fn propose(
        &self,
        origin: Origin,
        commands: Vec<Command>,
    ) -> anyhow::Result<Vec<Outcome>> {
        Ok(self
            .replica
            .propose(Proposal::new(origin, commands))
            .await?)
    }
}

fn writer_origin(commit: &CommitRecord) -> Origin {
    Origin {
        on_behalf_of: commit.coordinator.clone(),
        ..recovery_origin()
    }
}

fn recovery_origin() -> Origin {
    Origin::new(
        Principal::Operator("recover-catalog".to_owned()),
        RequestId::new(0),
    )
}

/// Returns the built-in profiles for the inventory's nodes, with the most frequently used profile
/// first. The original definitions were stored only in the catalog.
fn default_profiles_for(inventory: &Inventory) -> Vec<Profile> {
    let mut sites: BTreeMap<SiteName, usize> = BTreeMap::new();
    for node in &inventory.nodes {
        *sites.entry(node.site.clone()).or_default() += usize::from(node.roles.storage);
    }
    let mut use_counts: BTreeMap<&ProfileName, usize> = BTreeMap::new();
    for (_, object) in inventory
        .writes
        .values()
        .filter_map(|write| write.last_stripe.as_ref())
    {
        *use_counts.entry(&object.profile).or_default() += 1;
    }
    let mut profiles = defaults_for(&Topology::with_nodes(sites));
    profiles.sort_by_key(|profile| std::cmp::Reverse(use_counts.get(&profile.name).copied()));
    profiles
}

/// Returns the media of each profile that has shards in object storage.
fn infer_media(nodes: &[JoinNode], steps: &[Step]) -> BTreeMap<ProfileName, Media> {
    let object_volumes: BTreeSet<VolumeId> = nodes
        .iter()
        .filter(|node| node.roles.object_store)
        .flat_map(|node| node.volumes.iter().map(|(volume, _)| *volume))
        .collect();
    let mut on_disks = BTreeSet::new();
    let mut in_object_storage = BTreeSet::new();
    for Step { commit, .. } in steps {
        for stripe in &commit.stripes {
            for shard in
                pacsvault_model::health::persisted_shards(&stripe.placement, stripe.persisted)
            {
                if object_volumes.contains(&shard.volume) {
                    in_object_storage.insert(&commit.profile);
                } else {
                    on_disks.insert(&commit.profile);
                }
            }
        }
    }
    let media = |name| {
        if on_disks.contains(name) {
            Media::Hybrid
        } else {
            Media::ObjectStore
        }
    };
    in_object_storage
        .into_iter()
        .map(|name| (name.clone(), media(name)))
        .collect()
}

/// Removes the minimum durability from `profile`, so that any readable object can be committed.
/// Repair restores its redundancy later.
fn without_minimum_durability(profile: &Profile) -> Profile {
    Profile {
        minimum_durability: DurabilityTarget::single(Failures { sites: 0, nodes: 0 }),
        ..profile.clone()
    }
}

/// The versions of each profile in the new catalog, with their erasure codes.
#[derive(Default)]
struct ProfileVersions(BTreeMap<ProfileName, Vec<(Code, u32)>>);

impl ProfileVersions {
    fn insert(&mut self, profile: &Profile, version: u32) {
        self.0
            .entry(profile.name.clone())
            .or_default()
            .push((profile.code, version));
    }

    fn version_of(&self, name: &ProfileName, code: Code) -> Option<u32> {
        self.0
            .get(name)?
            .iter()
            .find(|(other, _)| *other == code)
            .map(|(_, version)| *version)
    }

    fn next_version(&self, name: &ProfileName) -> u32 {
        self.0
            .get(name)
            .and_then(|versions| versions.last())
            .map_or(1, |(_, version)| version + 1)
    }
}

/// An environment whose wall clock is set by [`CatalogRebuilder`].
struct ReplayEnv {
    inner: Arc<TokioEnv>,
    /// The time that the wall clock reports, in milliseconds since the Unix epoch.
    wall_millis: Arc<AtomicU64>,
}

impl Env for ReplayEnv {
    fn now(&self) -> MonoTime {
        self.inner.now()
    }

    fn wall(&self) -> WallMillis {
        WallMillis(self.wall_millis.load(Ordering::SeqCst))
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.inner.sleep(duration)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.inner.spawn(task);
    }

    fn run_blocking(&self, job: Job) {
        self.inner.run_blocking(job);
    }

    fn random(&self) -> u64 {
        self.inner.random()
    }
}

/// A peer that fails every request, because no other node runs during recovery.
struct DisconnectedPeer;

impl Peer for DisconnectedPeer {
    fn call(
        &self,
        target: &Target,
        _: Request,
        _: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let text = format!("cannot contact {} during catalog recovery", target.address);
        Box::pin(ready(Err(RequestError::new(
            Class::Retry,
            ErrorCode::NodeUnreachable,
            text,
        ))))
    }
}
