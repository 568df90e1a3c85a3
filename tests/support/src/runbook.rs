//! Runs the commands in `docs/runbooks` exactly as they are written. `ssh`, `scp` and `systemctl`
//! are replaced by scripts that act on the processes of a test cluster.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context, bail, ensure};

use crate::{cluster::TestCluster, scenario::FAST_HEALING_CONFIG, settings::WAIT_TIMEOUT};

/// Replaces `ssh`. It runs the command locally, with the standard installation paths mapped to the
/// node's directory. A host that joins uses the test's addresses, and is then started.
const SSH: &str = r#"#!/bin/sh
export NODE=$1; shift
root=$TEST_CLUSTER_DIR/$NODE
case "$*" in *"host join"*)
  mkdir -p "$root/disk-1"
  set -- "$@" --root "$root" --address 127.0.0.1 --settings "$root/settings.toml" '&& systemctl start'
esac
exec sh -c "$(printf %s "$*" | sed "s|/srv/pacsvault|$root|g; s|/etc/pacsvault|$root&|g; s|/var/lib/pacsvault|$root/data|g")"
"#;
/// Replaces `scp`. It copies the files locally, with `/etc/pacsvault` mapped to the node's
/// directory.
const SCP: &str = r#"#!/bin/sh
for last; do :; done
to=$(printf %s "${last#*:}" | sed "s|/etc/pacsvault|$TEST_CLUSTER_DIR/${last%%:*}&|")
while [ $# -gt 1 ]; do cp "$1" "$to" || exit; shift; done
"#;
/// Replaces `runuser -u USER --`. It runs the command as the current user.
const RUNUSER: &str = "#!/bin/sh\nshift 3; exec \"$@\"\n";
/// Replaces `systemctl`. It creates a request file and waits until the test has handled the request
/// and removed the file.
const SYSTEMCTL: &str = r#"#!/bin/sh
request="$TEST_CLUSTER_DIR/systemctl-requests/$1 $NODE"
: > "$request" && while [ -e "$request" ]; do sleep 0.05; done
"#;

/// Returns the `sh` code blocks of the runbook with the given name.
pub fn runbook_blocks(runbook: &str) -> anyhow::Result<Vec<String>> {
    shell_blocks(&format!("runbooks/{runbook}.md"))
}

/// Returns the `sh` code blocks of a page, given its path relative to `docs/`. Indented blocks are
/// not included.
pub fn shell_blocks(page: &str) -> anyhow::Result<Vec<String>> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../docs")
        .join(page);
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let blocks = text
        .split("\n```sh\n")
        .skip(1)
        .filter_map(|rest| rest.split_once("\n```").map(|(block, _)| block));
    let blocks: Vec<String> = blocks.map(str::to_owned).collect();
    ensure!(!blocks.is_empty(), "{page} has no commands");
    Ok(blocks)
}

/// Installs the replacement scripts and starts a prepared cluster.
pub fn start_with_simulated_hosts(mut cluster: TestCluster) -> anyhow::Result<TestCluster> {
    cluster.processes.add_settings(FAST_HEALING_CONFIG);
    let cluster_dir = cluster.processes.dir.clone();
    for (name, script) in [
        ("ssh", SSH),
        ("scp", SCP),
        ("runuser", RUNUSER),
        ("systemctl", SYSTEMCTL),
    ] {
        let path = cluster_dir.join("scripts").join(name);
        fs::create_dir_all(cluster_dir.join("scripts"))?;
        fs::write(&path, script)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    }
    fs::create_dir(cluster_dir.join("systemctl-requests"))?;
    for node in &mut cluster.processes.nodes {
        node.disks.fill("disk-1".to_owned());
    }
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    Ok(cluster)
}

/// Runs all `sh` blocks of a runbook. `variables` are the environment variables that the runbook
/// asks the operator to set.
pub fn run_runbook(
    cluster: &mut TestCluster,
    runbook: &str,
    variables: &[(&str, String)],
) -> anyhow::Result<()> {
    run_script(
        cluster,
        runbook,
        &runbook_blocks(runbook)?.join("\n"),
        variables,
    )
}

/// Runs a script in the cluster directory with the operator's configuration, and prints its
/// duration.
pub fn run_script(
    cluster: &mut TestCluster,
    label: &str,
    script: &str,
    variables: &[(&str, String)],
) -> anyhow::Result<()> {
    let cluster_dir = cluster.processes.dir.clone();
    let log_path = cluster_dir.join(format!("{label}.output"));
    let path = [
        cluster_dir.join("scripts"),
        cluster.processes.bin_dir.clone(),
        PathBuf::from(std::env::var("PATH")?),
    ];
    let path: Vec<String> = path.iter().map(|dir| dir.display().to_string()).collect();
    let mut command = Command::new("bash");
    command
        .args(["-eux", "-o", "pipefail", "-c", script])
        .current_dir(&cluster_dir)
        .stdin(Stdio::null());
    command
        .env("PATH", path.join(":"))
        .env("TEST_CLUSTER_DIR", &cluster_dir)
        .env("PACSVAULT_CONFIG", "admin.toml");
    let log = fs::File::create(&log_path)?;
    command
        .envs(variables.iter().map(|(name, value)| (name, value)))
        .stdout(log.try_clone()?)
        .stderr(log);
    let started_at = std::time::Instant::now();
    let mut child = command.spawn()?;
    let result = serve_systemctl_requests(cluster, &mut child);
    // The script is still running only if handling a request failed.
    let _ = child.kill();
    println!("{label}: {} s", started_at.elapsed().as_secs());
    result.with_context(|| {
        format!(
            "{label}:\n{}",
            fs::read_to_string(&log_path).unwrap_or_default()
        )
    })
}

/// Handles the requests of the `systemctl` replacement until the script exits.
fn serve_systemctl_requests(cluster: &mut TestCluster, child: &mut Child) -> anyhow::Result<()> {
    loop {
        if let Some(status) = child.try_wait()? {
            ensure!(status.success(), "{status}");
            return Ok(());
        }
        for entry in fs::read_dir(cluster.processes.dir.join("systemctl-requests"))? {
            let path = entry?.path();
            let text = path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            let (verb, name) = text
                .split_once(' ')
                .context("expected a verb and a node name")?;
            match verb {
                "reload" => cluster.processes.signal("HUP", |node| node.name == name)?,
                "start" => cluster.processes.start(|node| node.name == name)?,
                "stop" | "restart" => {
                    drop(
                        cluster
                            .processes
                            .stop(WAIT_TIMEOUT, |node| node.name == name)?,
                    );
                    if verb == "restart" {
                        cluster.processes.start(|node| node.name == name)?;
                    }
                }
                other => bail!("unsupported systemctl command: {other}"),
            }
            fs::remove_file(path)?;
        }
        thread::sleep(Duration::from_millis(20));
    }
}
