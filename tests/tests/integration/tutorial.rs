//! Runs the commands of the tutorial exactly as they appear in `docs/getting-started/tutorial.md`.

use std::{env, fs, path::Path};

use anyhow::{Result, ensure};
use pacsvault_harness::{DEV_PORT_COUNT, DevCluster, free_ports};
use pacsvault_testkit::{cluster::bin_dir, runbook::shell_blocks};

/// The first port of a development cluster that was started without `--base-port`.
const DEFAULT_BASE_PORT: u16 = 11112;

#[test]
fn tutorial_commands_succeed() -> Result<()> {
    let blocks = shell_blocks("getting-started/tutorial.md")?;
    // The reader runs the first block in one terminal and the remaining blocks in another.
    ensure!(
        blocks[0] == "pacsvault dev",
        "the tutorial must begin by starting the development cluster"
    );

    let home = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let binaries = bin_dir()?;
    let base_port = free_ports(DEV_PORT_COUNT)?[0];
    let _cluster = DevCluster::start(
        &binaries.join("pacsvault"),
        home.path(),
        &["--base-port", &base_port.to_string()],
    )?;

    // Other tests run at the same time, so this cluster cannot use the default ports.
    let mut script = blocks[1..].join("\n");
    for offset in 0..u16::try_from(DEV_PORT_COUNT)? {
        script = script.replace(
            &(DEFAULT_BASE_PORT + offset).to_string(),
            &(base_port + offset).to_string(),
        );
    }

    let log_path = home.path().join("tutorial.log");
    let log = fs::File::create(&log_path)?;
    let mut shell = DevCluster::isolated_command(Path::new("timeout"), home.path());
    shell.env(
        "PATH",
        format!("{}:{}", binaries.display(), env::var("PATH")?),
    );
    // The tutorial contains a loop that would never end if repair did not finish.
    shell
        .args(["10m", "bash", "-eux", "-o", "pipefail", "-c", &script])
        .stdout(log.try_clone()?)
        .stderr(log);
    let status = shell.status()?;
    ensure!(
        status.success(),
        "a command of the tutorial failed ({status}):\n{}",
        fs::read_to_string(log_path)?
    );
    Ok(())
}
