//! Tests `pacsvault exchange migrate` with other archives. The cases are in `tools/migration_*.py`.

use std::{path::Path, process::Command};

use pacsvault_harness::{free_ports, output};
use pacsvault_testkit::{TestCluster, python};

/// The ports of the C-MOVE receiver and of the other archive.
const PORT_COUNT: usize = 3;

fn run_script(name: &str) -> anyhow::Result<()> {
    let python = python()?;
    TestCluster::start(env!("CARGO_TARGET_TMPDIR"), 3, 1)?.run(|cluster| {
        let mut command = Command::new(&python);
        command
            .arg(
                Path::new(env!("CARGO_MANIFEST_DIR"))
                    .join("tests/tools")
                    .join(name),
            )
            .arg(&cluster.processes.bin_dir)
            .arg(&cluster.processes.dir)
            .args(free_ports(PORT_COUNT)?.iter().map(u16::to_string));
        eprint!("{}", output(&mut command)?);
        Ok(())
    })
}

#[test]
fn orthanc_migrations_copy_every_instance() -> anyhow::Result<()> {
    run_script("migration_orthanc.py")
}

#[test]
fn report_names_every_gap_of_a_faulty_archive() -> anyhow::Result<()> {
    run_script("migration_faults.py")
}
