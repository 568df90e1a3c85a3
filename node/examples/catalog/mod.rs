//! A catalog of synthetic studies for benchmarks. The studies are encrypted as a gateway would
//! encrypt them, and applied to RocksDB by the real state machine.

use std::{
    error::Error,
    ops::Range,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use pacsvault_catalog::{Machine, Overlay};
use pacsvault_keys::{Keyring, RootKey};
use pacsvault_kv::{Options, RocksKv};
use pacsvault_model::{
    catalog::{
        COMMANDS_VERSION, Command, CommitRecord, StripeRecord,
        command::{Attribute, JoinNode},
    },
    encryption::{SALT_BYTES, stored_bytes},
    ids::{
        ClusterId, Digest, Incarnation, LayoutVersion, LogIndex, ObjectKey, Term, VolumeId,
        WallMillis, WriteId,
    },
    layout::{DurabilityTarget, Failures, Profile, Roles, profile::Code},
    origin::{Origin, Principal, RequestId},
    wire::{Entry, Proposal},
};
use pacsvault_ports::kv::{Durability, KvView};
use pacsvault_runtime::allocator::Allocator;

/// The same allocator that a node uses.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// The timestamp of every log entry, in milliseconds since the Unix epoch.
pub const START_TIME_MILLIS: u64 = 1_700_000_000_000;
const COMMITS_PER_ENTRY: u16 = 500;
pub const FAMILY_NAMES: [&str; 24] = [
    "Smith",
    "Müller",
    "García",
    "Nguyen",
    "Yamada",
    "Ivanov",
    "Kowalski",
    "Rossi",
    "Silva",
    "Jensen",
    "Papadopoulos",
    "O'Brien",
    "Schmidt",
    "Kim",
    "Wang",
    "Li",
    "Patel",
    "Khan",
    "Novak",
    "Horvath",
    "Dubois",
    "Costa",
    "Andersson",
    "Virtanen",
];
pub const GIVEN_NAMES: [&str; 16] = [
    "Anna", "John", "Maria", "Peter", "Hanako", "Olga", "Luis", "Sofia", "Lars", "Ali", "Wei",
    "Eva", "Paul", "Nina", "Omar", "Ida",
];

/// Hashes `number` to a deterministic, evenly distributed value.
pub fn mix(number: u64) -> u64 {
    let mixed = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb) >> 16
}

/// Selects one of `choices` deterministically.
pub fn pick<'a>(choices: &[&'a str], number: u64) -> &'a str {
    choices[usize::try_from(number % choices.len() as u64).expect("the index fits in usize")]
}

/// Returns the attributes of the study with this number.
pub fn attributes(number: u64) -> Vec<Attribute> {
    let random = mix(number);
    let patient = mix(number) % 400_000;
    let patient_hash = mix(patient);
    let name = format!(
        "{}-{:04}^{}",
        pick(&FAMILY_NAMES, patient_hash),
        patient_hash / 100 % 7_000,
        pick(&GIVEN_NAMES, patient_hash / 7)
    );
    let day = 1 + random % 28;
    let month = 1 + random / 28 % 12;
    let year = 2014 + random / 400 % 11;
    [
        (0x0008_0020, format!("{year}{month:02}{day:02}")),
        (
            0x0008_0030,
            format!("{:02}{:02}{:02}", random % 24, random % 60, random / 3 % 60),
        ),
        (0x0008_0050, format!("A{number:08}")),
        (
            0x0008_0060,
            pick(
                &["CT", "MR", "CR", "US", "MG", "DX", "NM", "PT"],
                random / 5,
            )
            .to_owned(),
        ),
        (
            0x0008_0090,
            format!("{}^Dr", pick(&FAMILY_NAMES, random / 11)),
        ),
        (
            0x0008_1030,
            format!(
                "{} {}",
                pick(&["Thorax", "Kopf", "Abdomen", "Knie"], random / 13),
                random % 100
            ),
        ),
        (0x0010_0010, name),
        (0x0010_0020, format!("P{patient:07}")),
        (
            0x0010_0030,
            format!("19{:02}{month:02}{day:02}", patient_hash % 100),
        ),
        (0x0010_0040, pick(&["F", "M"], patient_hash).to_owned()),
        (
            0x0018_0015,
            pick(&["CHEST", "HEAD", "ABDOMEN", "KNEE"], random / 13).to_owned(),
        ),
        (0x0020_0011, "1".to_owned()),
    ]
    .map(|(tag, value)| Attribute { tag, value })
    .into()
}

fn volume(node: u8) -> VolumeId {
    VolumeId([node + 1; 16])
}

/// Returns the commands that form a cluster of six nodes in three sites.
pub fn cluster_setup_commands() -> Vec<Command> {
    let profile = Profile {
        name: "standard".parse().expect("the profile name is valid"),
        version: 1,
        code: Code::new(4, 2).expect("4+2 is a valid code"),
        durability_target: DurabilityTarget::single(Failures { sites: 1, nodes: 0 }),
        minimum_durability: DurabilityTarget::single(Failures { sites: 0, nodes: 1 }),
        media: pacsvault_model::layout::Media::Disks,
        pack_profile: None,
    };
    let default_profile = profile.name.clone();
    let join = |node: u8| {
        Command::JoinNode(JoinNode {
            name: format!("node-{node}")
                .parse()
                .expect("the node name is valid"),
            incarnation: Incarnation([node + 1; 16]),
            site: format!("site-{}", node % 3)
                .parse()
                .expect("the site name is valid"),
            address: format!("10.0.0.{node}:7000"),
            roles: Roles {
                storage: true,
                voter: true,
                object_store: false,
            },
            volumes: vec![(volume(node), 1 << 40)],
            version: COMMANDS_VERSION,
            key: None,
        })
    };
    let init = Command::InitCluster {
        cluster: ClusterId([7; 16]),
        profiles: vec![profile],
        default_profile,
    };
    std::iter::once(init).chain((0..6).map(join)).collect()
}

/// Returns the key of an instance. Study UIDs are not ordered, as is typical when many modalities
/// send studies.
pub fn key(study: u64, instance: u64) -> ObjectKey {
    let study = format!("1.2.840.99.{}.{study}", mix(study) % 1_000_000);
    format!("main/{study}/{study}.1/{study}.1.{instance}")
        .parse()
        .expect("the object key is valid")
}

fn commit_command(keyring: &Keyring, number: u64, instances_per_study: u64) -> Command {
    let study = number / instances_per_study;
    let instance = number % instances_per_study;
    Command::Commit(Box::new(commit_record(
        keyring,
        number,
        key(study, instance),
        &attributes(study),
    )))
}

/// Builds the commit record of the write with the given `number`.
pub fn commit_record(
    keyring: &Keyring,
    number: u64,
    key: ObjectKey,
    attributes: &[Attribute],
) -> CommitRecord {
    let write_id = WriteId::new(WallMillis(START_TIME_MILLIS), u128::from(number) << 8);
    let digest = Digest::of(&number.to_be_bytes());
    let encryptor = keyring.begin_write(
        WallMillis(START_TIME_MILLIS),
        &key,
        write_id,
        attributes,
        digest.0,
    );
    let (content_id, encryption) = encryptor
        .expect("the attributes are within the size limit")
        .commit_metadata(digest, 524_288, 524_288);
    let stripe = StripeRecord {
        stripe_bytes: stored_bytes(524_288),
        salt: [3; SALT_BYTES],
        shard_root: digest,
        placement: (0..6).map(volume).collect(),
        persisted: 0b11_1111,
    };
    CommitRecord {
        write_id,
        key,
        size_bytes: 524_288,
        content_id,
        profile: "standard".parse().expect("the profile name is valid"),
        profile_version: 1,
        code: Code::new(4, 2).expect("4+2 is a valid code"),
        layout: LayoutVersion(7),
        stripes: vec![stripe],
        media_type: "application/dicom".to_owned(),
        encryption,
        strict: false,
        coordinator: "gateway".to_owned(),
    }
}

/// The state machine of one replica, without a Raft log.
pub struct Catalog {
    pub view: KvView,
    /// The keyring that encrypts the attributes.
    pub keyring: Keyring,
    pub machine: Machine,
    instances_per_study: u64,
}

impl Catalog {
    /// Opens the catalog in `dir`, and initializes it if it is empty.
    pub fn open(dir: &Path, instances_per_study: u64) -> Result<Self, Box<dyn Error>> {
        let view = KvView(Arc::new(RocksKv::open(
            &dir.join("state"),
            Options::state(),
        )?));
        let keyring = Keyring::initial(ClusterId([7; 16]), &RootKey::new([1; 32]));
        let machine = Machine::load(&view)?;
        let mut catalog = Self {
            view,
            keyring,
            machine,
            instances_per_study,
        };
        if catalog.machine.applied() == LogIndex(0) {
            catalog.apply(cluster_setup_commands())?;
        }
        Ok(catalog)
    }

    /// Commits the instances with the given numbers, and returns the time spent applying them.
    pub fn store(&mut self, numbers: Range<u64>) -> Result<Duration, Box<dyn Error>> {
        let mut elapsed = Duration::ZERO;
        for first in numbers.clone().step_by(COMMITS_PER_ENTRY.into()) {
            let batch = first..numbers.end.min(first + u64::from(COMMITS_PER_ENTRY));
            elapsed += self.apply(
                batch
                    .map(|number| commit_command(&self.keyring, number, self.instances_per_study))
                    .collect(),
            )?;
        }
        Ok(elapsed)
    }

    /// Applies `commands` as one log entry, and returns the elapsed time.
    pub fn apply(&mut self, commands: Vec<Command>) -> Result<Duration, Box<dyn Error>> {
        let origin = Origin::new(Principal::Gateway("main".to_owned()), RequestId::new(7));
        let entry = Entry {
            time: WallMillis(START_TIME_MILLIS),
            proposals: vec![Proposal::new(origin, commands)],
        };
        let started_at = Instant::now();
        let mut overlay = Overlay::new(&self.view);
        self.machine.apply(
            &mut overlay,
            LogIndex(self.machine.applied().0 + 1),
            Term(1),
            &entry,
        )?;
        self.view
            .0
            .write(overlay.into_batch(), Durability::Buffered)?;
        Ok(started_at.elapsed())
    }
}
