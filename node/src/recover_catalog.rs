//! `pacsvault-node recover-catalog`: the last resort when the catalog is lost on every node, and the volumes are not.
//!
//! Two steps, while all nodes are stopped. On each node [`take_inventory`] writes down what lies on its volumes. On one node [`rebuild`]
//! reads all inventories and makes the catalog again: it founds the cluster, lets the nodes in and seals every whole object, by the same
//! commands and the same `apply` as ever, with a clock that shows when each was written. The others join it and get its snapshot.
//!
//! No key is needed: a label says how its content was encrypted.
//!
//! **Invariants.**
//! - Bytes of shards are only read. What was left of the old catalog is moved aside, not deleted.
//! - An object is sealed only when each of its stripes has enough shards, and all of them together have its size.
//! - No node serves before the catalog is whole: what it does not name would be swept.
//!
//! What only the catalog knew is lost: the policy, the audit log, holds,
//! deletions whose shards were not swept yet, profiles of studies, drains. So content that was
//! deleted lately comes back, and so may a write that was never acknowledged.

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
use futures::future::{join_all, ready};
use pacsvault_consensus::{Options, Replica, TokioRuntime};
use pacsvault_model::{
    catalog::{
        COMMANDS_VERSION, Command, CommitRecord, Outcome, StripeRecord,
        buckets::RESERVED,
        command::{Govern, JoinNode},
        history::Point,
    },
    documents::is_disposable,
    encryption::Salt,
    ids::{
        ClusterId, Digest, Extent, Incarnation, LayoutVersion, NodeId, ObjectKey, ProfileName, ShardIndex, SiteName,
        StripeIndex, VersionNumber, VolumeId, WallMillis, WriteId,
    },
    layout::{
        DurabilityTarget, Failures, Profile,
        plan::{Topology, defaults_for},
        profile::Code,
    },
    limits::WRITE_WINDOW_MILLIS,
    merkle::root_from,
    origin::{Origin, Principal, RequestId},
    policy::Policy,
    shard::{Label, ObjectLabel, ShardId},
    wire::{Proposal, fixed, parse, raw, v1},
};
use pacsvault_ports::{
    BoxFuture,
    env::{Env, Job, MonoTime, SharedEnv},
    peer::{Class, ErrorCode, GetStatus, Peer, PeerExt, Reply, Request, RequestError, Target},
};
use pacsvault_runtime::{TokioEnv, wall_now};
use pacsvault_service::{Founding, Membership, Registry};
use pacsvault_transport::TonicPeer;
use pacsvault_volume::{Identity, Place, Store, format::IDENTITY_NAME};
use prost::Message;

use crate::{
    config::Config,
    credentials,
    identity::{self, IdentityFile},
    shell::open_stores_at,
    volumes,
};

/// Shards read from a volume's index at once.
const SHARDS_AT_ONCE: usize = 4_096;
/// Objects sealed by one proposal.
const SEALS_AT_ONCE: usize = 128;
/// Attempts sealed together lie at most so far apart: each must be within the time in which a write may be sealed.
const SEALED_WITHIN_MILLIS: u64 = 3_600_000;
/// How long a node has to show that it runs.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// More than one stripe in so many that lacks shards is no degraded write: a whole disk or node is missing.
const LACKING_PART: usize = 100;
/// Reasons told one by one.
const REASONS_MAX: usize = 10;

/// Writes what the volumes of this node hold into `out`. What is left of its catalog is moved aside, if `sure`.
///
/// # Errors
/// The node runs, a volume cannot be read, or there is a catalog and `sure` is not said.
pub fn take_inventory(config: &Config, out: &Path, sure: bool) -> anyhow::Result<()> {
    let cluster = credentials::load(config)?.cluster();
    let env: SharedEnv = TokioEnv::current();
    for volume in &config.volumes {
        // An empty mount point would be taken for a fresh disk: what would tell it from one is about to be moved aside.
        let id = volume.path.join(IDENTITY_NAME);
        let advice = "mount its disk, or remove the volume from the configuration if it is permanently lost";
        fs::metadata(&id).with_context(|| format!("{} does not contain a volume; {advice}", volume.path.display()))?;
    }
    if !identity::is_unused(&config.data_dir) {
        ensure!(
            sure,
            "{} contains a Raft log and a catalog. If any node still has an intact catalog, start that node instead, \
             and the others will copy it. Otherwise run this command again with --yes to move the log and the catalog \
             aside",
            config.data_dir.display()
        );
        // No node may lose its catalog while it runs.
        let _held =
            identity::lock(&config.data_dir).context("cannot open the data directory (the node must be stopped)")?;
        let aside = set_aside(&config.data_dir)?;
        println!("Moved the old Raft log and catalog to {}", aside.display());
    }
    let known =
        config.volumes.iter().find_map(|one| Identity::decode(&fs::read(one.path.join(IDENTITY_NAME)).ok()?).ok());
    let fresh = known.map_or_else(|| Incarnation(rand::random()), |known| known.incarnation);
    let identity = IdentityFile::open(&config.data_dir, &config.name, cluster, fresh)?;
    let opened = volumes::open_all(config, cluster, &identity, &env, None)?;
    for absent in &opened.absent {
        eprintln!("warning: {}", absent.message);
    }
    let join = JoinNode {
        name: config.name.clone(),
        incarnation: identity.incarnation()?,
        site: config.site.clone(),
        address: config.advertise.clone(),
        roles: config.roles,
        volumes: opened.volumes.iter().map(|(id, own)| (*id, own.capacity_bytes)).collect(),
        version: COMMANDS_VERSION,
    };
    let file = File::create(out).with_context(|| format!("cannot write {}", out.display()))?;
    let mut file = BufWriter::new(file);
    write_part(&mut file, v1::inventory_part::Kind::Node((&join).into()))?;
    let mut count = 0;
    for own in opened.volumes.values() {
        let (store, mut after) = (own.volume.store(), None);
        loop {
            let ids = store.list(after, SHARDS_AT_ONCE);
            let Some(last) = ids.last() else { break };
            after = Some(*last);
            for id in ids {
                match held_shard(store, id) {
                    Ok(held) => {
                        write_part(&mut file, v1::inventory_part::Kind::Shard(held))?;
                        count += 1;
                    }
                    Err(error) => eprintln!("warning: skipped shard {id}: {error:#}"),
                }
            }
        }
    }
    write_part(&mut file, v1::inventory_part::Kind::Shards(count))?;
    file.into_inner().map_err(|error| error.into_error())?.sync_all()?;
    println!("Listed {count} shards from {} volumes in {}", opened.volumes.len(), out.display());
    println!(
        "When you have an inventory from every node, run this on one node: pacsvault-node --config FILE \
         recover-catalog --from INVENTORY..."
    );
    Ok(())
}

/// Moves everything by which this node was a member into a folder of its own.
fn set_aside(dir: &Path) -> anyhow::Result<PathBuf> {
    let aside = dir.join(format!("lost-catalog-{}", wall_now().0));
    fs::create_dir(&aside)?;
    for name in ["log", "state", "identity.toml"] {
        match fs::rename(dir.join(name), aside.join(name)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(error).context(format!("cannot move {name} into {}", aside.display()));
            }
            _ => {}
        }
    }
    Ok(aside)
}

/// A shard as the inventory has it.
fn held_shard(store: &Store, id: ShardId) -> anyhow::Result<v1::HeldShard> {
    let header = store.header(id)?;
    let root = root_from(header.digest, id.shard, header.code.total(), &header.merkle_path);
    Label::decode(&header.label)?;
    Ok(v1::HeldShard {
        id: Some((&id).into()),
        volume: raw(&store.volume().0),
        code: Some(header.code.into()),
        stripe_bytes: header.stripe_bytes,
        shard_root: raw(&root.context("cannot compute the Merkle root from the shard header")?.0),
        label: header.label,
    })
}

fn write_part(file: &mut impl Write, kind: v1::inventory_part::Kind) -> std::io::Result<()> {
    file.write_all(&v1::InventoryPart { kind: Some(kind) }.encode_length_delimited_to_vec())
}

/// What the volumes hold of one attempt to write.
#[derive(Default)]
struct Attempt {
    stripes: BTreeMap<StripeIndex, Stripe>,
    label: Option<Label>,
    /// The last stripe, which describes the whole.
    last: Option<(StripeIndex, ObjectLabel)>,
}

struct Stripe {
    code: Code,
    stripe_bytes: u64,
    salt: Salt,
    shard_root: Digest,
    holders: BTreeMap<ShardIndex, VolumeId>,
}

/// All inventories together.
#[derive(Default)]
struct Found {
    nodes: Vec<JoinNode>,
    attempts: BTreeMap<WriteId, Attempt>,
}

impl Found {
    /// Reads one file; its node must be another than those before.
    fn read(&mut self, path: &Path) -> anyhow::Result<()> {
        let file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
        let (mut file, mut count) = (BufReader::new(file), 0);
        let torn = || format!("{} is not a complete inventory; create it again", path.display());
        loop {
            match next_part(&mut file).with_context(torn)? {
                v1::inventory_part::Kind::Node(node) => {
                    let node = JoinNode::try_from(node).with_context(torn)?;
                    ensure!(
                        !self.nodes.iter().any(|one| one.name == node.name),
                        "the inventory of node {} was specified more than once",
                        node.name
                    );
                    self.nodes.push(node);
                }
                v1::inventory_part::Kind::Shard(held) => {
                    self.add(held).with_context(torn)?;
                    count += 1;
                }
                v1::inventory_part::Kind::Shards(expected) => {
                    ensure!(expected == count, "{}", torn());
                    return Ok(());
                }
            }
        }
    }

    /// How many stripes lack shards, and how many there are.
    fn stripes(&self) -> (usize, usize) {
        let stripes = || self.attempts.values().flat_map(|attempt| attempt.stripes.values());
        (stripes().filter(|stripe| stripe.holders.len() < stripe.code.total()).count(), stripes().count())
    }

    fn add(&mut self, held: v1::HeldShard) -> anyhow::Result<()> {
        let id: ShardId = parse("id", held.id)?;
        let (volume, root) = (VolumeId(fixed("volume", &held.volume)?), Digest(fixed("shard_root", &held.shard_root)?));
        let (code, label): (Code, _) = (parse("code", held.code)?, Label::decode(&held.label)?);
        let attempt = self.attempts.entry(id.instance).or_default();
        if let Some(object) = &label.object {
            attempt.last = Some((id.stripe, object.clone()));
        }
        let salt = label.salt;
        attempt.label = Some(label);
        let stripe = attempt.stripes.entry(id.stripe).or_insert_with(|| Stripe {
            code,
            stripe_bytes: held.stripe_bytes,
            salt,
            shard_root: root,
            holders: BTreeMap::new(),
        });
        // A shard of another root is none of this stripe's.
        if stripe.shard_root == root {
            stripe.holders.insert(id.shard, volume);
        }
        Ok(())
    }
}

fn next_part(file: &mut impl Read) -> anyhow::Result<v1::inventory_part::Kind> {
    let (mut length, mut shift, mut byte) = (0_usize, 0, [0]);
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
    v1::InventoryPart::decode(&bytes[..])?.kind.context("an inventory record was written by a newer version")
}

impl Attempt {
    /// What would seal it, when it is whole; why not, otherwise.
    fn seal(&self, instance: WriteId, volumes: &BTreeSet<VolumeId>) -> Result<CommitRecord, &'static str> {
        let (Some(label), Some((last, object))) = (&self.label, &self.last) else {
            return Err("the last stripe is missing, because the write never completed or too many shards are lost");
        };
        let mut stripes = Vec::new();
        for index in 0..=last.0 {
            let stripe = self.stripes.get(&StripeIndex(index)).ok_or("a stripe is missing")?;
            if stripe.holders.len() < stripe.code.data() {
                return Err("a stripe has too few shards");
            }
            stripes.push(stripe.seal(volumes));
        }
        let seal = CommitRecord {
            write_id: instance,
            key: label.key.clone(),
            size_bytes: object.size_bytes,
            content_id: object.content_id,
            profile: object.profile.clone(),
            profile_version: object.profile_version,
            code: self.stripes[last].code,
            layout: LayoutVersion(1),
            stripes,
            media_type: object.media_type.clone(),
            encryption: object.encryption.clone(),
            strict: false,
            coordinator: object.coordinator.clone(),
        };
        if seal.adds_up() { Ok(seal) } else { Err("the stripe sizes do not add up to the object size") }
    }
}

impl Stripe {
    /// Shards that are nowhere belong to volumes that have none of this stripe, from which repair moves them where they should be.
    fn seal(&self, volumes: &BTreeSet<VolumeId>) -> StripeRecord {
        let taken: BTreeSet<VolumeId> = self.holders.values().copied().collect();
        let mut free = volumes.difference(&taken).chain(&taken).copied().cycle();
        let (mut placement, mut persisted) = (Vec::new(), 0);
        for shard in (0..self.code.total()).filter_map(|shard| u8::try_from(shard).ok()) {
            let holder = self.holders.get(&ShardIndex(shard));
            persisted |= u32::from(holder.is_some()) << shard;
            placement.extend(holder.copied().or_else(|| free.next()));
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

/// Makes the catalog again from the inventories of all nodes, and this node the first member of the cluster.
///
/// # Errors
/// A node runs, an inventory is missing or torn, or this node has a catalog.
pub async fn rebuild(config: &Config, inventories: &[PathBuf], sure: bool) -> anyhow::Result<()> {
    let credentials = credentials::load(config)?;
    let cluster = credentials.cluster();
    let mut found = Found::default();
    inventories.iter().try_for_each(|path| found.read(path))?;
    // The first that joins gets the founder's id.
    found.nodes.sort_by_key(|node| node.name != config.name);
    ensure!(
        found.nodes.first().is_some_and(|node| node.name == config.name),
        "the inventory of this node ({}) is missing; add it to --from",
        config.name
    );
    let identity = IdentityFile::open(&config.data_dir, &config.name, cluster, found.nodes[0].incarnation)
        .context("cannot open the data directory (the node must be stopped)")?;
    ensure!(
        !identity.has_stores(),
        "this node already has a catalog; first run `recover-catalog --inventory` on every node"
    );
    let peer = TonicPeer::dialling_from(config.source, credentials);
    let running = join_all(found.nodes[1..].iter().map(|node| async {
        let target = Target { address: node.address.clone(), name: Some(node.name.clone()) };
        peer.ask(&target, GetStatus, ANSWER_WITHIN).await.is_ok().then(|| node.name.to_string())
    }));
    let running: Vec<String> = running.await.into_iter().flatten().collect();
    ensure!(
        running.is_empty(),
        "nodes are still running: {}; stop all nodes so that garbage collection cannot delete shards that are not yet \
         in the catalog",
        running.join(", ")
    );

    let (lacking, stripes) = found.stripes();
    ensure!(
        sure || lacking * LACKING_PART <= stripes,
        "{lacking} of {stripes} stripes are missing shards. Check for a missing inventory or an unmounted disk. If \
         the shards are permanently lost, run this command again with --yes. Nothing was changed"
    );

    let clock = Arc::new(AtomicU64::new(found.attempts.keys().next().map_or(wall_now(), |first| first.time()).0));
    let env: SharedEnv = Arc::new(Past(TokioEnv::current(), clock.clone()));
    let data = Box::leak(Box::new(Place::open(&config.data_dir)?));
    let stores = open_stores_at(data, &identity)?;
    let who = (config.name.clone(), config.site.clone());
    let mut options = Options::new(FOUNDER, cluster, identity.incarnation()?, who, config.advertise.clone());
    options.autopilot = false;
    let replica =
        pacsvault_consensus::start::<TokioRuntime>(options, env, Arc::new(Nobody), stores.log, stores.state).await?;
    let replica: Arc<dyn Replica> = Arc::new(replica);
    replica.initialise().await?;
    let tally = Rebuilding { replica: replica.clone(), clock }.run(cluster, found).await;
    replica.stop().await;
    drop(replica);
    let tally = tally?;
    tally.tell();
    if !tally.left_out.is_empty() && !sure {
        let unfinished = set_aside(&config.data_dir)?;
        bail!(
            "the shards of the skipped writes would be DELETED one day after the cluster starts. Check for a missing \
             inventory or an unmounted disk, and repeat this step. Run this command again with --yes only if the \
             missing shards are permanently lost. Nothing was changed; the partial catalog is in {}",
            unfinished.display()
        );
    }
    // Last: until now this node is nobody, and all of this can be begun again.
    identity.save(&Membership { node: FOUNDER, cluster, founding: Founding::Founder })?;
    println!(
        "Catalog recovery is complete. Start this node, then the others. They join automatically, or with `pacsvault \
         cluster join`."
    );
    println!(
        "Recent deletions, the profiles and tiers of studies, and drains were not recovered. Review the result with \
         `pacsvault ls`."
    );
    Ok(())
}

/// Id of the node that begins a cluster.
const FOUNDER: NodeId = NodeId(1);

/// What became of the writes that were found.
#[derive(Default)]
struct Tally {
    sealed: u64,
    /// The same content as the version before.
    repeated: u64,
    left_out: BTreeMap<String, u64>,
    /// Of each key: the last attempt that encrypted content, the version that has it, and the version that was sealed last. Attempts are
    /// sealed in the order of their ids, by which what was re-encoded looks younger than it is.
    newest: BTreeMap<ObjectKey, (WriteId, VersionNumber, VersionNumber)>,
}

impl Tally {
    fn leave_out(&mut self, why: &str) {
        *self.left_out.entry(why.to_owned()).or_default() += 1;
    }

    /// Keys whose last version is not the one that was written last, with that one.
    fn overtaken(&self) -> impl Iterator<Item = (&ObjectKey, VersionNumber)> {
        self.newest
            .iter()
            .filter(|(_, (_, written, last))| written != last)
            .map(|(key, (_, written, _))| (key, *written))
    }

    fn tell(&self) {
        println!("Recovered {} object versions", self.sealed);
        if self.repeated > 0 {
            println!(
                "{} writes duplicate the previous version; garbage collection will delete their shards",
                self.repeated
            );
        }
        for (why, count) in self.left_out.iter().take(REASONS_MAX) {
            println!("Skipped {count} writes: {why}");
        }
        let mut reverted = self.overtaken().peekable();
        if reverted.peek().is_some() {
            println!(
                "Re-encoding changed the order of some versions. The most recently written content is current, but \
                 has a new version number:"
            );
            reverted.take(REASONS_MAX).for_each(|(key, _)| println!("  pacsvault object stat {key} --versions"));
        }
    }
}

struct Rebuilding {
    replica: Arc<dyn Replica>,
    clock: Arc<AtomicU64>,
}

impl Rebuilding {
    async fn run(&self, cluster: ClusterId, found: Found) -> anyhow::Result<Tally> {
        let (wanted, mut profiles) = (profiles_for(&found), Profiles::default());
        let first = wanted.first().context("the inventories do not include a storage node")?.name.clone();
        let loose = wanted.iter().map(loosened).collect();
        self.done(Command::InitCluster { cluster, profiles: loose, default_profile: first.clone() }).await?;
        for node in &found.nodes {
            let joined = self.propose(own_origin(), vec![Command::JoinNode(node.clone())]).await?;
            ensure!(
                matches!(joined[..], [Outcome::Joined(_)]),
                "cannot add node {} to the recovered catalog: {joined:?}",
                node.name
            );
        }
        if let Some(activate) = Command::activate_newest_version() {
            self.done(activate).await?;
        }
        wanted.iter().for_each(|profile| profiles.learn(profile, 1));
        let volumes = found.nodes.iter().flat_map(|node| &node.volumes).map(|(id, _)| *id).collect();
        let (mut tally, mut tenants) = (Tally::default(), BTreeSet::new());
        let mut batch: Vec<(Origin, Command)> = Vec::new();
        let (mut began, now) = (WallMillis(0), wall_now().0);
        let count = found.attempts.len();
        for (at, (instance, attempt)) in found.attempts.iter().enumerate() {
            if instance.time().0 > now + WRITE_WINDOW_MILLIS {
                tally.leave_out("the writer's clock was more than a day ahead, so the write was rejected");
                continue;
            }
            let mut seal = match attempt.seal(*instance, &volumes) {
                Ok(seal) => seal,
                Err(why) => {
                    tally.leave_out(why);
                    continue;
                }
            };
            // No upload comes back, so nothing would ever delete its parts.
            if is_disposable(&seal.media_type) && seal.key.object().is_some_and(|it| it.as_str().starts_with(RESERVED))
            {
                continue;
            }
            if batch.len() >= SEALS_AT_ONCE || instance.time().0.saturating_sub(began.0) > SEALED_WITHIN_MILLIS {
                self.seal(&mut batch, &mut tally).await?;
                began = instance.time();
            }
            if profiles.version_of(&seal.profile, seal.code).is_none() {
                let base = wanted
                    .iter()
                    .find(|one| one.name == seal.profile)
                    .or(wanted.first())
                    .context("no profile is available")?;
                let profile = Profile { name: seal.profile.clone(), code: seal.code, ..loosened(base) };
                self.seal(&mut batch, &mut tally).await?;
                let version = profiles.next(&profile.name);
                // Where it cannot hold on these nodes, at least one node may fail.
                let weaker = Profile {
                    durability_target: DurabilityTarget::one(Failures { sites: 0, nodes: 1 }),
                    ..profile.clone()
                };
                if self.done(Command::SetProfile { profile: profile.clone(), make_default: false }).await.is_err() {
                    self.done(Command::SetProfile { profile: weaker, make_default: false }).await?;
                }
                profiles.learn(&profile, version);
            }
            seal.profile_version = profiles.version_of(&seal.profile, seal.code).unwrap_or(1);
            // Never past now: the time of a catalog does not go back.
            self.clock.fetch_max(instance.time().0.min(now), Ordering::SeqCst);
            tenants.insert(seal.key.tenant.clone());
            let origin = Origin { on_behalf_of: seal.coordinator.clone(), ..own_origin() };
            batch.push((origin, Command::Commit(Box::new(seal))));
            if at % 100_000 == 99_999 {
                println!("Processed {} of {count} writes", at + 1);
            }
        }
        self.seal(&mut batch, &mut tally).await?;
        self.clock.fetch_max(wall_now().0, Ordering::SeqCst);
        for profile in wanted {
            let make_default = profile.name == first;
            self.done(Command::SetProfile { profile, make_default }).await?;
        }
        for (key, version) in tally.overtaken() {
            self.done(Govern::Revert(key.clone(), Point::Version(version)).into()).await?;
        }
        self.done(Govern::SetPolicy(Policy::first()).into()).await?;
        // The former legal holds and retention dates are unknown, so every tenant is held until they are entered again.
        for tenant in tenants {
            self.done(Govern::Hold(Extent::all(&tenant), "recovered".to_owned(), bytes::Bytes::new()).into()).await?;
        }
        Ok(tally)
    }

    /// Seals what is waiting, each as asked for by who wrote it.
    async fn seal(&self, batch: &mut Vec<(Origin, Command)>, tally: &mut Tally) -> anyhow::Result<()> {
        while let Some((origin, _)) = batch.first() {
            let origin = origin.clone();
            let end = batch.iter().position(|(other, _)| *other != origin).unwrap_or(batch.len());
            let commands: Vec<Command> = batch.drain(..end).map(|(_, command)| command).collect();
            for (outcome, command) in self.propose(origin, commands.clone()).await?.into_iter().zip(&commands) {
                if let (Outcome::Sealed { sealed, .. }, Command::Commit(seal)) = (&outcome, command) {
                    let (attempt, version) = (seal.encryption.attempt, sealed.version);
                    let known = tally.newest.entry(seal.key.clone()).or_insert((attempt, version, version));
                    *known = if attempt >= known.0 { (attempt, version, version) } else { (known.0, known.1, version) };
                }
                match outcome {
                    Outcome::Sealed { first: true, .. } => tally.sealed += 1,
                    Outcome::Sealed { first: false, .. } => tally.repeated += 1,
                    Outcome::Rejected(why) => tally.leave_out(&why.to_string()),
                    other => bail!("unexpected outcome of a commit: {other:?}"),
                }
            }
        }
        Ok(())
    }

    async fn done(&self, command: Command) -> anyhow::Result<()> {
        match self.propose(own_origin(), vec![command]).await?.pop() {
            Some(Outcome::Done) => Ok(()),
            other => bail!("unexpected outcome of a catalog command: {other:?}"),
        }
    }

    async fn propose(&self, origin: Origin, commands: Vec<Command>) -> anyhow::Result<Vec<Outcome>> {
        Ok(self.replica.propose(Proposal::new(origin, commands)).await?)
    }
}

fn own_origin() -> Origin {
    Origin::new(Principal::Operator("recover-catalog".to_owned()), RequestId::new(0))
}

/// The built-in profiles for these nodes, the one that most was written by first. Their definitions were in the catalog alone.
fn profiles_for(found: &Found) -> Vec<Profile> {
    let mut sites: BTreeMap<SiteName, usize> = BTreeMap::new();
    for node in &found.nodes {
        *sites.entry(node.site.clone()).or_default() += usize::from(node.roles.storage);
    }
    let mut used: BTreeMap<&ProfileName, usize> = BTreeMap::new();
    for (_, object) in found.attempts.values().filter_map(|attempt| attempt.last.as_ref()) {
        *used.entry(&object.profile).or_default() += 1;
    }
    let mut profiles = defaults_for(&Topology::with_nodes(sites));
    profiles.sort_by_key(|profile| std::cmp::Reverse(used.get(&profile.name).copied()));
    profiles
}

/// Takes whatever can be read: what survives less than it should is repaired afterwards.
fn loosened(profile: &Profile) -> Profile {
    Profile { minimum_durability: DurabilityTarget::one(Failures { sites: 0, nodes: 0 }), ..profile.clone() }
}

/// Versions of profiles that the new catalog has, by code.
#[derive(Default)]
struct Profiles(BTreeMap<ProfileName, Vec<(Code, u32)>>);

impl Profiles {
    fn learn(&mut self, profile: &Profile, version: u32) {
        self.0.entry(profile.name.clone()).or_default().push((profile.code, version));
    }

    fn version_of(&self, name: &ProfileName, code: Code) -> Option<u32> {
        self.0.get(name)?.iter().find(|(other, _)| *other == code).map(|(_, version)| *version)
    }

    fn next(&self, name: &ProfileName) -> u32 {
        self.0.get(name).and_then(|versions| versions.last()).map_or(1, |(_, version)| version + 1)
    }
}

/// An environment whose wall clock shows what is written down.
struct Past(Arc<TokioEnv>, Arc<AtomicU64>);

impl Env for Past {
    fn now(&self) -> MonoTime {
        self.0.now()
    }

    fn wall(&self) -> WallMillis {
        WallMillis(self.1.load(Ordering::SeqCst))
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.0.sleep(duration)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.0.spawn(task);
    }

    fn run_blocking(&self, job: Job) {
        self.0.run_blocking(job);
    }

    fn random(&self) -> u64 {
        self.0.random()
    }
}

/// Nobody else is there yet.
struct Nobody;

impl Peer for Nobody {
    fn call(&self, target: &Target, _: Request, _: Duration) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let text = format!("cannot contact {} during catalog recovery", target.address);
        Box::pin(ready(Err(RequestError::new(Class::Retry, ErrorCode::NodeUnreachable, text))))
    }
}
