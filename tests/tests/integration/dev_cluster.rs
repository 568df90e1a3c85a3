//! Tests `pacsvault dev` in a directory that contains only the installed binaries.

use std::{
    fs,
    net::TcpListener,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use pacsvault_harness::{DEV_PORT_COUNT, DevCluster, free_ports, output};
use pacsvault_testkit::{WAIT_TIMEOUT, assertions::ensure_contains, cluster::bin_dir};
use tempfile::TempDir;

const STUDY: &str = "2.25.7000000000001";

struct Installation {
    home: TempDir,
    binary: PathBuf,
    base_port: String,
}

impl Installation {
    fn new() -> Result<Self> {
        let home = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
        let bin = home.path().join("bin");
        fs::create_dir(&bin)?;
        for name in ["pacsvault", "pacsvault-node", "pacsvault-gateway"] {
            let source = bin_dir()?.join(name);
            fs::hard_link(&source, bin.join(name))
                .or_else(|_| fs::copy(&source, bin.join(name)).map(drop))?;
        }
        Ok(Self {
            home,
            binary: bin.join("pacsvault"),
            base_port: free_ports(DEV_PORT_COUNT)?[0].to_string(),
        })
    }

    fn start(&self, arguments: &[&str]) -> Result<DevCluster> {
        DevCluster::start(
            &self.binary,
            self.home.path(),
            &[arguments, &["--base-port", &self.base_port]].concat(),
        )
    }

    /// Runs a command that must fail, and checks its message.
    fn expect_failure(&self, arguments: &[&str], expected: &[&str]) -> Result<()> {
        let mut command = DevCluster::isolated_command(&self.binary, self.home.path());
        let error = output(command.args(arguments))
            .err()
            .with_context(|| format!("{arguments:?} succeeded"))?;
        ensure_contains(&error.to_string(), expected)
    }
}

fn process_directories(cluster: &DevCluster) -> Vec<PathBuf> {
    let processes = cluster.info["processes"].as_array().into_iter().flatten();
    processes
        .map(|process| PathBuf::from(format!("/proc/{}", process["pid"])))
        .collect()
}

/// Returns whether the process exists and is not a zombie, which has an empty command line.
fn is_alive(process_directory: &Path) -> bool {
    fs::read(process_directory.join("cmdline")).is_ok_and(|command_line| !command_line.is_empty())
}

/// Returns the data sets of the DICOM files in `directory`. The file meta information is omitted
/// because each receiver writes its own.
fn data_sets(directory: &Path) -> Result<Vec<Vec<u8>>> {
    let mut data_sets = Vec::new();
    for entry in fs::read_dir(directory)? {
        let file = fs::read(entry?.path())?;
        let meta_length = u32::from_le_bytes(file[140..144].try_into()?) as usize;
        data_sets.push(file[144 + meta_length..].to_vec());
    }
    data_sets.sort();
    Ok(data_sets)
}

#[test]
fn stored_study_survives_site_outage_and_restart() -> Result<()> {
    let installation = Installation::new()?;
    let home = installation.home.path();
    // The cluster must start even though this path is longer than the 107 bytes that a Unix socket
    // address can hold.
    let data_dir = "a directory with a long name ".repeat(4);
    let dcmtk = |program: &str| {
        let mut command = Command::new(program);
        command
            .current_dir(home)
            .args(["-aec", "PACSVAULT", "127.0.0.1", &installation.base_port]);
        command
    };
    let assert_retrievable = || {
        let retrieved = tempfile::tempdir_in(home)?;
        let query = [
            "-S",
            "-k",
            "QueryRetrieveLevel=STUDY",
            "-k",
            &format!("StudyInstanceUID={STUDY}"),
        ];
        output(
            dcmtk("getscu")
                .args(query)
                .arg("+B")
                .arg("-od")
                .arg(retrieved.path()),
        )?;
        ensure!(
            data_sets(retrieved.path())? == data_sets(&home.join("study"))?,
            "the retrieved study differs"
        );
        Ok(())
    };

    let cluster = installation.start(&[
        "--empty",
        "--data-dir",
        &data_dir,
        "--topology",
        "two-sites-witness",
    ])?;
    cluster.run(&["health", "--wait"])?;
    cluster.run(&[
        "study", "generate", "study", "--slices", "3", "--frames", "0", "--seed", "1",
    ])?;
    output(dcmtk("storescu").args(["+sd", "study"]))?;
    installation.expect_failure(&["dev", "--data-dir", &data_dir], &["already running"])?;
    // An incomplete configuration of another cluster must not be completed with the development
    // cluster's settings.
    installation.expect_failure(&["ls", "--ca", "production-ca.pem"], &["PV-INVALID-CONFIG"])?;

    cluster.run(&["dev", "stop", "a"])?;
    installation.expect_failure(&["status"], &["PV-NODE-UNREACHABLE", "nodes unreachable"])?;
    assert_retrievable()?;
    cluster.run(&["dev", "restart", "a", "--down-for", "100ms"])?;
    cluster.run(&["dev", "stop", "b2", "--wipe"])?;
    installation.expect_failure(
        &["dev", "stop", "b1", "--wipe"],
        &["while node b2 is stopped"],
    )?;
    let access_key = cluster.info["s3"].clone();
    cluster.run(&["dev", "shutdown"])?;
    drop(cluster);
    installation.expect_failure(&["ls"], &["PV-INVALID-CONFIG"])?;
    installation.expect_failure(
        &["dev", "--data-dir", &data_dir, "--topology", "three-sites"],
        &["another topology"],
    )?;

    let cluster = installation.start(&["--data-dir", &data_dir])?;
    ensure!(
        cluster.info["s3"] == access_key,
        "the S3 credentials changed"
    );
    assert_retrievable()?;

    let processes = process_directories(&cluster);
    cluster.signal_and_wait("KILL")?;
    let killed_at = Instant::now();
    while processes.iter().any(|process| is_alive(process)) {
        ensure!(
            killed_at.elapsed() < WAIT_TIMEOUT,
            "a process outlived pacsvault dev"
        );
        thread::sleep(Duration::from_millis(20));
    }
    installation.expect_failure(&["dev", "info"], &["no development cluster is running"])
}

#[test]
fn interrupt_stops_processes_and_deletes_temporary_data() -> Result<()> {
    let installation = Installation::new()?;
    let cluster = installation.start(&["--empty"])?;
    let data_dir = PathBuf::from(
        cluster.info["data_dir"]
            .as_str()
            .context("no data directory")?,
    );
    let processes = process_directories(&cluster);
    ensure!(
        processes.len() == 7 && processes.iter().all(|process| is_alive(process)),
        "{}",
        cluster.info
    );
    ensure!(
        cluster.signal_and_wait("INT")?.success(),
        "Ctrl-C was reported as a failure"
    );
    ensure!(
        !processes.iter().any(|process| is_alive(process)),
        "a process is still running"
    );
    ensure!(!data_dir.exists(), "{} was not deleted", data_dir.display());
    Ok(())
}

#[test]
fn startup_errors_name_their_cause() -> Result<()> {
    let installation = Installation::new()?;
    let address = format!("127.0.0.1:{}", installation.base_port.parse::<u16>()? + 15);
    let listener = TcpListener::bind(&address)?;
    let start = ["dev", "--base-port", &installation.base_port];
    installation.expect_failure(
        &start,
        &["PV-SYSTEM-ERROR", &address, "for example with --base-port"],
    )?;
    drop(listener);

    installation.expect_failure(&["dev", "--data-dir", "bin"], &["is not empty"])?;
    ensure!(
        fs::read_dir(installation.home.path().join("bin"))?.count() == 3,
        "an unrelated directory was modified"
    );

    let node = installation.binary.with_file_name("pacsvault-node");
    fs::remove_file(&node)?;
    std::os::unix::fs::symlink("/bin/false", &node)?;
    installation.expect_failure(&start, &["PV-SYSTEM-ERROR", "exited", ".log"])
}
