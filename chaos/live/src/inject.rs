//! The `inject` command, which injects faults into an existing cluster for a fixed time.
//!
//! # Invariants
//!
//! - The faults are reverted when the time is up, on Ctrl-C or SIGTERM, and when an injection
//!   fails.
//! - No fault is injected unless the driver supports all of the requested faults.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use anyhow::{Context, bail, ensure};
use clap::Args;

use crate::{
    driver::{
        Capability, Driver,
        kubectl::{KubectlDriver, Options},
    },
    interrupt::Interrupt,
    net::{Conditions, LinkState},
    record::NodeInfo,
};

/// Arguments of the `inject` command.
#[derive(Debug, Args)]
pub struct InjectArgs {
    /// Kubernetes namespace of the cluster
    #[arg(long)]
    namespace: String,
    /// Label selector that matches the pods of all storage nodes and witnesses
    #[arg(long, default_value = "app.kubernetes.io/name=pacsvault")]
    selector: String,
    /// Container that runs the node [default: the pod's default container]
    #[arg(long)]
    container: Option<String>,
    /// Name of the kubeconfig context [default: the current context]
    #[arg(long)]
    context: Option<String>,
    /// Path to the `kubectl` binary
    #[arg(long, default_value = "kubectl")]
    kubectl: PathBuf,
    /// Remove the network policies that an earlier run left behind, resume paused nodes, and exit
    #[arg(long, conflicts_with_all = ["partitions", "kill", "pause"])]
    clean: bool,
    /// Print the `kubectl` commands that would modify the cluster instead of running them
    #[arg(long)]
    dry_run: bool,
    /// Isolate a site from all other sites (`a`), or two sites from each other (`a:b`); may be
    /// repeated
    #[arg(long = "partition", value_name = "SITE[:SITE]")]
    partitions: Vec<String>,
    /// Kill a node, or all nodes of a site (`site:a`); may be repeated
    #[arg(long, value_name = "NODE")]
    kill: Vec<String>,
    /// Pause a node, or all nodes of a site (`site:a`), with SIGSTOP; may be repeated
    #[arg(long, value_name = "NODE")]
    pause: Vec<String>,
    /// How long the faults last, in seconds
    #[arg(long, default_value_t = 60)]
    seconds: u64,
}

impl InjectArgs {
    /// Injects the requested faults, waits, and reverts them.
    ///
    /// # Errors
    /// Fails if the driver does not support a fault, `kubectl` fails, or a signal interrupts the
    /// wait. The faults are reverted before the error is returned.
    pub fn run(&self) -> anyhow::Result<bool> {
        let mut options = Options::new(&self.namespace, &self.selector);
        options.binary = self.kubectl.clone();
        options.context = self.context.clone();
        options.dry_run = self.dry_run;
        options.container = self.container.clone();
        if self.clean {
            let removed = KubectlDriver::clean(&options)?;
            println!("Removed {} NetworkPolicies", removed.len());
            return Ok(true);
        }
        let mut driver = KubectlDriver::attach(&options)?;
        let nodes = driver.nodes();
        for node in &nodes {
            println!("{:<24} site {}", node.name, node.site);
        }
        let capabilities: Vec<String> = driver
            .capabilities()
            .iter()
            .map(ToString::to_string)
            .collect();
        println!("Supported faults: {}", capabilities.join(", "));
        if let Some(reason) = driver.partition_blocker() {
            println!("Cannot {}: {reason}", Capability::Partition);
        }
        let faults = FaultSet {
            conditions: partition_conditions(&nodes, &self.partitions)?,
            kill: resolve_nodes(&nodes, &self.kill)?,
            pause: resolve_nodes(&nodes, &self.pause)?,
        };
        faults.ensure_supported(&driver.capabilities())?;
        if faults.is_empty() {
            return Ok(true);
        }
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let duration = Duration::from_secs(if self.dry_run { 0 } else { self.seconds });
        runtime.block_on(faults.execute(&mut driver, duration, &Interrupt::listen()?))?;
        Ok(true)
    }
}

/// The faults to inject.
#[derive(Debug, Default)]
struct FaultSet {
    conditions: Conditions,
    kill: Vec<String>,
    pause: Vec<String>,
}

impl FaultSet {
    fn is_empty(&self) -> bool {
        self.conditions.links.is_empty() && self.kill.is_empty() && self.pause.is_empty()
    }

    fn ensure_supported(&self, capabilities: &BTreeSet<Capability>) -> anyhow::Result<()> {
        let requirements = [
            (Capability::Partition, !self.conditions.links.is_empty()),
            (Capability::Kill, !self.kill.is_empty()),
            (Capability::Pause, !self.pause.is_empty()),
        ];
        for (capability, needed) in requirements {
            ensure!(
                !needed || capabilities.contains(&capability),
                "cannot {capability} in this cluster; see docs/operations/chaos-testing.md for \
                 the requirements"
            );
        }
        Ok(())
    }

    async fn execute(
        &self,
        driver: &mut dyn Driver,
        duration: Duration,
        interrupt: &Interrupt,
    ) -> anyhow::Result<()> {
        let inject_result = self.inject(driver, interrupt);
        if inject_result.is_ok() {
            println!(
                "Faults are active for {} s. Press Ctrl-C to revert them early.",
                duration.as_secs()
            );
            // An interruption is reported below, after the faults have been reverted.
            let _ = interrupt
                .run_until_interrupted(tokio::time::sleep(duration))
                .await;
        }
        let revert_result = self.revert(driver);
        inject_result.and(revert_result)?;
        println!("Reverted all faults.");
        Ok(interrupt.check()?)
    }

    fn inject(&self, driver: &mut dyn Driver, interrupt: &Interrupt) -> anyhow::Result<()> {
        if !self.conditions.links.is_empty() {
            driver.set_network_conditions(&self.conditions)?;
        }
        interrupt.check()?;
        if !self.pause.is_empty() {
            driver.pause(&self.pause)?;
        }
        interrupt.check()?;
        if !self.kill.is_empty() {
            driver.kill(&self.kill)?;
        }
        Ok(())
    }

    /// Attempts to revert every fault even if one attempt fails, and returns the first error.
    fn revert(&self, driver: &mut dyn Driver) -> anyhow::Result<()> {
        let network_result = if self.conditions.links.is_empty() {
            Ok(())
        } else {
            driver.set_network_conditions(&Conditions::default())
        };
        let resume_result = if self.pause.is_empty() {
            Ok(())
        } else {
            driver.resume(&self.pause)
        };
        let restart_result = if self.kill.is_empty() {
            Ok(())
        } else {
            driver.start(&self.kill)
        };
        network_result.and(resume_result).and(restart_result)
    }
}

fn nodes_in_site(nodes: &[NodeInfo], site: &str) -> anyhow::Result<Vec<String>> {
    let names: Vec<String> = nodes
        .iter()
        .filter(|node| node.site == site)
        .map(|node| node.name.clone())
        .collect();
    ensure!(!names.is_empty(), "site {site} does not exist");
    Ok(names)
}

/// Resolves arguments to node names. `site:NAME` expands to all nodes of that site.
fn resolve_nodes(nodes: &[NodeInfo], arguments: &[String]) -> anyhow::Result<Vec<String>> {
    let mut names = BTreeSet::new();
    for name in arguments {
        match name.strip_prefix("site:") {
            Some(site) => names.extend(nodes_in_site(nodes, site)?),
            None if nodes.iter().any(|node| node.name == *name) => {
                names.insert(name.clone());
            }
            None => bail!("node {name} does not exist"),
        }
    }
    Ok(names.into_iter().collect())
}

/// Returns conditions that block both directions of every link across the given partitions.
fn partition_conditions(nodes: &[NodeInfo], partitions: &[String]) -> anyhow::Result<Conditions> {
    let mut conditions = Conditions::default();
    for partition in partitions {
        let (site, other) = partition
            .split_once(':')
            .map_or((partition.as_str(), None), |(site, other)| {
                (site, Some(other))
            });
        let inside = nodes_in_site(nodes, site)
            .with_context(|| format!("cannot create partition {partition}"))?;
        let outside = match other {
            Some(other) => nodes_in_site(nodes, other)
                .with_context(|| format!("cannot create partition {partition}"))?,
            None => nodes
                .iter()
                .filter(|node| node.site != site)
                .map(|node| node.name.clone())
                .collect(),
        };
        ensure!(
            other != Some(site),
            "cannot partition site {site} from itself"
        );
        let state = LinkState {
            blocked: true,
            ..LinkState::default()
        };
        for inside_node in &inside {
            for outside_node in &outside {
                conditions
                    .links
                    .insert((inside_node.clone(), outside_node.clone()), state.clone());
                conditions
                    .links
                    .insert((outside_node.clone(), inside_node.clone()), state.clone());
            }
        }
    }
    Ok(conditions)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::interrupt::Interrupted;

    fn nodes() -> Vec<NodeInfo> {
        ["a1", "a2", "b1", "c1"]
            .map(|name| NodeInfo {
                name: name.into(),
                site: name[..1].into(),
            })
            .into()
    }

    /// A driver that records its calls and does not support pausing.
    #[derive(Default)]
    struct RecordingDriver(Vec<String>);

    impl Driver for RecordingDriver {
        fn nodes(&self) -> Vec<NodeInfo> {
            nodes()
        }

        fn capabilities(&self) -> BTreeSet<Capability> {
            BTreeSet::from([Capability::Kill, Capability::Partition])
        }

        fn kill(&mut self, nodes: &[String]) -> anyhow::Result<()> {
            self.0.push(format!("kill {}", nodes.join(" ")));
            Ok(())
        }

        fn start(&mut self, nodes: &[String]) -> anyhow::Result<()> {
            self.0.push(format!("start {}", nodes.join(" ")));
            Ok(())
        }

        fn set_network_conditions(&mut self, conditions: &Conditions) -> anyhow::Result<()> {
            self.0.push(format!("network {}", conditions.links.len()));
            Ok(())
        }
    }

    fn fault_set(partitions: &[&str], kill: &[&str], pause: &[&str]) -> anyhow::Result<FaultSet> {
        let owned = |names: &[&str]| {
            names
                .iter()
                .map(|name| (*name).to_owned())
                .collect::<Vec<_>>()
        };
        Ok(FaultSet {
            conditions: partition_conditions(&nodes(), &owned(partitions))?,
            kill: resolve_nodes(&nodes(), &owned(kill))?,
            pause: resolve_nodes(&nodes(), &owned(pause))?,
        })
    }

    #[tokio::test]
    async fn injected_faults_are_reverted() {
        let mut driver = RecordingDriver::default();
        let faults = fault_set(&["a"], &["site:b", "c1"], &[]).expect("the targets exist");
        faults
            .ensure_supported(&driver.capabilities())
            .expect("the driver supports the faults");
        faults
            .execute(&mut driver, Duration::ZERO, &Interrupt::fixed(None))
            .await
            .expect("the faults are injected and reverted");
        assert_eq!(
            driver.0,
            ["network 8", "kill b1 c1", "network 0", "start b1 c1"]
        );
    }

    #[tokio::test]
    async fn failed_injection_reverts_earlier_faults() {
        let mut driver = RecordingDriver::default();
        let faults = fault_set(&["a:c"], &["b1"], &["a1"]).expect("the targets exist");
        assert!(
            faults.ensure_supported(&driver.capabilities()).is_err(),
            "the unsupported fault is detected in advance"
        );
        let no_interrupt = Interrupt::fixed(None);
        assert!(
            faults
                .execute(&mut driver, Duration::from_secs(3600), &no_interrupt)
                .await
                .is_err()
        );
        assert_eq!(driver.0, ["network 4", "network 0", "start b1"]);
    }

    #[tokio::test]
    async fn interrupt_stops_injection_early() {
        let mut driver = RecordingDriver::default();
        let faults = fault_set(&["a"], &["c1"], &[]).expect("the targets exist");
        let interrupt = Interrupt::fixed(Some(Interrupted::TERMINATE));
        let error = faults
            .execute(&mut driver, Duration::from_secs(3600), &interrupt)
            .await
            .expect_err("the run is interrupted");
        assert_eq!(error.downcast_ref(), Some(&Interrupted::TERMINATE));
        assert_eq!(driver.0, ["network 8", "network 0", "start c1"]);
    }

    #[test]
    fn invalid_targets_are_rejected() {
        for (partitions, kill) in [
            (&["x"][..], &[][..]),
            (&["a:a"], &[]),
            (&["a:x"], &[]),
            (&[], &["z9"]),
            (&[], &["site:z"]),
        ] {
            assert!(
                fault_set(partitions, kill, &[]).is_err(),
                "{partitions:?} {kill:?}"
            );
        }
        assert!(
            fault_set(&[], &[], &[])
                .expect("an empty fault set is valid")
                .is_empty()
        );
    }
}
