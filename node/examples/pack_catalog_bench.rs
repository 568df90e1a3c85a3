//! Measures the catalog of one replica with and without packs. Run it with `cargo xtask bench
//! pack-catalog`.
//!
//! The real state machine applies the commands to RocksDB. The size includes all tables, the
//! retention record of each study and the audit log. To save time, only one instance of each
//! imported series is encrypted, and the others get random bytes of the same length.

#[allow(dead_code, reason = "each benchmark uses only some of these helpers")]
mod catalog;

use std::{
    collections::BTreeMap,
    error::Error,
    fs,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{Buf, Bytes};
use catalog::{START_TIME_MILLIS, mix};
use clap::{Parser, ValueEnum};
use pacsvault_catalog::{Machine, Overlay, objects, packs, state, studies};
use pacsvault_keys::{Keyring, RootKey, pack::member_details};
use pacsvault_kv::{Options, RocksKv};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, Outcome, StripeRecord,
        command::{Attribute, GovernanceCommand},
        query::ListScope,
    },
    documents::PACK,
    encryption::{content_bytes, stored_bytes},
    ids::{ClusterId, Digest, LogIndex, ObjectKey, ObjectScope, Term, WallMillis, WriteId},
    limits::{LIST_ROWS_MAX, STRIPE_BYTES_MAX, WRITE_WINDOW_MILLIS},
    origin::{Endpoint, Origin, RequestId},
    pack::{PackCommand, PackExtent, PackManifest, pack_key},
    wire::{Entry, Proposal, v1},
};
use pacsvault_ports::kv::{Durability, Kv, KvView};

/// The number of instances in each series of a study: a localizer and four reconstructions.
const SERIES_SIZES: [u32; 5] = [2, 58, 80, 120, 180];
const INSTANCES_PER_STUDY: u64 = 440;
/// The number of studies on which each query is measured.
const SAMPLES: u64 = 500;
const GATEWAY: &str = "gateway/main";

type Fallible<T> = Result<T, Box<dyn Error>>;

#[derive(Parser)]
struct Arguments {
    /// Directory in which the temporary catalog is created
    dir: PathBuf,
    #[arg(long, value_enum, default_value = "import")]
    mode: Mode,
    /// Final size of the catalog
    #[arg(long, default_value_t = 1_000_000)]
    instances: u64,
    /// Use UIDs with a common prefix and a counter instead of random ones
    #[arg(long)]
    vendor_uids: bool,
    /// Number of studies in one RocksDB write batch
    #[arg(long, default_value_t = 100)]
    batch_studies: u64,
    /// Size of a RocksDB memtable in MiB, instead of the size that a node uses
    #[arg(long)]
    memtable_mib: Option<usize>,
    /// Number of instances between measurements
    #[arg(long, default_value_t = 10_000_000)]
    report_every: u64,
    /// Print the number and the uncompressed size of the rows of each table
    #[arg(long)]
    tables: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// Commit each instance
    Unpacked,
    /// Commit each instance, pack each study, and let the write window pass
    Packed,
    /// Import each study as a pack
    Import,
}

/// Returns pseudorandom bytes that depend only on the arguments.
fn random_bytes(purpose: &str, seed: u64, length: usize) -> Bytes {
    let mut bytes = vec![0; length];
    let mut hasher = blake3::Hasher::new();
    hasher
        .update(purpose.as_bytes())
        .update(&seed.to_be_bytes());
    hasher.finalize_xof().fill(&mut bytes);
    bytes.into()
}

/// Returns a random UID of the greatest length that a UUID can have. The UIDs for the positions
/// `0..count` are in ascending order.
fn random_uid(position: u32, count: u32, random: u128) -> String {
    const SMALLEST: u128 = 10_u128.pow(38);
    let step = (u128::MAX - SMALLEST) / u128::from(count);
    format!(
        "2.25.{}",
        SMALLEST + u128::from(position) * step + random % step
    )
}

fn attributes(study: u64, series: u32, instance: usize) -> Vec<Attribute> {
    let mut attributes = catalog::attributes(study);
    attributes.retain(|attribute| attribute.tag != 0x0020_0011);
    let more = [
        (0x0002_0010, "1.2.840.10008.1.2.1".to_owned()),
        (0x0008_0016, "1.2.840.10008.5.1.4.1.1.2".to_owned()),
        (0x0008_103e, format!("Thorax 1.0 Br40 {series} axial")),
        (0x0020_0011, series.to_string()),
        (0x0020_0013, instance.to_string()),
        (0x0028_0010, "512".to_owned()),
        (0x0028_0011, "512".to_owned()),
        (0x0028_0100, "16".to_owned()),
    ];
    attributes.extend(more.map(|(tag, value)| Attribute { tag, value }));
    attributes.sort_by_key(|attribute| attribute.tag);
    attributes
}

struct Bench {
    arguments: Arguments,
    store: RocksKv,
    view: KvView,
    machine: Machine,
    keyring: Keyring,
    time: WallMillis,
    /// The entries of the next write batch.
    entries: Vec<Entry>,
    apply_duration: Duration,
    write_duration: Duration,
}

impl Bench {
    /// Returns the instances of a study.
    fn manifest(&self, study: u64) -> Fallible<PackManifest> {
        let mut random = random_bytes("study", study, 32 << 10);
        let scanner = 10_000 + mix(study) % 40;
        let vendor_root = format!("1.3.12.2.1107.5.1.4.{scanner}.300000{:017}", mix(study));
        let uid = |series: u32, position: u32, count: u32, random: u128| {
            if self.arguments.vendor_uids {
                format!("{vendor_root}{series:03}{position:05}")
            } else {
                random_uid(position, count, random)
            }
        };
        let mut manifest = v1::PackManifest {
            tenant: "main".to_owned(),
            collection: uid(999, 0, 1, random.get_u128()),
            ..v1::PackManifest::default()
        };
        let mut offset = 0;
        for (group, count) in (0..).zip(SERIES_SIZES) {
            let series = uid(998, group, 5, random.get_u128());
            let key: ObjectKey = format!("main/{}/{series}/1", manifest.collection).parse()?;
            let example =
                catalog::commit_record(&self.keyring, study, key, &attributes(study, group, 180));
            let data_key = self
                .keyring
                .unwrap_content_key(&example.key, &example.encryption)?;
            let extent = PackExtent { offset, length: 1 };
            let details_bytes = member_details(&self.keyring, &data_key, &example, extent)?.len();
            manifest
                .shared_attributes
                .extend([example.encryption.study, example.encryption.series]);
            manifest.groups.push(v1::PackMemberGroup {
                series,
                media_type: example.media_type,
                study_attributes: 2 * group,
                series_attributes: 2 * group + 1,
            });
            for position in 0..count {
                let variation = u64::from(random.get_u32());
                let length = 170_000 + variation % 80_021;
                manifest.members.push(v1::PackMember {
                    group,
                    name: uid(group, position, count, random.get_u128()),
                    version: 1,
                    time_millis: self.time.0,
                    source: Bytes::new(),
                    size_bytes: 526_000 + u64::from(group) * 100 + variation % 16,
                    content_id: random.split_to(32),
                    extent: Some(v1::PackExtent { offset, length }),
                    details: random.split_to(details_bytes),
                });
                offset += length;
            }
        }
        Ok(manifest.try_into()?)
    }

    /// Returns the record of a write that starts now and has stripes of the given sizes.
    fn write(&self, key: &ObjectKey, attributes: &[Attribute], sizes: &[u64]) -> CommitRecord {
        let mut random = random_bytes("write", self.time.0, 32 * (1 + sizes.len()));
        let mut commit =
            catalog::commit_record(&self.keyring, random.get_u64(), key.clone(), attributes);
        commit.write_id = WriteId::new(self.time, random.get_u128());
        commit.encryption.write_id = commit.write_id;
        let template = commit.stripes.remove(0);
        for stripe_bytes in sizes {
            let mut stripe = StripeRecord {
                stripe_bytes: *stripe_bytes,
                salt: random.get_u128().to_be_bytes(),
                shard_root: Digest::of(&random.split_to(8)),
                ..template.clone()
            };
            stripe
                .placement
                .rotate_left(usize::from(random.get_u8() % 6));
            commit.stripes.push(stripe);
        }
        commit
    }

    fn pack_record(&self, manifest: &PackManifest) -> Fallible<CommitRecord> {
        let last = manifest.members.last().ok_or("the study is empty")?;
        let size_bytes = last.extent.range().end;
        let mut sizes = Vec::new();
        let mut remaining = size_bytes;
        while remaining > 0 {
            let content = remaining.min(content_bytes(STRIPE_BYTES_MAX));
            sizes.push(stored_bytes(content));
            remaining -= content;
        }
        sizes.push(manifest.encode().len() as u64);
        let commit = self.write(&last.key, &[], &sizes);
        Ok(CommitRecord {
            key: pack_key(&last.key.tenant, &last.key.collection(), commit.write_id),
            size_bytes,
            media_type: PACK.to_owned(),
            ..commit
        })
    }

    /// Adds an entry to the next batch, and advances the time.
    fn propose(&mut self, sender: &str, command: Command) -> Fallible<()> {
        let request = random_bytes("request", self.time.0, 8).get_u64();
        let mut origin = Origin::new(sender.parse()?, RequestId::new(request));
        origin.source.connection = Endpoint::new([10, 20, 1, 17].into(), Some(sender.as_bytes()));
        if sender == GATEWAY {
            origin.on_behalf_of = "ae/CT_RADIOLOGY_2".to_owned();
            origin.source.client = Endpoint::new([10, 30, 4, 112].into(), Some(b"CT".as_slice()));
        }
        self.entries.push(Entry {
            time: self.time,
            proposals: vec![Proposal::new(origin, [command])],
        });
        self.time.0 += 20 + request % 100;
        Ok(())
    }

    fn store_study(&mut self, study: u64) -> Fallible<()> {
        let mut manifest = self.manifest(study)?;
        let scope = ObjectScope::containing(&manifest.members[0].key);
        if self.arguments.mode != Mode::Import {
            self.commit_instances(study, &mut manifest)?;
        }
        let commit = self.pack_record(&manifest)?;
        let write_id = commit.write_id;
        let steps = match self.arguments.mode {
            Mode::Unpacked => Vec::new(),
            Mode::Import => vec![(GATEWAY, PackCommand::Import { commit, manifest })],
            Mode::Packed => vec![
                ("node/node-0", PackCommand::Prepare { commit, manifest }),
                ("node/node-1", PackCommand::Activate { write_id }),
            ],
        };
        for (sender, step) in steps {
            self.propose(sender, Command::Pack(Box::new(step)))?;
        }
        let retain = GovernanceCommand::Retain {
            scope,
            evaluated_at: LogIndex(self.machine.applied().0 + self.entries.len() as u64),
            policy_version: self.machine.policy().message().version,
            retention: v1::Retention {
                patients: vec![random_bytes("patient", study, 16)],
                dated_millis: self.time.0,
                dates: vec![v1::RetentionDate {
                    rule: "adult-imaging".to_owned(),
                    until_millis: self.time.0 + 3_653 * 86_400_000,
                    if_latest: false,
                }],
                ..v1::Retention::default()
            },
        };
        self.propose("node/node-0", retain.into())
    }

    /// Commits each member separately, and makes that write its source.
    fn commit_instances(&mut self, study: u64, manifest: &mut PackManifest) -> Fallible<()> {
        let all_series = manifest
            .members
            .chunk_by_mut(|left, right| left.key.series() == right.key.series());
        for (series, members) in (0..).zip(all_series) {
            for (position, member) in members.iter_mut().enumerate() {
                let attributes = attributes(study, series, position + 1);
                let commit = CommitRecord {
                    size_bytes: member.size_bytes,
                    ..self.write(&member.key, &attributes, &[stored_bytes(member.size_bytes)])
                };
                member.source = Some(commit.write_id);
                member.content_id = commit.content_id;
                member.time = self.time;
                self.propose(GATEWAY, Command::Commit(Box::new(commit)))?;
            }
        }
        Ok(())
    }

    /// Applies the proposed entries and writes them as one batch.
    fn apply(&mut self) -> Fallible<()> {
        let mut overlay = Overlay::new(&self.view);
        for entry in self.entries.drain(..) {
            let index = LogIndex(self.machine.applied().0 + 1);
            let started_at = Instant::now();
            let outcome = self
                .machine
                .apply(&mut overlay, index, Term(1), &entry)?
                .pop();
            self.apply_duration += started_at.elapsed();
            if let Some(Outcome::Rejected(rejection)) = outcome {
                return Err(rejection.into());
            }
        }
        let started_at = Instant::now();
        self.store
            .write(overlay.into_batch(), Durability::Buffered)?;
        self.write_duration += started_at.elapsed();
        Ok(())
    }

    /// Lets the write window pass, and applies ticks until the temporary rows have expired.
    fn expire(&mut self) -> Fallible<()> {
        self.time.0 += 2 * WRITE_WINDOW_MILLIS;
        while packs::next_expiry(&self.view)?.is_some()
            || pacsvault_catalog::audit_batches::next_expiry(&self.view)?.is_some()
        {
            let clock = WallMillis(state::state(&self.view)?.clock_millis);
            self.propose(
                "node/node-0",
                GovernanceCommand::Tick(clock, WRITE_WINDOW_MILLIS).into(),
            )?;
            self.apply()?;
        }
        Ok(())
    }

    fn report(&self, label: &str, study_count: u64) -> Fallible<()> {
        self.store.flush()?;
        let instances = study_count * INSTANCES_PER_STUDY;
        let (_, table_bytes) = self.store.usage_bytes();
        let view = &self.view;
        let lookup = self.latency(study_count, 0, |key| {
            Ok(objects::lookup(view, key, None)?.is_some())
        })?;
        let by_uid = self.latency(study_count, 1, |key| {
            let uid = key.instance().ok_or("the key is not an instance")?;
            Ok(studies::by_uid(view, &key.tenant, uid)?.len() == 1)
        })?;
        let listing = self.latency(study_count, 2, |key| {
            let scope = ListScope::Study(key.study().ok_or("the key has no study")?.clone());
            let page = objects::list(view, &key.tenant, &scope, &[], LIST_ROWS_MAX)?;
            Ok(page.versions.len() as u64 == INSTANCES_PER_STUDY)
        })?;
        let status = fs::read_to_string("/proc/self/status")?;
        let memory = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        println!(
            "| {:?}, {label} | {instances} | {:.1} | {lookup} | {by_uid} | {listing} | {:.1?} | {:.1?} | {} |",
            self.arguments.mode,
            table_bytes as f64 / instances as f64,
            self.apply_duration,
            self.write_duration,
            memory.unwrap_or_default().trim(),
        );
        Ok(())
    }

    /// Returns the median and the 99th percentile of a query for random instances. `query` returns
    /// whether its result is correct.
    fn latency(
        &self,
        study_count: u64,
        seed: u64,
        query: impl Fn(&ObjectKey) -> Fallible<bool>,
    ) -> Fallible<String> {
        let mut samples = Vec::new();
        for round in seed * SAMPLES..(seed + 1) * SAMPLES {
            let manifest = self.manifest(mix(round) % study_count)?;
            let key = &manifest.members[usize::try_from(round % INSTANCES_PER_STUDY)?].key;
            let started_at = Instant::now();
            if !query(key)? {
                return Err(format!("a query for {key} returned a wrong result").into());
            }
            samples.push(started_at.elapsed());
        }
        samples.sort_unstable();
        let percentile = |percent: usize| samples[samples.len() * percent / 100];
        Ok(format!("{:.1?}, {:.1?}", percentile(50), percentile(99)))
    }

    fn print_tables(&self) -> Fallible<()> {
        /// The first byte of the keys whose second byte identifies their table.
        const TABLES: u8 = 0x32;

        let mut tables: BTreeMap<Vec<u8>, (usize, usize)> = BTreeMap::new();
        let mut from = vec![0];
        loop {
            let rows = self.store.scan(&from, &[u8::MAX], 4_096)?;
            let Some((last, _)) = rows.last() else {
                break;
            };
            from = [&last[..], &[0]].concat();
            for (key, value) in rows {
                let prefix = &key[..=usize::from(key[0] == TABLES)];
                let (count, bytes) = tables.entry(prefix.to_vec()).or_default();
                *count += 1;
                *bytes += key.len() + value.len();
            }
        }
        for (prefix, (count, bytes)) in tables {
            println!("{prefix:02x?}: {count} rows, {bytes} bytes");
        }
        Ok(())
    }
}

fn main() -> Fallible<()> {
    let arguments = Arguments::parse();
    let dir = tempfile::tempdir_in(&arguments.dir)?;
    let mut options = Options::state();
    if let Some(mebibytes) = arguments.memtable_mib {
        options.write_buffer_bytes = mebibytes << 20;
    }
    let store = RocksKv::open(&dir.path().join("state"), options)?;
    let view = KvView(Arc::new(store.clone()));
    let study_count = arguments.instances.div_ceil(INSTANCES_PER_STUDY).max(1);
    let studies_per_report = arguments.report_every.div_ceil(INSTANCES_PER_STUDY);
    let mut bench = Bench {
        machine: Machine::load(&view)?,
        arguments,
        store,
        view,
        keyring: Keyring::initial(ClusterId([7; 16]), &RootKey::new([1; 32])),
        time: WallMillis(START_TIME_MILLIS),
        entries: Vec::new(),
        apply_duration: Duration::ZERO,
        write_duration: Duration::ZERO,
    };
    for command in catalog::cluster_setup_commands() {
        bench.propose("operator/admin", command)?;
    }
    bench.apply()?;
    println!(
        "| State | Instances | Bytes each | Lookup: median, p99 | Lookup by UID | List a study | \
         Apply, total | Write, total | Peak memory |"
    );
    for stored in 1..=study_count {
        bench.store_study(stored - 1)?;
        let is_reported = stored.is_multiple_of(studies_per_report) || stored == study_count;
        if is_reported || stored.is_multiple_of(bench.arguments.batch_studies) {
            bench.apply()?;
        }
        if is_reported {
            bench.report("as written", stored)?;
        }
    }
    bench.expire()?;
    drop(bench.store.rewrite()?);
    bench.report("expired and compacted", study_count)?;
    if bench.arguments.tables {
        bench.print_tables()?;
    }
    Ok(())
}
