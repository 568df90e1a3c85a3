//! Runs the commands of `docs/runbooks` as they stand there. `ssh`, `scp` and `systemctl` are scripts that reach the processes of a cluster.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context, bail, ensure};

use crate::{cluster::TestCluster, scene::HASTE, settings::PATIENCE};

/// Runs a command on a node's machine, whose folders are those of the node here.
const SSH: &str = r#"#!/bin/sh
export NODE=$1; shift
exec sh -c "$(printf %s "$*" | sed "s|/srv/pacsvault|$PLACE/$NODE|g; s|/etc/pacsvault|$PLACE/$NODE|g; s|/var/lib/pacsvault|$PLACE/$NODE/data|g")"
"#;
const SCP: &str = r#"#!/bin/sh
for last; do :; done
to=$(printf %s "${last#*:}" | sed "s|/etc/pacsvault|$PLACE/${last%%:*}|")
while [ $# -gt 1 ]; do cp "$1" "$to" || exit; shift; done
"#;
/// Leaves a wish, and waits until the test has fulfilled it.
const SYSTEMCTL: &str = r#"#!/bin/sh
wish="$PLACE/wishes/$1 $NODE"
: > "$wish" && while [ -e "$wish" ]; do sleep 0.05; done
"#;

/// Returns the `sh` code blocks of the runbook with the given name.
pub fn blocks(runbook: &str) -> anyhow::Result<Vec<String>> {
    shell_blocks(&format!("runbooks/{runbook}.md"))
}

/// Returns the `sh` code blocks of a page, given its path relative to `docs/`. Indented blocks are not included.
pub fn shell_blocks(page: &str) -> anyhow::Result<Vec<String>> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs").join(page);
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let blocks = text.split("\n```sh\n").skip(1).filter_map(|rest| rest.split_once("\n```").map(|(block, _)| block));
    let blocks: Vec<String> = blocks.map(str::to_owned).collect();
    ensure!(!blocks.is_empty(), "{page} has no commands");
    Ok(blocks)
}

/// Starts a prepared cluster whose nodes have certificates of their own, as machines do.
pub fn on_machines(mut bed: TestCluster) -> anyhow::Result<TestCluster> {
    bed.cluster.configure(HASTE)?;
    let place = bed.cluster.dir.clone();
    for (name, script) in [("ssh", SSH), ("scp", SCP), ("systemctl", SYSTEMCTL)] {
        let path = place.join("scripts").join(name);
        fs::create_dir_all(place.join("scripts"))?;
        fs::write(&path, script)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    }
    fs::create_dir(place.join("wishes"))?;
    for node in &bed.cluster.nodes {
        let home = place.join(&node.name);
        let own = ["pem", "key"].map(|kind| format!("node-{}.{kind}", node.name));
        for file in ["ca.pem".to_owned(), "keyring.toml".to_owned()].into_iter().chain(own) {
            fs::copy(place.join("pki").join(&file), home.join(&file))?;
        }
        let text = fs::read_to_string(&node.config)?.replace("../pki/", "").replace("\"volume\"", "\"disk-1\"");
        fs::write(&node.config, text)?;
    }
    bed.cluster.start(|_| true)?;
    bed.form()?;
    Ok(bed)
}

/// Does what the page says; `variables` are those that it tells people to set.
pub fn follow(bed: &mut TestCluster, page: &str, variables: &[(&str, String)]) -> anyhow::Result<()> {
    shell(bed, page, &blocks(page)?.join("\n"), variables)
}

/// Runs a script in the cluster's folder, as its operator. Prints how long it took.
pub fn shell(bed: &mut TestCluster, what: &str, script: &str, variables: &[(&str, String)]) -> anyhow::Result<()> {
    let place = bed.cluster.dir.clone();
    let said = place.join(format!("{what}.said"));
    let path = [place.join("scripts"), bed.cluster.bin.clone(), PathBuf::from(std::env::var("PATH")?)];
    let path: Vec<String> = path.iter().map(|one| one.display().to_string()).collect();
    let mut command = Command::new("bash");
    command.args(["-eux", "-o", "pipefail", "-c", script]).current_dir(&place).stdin(Stdio::null());
    command.env("PATH", path.join(":")).env("PLACE", &place).env("PACSVAULT_CONFIG", "admin.toml");
    let log = fs::File::create(&said)?;
    command.envs(variables.iter().map(|(name, value)| (name, value))).stdout(log.try_clone()?).stderr(log);
    let began = std::time::Instant::now();
    let mut child = command.spawn()?;
    let ended = fulfil(bed, &mut child);
    // Only a failure leaves it running.
    let _ = child.kill();
    println!("{what}: {} s", began.elapsed().as_secs());
    ended.with_context(|| format!("{what}:\n{}", fs::read_to_string(&said).unwrap_or_default()))
}

/// Does what `systemctl` was asked for, until the script ends.
fn fulfil(bed: &mut TestCluster, child: &mut Child) -> anyhow::Result<()> {
    loop {
        if let Some(status) = child.try_wait()? {
            ensure!(status.success(), "{status}");
            return Ok(());
        }
        for wish in fs::read_dir(bed.cluster.dir.join("wishes"))? {
            let path = wish?.path();
            let text = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let (verb, name) = text.split_once(' ').context("a wish has two words")?;
            match verb {
                "reload" => bed.cluster.signal("HUP", |node| node.name == name)?,
                "start" => bed.cluster.start(|node| node.name == name)?,
                "stop" | "restart" => {
                    drop(bed.cluster.stop(PATIENCE, |node| node.name == name)?);
                    if verb == "restart" {
                        bed.cluster.start(|node| node.name == name)?;
                    }
                }
                other => bail!("systemctl {other}"),
            }
            fs::remove_file(path)?;
        }
        thread::sleep(Duration::from_millis(20));
    }
}
