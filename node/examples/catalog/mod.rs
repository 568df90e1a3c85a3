//! A catalog of synthetic studies for benchmarks. They go through `apply` into RocksDB, encrypted as a gateway does it.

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
    ids::{ClusterId, Digest, Incarnation, LayoutVersion, LogIndex, ObjectKey, Term, VolumeId, WallMillis, WriteId},
    layout::{
        DurabilityTarget, Failures, Profile, Roles,
        profile::{Code, ReadPreference},
    },
    origin::{Origin, Principal, RequestId},
    wire::{Entry, Proposal},
};
use pacsvault_ports::kv::{Durability, KvView};
use pacsvault_runtime::allocator::Allocator;

/// As in a node.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// Time of all entries.
pub const START: u64 = 1_700_000_000_000;
const PER_ENTRY: u16 = 500;
/// Family names.
pub const FAMILY: [&str; 24] = [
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
/// Given names.
pub const GIVEN: [&str; 16] = [
    "Anna", "John", "Maria", "Peter", "Hanako", "Olga", "Luis", "Sofia", "Lars", "Ali", "Wei", "Eva", "Paul", "Nina",
    "Omar", "Ida",
];

/// Spreads numbers evenly, the same each time.
pub fn mixed(number: u64) -> u64 {
    let mixed = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb) >> 16
}

/// One of `all`, the same for each number.
pub fn pick<'a>(all: &[&'a str], number: u64) -> &'a str {
    all[usize::try_from(number % all.len() as u64).expect("below its length")]
}

fn attributes(number: u64) -> Vec<Attribute> {
    let (random, patient) = (mixed(number), mixed(number) % 400_000);
    let who = mixed(patient);
    let name = format!("{}-{:04}^{}", pick(&FAMILY, who), who / 100 % 7_000, pick(&GIVEN, who / 7));
    let (day, month, year) = (1 + random % 28, 1 + random / 28 % 12, 2014 + random / 400 % 11);
    [
        (0x0008_0020, format!("{year}{month:02}{day:02}")),
        (0x0008_0030, format!("{:02}{:02}{:02}", random % 24, random % 60, random / 3 % 60)),
        (0x0008_0050, format!("A{number:08}")),
        (0x0008_0060, pick(&["CT", "MR", "CR", "US", "MG", "DX", "NM", "PT"], random / 5).to_owned()),
        (0x0008_0090, format!("{}^Dr", pick(&FAMILY, random / 11))),
        (0x0008_1030, format!("{} {}", pick(&["Thorax", "Kopf", "Abdomen", "Knie"], random / 13), random % 100)),
        (0x0010_0010, name),
        (0x0010_0020, format!("P{patient:07}")),
        (0x0010_0030, format!("19{:02}{month:02}{day:02}", who % 100)),
        (0x0010_0040, pick(&["F", "M"], who).to_owned()),
        (0x0018_0015, pick(&["CHEST", "HEAD", "ABDOMEN", "KNEE"], random / 13).to_owned()),
        (0x0020_0011, "1".to_owned()),
    ]
    .map(|(tag, value)| Attribute { tag, value })
    .into()
}

fn volume(node: u8) -> VolumeId {
    VolumeId([node + 1; 16])
}

fn cluster() -> Vec<Command> {
    let profile = Profile {
        name: "standard".parse().expect("a valid name"),
        version: 1,
        code: Code::new(4, 2).expect("a valid code"),
        durability_target: DurabilityTarget::one(Failures { sites: 1, nodes: 0 }),
        minimum_durability: DurabilityTarget::one(Failures { sites: 0, nodes: 1 }),
        read_preference: ReadPreference::OwnSite,
    };
    let default_profile = profile.name.clone();
    let join = |node: u8| {
        Command::JoinNode(JoinNode {
            name: format!("node-{node}").parse().expect("a valid name"),
            incarnation: Incarnation([node + 1; 16]),
            site: format!("site-{}", node % 3).parse().expect("a valid name"),
            address: format!("10.0.0.{node}:7000"),
            roles: Roles { storage: true, voter: true },
            volumes: vec![(volume(node), 1 << 40)],
            version: COMMANDS_VERSION,
        })
    };
    let init = Command::InitCluster { cluster: ClusterId([7; 16]), profiles: vec![profile], default_profile };
    std::iter::once(init).chain((0..6).map(join)).collect()
}

/// Key of an instance. Studies come in no order of their UIDs, as those of many scanners do.
pub fn key(study: u64, instance: u64) -> ObjectKey {
    let study = format!("1.2.840.99.{}.{study}", mixed(study) % 1_000_000);
    format!("main/{study}/{study}.1/{study}.1.{instance}").parse().expect("a valid key")
}

fn seal(keyring: &Keyring, number: u64, per_study: u64) -> Command {
    let (study, instance) = (number / per_study, number % per_study);
    Command::Commit(Box::new(seal_of(keyring, number, key(study, instance), &attributes(study))))
}

/// What the attempt with this number writes.
pub fn seal_of(keyring: &Keyring, number: u64, key: ObjectKey, attributes: &[Attribute]) -> CommitRecord {
    let instance = WriteId::new(WallMillis(START), u128::from(number) << 8);
    let digest = Digest::of(&number.to_be_bytes());
    let writing = keyring.begin(WallMillis(START), (&key, instance), attributes, digest.0);
    let (content_id, encryption) = writing.expect("short attributes").describe(digest);
    let stripe = StripeRecord {
        stripe_bytes: stored_bytes(524_288),
        salt: [3; SALT_BYTES],
        shard_root: digest,
        placement: (0..6).map(volume).collect(),
        persisted: 0b11_1111,
    };
    CommitRecord {
        write_id: instance,
        key,
        size_bytes: 524_288,
        content_id,
        profile: "standard".parse().expect("a valid name"),
        profile_version: 1,
        code: Code::new(4, 2).expect("a valid code"),
        layout: LayoutVersion(7),
        stripes: vec![stripe],
        media_type: "application/dicom".to_owned(),
        encryption,
        strict: false,
        coordinator: "gateway".to_owned(),
    }
}

/// The state of one replica, without a log.
pub struct Catalog {
    /// Its store.
    pub view: KvView,
    /// What its attributes are encrypted with.
    pub keyring: Keyring,
    /// Applies to it.
    pub machine: Machine,
    per_study: u64,
}

impl Catalog {
    /// The one in `dir`, or a new one, whose studies have so many instances.
    pub fn open(dir: &Path, per_study: u64) -> Result<Self, Box<dyn Error>> {
        let view = KvView(Arc::new(RocksKv::open(&dir.join("state"), Options::state())?));
        let (keyring, machine) = (Keyring::first(ClusterId([7; 16]), &RootKey::new([1; 32])), Machine::load(&view)?);
        let mut catalog = Self { view, keyring, machine, per_study };
        if catalog.machine.applied() == LogIndex(0) {
            catalog.apply(cluster())?;
        }
        Ok(catalog)
    }

    /// Seals the instances with these numbers; answers how long applying took.
    pub fn store(&mut self, numbers: Range<u64>) -> Result<Duration, Box<dyn Error>> {
        let mut took = Duration::ZERO;
        for first in numbers.clone().step_by(PER_ENTRY.into()) {
            let some = first..numbers.end.min(first + u64::from(PER_ENTRY));
            took += self.apply(some.map(|number| seal(&self.keyring, number, self.per_study)).collect())?;
        }
        Ok(took)
    }

    /// Applies one entry; answers how long that took.
    pub fn apply(&mut self, commands: Vec<Command>) -> Result<Duration, Box<dyn Error>> {
        let origin = Origin::new(Principal::Gateway("main".to_owned()), RequestId::new(7));
        let entry = Entry { time: WallMillis(START), proposals: vec![Proposal::new(origin, commands)] };
        let (began, mut overlay) = (Instant::now(), Overlay::new(&self.view));
        self.machine.apply(&mut overlay, LogIndex(self.machine.applied().0 + 1), Term(1), &entry)?;
        self.view.0.write(overlay.into_batch(), Durability::Buffered)?;
        Ok(began.elapsed())
    }
}
