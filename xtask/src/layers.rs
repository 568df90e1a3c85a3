//! Enforces the layering rules: which crates and libraries each crate may depend on, and which APIs
//! it must not use.
//!
//! # Invariants
//!
//! [`CRATES`] lists every crate of the workspace, so a new dependency between crates requires a
//! deliberate change to that table.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use anyhow::{Context, bail};
use serde_json::Value;

use crate::tools;

struct Crate {
    /// The directory, relative to the repository root.
    dir: &'static str,
    /// The package name without the `pacsvault-` prefix.
    name: &'static str,
    /// The workspace crates that this crate may depend on.
    allowed_dependencies: &'static [&'static str],
}

/// The crates from the lowest layer to the highest. A crate depends only on crates that precede it
/// in this list.
const CRATES: &[Crate] = &[
    // Libraries that all binaries share.
    Crate {
        dir: "proto",
        name: "proto",
        allowed_dependencies: &[],
    },
    Crate {
        dir: "core/model",
        name: "model",
        allowed_dependencies: &["proto"],
    },
    Crate {
        dir: "core/authz",
        name: "authz",
        allowed_dependencies: &["model"],
    },
    Crate {
        dir: "core/ports",
        name: "ports",
        allowed_dependencies: &["model", "authz"],
    },
    Crate {
        dir: "core/runtime/src/files",
        name: "files",
        allowed_dependencies: &["ports"],
    },
    Crate {
        dir: "core/runtime/src/dns",
        name: "dns",
        allowed_dependencies: &[],
    },
    Crate {
        dir: "core/runtime/src/http",
        name: "http",
        allowed_dependencies: &["dns"],
    },
    Crate {
        dir: "core/runtime",
        name: "runtime",
        allowed_dependencies: &["model", "ports"],
    },
    Crate {
        dir: "core/keys",
        name: "keys",
        allowed_dependencies: &["model", "ports", "files", "http"],
    },
    Crate {
        dir: "core/coordinator/src/pack_format",
        name: "pack",
        allowed_dependencies: &[],
    },
    Crate {
        dir: "core/security",
        name: "security",
        allowed_dependencies: &["model", "authz", "ports", "files", "http"],
    },
    Crate {
        dir: "dicom",
        name: "dicom",
        allowed_dependencies: &["model"],
    },
    Crate {
        dir: "core/coordinator",
        name: "coordinator",
        allowed_dependencies: &["model", "ports", "keys", "pack", "dicom"],
    },
    Crate {
        dir: "core/health",
        name: "health",
        allowed_dependencies: &["model", "ports", "keys", "coordinator"],
    },
    Crate {
        dir: "core/view",
        name: "view",
        allowed_dependencies: &["model", "ports"],
    },
    Crate {
        dir: "core/transport",
        name: "transport",
        allowed_dependencies: &[
            "dns",
            "model",
            "authz",
            "ports",
            "coordinator",
            "proto",
            "security",
        ],
    },
    // The node.
    Crate {
        dir: "node/catalog",
        name: "catalog",
        allowed_dependencies: &["model"],
    },
    Crate {
        dir: "node/planner",
        name: "planner",
        allowed_dependencies: &["model"],
    },
    Crate {
        dir: "node/volume",
        name: "volume",
        allowed_dependencies: &["model", "ports", "files"],
    },
    Crate {
        dir: "node/object_volume",
        name: "object-volume",
        allowed_dependencies: &["model", "ports", "keys", "volume"],
    },
    Crate {
        dir: "node/site/src/queue",
        name: "queue",
        allowed_dependencies: &["model", "ports"],
    },
    Crate {
        dir: "node/kv",
        name: "kv",
        allowed_dependencies: &["model", "ports", "files"],
    },
    Crate {
        dir: "node/consensus",
        name: "consensus",
        allowed_dependencies: &["model", "catalog", "ports"],
    },
    Crate {
        dir: "node/site/src/isolation",
        name: "isolation",
        allowed_dependencies: &["model", "catalog", "ports", "consensus"],
    },
    Crate {
        dir: "node/repair",
        name: "repair",
        allowed_dependencies: &[
            "model",
            "catalog",
            "planner",
            "ports",
            "volume",
            "consensus",
            "coordinator",
        ],
    },
    Crate {
        dir: "node/site/src/cache",
        name: "cache",
        allowed_dependencies: &["model", "catalog", "ports"],
    },
    Crate {
        dir: "node/packer",
        name: "packer",
        allowed_dependencies: &["model", "catalog", "ports", "keys", "coordinator"],
    },
    Crate {
        dir: "node/service",
        name: "service",
        allowed_dependencies: &[
            "model",
            "catalog",
            "planner",
            "ports",
            "keys",
            "coordinator",
            "health",
            "volume",
            "consensus",
            "repair",
            "cache",
            "packer",
        ],
    },
    Crate {
        dir: "node/patients",
        name: "patients",
        allowed_dependencies: &["model", "catalog", "keys", "dicom"],
    },
    Crate {
        dir: "node/search",
        name: "search",
        allowed_dependencies: &[
            "model",
            "catalog",
            "ports",
            "keys",
            "dicom",
            "patients",
            "consensus",
        ],
    },
    Crate {
        dir: "node/governance",
        name: "governance",
        allowed_dependencies: &[
            "model",
            "authz",
            "catalog",
            "ports",
            "keys",
            "dicom",
            "patients",
            "consensus",
            "queue",
            "isolation",
        ],
    },
    Crate {
        dir: "node",
        name: "node",
        allowed_dependencies: &[
            "model",
            "authz",
            "catalog",
            "planner",
            "ports",
            "files",
            "keys",
            "runtime",
            "security",
            "coordinator",
            "health",
            "view",
            "transport",
            "volume",
            "object-volume",
            "kv",
            "consensus",
            "queue",
            "isolation",
            "search",
            "service",
            "governance",
        ],
    },
    // The client and the tools that are built on it.
    Crate {
        dir: "client",
        name: "client",
        allowed_dependencies: &[
            "model",
            "ports",
            "keys",
            "runtime",
            "security",
            "coordinator",
            "health",
            "view",
            "proto",
            "transport",
            "dicom",
        ],
    },
    Crate {
        dir: "services/media",
        name: "media",
        allowed_dependencies: &[
            "model",
            "authz",
            "ports",
            "files",
            "runtime",
            "security",
            "coordinator",
            "view",
            "dicom",
            "client",
        ],
    },
    Crate {
        dir: "services/backup",
        name: "backup",
        allowed_dependencies: &[
            "model",
            "ports",
            "files",
            "runtime",
            "coordinator",
            "view",
            "client",
            "media",
        ],
    },
    Crate {
        dir: "imaging/net",
        name: "gateway-net",
        allowed_dependencies: &["ports", "security", "coordinator", "client"],
    },
    Crate {
        dir: "imaging/dimse",
        name: "dimse",
        allowed_dependencies: &["dns", "ports", "dicom", "gateway-net"],
    },
    Crate {
        dir: "imaging/remote",
        name: "remote",
        allowed_dependencies: &[
            "model",
            "http",
            "security",
            "dicom",
            "client",
            "gateway-net",
            "dimse",
        ],
    },
    Crate {
        dir: "imaging/deid",
        name: "deid",
        allowed_dependencies: &["model", "ports", "files", "coordinator", "dicom", "client"],
    },
    Crate {
        dir: "services/transfer",
        name: "transfer",
        allowed_dependencies: &[
            "model",
            "ports",
            "files",
            "coordinator",
            "view",
            "dicom",
            "client",
        ],
    },
    Crate {
        dir: "services/migrate",
        name: "migrate",
        allowed_dependencies: &[
            "model", "files", "runtime", "security", "view", "dicom", "client", "remote",
        ],
    },
    Crate {
        dir: "services/admin",
        name: "admin",
        allowed_dependencies: &[
            "model",
            "ports",
            "files",
            "keys",
            "runtime",
            "security",
            "coordinator",
            "view",
            "transport",
            "client",
        ],
    },
    Crate {
        dir: "cli/args",
        name: "cli-args",
        allowed_dependencies: &["model", "security", "backup", "transfer"],
    },
    Crate {
        dir: "cli/src/sizing",
        name: "sizing",
        allowed_dependencies: &[],
    },
    Crate {
        dir: "services/syslog",
        name: "syslog",
        allowed_dependencies: &[
            "dns", "model", "ports", "files", "runtime", "view", "client",
        ],
    },
    Crate {
        dir: "services/forwarder",
        name: "forwarder",
        allowed_dependencies: &[
            "model", "files", "http", "runtime", "view", "client", "transfer", "remote",
        ],
    },
    Crate {
        dir: "services/kubernetes/src/webhook",
        name: "webhook",
        allowed_dependencies: &["model", "ports", "security", "client"],
    },
    Crate {
        dir: "services/kubernetes",
        name: "kubernetes",
        allowed_dependencies: &[
            "model", "ports", "files", "http", "runtime", "keys", "security", "client", "admin",
        ],
    },
    Crate {
        dir: "cli/src/dev",
        name: "dev",
        allowed_dependencies: &[
            "model", "ports", "files", "security", "view", "dicom", "client",
        ],
    },
    Crate {
        dir: "cli/src/bench",
        name: "bench",
        allowed_dependencies: &["model", "ports", "coordinator", "client"],
    },
    Crate {
        dir: "cli",
        name: "cli",
        allowed_dependencies: &[
            "model",
            "authz",
            "ports",
            "files",
            "keys",
            "runtime",
            "security",
            "coordinator",
            "health",
            "view",
            "transport",
            "dicom",
            "client",
            "backup",
            "media",
            "bench",
            "dev",
            "webhook",
            "kubernetes",
            "sizing",
            "syslog",
            "forwarder",
            "admin",
            "cli-args",
            "migrate",
            "remote",
            "deid",
            "transfer",
        ],
    },
    Crate {
        dir: "gateway/s3",
        name: "gateway-s3",
        allowed_dependencies: &[
            "model",
            "dicom",
            "authz",
            "ports",
            "coordinator",
            "client",
            "security",
            "gateway-net",
        ],
    },
    Crate {
        dir: "gateway",
        name: "gateway",
        allowed_dependencies: &[
            "dns",
            "model",
            "authz",
            "ports",
            "runtime",
            "security",
            "coordinator",
            "dicom",
            "client",
            "deid",
            "gateway-net",
            "dimse",
            "gateway-s3",
        ],
    },
    // Simulation, tests and development tools.
    Crate {
        dir: "chaos/disk",
        name: "simdisk",
        allowed_dependencies: &["model", "ports"],
    },
    Crate {
        dir: "chaos/disk/src/kv",
        name: "simkv",
        allowed_dependencies: &["model", "ports"],
    },
    Crate {
        dir: "chaos/checker",
        name: "checker",
        allowed_dependencies: &[],
    },
    Crate {
        dir: "chaos",
        name: "chaos",
        allowed_dependencies: &[
            "pack",
            "health",
            "model",
            "catalog",
            "planner",
            "ports",
            "keys",
            "coordinator",
            "volume",
            "consensus",
            "service",
            "governance",
            "isolation",
            "queue",
            "object-volume",
            "simdisk",
            "simkv",
            "checker",
        ],
    },
    Crate {
        dir: "tests/harness",
        name: "harness",
        allowed_dependencies: &[],
    },
    Crate {
        dir: "tests/support",
        name: "testkit",
        allowed_dependencies: &[
            "model",
            "ports",
            "keys",
            "files",
            "runtime",
            "security",
            "coordinator",
            "transport",
            "volume",
            "client",
            "checker",
            "harness",
        ],
    },
    Crate {
        dir: "tests/fuzz",
        name: "fuzz",
        allowed_dependencies: &[
            "deid",
            "pack",
            "proto",
            "model",
            "ports",
            "keys",
            "security",
            "transport",
            "dicom",
            "volume",
            "consensus",
            "client",
            "media",
            "remote",
            "gateway-net",
            "dimse",
            "gateway-s3",
            "gateway",
        ],
    },
    Crate {
        dir: "tests",
        name: "tests",
        allowed_dependencies: &[],
    },
    Crate {
        dir: "chaos/live",
        name: "chaos-live",
        allowed_dependencies: &[
            "model",
            "ports",
            "files",
            "runtime",
            "security",
            "coordinator",
            "transport",
            "client",
            "checker",
            "harness",
            "testkit",
        ],
    },
    Crate {
        dir: "xtask",
        name: "xtask",
        allowed_dependencies: &["harness"],
    },
];

/// Libraries that only the named crates may depend on.
const RESTRICTED_LIBRARIES: &[(&str, &[&str])] = &[
    ("rocksdb", &["kv"]),
    ("rusqlite", &["search", "migrate", "forwarder"]),
    ("openraft", &["consensus", "chaos"]),
    ("tonic", &["transport", "proto"]),
    ("rustic_core", &["backup"]),
    (
        "reqwest",
        &[
            "http",
            "forwarder",
            "remote",
            "backup",
            "kubernetes",
            "node",
        ],
    ),
    ("rcgen", &["security"]),
    // Only the gateway has a sandbox for the image decoders.
    ("dicom-pixeldata", &["gateway"]),
    ("charls", &["gateway"]),
    ("jpeg-decoder", &["gateway"]),
    ("jpeg2k", &["gateway"]),
    ("jxl-oxide", &["gateway"]),
];

/// The crates that the simulator runs. Their non-test code must not contain
/// [`NONDETERMINISTIC_PATTERNS`].
const DETERMINISTIC_CRATES: &[&str] = &[
    "model",
    "pack",
    "authz",
    "catalog",
    "planner",
    "ports",
    "coordinator",
    "health",
    "repair",
    "cache",
    "packer",
    "queue",
    "service",
    "governance",
    "patients",
    "volume",
    "object-volume",
    "consensus",
    "isolation",
];
const NONDETERMINISTIC_PATTERNS: &[&str] = &[
    "Instant::now",
    "SystemTime::now",
    "tokio::spawn",
    "tokio::time",
    "tokio::net",
    "tokio::fs",
    "thread::spawn",
    "spawn_blocking",
    "rand::",
    "HashMap::new",
    "thread::sleep",
];
/// The crates that must not perform I/O or wait. Their non-test code must not contain
/// [`IO_PATTERNS`].
const IO_FREE_CRATES: &[&str] = &["model", "pack", "catalog", "planner"];
const IO_PATTERNS: &[&str] = &[
    "std::fs",
    "std::net",
    "std::env",
    "async fn",
    "async move",
    ".await",
    "tokio",
];
/// Files that are exempt from both pattern checks because they contain the production
/// implementation of a port (an I/O trait from `core/ports`).
const EXEMPT_FILES: &[&str] = &["node/volume/src/file_disk.rs"];

/// Directories whose code must use domain types instead of generated Protobuf types.
/// `core/model/src/wire/mod.rs` states the rule for generated types.
const WITHOUT_GENERATED_TYPES: &[&str] = &[
    "core/coordinator/src",
    "core/model/src/codec",
    "core/model/src/layout",
    "dicom/src",
    "node/consensus/src",
    "node/kv/src",
    "node/planner/src",
    "node/search/src",
    "node/volume/src",
];
/// The generated types that those directories may name, each with the path in which it is allowed.
const ALLOWED_GENERATED_TYPES: &[(&str, &str)] = &[
    // The coordinator only passes the options of an S3 write on to the catalog, which validates
    // them.
    ("core/coordinator/src", "v1::PutOptions"),
    // The client of the queue converts these messages to and from its own types.
    ("core/coordinator/src/queue", "v1::DiscardQueueEntryRequest"),
    ("core/coordinator/src/queue", "v1::ForwardQueueEntryRequest"),
    ("core/coordinator/src/queue", "v1::InspectQueueRequest"),
    ("core/coordinator/src/queue", "v1::ListQueueRequest"),
    ("core/coordinator/src/queue", "v1::QueueClaim"),
    ("core/coordinator/src/queue", "v1::QueueCommit"),
    ("core/coordinator/src/queue", "v1::QueueDetails"),
    ("core/coordinator/src/queue", "v1::QueueEntry"),
    ("core/coordinator/src/queue", "v1::QueueManifest"),
    ("core/coordinator/src/queue", "v1::QueuePage"),
    ("core/coordinator/src/queue", "v1::QueueSender"),
    ("core/coordinator/src/queue", "v1::ReadQueueEntryRequest"),
    ("core/coordinator/src/queue", "v1::RetryQueueEntryRequest"),
    ("core/coordinator/src/queue", "v1::WriteQueueEntryRequest"),
    (
        "core/coordinator/src/queue",
        "v1::forward_queue_entry_request",
    ),
    // These requests have no domain type, because it would validate nothing.
    ("node/consensus/src/snapshot.rs", "v1::SnapshotFilesRequest"),
    ("node/consensus/src/snapshot.rs", "v1::SnapshotReadRequest"),
    // The catalog's commands use this enum directly, because a domain type would only repeat it.
    ("dicom/src/rejection_note.rs", "v1::RejectionReason"),
    // This file defines the domain type of a view, and therefore its conversions.
    ("dicom/src/view.rs", "v1::StudyView"),
    ("dicom/src/view.rs", "v1::PatientRule"),
    ("dicom/src/view.rs", "v1::Attribute"),
];
/// The files that may re-export the generated module: the file that defines it, the file through
/// which other crates import it, and the client's public API.
const GENERATED_EXPORTS: &[&str] = &[
    "core/model/src/encoding.rs",
    "core/model/src/wire/mod.rs",
    "client/src/lib.rs",
];

/// Checks every crate, and fails with a list of all violations.
pub fn run() -> anyhow::Result<()> {
    let mut violations = Vec::new();
    let crate_names: BTreeSet<&str> = CRATES.iter().map(|member| member.name).collect();
    let mut metadata = tools::cargo_command();
    metadata.args([
        "metadata",
        "--format-version",
        "1",
        "--no-deps",
        "--offline",
    ]);
    let workspace = dependencies_by_directory(&tools::output(&mut metadata)?)?;
    for member in CRATES {
        for dependency in workspace
            .get(member.dir)
            .with_context(|| format!("no crate at {}", member.dir))?
        {
            match dependency.strip_prefix("pacsvault-") {
                Some(name) if !crate_names.contains(name) => {
                    violations.push(format!("{}: unknown crate {name}", member.dir))
                }
                Some(name) if !member.allowed_dependencies.contains(&name) => {
                    violations.push(format!(
                        "{}: {} may not use {name}",
                        member.dir, member.name
                    ));
                }
                Some(_) => {}
                None => {
                    let owner = RESTRICTED_LIBRARIES
                        .iter()
                        .find(|(library, _)| *library == dependency.as_str());
                    if let Some((_, owners)) =
                        owner.filter(|(_, owners)| !owners.contains(&member.name))
                    {
                        violations.push(format!(
                            "{}: {dependency} may only be used by {}",
                            member.dir,
                            owners.join(", ")
                        ));
                    }
                }
            }
        }
        violations.extend(test_layout_violations(member.dir));
        if DETERMINISTIC_CRATES.contains(&member.name) {
            violations.extend(find_forbidden_patterns(
                member.dir,
                NONDETERMINISTIC_PATTERNS,
                "makes runs unrepeatable; use the Env port",
            )?);
        }
        if IO_FREE_CRATES.contains(&member.name) {
            violations.extend(find_forbidden_patterns(
                member.dir,
                IO_PATTERNS,
                "is not allowed in this crate, which is pure",
            )?);
        }
    }
    for dir in workspace
        .keys()
        .filter(|dir| !CRATES.iter().any(|member| member.dir == dir.as_str()))
    {
        violations.push(format!(
            "Cargo.toml: crate {dir} is in no layer; add it to xtask/src/layers.rs"
        ));
    }
    violations.extend(generated_type_violations()?);
    violations.extend(crate_table_violations(&fs::read_to_string(
        tools::root().join("ARCHITECTURE.md"),
    )?));
    if violations.is_empty() {
        println!(
            "layers: {} crates, all dependencies are allowed",
            CRATES.len()
        );
        return Ok(());
    }
    bail!("layers:\n  {}", violations.join("\n  "))
}

/// Reports violations of the rule for generated Protobuf types.
fn generated_type_violations() -> anyhow::Result<Vec<String>> {
    let root = tools::root();
    let missing = WITHOUT_GENERATED_TYPES
        .iter()
        .filter(|dir| !root.join(dir).is_dir());
    let mut violations: Vec<String> = missing
        .map(|dir| format!("xtask/src/layers.rs: {dir} does not exist"))
        .collect();
    for member in CRATES.iter().filter(|member| member.name != "xtask") {
        let sources = root.join(member.dir).join("src");
        if !sources.is_dir() {
            continue;
        }
        for path in tools::find_files(&sources, "rs")? {
            let relative_path = path.strip_prefix(&root)?.display().to_string();
            violations.extend(generated_type_violations_in(
                &relative_path,
                &fs::read_to_string(&path)?,
            ));
        }
    }
    Ok(violations)
}

/// Checks one source file, up to its test module. `path` is relative to the repository.
fn generated_type_violations_in(path: &str, text: &str) -> Vec<String> {
    let before_tests = text
        .split("#[cfg(test)]\nmod tests {")
        .next()
        .unwrap_or_default();
    let lines: Vec<&str> = before_tests
        .lines()
        .map(|line| line.split("//").next().unwrap_or_default())
        .collect();
    let mut code = lines.join("\n");
    for (_, name) in ALLOWED_GENERATED_TYPES
        .iter()
        .filter(|(dir, _)| path.starts_with(dir))
    {
        code = code.replace(name, "");
    }
    let mut violations = Vec::new();
    if WITHOUT_GENERATED_TYPES
        .iter()
        .any(|dir| path.starts_with(dir))
        && code.contains("v1::")
    {
        violations.push(format!(
            "{path}: names a generated type; convert it to a domain type where it is decoded"
        ));
    }
    if GENERATED_EXPORTS.contains(&path) {
        return violations;
    }
    for statement in code.split(';') {
        let words: Vec<&str> = statement
            .split(|character: char| !character.is_alphanumeric() && character != '_')
            .collect();
        if !words.contains(&"v1") {
            continue;
        }
        if words.windows(2).any(|pair| pair == ["pub", "use"]) {
            violations.push(format!(
                "{path}: re-exports a generated type; import it from pacsvault_model::wire::v1"
            ));
        }
        let names_stub = words
            .iter()
            .any(|word| word.ends_with("_client") || word.ends_with("_server"));
        if words.contains(&"pacsvault_proto") && (!names_stub || words.contains(&"self")) {
            violations.push(format!(
                "{path}: imports messages from pacsvault_proto; use pacsvault_model::wire::v1"
            ));
        }
    }
    violations
}

/// Reports files that Cargo would compile and link as additional integration test binaries, and
/// test modules that are not declared.
fn test_layout_violations(dir: &str) -> Vec<String> {
    let entries = fs::read_dir(tools::root().join(dir).join("tests"))
        .into_iter()
        .flatten()
        .flatten();
    let is_extra_binary = |entry: &fs::DirEntry| {
        let path = entry.path();
        path.extension().is_some_and(|extension| extension == "rs")
            || (path.join("main.rs").is_file() && entry.file_name() != "integration")
    };
    let describe = |entry: fs::DirEntry| {
        let name = entry.file_name();
        format!(
            "{dir}/tests/{} is a separate test binary; make it a module of tests/integration",
            name.display()
        )
    };
    let mut violations: Vec<String> = entries.filter(is_extra_binary).map(describe).collect();
    violations.extend(undeclared_test_modules(dir));
    violations
}

/// Reports files in `tests/integration` that `main.rs` does not declare, because their tests would
/// never run.
fn undeclared_test_modules(dir: &str) -> Vec<String> {
    let directory = tools::root().join(dir).join("tests/integration");
    let main = fs::read_to_string(directory.join("main.rs")).unwrap_or_default();
    let names = fs::read_dir(&directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.file_name());
    let modules = names.filter_map(|name| Some(name.to_str()?.strip_suffix(".rs")?.to_owned()));
    modules
        .filter(|module| {
            module != "main" && !main.lines().any(|line| line == format!("mod {module};"))
        })
        .map(|module| format!("{dir}/tests/integration/main.rs does not declare `mod {module};`"))
        .collect()
}

/// Reports differences between the table of crates in `ARCHITECTURE.md` and [`CRATES`].
fn crate_table_violations(document: &str) -> Vec<String> {
    let expected: BTreeSet<_> = CRATES
        .iter()
        .map(|member| (member.name, member.dir))
        .collect();
    let documented: BTreeSet<_> = document.lines().filter_map(parse_table_row).collect();
    let absent = expected
        .difference(&documented)
        .map(|(name, dir)| format!("has no row for crate {name} in {dir}/"));
    let unknown = documented
        .difference(&expected)
        .map(|(name, dir)| format!("has a row for crate {name} in {dir}/, which does not exist"));
    absent
        .chain(unknown)
        .map(|violation| format!("ARCHITECTURE.md: the table of crates {violation}"))
        .collect()
}

/// Returns the crate name and the directory from the first two cells of a row in the table of
/// crates, or `None` if `line` is not such a row.
fn parse_table_row(line: &str) -> Option<(&str, &str)> {
    let (name, rest) = line.strip_prefix("| `")?.split_once("` | `")?;
    let name = name
        .strip_prefix("pacsvault-")
        .or((name == "xtask").then_some(name))?;
    Some((name, rest.split_once("/` |")?.0))
}

/// Parses the output of `cargo metadata`, and returns the dependencies of each workspace member by
/// the member's directory. Development and build dependencies are omitted, because the layering
/// rule does not apply to them.
fn dependencies_by_directory(metadata: &str) -> anyhow::Result<BTreeMap<String, Vec<String>>> {
    let metadata: Value =
        serde_json::from_str(metadata).context("cannot parse the output of `cargo metadata`")?;
    let root = metadata["workspace_root"]
        .as_str()
        .context("`cargo metadata` reported no workspace root")?;
    let mut workspace = BTreeMap::new();
    for package in metadata["packages"]
        .as_array()
        .context("`cargo metadata` reported no packages")?
    {
        let manifest = package["manifest_path"]
            .as_str()
            .context("a package has no manifest path")?;
        let dir = Path::new(manifest)
            .strip_prefix(root)?
            .parent()
            .context("a manifest has no directory")?;
        let dependencies = package["dependencies"]
            .as_array()
            .context("a package has no dependency list")?;
        let normal = dependencies
            .iter()
            .filter(|dependency| dependency["kind"].is_null());
        let names: Vec<String> = normal
            .filter_map(|dependency| dependency["name"].as_str())
            .map(str::to_owned)
            .collect();
        workspace.insert(dir.display().to_string(), names);
    }
    Ok(workspace)
}

/// Reports each line of non-test code in the crate at `dir` that contains one of `patterns`.
fn find_forbidden_patterns(
    dir: &str,
    patterns: &[&str],
    reason: &str,
) -> anyhow::Result<Vec<String>> {
    let mut violations = Vec::new();
    for path in tools::find_files(&tools::root().join(dir).join("src"), "rs")? {
        let relative_path = path
            .strip_prefix(tools::root())
            .unwrap_or(&path)
            .display()
            .to_string();
        if EXEMPT_FILES.contains(&relative_path.as_str()) || relative_path.contains("tests") {
            continue;
        }
        let text = fs::read_to_string(&path)?;
        let code = text.split("#[cfg(test)]").next().unwrap_or_default();
        for (number, line) in code.lines().enumerate() {
            let line = line.split("//").next().unwrap_or_default();
            if let Some(pattern) = patterns.iter().find(|pattern| line.contains(**pattern)) {
                violations.push(format!(
                    "{relative_path}:{}: {pattern} {reason}",
                    number + 1
                ));
            }
        }
    }
    Ok(violations)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_normal_dependencies_are_checked() -> anyhow::Result<()> {
        let workspace = dependencies_by_directory(
            r#"{"workspace_root": "/repo", "packages": [{"manifest_path": "/repo/node/kv/Cargo.toml", "dependencies": [
                {"name": "a", "kind": null}, {"name": "b", "kind": "dev"}, {"name": "c", "kind": "build"},
                {"name": "d", "kind": null, "target": "cfg(unix)"}
            ]}]}"#,
        )?;
        assert_eq!(workspace["node/kv"], ["a", "d"]);
        Ok(())
    }

    #[test]
    fn only_crate_rows_are_parsed() {
        assert_eq!(
            parse_table_row("| `pacsvault-cli` | `cli/` | The command |"),
            Some(("cli", "cli"))
        );
        assert_eq!(
            parse_table_row("| `Disk` | `node/volume/` | no crate |"),
            None
        );
    }

    #[test]
    fn crates_missing_from_table_are_reported() {
        assert_eq!(crate_table_violations("").len(), CRATES.len());
    }

    #[test]
    fn storage_algorithms_cannot_name_generated_types() {
        let violations = |path, text| generated_type_violations_in(path, text).len();
        assert_eq!(
            violations(
                "node/volume/src/lib.rs",
                "fn put(header: v1::ShardHeader) {}"
            ),
            1
        );
        assert_eq!(
            violations(
                "node/volume/src/lib.rs",
                "/// Stored as a `v1::ShardHeader`."
            ),
            0
        );
        assert_eq!(
            violations(
                "node/volume/src/lib.rs",
                "fn put(options: v1::PutOptions) {}"
            ),
            1
        );
        assert_eq!(
            violations(
                "core/coordinator/src/lib.rs",
                "fn put(options: v1::PutOptions) {}"
            ),
            0
        );
        assert_eq!(
            violations("cli/src/main.rs", "fn show(report: v1::JobReport) {}"),
            0
        );
    }

    #[test]
    fn generated_types_have_one_import_path() {
        let violations = |text| generated_type_violations_in("client/src/admin.rs", text).len();
        assert_eq!(violations("use pacsvault_model::wire::v1;"), 0);
        assert_eq!(
            violations("use pacsvault_proto::v1::archive_client::ArchiveClient;"),
            0
        );
        assert_eq!(violations("use pacsvault_proto::v1;"), 1);
        assert_eq!(
            violations("use pacsvault_proto::v1::{self, archive_client::ArchiveClient};"),
            1
        );
        assert_eq!(
            violations("pub use pacsvault_model::{\n    wire::v1::TierState as State,\n};"),
            1
        );
    }

    #[test]
    fn workspace_follows_layering_rules() {
        run().expect("the workspace follows the layering rules");
    }
}
