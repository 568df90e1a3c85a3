//! The layering rule: which crate may depend on which, and which words may not appear in which.
//!
//! **Invariants.** A new arrow is a change of this table, made on purpose. Every crate of the workspace is in it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use anyhow::{Context, bail};
use serde_json::Value;

use crate::tools;

struct Crate {
    /// Its folder.
    dir: &'static str,
    /// Package name without `pacsvault-`.
    name: &'static str,
    /// Crates it may use.
    may_use: &'static [&'static str],
}

/// From the ground up: each crate uses only what stands above it in this list.
const CRATES: &[Crate] = &[
    // What every program shares.
    Crate { dir: "proto", name: "proto", may_use: &[] },
    Crate { dir: "core/model", name: "model", may_use: &["proto"] },
    Crate { dir: "core/authz", name: "authz", may_use: &["model"] },
    Crate { dir: "core/ports", name: "ports", may_use: &["model", "authz"] },
    Crate { dir: "core/files", name: "files", may_use: &["ports"] },
    Crate { dir: "core/http", name: "http", may_use: &[] },
    Crate { dir: "core/runtime", name: "runtime", may_use: &["model", "ports"] },
    Crate { dir: "core/keys", name: "keys", may_use: &["model", "ports", "files", "http"] },
    Crate { dir: "core/security", name: "security", may_use: &["model", "authz", "ports", "files", "http"] },
    Crate { dir: "core/coordinator", name: "coordinator", may_use: &["model", "ports", "keys"] },
    Crate { dir: "core/view", name: "view", may_use: &["model", "ports"] },
    Crate {
        dir: "core/transport",
        name: "transport",
        may_use: &["model", "authz", "ports", "coordinator", "proto", "security"],
    },
    Crate { dir: "dicom", name: "dicom", may_use: &["model"] },
    // The node.
    Crate { dir: "node/catalog", name: "catalog", may_use: &["model"] },
    Crate { dir: "node/planner", name: "planner", may_use: &["model"] },
    Crate { dir: "node/volume", name: "volume", may_use: &["model", "ports", "files"] },
    Crate { dir: "node/kv", name: "kv", may_use: &["model", "ports", "files"] },
    Crate { dir: "node/consensus", name: "consensus", may_use: &["model", "catalog", "ports"] },
    Crate {
        dir: "node/repair",
        name: "repair",
        may_use: &["model", "catalog", "planner", "ports", "keys", "volume", "consensus", "coordinator"],
    },
    Crate {
        dir: "node/service",
        name: "service",
        may_use: &["model", "catalog", "planner", "ports", "keys", "volume", "consensus", "repair"],
    },
    Crate { dir: "node/search", name: "search", may_use: &["model", "catalog", "ports", "keys", "dicom", "consensus"] },
    Crate {
        dir: "node/governance",
        name: "governance",
        may_use: &["model", "authz", "catalog", "ports", "keys", "dicom", "consensus"],
    },
    Crate {
        dir: "node",
        name: "node",
        may_use: &[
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
            "view",
            "transport",
            "volume",
            "kv",
            "consensus",
            "search",
            "service",
            "governance",
        ],
    },
    // The client.
    Crate {
        dir: "client",
        name: "client",
        may_use: &[
            "model",
            "ports",
            "keys",
            "runtime",
            "security",
            "coordinator",
            "view",
            "proto",
            "transport",
            "dicom",
        ],
    },
    Crate {
        dir: "backup/media",
        name: "media",
        may_use: &["model", "authz", "ports", "files", "runtime", "security", "coordinator", "view", "dicom", "client"],
    },
    Crate {
        dir: "backup",
        name: "backup",
        may_use: &["model", "ports", "files", "runtime", "coordinator", "view", "client", "media"],
    },
    Crate {
        dir: "client/transfer",
        name: "transfer",
        may_use: &["model", "ports", "files", "coordinator", "view", "dicom", "client"],
    },
    Crate {
        dir: "cli/admin",
        name: "admin",
        may_use: &[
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
    Crate { dir: "cli/args", name: "cli-args", may_use: &["model", "security", "backup", "transfer"] },
    Crate { dir: "cli/syslog", name: "syslog", may_use: &["model", "ports", "files", "runtime", "view", "client"] },
    Crate { dir: "cli/webhook", name: "webhook", may_use: &["model", "ports", "security", "client"] },
    Crate { dir: "cli/dev", name: "dev", may_use: &["model", "ports", "files", "view", "dicom", "client"] },
    Crate { dir: "cli/bench", name: "bench", may_use: &["model", "ports", "coordinator", "client"] },
    Crate {
        dir: "cli",
        name: "cli",
        may_use: &[
            "model",
            "authz",
            "ports",
            "files",
            "keys",
            "runtime",
            "security",
            "coordinator",
            "view",
            "transport",
            "dicom",
            "client",
            "backup",
            "media",
            "bench",
            "dev",
            "webhook",
            "syslog",
            "admin",
            "cli-args",
            "transfer",
        ],
    },
    Crate { dir: "gateway/net", name: "gateway-net", may_use: &[] },
    Crate {
        dir: "gateway/s3",
        name: "gateway-s3",
        may_use: &["model", "authz", "ports", "coordinator", "client", "gateway-net"],
    },
    Crate {
        dir: "gateway",
        name: "gateway",
        may_use: &[
            "model",
            "authz",
            "ports",
            "runtime",
            "security",
            "coordinator",
            "dicom",
            "client",
            "gateway-net",
            "gateway-s3",
        ],
    },
    // The proof.
    Crate { dir: "chaos/disk", name: "simdisk", may_use: &["model", "ports"] },
    Crate { dir: "chaos/kv", name: "simkv", may_use: &["model", "ports"] },
    Crate { dir: "chaos/judge", name: "judge", may_use: &[] },
    Crate {
        dir: "chaos",
        name: "chaos",
        may_use: &[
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
            "simdisk",
            "simkv",
            "judge",
        ],
    },
    Crate { dir: "tests/harness", name: "harness", may_use: &[] },
    Crate {
        dir: "tests/support",
        name: "testkit",
        may_use: &[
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
            "judge",
            "harness",
        ],
    },
    Crate { dir: "tests", name: "tests", may_use: &[] },
    Crate {
        dir: "chaos/live",
        name: "chaos-live",
        may_use: &[
            "model",
            "ports",
            "files",
            "runtime",
            "security",
            "coordinator",
            "transport",
            "client",
            "judge",
            "harness",
            "testkit",
        ],
    },
    Crate { dir: "xtask", name: "xtask", may_use: &["harness"] },
];

/// Libraries that only the named crates may depend on.
const OWNED: &[(&str, &[&str])] = &[
    ("rocksdb", &["kv"]),
    ("rusqlite", &["search"]),
    ("openraft", &["consensus", "chaos"]),
    ("tonic", &["transport", "proto"]),
    ("rustic_core", &["backup"]),
    ("reqwest", &["http"]),
    ("rcgen", &["security"]),
];

/// Words that may not appear in the code (outside tests) of the model, the ports and whatever else the simulator runs.
const PURE: &[&str] = &[
    "model",
    "authz",
    "catalog",
    "planner",
    "ports",
    "coordinator",
    "repair",
    "service",
    "governance",
    "volume",
    "consensus",
];
const IMPURE_WORDS: &[&str] = &[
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
/// Words that may not appear in the model, the catalog or the planner, because they perform I/O or wait.
const WITHOUT_IO: &[&str] = &["model", "catalog", "planner"];
const IO_WORDS: &[&str] = &["std::fs", "std::net", "std::env", "async fn", "async move", ".await", "tokio"];
/// Files of those crates that implement a port for production, and may.
const IMPURE_FILES: &[&str] = &["node/volume/src/file_disk.rs"];

/// Directories whose code uses only domain types. `core/model/src/wire/mod.rs` states the rule for generated types.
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
    // The coordinator only passes the options of an S3 write on to the catalog, which validates them.
    ("core/coordinator/src", "v1::PutOptions"),
    // These requests have no domain type, because it would validate nothing.
    ("node/consensus/src/snapshot.rs", "v1::SnapshotFilesRequest"),
    ("node/consensus/src/snapshot.rs", "v1::SnapshotReadRequest"),
];
/// The files that may re-export the generated module: its definition, its import path and the client's public API.
const GENERATED_EXPORTS: &[&str] = &["core/model/src/encoding.rs", "core/model/src/wire/mod.rs", "client/src/lib.rs"];

/// Checks every crate.
pub fn run() -> anyhow::Result<()> {
    let mut faults = Vec::new();
    let known: BTreeSet<&str> = CRATES.iter().map(|it| it.name).collect();
    let mut metadata = tools::cargo_command();
    metadata.args(["metadata", "--format-version", "1", "--no-deps", "--offline"]);
    let workspace = dependencies_by_directory(&tools::output(&mut metadata)?)?;
    for it in CRATES {
        for dependency in workspace.get(it.dir).with_context(|| format!("no crate at {}", it.dir))? {
            match dependency.strip_prefix("pacsvault-") {
                Some(name) if !known.contains(name) => faults.push(format!("{}: unknown crate {name}", it.dir)),
                Some(name) if !it.may_use.contains(&name) => {
                    faults.push(format!("{}: {} may not use {name}", it.dir, it.name));
                }
                Some(_) => {}
                None => {
                    let owner = OWNED.iter().find(|(library, _)| *library == dependency.as_str());
                    if let Some((_, owners)) = owner.filter(|(_, owners)| !owners.contains(&it.name)) {
                        faults.push(format!("{}: {dependency} belongs to {} alone", it.dir, owners.join(", ")));
                    }
                }
            }
        }
        faults.extend(extra_test_binaries(it.dir));
        if PURE.contains(&it.name) {
            faults.extend(words(it.dir, IMPURE_WORDS, "makes runs unrepeatable; use the Env port")?);
        }
        if WITHOUT_IO.contains(&it.name) {
            faults.extend(words(it.dir, IO_WORDS, "is not allowed in this crate, which is pure")?);
        }
    }
    for dir in workspace.keys().filter(|dir| !CRATES.iter().any(|it| it.dir == dir.as_str())) {
        faults.push(format!("Cargo.toml: crate {dir} is in no layer; add it to xtask/src/layers.rs"));
    }
    faults.extend(generated_type_faults()?);
    faults.extend(table_faults(&fs::read_to_string(tools::root().join("ARCHITECTURE.md"))?));
    if faults.is_empty() {
        println!("layers: {} crates, every arrow points down", CRATES.len());
        return Ok(());
    }
    bail!("layers:\n  {}", faults.join("\n  "))
}

/// Reports violations of the rule for generated Protobuf types.
fn generated_type_faults() -> anyhow::Result<Vec<String>> {
    let root = tools::root();
    let missing = WITHOUT_GENERATED_TYPES.iter().filter(|dir| !root.join(dir).is_dir());
    let mut faults: Vec<String> = missing.map(|dir| format!("xtask/src/layers.rs: {dir} does not exist")).collect();
    for it in CRATES.iter().filter(|it| it.name != "xtask") {
        let sources = root.join(it.dir).join("src");
        if !sources.is_dir() {
            continue;
        }
        for path in tools::files(&sources, "rs")? {
            let shown = path.strip_prefix(&root)?.display().to_string();
            faults.extend(generated_type_faults_in(&shown, &fs::read_to_string(&path)?));
        }
    }
    Ok(faults)
}

/// Checks one source file, up to its test module. `path` is relative to the repository.
fn generated_type_faults_in(path: &str, text: &str) -> Vec<String> {
    let before_tests = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let lines: Vec<&str> = before_tests.lines().map(|line| line.split("//").next().unwrap_or_default()).collect();
    let mut code = lines.join("\n");
    for (_, name) in ALLOWED_GENERATED_TYPES.iter().filter(|(dir, _)| path.starts_with(dir)) {
        code = code.replace(name, "");
    }
    let mut faults = Vec::new();
    if WITHOUT_GENERATED_TYPES.iter().any(|dir| path.starts_with(dir)) && code.contains("v1::") {
        faults.push(format!("{path}: names a generated type; convert it to a domain type where it is decoded"));
    }
    if GENERATED_EXPORTS.contains(&path) {
        return faults;
    }
    for statement in code.split(';') {
        let words: Vec<&str> = statement.split(|it: char| !it.is_alphanumeric() && it != '_').collect();
        if !words.contains(&"v1") {
            continue;
        }
        if words.windows(2).any(|pair| pair == ["pub", "use"]) {
            faults.push(format!("{path}: re-exports a generated type; import it from pacsvault_model::wire::v1"));
        }
        let names_stub = words.iter().any(|word| word.ends_with("_client") || word.ends_with("_server"));
        if words.contains(&"pacsvault_proto") && (!names_stub || words.contains(&"self")) {
            faults.push(format!("{path}: imports messages from pacsvault_proto; use pacsvault_model::wire::v1"));
        }
    }
    faults
}

/// Reports files that Cargo would compile and link as additional integration test binaries.
fn extra_test_binaries(dir: &str) -> Vec<String> {
    let entries = fs::read_dir(tools::root().join(dir).join("tests")).into_iter().flatten().flatten();
    let is_extra_binary = |entry: &fs::DirEntry| {
        let path = entry.path();
        path.extension().is_some_and(|extension| extension == "rs")
            || (path.join("main.rs").is_file() && entry.file_name() != "integration")
    };
    let describe = |entry: fs::DirEntry| {
        let name = entry.file_name();
        format!("{dir}/tests/{} is a separate test binary; make it a module of tests/integration", name.display())
    };
    let mut faults: Vec<String> = entries.filter(is_extra_binary).map(describe).collect();
    faults.extend(undeclared_test_modules(dir));
    faults
}

/// Reports files in `tests/integration` that `main.rs` does not declare, because their tests would never run.
fn undeclared_test_modules(dir: &str) -> Vec<String> {
    let directory = tools::root().join(dir).join("tests/integration");
    let main = fs::read_to_string(directory.join("main.rs")).unwrap_or_default();
    let names = fs::read_dir(&directory).into_iter().flatten().flatten().map(|entry| entry.file_name());
    let modules = names.filter_map(|name| Some(name.to_str()?.strip_suffix(".rs")?.to_owned()));
    modules
        .filter(|module| module != "main" && !main.lines().any(|line| line == format!("mod {module};")))
        .map(|module| format!("{dir}/tests/integration/main.rs does not declare `mod {module};`"))
        .collect()
}

/// Where the table of crates in ARCHITECTURE.md differs from [`CRATES`].
fn table_faults(document: &str) -> Vec<String> {
    let known: BTreeSet<_> = CRATES.iter().map(|it| (it.name, it.dir)).collect();
    let told: BTreeSet<_> = document.lines().filter_map(table_row).collect();
    let absent = known.difference(&told).map(|(name, dir)| format!("has no row of crate {name} in {dir}/"));
    let unknown =
        told.difference(&known).map(|(name, dir)| format!("has a row of crate {name} in {dir}/, which does not exist"));
    absent.chain(unknown).map(|fault| format!("ARCHITECTURE.md: the table of crates {fault}")).collect()
}

/// Name and folder in a row of that table: `` | `pacsvault-NAME` | `FOLDER/` | … | ``.
fn table_row(line: &str) -> Option<(&str, &str)> {
    let (name, rest) = line.strip_prefix("| `")?.split_once("` | `")?;
    let name = name.strip_prefix("pacsvault-").or((name == "xtask").then_some(name))?;
    Some((name, rest.split_once("/` |")?.0))
}

/// Parses the output of `cargo metadata`, and returns the dependencies of each workspace member by the member's directory.
/// Development and build dependencies are omitted, because the layering rule does not apply to them.
fn dependencies_by_directory(metadata: &str) -> anyhow::Result<BTreeMap<String, Vec<String>>> {
    let metadata: Value = serde_json::from_str(metadata).context("cannot parse the output of `cargo metadata`")?;
    let root = metadata["workspace_root"].as_str().context("`cargo metadata` reported no workspace root")?;
    let mut workspace = BTreeMap::new();
    for package in metadata["packages"].as_array().context("`cargo metadata` reported no packages")? {
        let manifest = package["manifest_path"].as_str().context("a package has no manifest path")?;
        let dir = Path::new(manifest).strip_prefix(root)?.parent().context("a manifest has no directory")?;
        let dependencies = package["dependencies"].as_array().context("a package has no dependency list")?;
        let normal = dependencies.iter().filter(|dependency| dependency["kind"].is_null());
        let names: Vec<String> =
            normal.filter_map(|dependency| dependency["name"].as_str()).map(str::to_owned).collect();
        workspace.insert(dir.display().to_string(), names);
    }
    Ok(workspace)
}

/// Places where code outside tests uses one of these words.
fn words(dir: &str, words: &[&str], why: &str) -> anyhow::Result<Vec<String>> {
    let mut faults = Vec::new();
    for path in tools::files(&tools::root().join(dir).join("src"), "rs")? {
        let shown = path.strip_prefix(tools::root()).unwrap_or(&path).display().to_string();
        if IMPURE_FILES.contains(&shown.as_str()) || shown.contains("tests") {
            continue;
        }
        let text = fs::read_to_string(&path)?;
        let code = text.split("#[cfg(test)]").next().unwrap_or_default();
        for (number, line) in code.lines().enumerate() {
            let line = line.split("//").next().unwrap_or_default();
            if let Some(word) = words.iter().find(|word| line.contains(**word)) {
                faults.push(format!("{shown}:{}: {word} {why}", number + 1));
            }
        }
    }
    Ok(faults)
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
    fn a_table_without_a_crate_is_told() {
        assert_eq!(table_row("| `pacsvault-cli` | `cli/` | The command |"), Some(("cli", "cli")));
        assert_eq!(table_row("| `Disk` | `node/volume/` | no crate |"), None);
        assert_eq!(table_faults("").len(), CRATES.len());
    }

    #[test]
    fn storage_algorithms_cannot_name_generated_types() {
        let faults = |path, text| generated_type_faults_in(path, text).len();
        assert_eq!(faults("node/volume/src/lib.rs", "fn put(header: v1::ShardHeader) {}"), 1);
        assert_eq!(faults("node/volume/src/lib.rs", "/// Stored as a `v1::ShardHeader`."), 0);
        assert_eq!(faults("node/volume/src/lib.rs", "fn put(options: v1::PutOptions) {}"), 1);
        assert_eq!(faults("core/coordinator/src/lib.rs", "fn put(options: v1::PutOptions) {}"), 0);
        assert_eq!(faults("cli/src/main.rs", "fn show(report: v1::JobReport) {}"), 0);
    }

    #[test]
    fn generated_types_have_one_import_path() {
        let faults = |text| generated_type_faults_in("client/src/admin.rs", text).len();
        assert_eq!(faults("use pacsvault_model::wire::v1;"), 0);
        assert_eq!(faults("use pacsvault_proto::v1::archive_client::ArchiveClient;"), 0);
        assert_eq!(faults("use pacsvault_proto::v1;"), 1);
        assert_eq!(faults("use pacsvault_proto::v1::{self, archive_client::ArchiveClient};"), 1);
        assert_eq!(faults("pub use pacsvault_model::{\n    wire::v1::TierState as State,\n};"), 1);
    }

    #[test]
    fn this_checkout_keeps_the_layers() {
        run().expect("every arrow points down");
    }
}
