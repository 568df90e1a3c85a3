//! Enforces the layering rules: which crates and libraries each crate may depend on, and which APIs
//! it must not use.
//!
//! The top-level directory of a crate determines its layer. See [`LAYERS`].

use std::{fs, path::Path};

use anyhow::{Context, bail};
use serde_json::Value;

use crate::tools;

/// The top-level directories, from the lowest layer to the highest. A crate may depend on crates in
/// its own directory and in lower layers. Directories in the same layer must not use each other,
/// except in the last layer, which contains the tests and the development tools.
const LAYERS: &[&[&str]] = &[
    &["proto"],
    &["dicom"],
    &["core"],
    &["imaging"],
    &["client"],
    &["node", "gateway"],
    &["services"],
    &["cli"],
    &["chaos", "tests", "xtask"],
];

/// Libraries that only the named crates may depend on.
const RESTRICTED_LIBRARIES: &[(&str, &[&str])] = &[
    ("rocksdb", &["kv"]),
    ("rusqlite", &["search", "migrate"]),
    ("openraft", &["consensus", "chaos"]),
    ("tonic", &["transport", "proto", "api", "node-api", "sdk"]),
    ("rustic_core", &["backup"]),
    (
        "reqwest",
        &[
            "runtime",
            "remote",
            "backup",
            "kubernetes",
            "node",
            "workload",
        ],
    ),
    ("rcgen", &["security"]),
    // Only the gateway has a sandbox for the image decoders.
    ("image", &["gateway"]),
    ("charls", &["gateway"]),
    ("jpeg-decoder", &["gateway"]),
    ("jpeg2k", &["gateway"]),
    ("jxl-oxide", &["gateway"]),
];

/// The crates that the simulator runs. Their non-test code must not contain
/// [`NONDETERMINISTIC_PATTERNS`].
const DETERMINISTIC_CRATES: &[&str] = &[
    "model",
    "authz",
    "catalog",
    "planner",
    "ports",
    "coordinator",
    "health",
    "repair",
    "site",
    "rewrite",
    "service",
    "governance",
    "patients",
    "volume",
    "object-volume",
    "consensus",
];
/// The other crates that [`DETERMINISTIC_CRATES`] may depend on. The simulator uses only the parts
/// of `dicom` and `keys` that perform no I/O, and only [`EXEMPT_FILES`] may name `runtime`.
const DETERMINISTIC_DEPENDENCIES: &[&str] = &["proto", "dicom", "keys", "runtime"];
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
    "pacsvault_runtime",
];
/// The crates that must not perform I/O or wait. Their non-test code must not contain
/// [`IO_PATTERNS`].
const IO_FREE_CRATES: &[&str] = &["model", "catalog", "planner"];
/// The other crates that [`IO_FREE_CRATES`] may depend on, for the types that they define.
const IO_FREE_DEPENDENCIES: &[&str] = &["proto", "dicom"];
/// The modules of other crates that must not contain [`IO_PATTERNS`].
const IO_FREE_MODULES: &[&str] = &["core/coordinator/src/pack_format"];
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
    // These requests have no domain type, because it would validate nothing.
    ("core/coordinator/src/rewrap.rs", "v1::GetKeyUsageRequest"),
    ("node/consensus/src/snapshot.rs", "v1::SnapshotFilesRequest"),
    ("node/consensus/src/snapshot.rs", "v1::SnapshotReadRequest"),
    // The catalog's commands use this enum directly, because a domain type would only repeat it.
    ("dicom/src/rejection_note.rs", "v1::RejectionReason"),
    // These files define domain types, and therefore their conversions.
    ("dicom/src/patient.rs", "v1::PatientSummary"),
    ("dicom/src/attribute.rs", "v1::Attribute"),
];
/// The files that may re-export the generated module: the file that defines it, the file through
/// which other crates import it, and the client's public API.
const GENERATED_EXPORTS: &[&str] = &[
    "core/model/src/encoding.rs",
    "core/model/src/wire/mod.rs",
    "client/src/lib.rs",
];

/// A member of the workspace.
struct Crate {
    /// The directory, relative to the repository root.
    dir: String,
    /// The package name without the `pacsvault-` prefix.
    name: String,
    /// The package names of its normal and build dependencies.
    dependencies: Vec<String>,
}

impl Crate {
    fn top_directory(&self) -> &str {
        self.dir.split('/').next().unwrap_or_default()
    }

    /// Returns the index of the crate's layer in [`LAYERS`].
    fn layer(&self) -> Option<usize> {
        LAYERS
            .iter()
            .position(|layer| layer.contains(&self.top_directory()))
    }

    fn is_in(&self, names: &[&str]) -> bool {
        names.contains(&self.name.as_str())
    }
}

/// Checks every crate, and fails with a list of all violations.
pub fn run() -> anyhow::Result<()> {
    let mut metadata = tools::cargo_command();
    metadata.args([
        "metadata",
        "--format-version",
        "1",
        "--no-deps",
        "--offline",
    ]);
    let workspace = parse_workspace(&tools::output(&mut metadata)?)?;
    let mut violations = Vec::new();
    let mut io_free_dirs: Vec<String> = IO_FREE_MODULES
        .iter()
        .map(|dir| (*dir).to_owned())
        .collect();
    for member in &workspace {
        violations.extend(dependency_violations(member, &workspace));
        violations.extend(test_layout_violations(&member.dir));
        let sources = format!("{}/src", member.dir);
        if member.is_in(DETERMINISTIC_CRATES) {
            violations.extend(find_forbidden_patterns(
                &sources,
                NONDETERMINISTIC_PATTERNS,
                "makes runs unrepeatable; use the Env port",
            )?);
        }
        if member.is_in(IO_FREE_CRATES) {
            io_free_dirs.push(sources);
        }
    }
    for dir in &io_free_dirs {
        violations.extend(find_forbidden_patterns(
            dir,
            IO_PATTERNS,
            "is not allowed in this code, which is pure",
        )?);
    }
    violations.extend(generated_type_violations(&workspace)?);
    if violations.is_empty() {
        println!(
            "layers: {} crates, all dependencies are allowed",
            workspace.len()
        );
        return Ok(());
    }
    bail!("layers:\n  {}", violations.join("\n  "))
}

/// Reports the crates and libraries that `member` must not depend on.
fn dependency_violations(member: &Crate, workspace: &[Crate]) -> Vec<String> {
    let dir = &member.dir;
    let mut violations = Vec::new();
    if member.layer().is_none() {
        violations.push(format!(
            "{dir}: the directory is in no layer; move the crate, or add the directory to LAYERS \
             in xtask/src/layers.rs"
        ));
    }
    for dependency in &member.dependencies {
        let name = dependency.strip_prefix("pacsvault-");
        let used = workspace
            .iter()
            .find(|used| Some(used.name.as_str()) == name);
        let problem = match used {
            Some(used) => direction_problem(member, used).or_else(|| purity_problem(member, used)),
            None => library_problem(member, dependency),
        };
        if let Some(problem) = problem {
            violations.push(format!("{dir} may not depend on {dependency}: {problem}"));
        }
    }
    violations
}

/// Explains why a dependency of `member` on `used` contradicts [`LAYERS`], if it does.
fn direction_problem(member: &Crate, used: &Crate) -> Option<String> {
    let from = member.top_directory();
    let to = used.top_directory();
    let layer = member.layer()?;
    if from == to || used.layer()? < layer || layer == LAYERS.len() - 1 {
        return None;
    }
    let lower_directories = LAYERS[..layer].concat().into_iter().chain([from]);
    let allowed: Vec<String> = lower_directories.map(|dir| format!("{dir}/")).collect();
    Some(format!(
        "it is in {to}/, and {from}/ may use only {}; move the shared code to one of those \
         directories",
        allowed.join(", ")
    ))
}

/// Explains why `used` would bring I/O or nondeterminism into `member`, if it would.
fn purity_problem(member: &Crate, used: &Crate) -> Option<String> {
    let rules = [
        (IO_FREE_CRATES, IO_FREE_DEPENDENCIES, "pure"),
        (
            DETERMINISTIC_CRATES,
            DETERMINISTIC_DEPENDENCIES,
            "deterministic",
        ),
    ];
    let (_, _, property) = rules.into_iter().find(|(crates, exceptions, _)| {
        member.is_in(crates) && !used.is_in(crates) && !used.is_in(exceptions)
    })?;
    Some(format!("a {property} crate may use only {property} crates"))
}

/// Explains why `member` must not use `library`, if it is restricted to other crates.
fn library_problem(member: &Crate, library: &str) -> Option<String> {
    let (_, owners) = RESTRICTED_LIBRARIES
        .iter()
        .find(|(name, owners)| *name == library && !member.is_in(owners))?;
    Some(format!("only {} may use it", owners.join(", ")))
}

/// Reports violations of the rule for generated Protobuf types.
fn generated_type_violations(workspace: &[Crate]) -> anyhow::Result<Vec<String>> {
    let root = tools::root();
    let missing = WITHOUT_GENERATED_TYPES
        .iter()
        .filter(|dir| !root.join(dir).is_dir());
    let mut violations: Vec<String> = missing
        .map(|dir| format!("xtask/src/layers.rs: {dir} does not exist"))
        .collect();
    for member in workspace.iter().filter(|member| member.name != "xtask") {
        let sources = root.join(&member.dir).join("src");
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
        // `dicom/` is below the model, so it has no other way to import them.
        let imports_directly = words.contains(&"pacsvault_proto") && !path.starts_with("dicom/");
        if imports_directly && (!names_stub || words.contains(&"self")) {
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

/// Parses the output of `cargo metadata`. Development dependencies are omitted, because the layering
/// rules do not apply to them.
fn parse_workspace(metadata: &str) -> anyhow::Result<Vec<Crate>> {
    let metadata: Value =
        serde_json::from_str(metadata).context("cannot parse the output of `cargo metadata`")?;
    let root = metadata["workspace_root"]
        .as_str()
        .context("`cargo metadata` reported no workspace root")?;
    let mut workspace = Vec::new();
    for package in metadata["packages"]
        .as_array()
        .context("`cargo metadata` reported no packages")?
    {
        let name = package["name"].as_str().context("a package has no name")?;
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
        let checked = dependencies
            .iter()
            .filter(|dependency| dependency["kind"] != "dev");
        let names: Vec<String> = checked
            .filter_map(|dependency| dependency["name"].as_str())
            .map(str::to_owned)
            .collect();
        workspace.push(Crate {
            dir: dir.display().to_string(),
            name: name.trim_start_matches("pacsvault-").to_owned(),
            dependencies: names,
        });
    }
    Ok(workspace)
}

/// Reports each line of non-test code below `dir` that contains one of `patterns`.
fn find_forbidden_patterns(
    dir: &str,
    patterns: &[&str],
    reason: &str,
) -> anyhow::Result<Vec<String>> {
    let mut violations = Vec::new();
    for path in tools::find_files(&tools::root().join(dir), "rs")? {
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

    /// Returns the violations of a crate in `from` that depends on a crate in `to`.
    fn violations_between(from: &str, to: &str) -> Vec<String> {
        let crate_in = |dir: &str| Crate {
            dir: dir.to_owned(),
            name: dir.rsplit('/').next().unwrap_or_default().to_owned(),
            dependencies: Vec::new(),
        };
        let used = crate_in(to);
        let mut member = crate_in(from);
        member.dependencies.push(format!("pacsvault-{}", used.name));
        dependency_violations(&member, &[used])
    }

    #[test]
    fn development_dependencies_are_not_checked() -> anyhow::Result<()> {
        let workspace = parse_workspace(
            r#"{"workspace_root": "/repo", "packages": [{"name": "pacsvault-kv", "manifest_path": "/repo/node/kv/Cargo.toml", "dependencies": [
                {"name": "a", "kind": null}, {"name": "b", "kind": "dev"}, {"name": "c", "kind": "build"},
                {"name": "d", "kind": null, "target": "cfg(unix)"}
            ]}]}"#,
        )?;
        assert_eq!(workspace[0].dir, "node/kv");
        assert_eq!(workspace[0].name, "kv");
        assert_eq!(workspace[0].dependencies, ["a", "c", "d"]);
        Ok(())
    }

    #[test]
    fn dependencies_follow_the_order_of_directories() {
        for (from, to, is_allowed) in [
            ("client", "imaging/net", true),
            ("gateway", "gateway/s3", true),
            ("tests/support", "chaos/checker", true),
            ("dicom", "core/model", false),
            ("node", "gateway/s3", false),
            ("gateway", "node/kv", false),
            ("cli", "tests/harness", false),
            ("unknown", "proto", false),
        ] {
            let violations = violations_between(from, to);
            assert_eq!(violations.is_empty(), is_allowed, "{from} uses {to}");
        }
    }

    #[test]
    fn violation_names_the_allowed_directories() {
        assert_eq!(
            violations_between("dicom", "core/model"),
            [
                "dicom may not depend on pacsvault-model: it is in core/, and dicom/ may use only \
              proto/, dicom/; move the shared code to one of those directories"
            ]
        );
    }

    #[test]
    fn pure_crates_depend_only_on_pure_crates() {
        assert!(violations_between("node/catalog", "core/model").is_empty());
        assert_eq!(violations_between("node/catalog", "core/ports").len(), 1);
        assert_eq!(violations_between("node/repair", "core/transport").len(), 1);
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
