//! Checks the Helm chart without a Kubernetes cluster, and generates the plain manifests from it.
//!
//! Each combination of values is linted, rendered, checked against the project's security and
//! availability [`rules`], and validated against the Kubernetes schemas.

mod rules;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, ensure};
use serde_json::Value;

use self::rules::Manifest;
use crate::{prerequisites, tools};

const CHART: &str = "deploy/helm/pacsvault";
const OLDEST_KUBERNETES: &str = "1.28";
const RECENT_KUBERNETES: &str = "1.35";
/// The namespace for which the chart is rendered. It must not appear in the plain manifests.
const NAMESPACE: &str = "example-namespace";
/// The files in the chart's `examples` directory that have a plain manifest of the same name.
const PLAIN_MANIFESTS: [&str; 3] = ["three-zones", "single-host", "two-sites-witness"];
/// The options that enable the optional features.
const INTEGRATIONS: &str = "--values=ci/integrations-values.yaml";
const TWO_SITES_CLOUD: &str = "--values=examples/two-sites-cloud.yaml";
const COLD_TIER: &str = "--values=examples/cold-tier.yaml";
const SINGLE_PROVIDER: &str = "--values=examples/cold-tier-single-provider.yaml";
/// The name and the Helm options of each combination of values that is checked.
const COMBINATIONS: [(&str, &[&str]); 11] = [
    ("three-zones", &["--values=examples/three-zones.yaml"]),
    ("single-host", &["--values=examples/single-host.yaml"]),
    ("witness", &["--values=examples/two-sites-witness.yaml"]),
    ("two-sites-cloud", &[TWO_SITES_CLOUD]),
    ("cloud-integrations", &[TWO_SITES_CLOUD, INTEGRATIONS]),
    ("cold-tier", &[COLD_TIER]),
    ("single-provider", &[SINGLE_PROVIDER]),
    ("cold-tier-integrations", &[COLD_TIER, INTEGRATIONS]),
    (
        "cluster-per-site",
        &[
            "--values=examples/cluster-per-site.yaml",
            "--set=multiCluster.localSite=b",
        ],
    ),
    ("integrations", &[INTEGRATIONS]),
    (
        "openshift",
        &[
            INTEGRATIONS,
            "--set=openShift=true,certManager.enabled=false,secrets.generate=true",
        ],
    ),
];
/// Settings that the chart must reject, each with a part of the expected message.
const INVALID_SETTINGS: [(&str, &str); 6] = [
    ("gateway.replicaPerSite=2", "replicaPerSite"),
    ("modalities.CT1.allow={store}", "sourceAddresses"),
    ("sites.d.nodes=2", "sites.d.zone"),
    ("sites.b.zone=zone-a", "same zone"),
    ("multiCluster.localSite=a", "sites.a.address"),
    ("node.config.data_dir=/tmp", "node.config.data_dir"),
];
/// Like [`INVALID_SETTINGS`], but applied to the example whose option comes first.
const INVALID_OBJECT_STORAGE: [(&str, &str, &str); 8] = [
    (
        COLD_TIER,
        "sites.cloud-1.objectStore.storageClass=GLACIER",
        "restore request",
    ),
    (
        SINGLE_PROVIDER,
        "objectStorage.profiles.cloud-archive.acceptSingleProvider=false",
        "acceptSingleProvider",
    ),
    (
        COLD_TIER,
        "objectStorage.profiles.cloud-archive.durabilityTarget=none",
        "acceptSingleProvider",
    ),
    (
        COLD_TIER,
        "sites.cloud-1.objectStore.endpoint=https://s3.example.org",
        "same bucket",
    ),
    (COLD_TIER, "sites.cloud-2.zone=zone-a", "same zone"),
    (
        TWO_SITES_CLOUD,
        "sites.cloud.zone=zone-a,sites.cloud.witness=false",
        "same zone",
    ),
    (
        TWO_SITES_CLOUD,
        "objectStorage.packProfile=other",
        "not listed",
    ),
    (
        TWO_SITES_CLOUD,
        "multiCluster.localSite=cloud,sites.a.address=10.1.0.11,sites.b.address=10.2.0.11,\
         sites.cloud.address=10.3.0.11",
        "secrets.generate=false",
    ),
];
/// Settings that must take effect without a restart of the nodes.
const ROUTINE_CHANGES: &str = "--set=sites.a.nodes=3,gateway.replicasPerSite=3,\
    modalities.MR9.sourceAddresses={192.0.2.9},backup.enabled=true,rollout.paused=true";

/// Checks the chart, and that the generated files are up to date.
pub fn check() -> anyhow::Result<()> {
    for prerequisite in [prerequisites::HELM, prerequisites::KUBECTL] {
        if !prerequisite.provide_or_skip("the check of the Helm chart")? {
            return Ok(());
        }
    }
    tools::check_generated(&generated_files()?)?;
    for (name, options) in COMBINATIONS {
        tools::output(
            helm("lint", RECENT_KUBERNETES)
                .arg("--strict")
                .args(options),
        )?;
        let violations = parse(&render_to_file(name, RECENT_KUBERNETES, options)?)?.violations();
        ensure!(
            violations.is_empty(),
            "{CHART} with the options {options:?}:\n  {}",
            violations.join("\n  ")
        );
    }
    check_invalid_settings()?;
    check_routine_changes()?;
    check_added_object_stores()?;
    check_readme()?;
    println!(
        "manifests: all {} combinations of values pass the policy checks",
        COMBINATIONS.len()
    );
    check_kubernetes_schemas()
}

/// Writes the plain manifests and the chart's copy of the alerting rules.
pub fn write() -> anyhow::Result<()> {
    if prerequisites::HELM.provide_or_skip("the generation of the Kubernetes manifests")? {
        tools::write_generated(&generated_files()?)?;
    }
    Ok(())
}

fn generated_files() -> anyhow::Result<Vec<(PathBuf, String)>> {
    let root = tools::root();
    let header =
        |source: &str| format!("# Generated by `cargo xtask fix` from {source}. Do not edit.\n");
    // A chart cannot read files outside its directory.
    let alerts = "deploy/observability/alerts.yml";
    let mut files = vec![(
        root.join(CHART).join("files/alerts.yml"),
        header(alerts) + &fs::read_to_string(root.join(alerts))?,
    )];
    for name in PLAIN_MANIFESTS {
        let values = format!("examples/{name}.yaml");
        let rendered = tools::output(helm("template", OLDEST_KUBERNETES).args([
            "--skip-tests",
            "--set=priorityClasses.prefix=pacsvault",
            "--values",
            &values,
        ]))?;
        ensure!(
            !rendered.contains(NAMESPACE),
            "the plain manifest {name} depends on the namespace; use the downward API instead"
        );
        // Versions of Helm differ in the blank lines between documents.
        let documents: Vec<&str> = rendered.split("\n---\n").map(str::trim_end).collect();
        files.push((
            root.join(format!("deploy/kubernetes/{name}.yaml")),
            header(&format!("{CHART}/{values}")) + &documents.join("\n---\n") + "\n",
        ));
    }
    Ok(files)
}

fn check_invalid_settings() -> anyhow::Result<()> {
    let with_defaults =
        INVALID_SETTINGS.map(|(setting, expected)| ("--values=values.yaml", setting, expected));
    for (values, setting, expected) in with_defaults.into_iter().chain(INVALID_OBJECT_STORAGE) {
        let output = helm("template", RECENT_KUBERNETES)
            .args([values, "--set", setting])
            .output()?;
        let message = String::from_utf8_lossy(&output.stderr);
        ensure!(
            !output.status.success() && message.contains(expected),
            "{CHART} must reject {setting} with a message that contains {expected:?}: {message}"
        );
    }
    Ok(())
}

fn check_routine_changes() -> anyhow::Result<()> {
    for values in ["--values=values.yaml", INTEGRATIONS] {
        let before = render_to_file("before", RECENT_KUBERNETES, &[values])?;
        let after = render_to_file("after", RECENT_KUBERNETES, &[values, ROUTINE_CHANGES])?;
        ensure!(
            parse(&before)?.node_templates() == parse(&after)?.node_templates(),
            "a routine change would restart the nodes: compare the StatefulSets in {} and {}",
            before.display(),
            after.display()
        );
    }
    Ok(())
}

/// Checks that adding a cold tier does not restart the existing nodes.
fn check_added_object_stores() -> anyhow::Result<()> {
    let before = parse(&render_to_file("before", RECENT_KUBERNETES, &[])?)?;
    let after = parse(&render_to_file("after", RECENT_KUBERNETES, &[COLD_TIER])?)?;
    let new_templates = after.node_templates();
    ensure!(
        before
            .node_templates()
            .iter()
            .all(|template| new_templates.contains(template)),
        "{COLD_TIER} changes the pod templates of the existing nodes, which would restart them"
    );
    Ok(())
}

/// Checks that the chart's README mentions every property that the values schema defines.
fn check_readme() -> anyhow::Result<()> {
    let chart = tools::root().join(CHART);
    let readme = fs::read_to_string(chart.join("README.md"))?;
    let schema: Value = serde_json::from_slice(&fs::read(chart.join("values.schema.json"))?)?;
    let mut pending = vec![&schema];
    while let Some(value) = pending.pop() {
        for (name, _) in value["properties"].as_object().into_iter().flatten() {
            ensure!(
                readme.contains(&format!("{name}`")) || readme.contains(&format!("{name}.")),
                "{CHART}/README.md does not describe the value {name}"
            );
        }
        pending.extend(value.as_object().into_iter().flat_map(|map| map.values()));
    }
    Ok(())
}

/// Validates the built-in resources. The validator has no schemas for custom resources.
fn check_kubernetes_schemas() -> anyhow::Result<()> {
    if !prerequisites::PYTHON
        .provide_or_skip("the schema validation of the Kubernetes manifests")?
    {
        return Ok(());
    }
    for version in [OLDEST_KUBERNETES, RECENT_KUBERNETES] {
        let mut command = Command::new(prerequisites::python_program("kubernetes-validate"));
        command.args(["--strict", "--quiet", "--no-warn", "-k", version]);
        for (name, options) in COMBINATIONS {
            command.arg(render_to_file(name, version, options)?);
        }
        tools::output(&mut command)?;
    }
    println!("manifests: valid for Kubernetes {OLDEST_KUBERNETES} and {RECENT_KUBERNETES}");
    Ok(())
}

/// Returns a Helm command for the chart. Paths in further options are relative to the chart.
fn helm(subcommand: &str, kubernetes_version: &str) -> Command {
    let mut command = tools::command("helm");
    command.current_dir(tools::root().join(CHART));
    command.args([subcommand, ".", "--namespace", NAMESPACE]);
    command.arg(format!("--kube-version={kubernetes_version}.0"));
    command
}

/// Renders the chart into the target directory, and returns the path of the file.
fn render_to_file(
    name: &str,
    kubernetes_version: &str,
    options: &[&str],
) -> anyhow::Result<PathBuf> {
    let text = tools::output(helm("template", kubernetes_version).args(options))?;
    let path = tools::target_dir().join(format!("manifests/{name}-{kubernetes_version}.yaml"));
    tools::write_generated(&[(path.clone(), text)])?;
    Ok(path)
}

/// Parses YAML by converting it to JSON with `kubectl label --local`, which works without a cluster
/// and avoids a dependency on a YAML parser.
fn parse(path: &Path) -> anyhow::Result<Manifest> {
    let mut command = tools::command("kubectl");
    command.args(["label", "--local", "-o", "json", "checked=yes", "-f"]);
    let json = tools::output(command.arg(path))?;
    let objects = serde_json::Deserializer::from_str(&json)
        .into_iter::<Value>()
        .collect::<Result<_, _>>()
        .with_context(|| format!("cannot parse {}", path.display()))?;
    Ok(Manifest { objects })
}
