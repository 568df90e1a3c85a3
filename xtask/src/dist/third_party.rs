//! Generates the license notices and the software bill of materials (SBOM).
//!
//! Both cover every crate on which a product binary depends, excluding build and development
//! dependencies, and the web application's library. The list can include crates from which no code is linked, such as macros.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::Path,
};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::{files, release::VERSION};
use crate::tools;

const PRODUCT_CRATES: [&str; 4] = [
    "pacsvault-node",
    "pacsvault-cli",
    "pacsvault-gateway",
    "pacsvault-workload",
];
const LICENSE_FILE_PREFIXES: [&str; 6] = [
    "LICENSE",
    "LICENCE",
    "UNLICENSE",
    "COPYING",
    "COPYRIGHT",
    "NOTICE",
];
const NOTICES_INTRODUCTION: &str = "\
Third-party software in pacsvault

The pacsvault binaries contain the Rust standard library (MIT OR Apache-2.0,
copyright The Rust Project Contributors) and the crates listed below, including
the C and C++ libraries that those crates bundle. The unmodified source code of
each crate is available from https://crates.io under its name and version.
The web application contains the npm packages preact and @zip.js/zip.js.

Where a choice of licenses includes Apache-2.0, as it does for RocksDB, pacsvault
uses the software under that license. This software is based in part on the work
of the Independent JPEG Group.

The list is followed by all license and notice files that the crates contain.
Some of them cover alternative licenses, or tests and tools that are not compiled.

";

pub(super) const NOTICES_FILE: &str = "THIRD-PARTY-NOTICES.txt";

/// The third-party crates in the product binaries.
pub struct Crates {
    /// Package objects from `cargo metadata`.
    packages: Vec<Value>,
    notices: String,
}

impl Crates {
    pub fn load() -> anyhow::Result<Self> {
        let platform = format!("--filter-platform={}-unknown-linux-gnu", env::consts::ARCH);
        let metadata = tools::output(tools::cargo_command().args([
            "metadata",
            "--locked",
            "--format-version=1",
            &platform,
        ]))?;
        let mut packages = third_party_packages(&serde_json::from_str(&metadata)?);
        ensure!(
            !packages.is_empty(),
            "`cargo metadata` names no dependencies of {PRODUCT_CRATES:?}"
        );
        for (name, version, license, directory) in [
            ("preact", "11.3.0", "MIT", "preact"),
            ("@zip.js/zip.js", "2.54.0", "BSD-3-Clause", "zip.js"),
        ] {
            packages.push(json!({
                "name": name,
                "version": version,
                "license": license,
                "registry": "npm",
                "manifest_path": tools::root().join(format!("core/web/assets/vendor/{directory}/README.md")),
            }));
        }
        let notices = render_notices(&packages)?;
        Ok(Self { packages, notices })
    }

    pub fn notices(&self) -> &str {
        &self.notices
    }

    /// Returns a CycloneDX document that lists the crates in addition to `components`.
    pub fn bill_of_materials(&self, mut components: Vec<Value>) -> String {
        for package in &self.packages {
            let name = text(&package["name"]);
            let version = text(&package["version"]);
            let registry = package["registry"].as_str().unwrap_or("cargo");
            let mut component = json!({
                "type": "library",
                "name": name,
                "version": version,
                "purl": format!("pkg:{registry}/{name}@{version}").replace('+', "%2B"),
            });
            if let Some(expression) = license_expression(package) {
                component["licenses"] = json!([{"expression": expression}]);
            }
            components.push(component);
        }
        let document = json!({
            "bomFormat": "CycloneDX",
            "specVersion": "1.5",
            "version": 1,
            "metadata": {
                "component": {
                    "type": "application",
                    "name": "pacsvault",
                    "version": VERSION,
                    "licenses": [{"expression": env!("CARGO_PKG_LICENSE")}],
                },
            },
            "components": components,
        });
        format!("{document:#}\n")
    }

    /// Writes the license, the notices and the bill of materials that accompany the binaries.
    pub fn write_documents(&self, dir: &Path, components: Vec<Value>) -> anyhow::Result<()> {
        files::copy(&tools::root().join("LICENSE"), &dir.join("LICENSE"))?;
        files::write(&dir.join(NOTICES_FILE), &self.notices)?;
        files::write(
            &dir.join("sbom.cdx.json"),
            self.bill_of_materials(components),
        )
    }
}

fn third_party_packages(metadata: &Value) -> Vec<Value> {
    let dependencies: BTreeMap<&str, &Value> = items(&metadata["resolve"]["nodes"])
        .map(|node| (text(&node["id"]), &node["deps"]))
        .collect();
    let mut pending: Vec<&str> = items(&metadata["packages"])
        .filter(|package| PRODUCT_CRATES.contains(&text(&package["name"])))
        .map(|package| text(&package["id"]))
        .collect();
    let mut reachable = BTreeSet::new();
    while let Some(id) = pending.pop() {
        if !reachable.insert(id) {
            continue;
        }
        for dependency in dependencies.get(id).copied().into_iter().flat_map(items) {
            let is_normal = items(&dependency["dep_kinds"]).any(|kind| kind["kind"].is_null());
            // By convention, a `-src` crate gives a build script the C sources that it compiles.
            if is_normal || text(&dependency["name"]).ends_with("_src") {
                pending.push(text(&dependency["pkg"]));
            }
        }
    }
    items(&metadata["packages"])
        .filter(|package| reachable.contains(text(&package["id"])) && !package["source"].is_null())
        .cloned()
        .collect()
}

fn render_notices(packages: &[Value]) -> anyhow::Result<String> {
    let mut notices = NOTICES_INTRODUCTION.to_owned();
    let mut origins_by_text: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for package in packages {
        let name = format!("{} {}", text(&package["name"]), text(&package["version"]));
        let license = license_expression(package).unwrap_or_else(|| "see below".to_owned());
        notices += &format!("{name}: {license}\n");
        let dir = Path::new(text(&package["manifest_path"]))
            .parent()
            .with_context(|| format!("cannot locate the source code of {name}"))?;
        let mut paths = files::list(dir)?;
        paths.retain(|path| is_license_file(path));
        if paths.is_empty() {
            notices += "    The crate has no license file, so the standard text applies.\n";
            for author in items(&package["authors"]) {
                notices += &format!("    Author: {}\n", text(author));
            }
        }
        for path in paths {
            let content = fs::read(dir.join(&path))?;
            let content = String::from_utf8_lossy(&content).trim().replace('\r', "");
            let origin = format!("{name}: {}", path.display());
            origins_by_text.entry(content).or_default().push(origin);
        }
    }
    let rule = "=".repeat(80);
    for (content, origins) in origins_by_text {
        notices += &format!("\n{rule}\n{}\n{rule}\n\n{content}\n", origins.join("\n"));
    }
    Ok(notices)
}

/// Returns whether the name of the file, or of a directory such as `LICENSES`, indicates a license.
fn is_license_file(path: &Path) -> bool {
    let has_license_name = path.iter().any(|name| {
        let name = name.to_string_lossy().to_uppercase();
        LICENSE_FILE_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix))
    });
    has_license_name && path.extension().is_none_or(|extension| extension != "rs")
}

fn license_expression(package: &Value) -> Option<String> {
    // Older crates separate alternatives with a slash instead of the SPDX operator.
    let alternatives: Vec<&str> = package["license"]
        .as_str()?
        .split('/')
        .map(str::trim)
        .collect();
    Some(alternatives.join(" OR "))
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_crates_that_reach_the_binaries_are_listed() {
        let package = |name: &str| json!({"id": name, "name": name, "source": "registry"});
        let edge = |name: &str, kind: Option<&str>| json!({"pkg": name, "name": name, "dep_kinds": [{"kind": kind}]});
        let metadata = json!({
            "packages": [
                {"id": "node", "name": "pacsvault-node"},
                package("sql"),
                package("sql_src"),
                package("cc"),
                package("proptest"),
            ],
            "resolve": {"nodes": [
                {"id": "node", "deps": [edge("sql", None), edge("proptest", Some("dev"))]},
                {"id": "sql", "deps": [edge("sql_src", Some("build")), edge("cc", Some("build"))]},
            ]},
        });
        assert_eq!(
            third_party_packages(&metadata),
            [package("sql"), package("sql_src")]
        );
    }
}
