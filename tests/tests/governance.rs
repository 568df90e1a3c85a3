//! Access, audit and retention at every door, before programs of others: an OpenID provider, pynetdicom, gRPC for Python and rsyslog.
//! What each test does is in `tools/governance.py`.

use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

use pacsvault_harness::{Gateway, free_ports, output};
use pacsvault_testkit::{Bed, bed::bin_dir, python, skip};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
const PACKAGES: [&str; 8] = [
    "oidc-provider-mock==0.3.4",
    "authlib==1.6.*",
    "pynetdicom==3.*",
    "pydicom==3.*",
    "cryptography",
    "grpcio",
    "grpcio-health-checking",
    "grpcio-reflection",
];

fn judged(part: &str) -> anyhow::Result<()> {
    static PYTHON: OnceLock<anyhow::Result<PathBuf>> = OnceLock::new();
    let python = PYTHON.get_or_init(|| python(TMP, "governance", &PACKAGES)).as_ref();
    let Ok(python) = python.inspect_err(|error| skip("access, audit and retention", &format!("{error:#}"))) else {
        return Ok(());
    };
    Bed::running(TMP, 3, 2)?.run(|bed| {
        let (cluster, port) = (&bed.cluster, free_ports(1)?[0]);
        let peer = format!("[[peers]]\ntitle = \"PEER\"\naddress = \"127.0.0.1:{port}\"\n");
        let _gateway = Gateway::start(cluster, "gateway", "others = [\"store\", \"query\", \"retrieve\"]", &peer)?;
        let mut judge = Command::new(python);
        judge.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/governance.py")).arg(part);
        judge.arg(bin_dir()?).arg(&cluster.dir).args(cluster.pids().iter().map(u32::to_string));
        eprint!("{}", output(&mut judge)?);
        Ok(())
    })
}

#[test]
fn every_door_gives_each_principal_the_same_answer() -> anyhow::Result<()> {
    judged("doors")
}

#[test]
fn people_prove_who_they_are_step_up_approve_and_break_the_glass() -> anyhow::Result<()> {
    judged("people")
}

#[test]
fn the_audit_log_tells_custody_shows_tampering_and_comes_before_content() -> anyhow::Result<()> {
    judged("audit")
}

#[test]
fn rsyslog_lacks_nothing_after_a_stop_another_certificate_and_a_full_disk() -> anyhow::Result<()> {
    judged("syslog")
}

#[test]
fn no_certificate_removes_what_must_stay_and_erasure_leaves_nothing_that_opens() -> anyhow::Result<()> {
    judged("retention")
}
