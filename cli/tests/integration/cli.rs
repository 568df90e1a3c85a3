//! Runs the `pacsvault` binary without a cluster, and checks its output streams and exit codes.

use std::{
    fs::File,
    path::Path,
    process::{Command, Output, Stdio},
};

/// Runs `pacsvault` in `dir`, isolated from the environment and the configuration files of this
/// machine.
fn pacsvault(dir: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pacsvault"));
    command
        .current_dir(dir)
        .env_clear()
        .env("HOME", dir)
        .args(arguments);
    command.output().expect("the binary runs")
}

fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn pki_init_creates_a_usable_ca_only_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let created = pacsvault(dir.path(), &["security", "pki", "init", "pki"]);
    assert!(created.status.success(), "{}", stderr(&created));
    assert!(
        stdout(&created).contains("pacsvault security key export"),
        "the output must name the next step"
    );
    let issued = pacsvault(
        dir.path(),
        &[
            "--json", "security", "pki", "issue", "pki", "--role", "gateway", "main",
        ],
    );
    let value: serde_json::Value = serde_json::from_slice(&issued.stdout).expect("one JSON object");
    assert_eq!(value["cert"], "pki/gateway-main.pem");
    assert!(dir.path().join("pki/gateway-main.key").is_file());
    let repeated = pacsvault(dir.path(), &["security", "pki", "init", "pki"]);
    assert_eq!(repeated.status.code(), Some(1));
    assert!(
        stderr(&repeated).starts_with("error[PV-FILE-ERROR]: ")
            && stderr(&repeated).contains("never overwritten")
    );
}

#[test]
fn gateway_secret_contains_the_certificate_with_the_requested_name() {
    let dir = tempfile::tempdir().expect("a directory");
    let cases: [(&[&str], &str); 2] = [
        (&[], "pki/gateway-pacsvault-a.pem"),
        (&["--gateway-name", "east-2"], "pki/gateway-east-2-a.pem"),
    ];
    for (flags, certificate_path) in cases {
        let arguments = [
            &["security", "pki", "secrets", "pki", "--disk-sites", "a"],
            flags,
        ]
        .concat();
        let output = pacsvault(dir.path(), &arguments);
        assert!(output.status.success(), "{}", stderr(&output));
        let list: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let items = list["items"].as_array().expect("a list of resources");
        for (secret_name, path) in [
            ("pacsvault-gateway-a", certificate_path),
            ("pacsvault-operator", "pki/operator-pacsvault.pem"),
        ] {
            let secret = items
                .iter()
                .find(|item| item["metadata"]["name"] == secret_name)
                .expect("the Secret exists");
            let certificate = std::fs::read_to_string(dir.path().join(path)).expect("a file");
            assert_eq!(secret["stringData"]["cert.pem"], certificate);
        }
    }
}

#[test]
fn commands_warn_of_an_expiring_certificate() {
    let dir = tempfile::tempdir().expect("a directory");
    let run = |line: &str| pacsvault(dir.path(), &line.split(' ').collect::<Vec<_>>());
    run("security pki init pki");
    run("security pki issue pki --role node east-1 --valid-for 2d");
    let warnings = stderr(&run(
        "storage repair status --endpoints 127.0.0.1:1 --ca pki/ca.pem --cert pki/node-east-1.pem \
         --key pki/node-east-1.key",
    ));
    assert!(
        warnings.contains(
            "warning[PV-CERTIFICATE-EXPIRING]: the certificate of node/east-1 expires in"
        ),
        "{warnings}"
    );
}

#[test]
fn generated_study_has_the_requested_number_of_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let created = pacsvault(
        dir.path(),
        &[
            "study", "generate", "study", "--slices", "2", "--frames", "1", "--json",
        ],
    );
    let value: serde_json::Value =
        serde_json::from_slice(&created.stdout).expect("one JSON object");
    assert_eq!(value["files"], 3);
    assert_eq!(
        std::fs::read_dir(dir.path().join("study"))
            .expect("listed")
            .count(),
        3
    );
}

#[test]
fn usage_errors_exit_with_code_2_and_name_the_problem() {
    let dir = tempfile::tempdir().expect("a directory");
    for (arguments, expected) in [
        (&["status"][..], "--endpoints"),
        (&["study", "put"][..], "<PATH>"),
        (
            &["security", "pki", "issue", "pki", "--role", "unknown", "x"][..],
            "operator",
        ),
        (
            &["object", "get", "--range", "9-5", "@bucket/a"][..],
            "ends before it begins",
        ),
        (
            &["study", "put", "x", "--endpoints", "nowhere"][..],
            "host:port",
        ),
        (&["node", "drain"][..], "<NODE>"),
        (&["node", "drain", "a", "--dry-run", "--yes"][..], "--yes"),
        (&["node", "remove"][..], "<NODE>"),
        (
            &["cluster", "what-if"][..],
            "--lose-site, --lose-node or --lose-volume",
        ),
        (
            &["status", "--watch", "--interval", "1 year"][..],
            "500ms, 2s, 5m or 1h",
        ),
        (
            &["storage", "scrub", "status", "--wait"][..],
            "unexpected argument '--wait'",
        ),
        (&["put", "x"][..], "pacsvault study put"),
        (&["study", "set-profile", "1.2.3"][..], "<PROFILE>"),
        (
            &["study", "set-profile", "not-a-uid", "archive"][..],
            "invalid DICOM UID",
        ),
    ] {
        let output = pacsvault(dir.path(), arguments);
        assert_eq!(
            output.status.code(),
            Some(2),
            "{arguments:?}: {}",
            stderr(&output)
        );
        assert!(
            stderr(&output).contains(expected),
            "{arguments:?}: {}",
            stderr(&output)
        );
        assert!(
            output.stdout.is_empty(),
            "{arguments:?}: a usage error must not write to standard output"
        );
    }
}

#[test]
fn configuration_with_unknown_key_is_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("pacsvault.toml"), "endpoint = [\"a:1\"]\n").expect("written");
    let output = pacsvault(dir.path(), &["ls"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(
        stderr(&output).contains("unknown field `endpoint`"),
        "{}",
        stderr(&output)
    );
}

#[test]
fn plan_shows_erasure_code_and_overhead() {
    let dir = tempfile::tempdir().expect("a directory");
    let achievable = pacsvault(dir.path(), &["cluster", "plan", "--sites", "2,2,2"]);
    assert!(
        achievable.status.success()
            && stdout(&achievable)
                .contains("Erasure code:        4+2\n  Storage overhead:    1.50x")
    );
}

#[test]
fn plan_rejects_an_unachievable_durability_target() {
    let dir = tempfile::tempdir().expect("a directory");
    let rejected = pacsvault(
        dir.path(),
        &[
            "cluster",
            "plan",
            "--sites",
            "2,2",
            "--profile-spec",
            "archive=8+2:1 site",
        ],
    );
    assert_eq!(rejected.status.code(), Some(1));
    assert!(
        stdout(&rejected).contains("losing any one site leaves at most 5 of the 8 required shards")
    );
}

#[test]
fn exit_code_ignores_a_closed_pipe_but_reports_a_full_disk() {
    let closed_pipe = || Stdio::from(std::io::pipe().expect("a pipe").1);
    let full_disk = || {
        File::options()
            .write(true)
            .open("/dev/full")
            .map(Stdio::from)
            .expect("/dev/full exists")
    };
    let exit_code = |sites: &str, stdout: Stdio| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pacsvault"));
        command.env_clear().args([
            "cluster",
            "plan",
            "--sites",
            sites,
            "--profile-spec",
            "archive=8+4:1 site",
        ]);
        command
            .stdout(stdout)
            .stderr(closed_pipe())
            .status()
            .expect("the binary runs")
            .code()
    };
    assert_eq!(
        (
            exit_code("4,4,4", closed_pipe()),
            exit_code("4,4", closed_pipe())
        ),
        (Some(0), Some(1))
    );
    assert_eq!(
        exit_code("4,4,4", full_disk()),
        Some(1),
        "a failed write of the results must fail the command"
    );
}

#[test]
fn invalid_receipt_fails_verification() {
    let dir = tempfile::tempdir().expect("a directory");
    assert!(
        pacsvault(dir.path(), &["security", "pki", "init", "pki"])
            .status
            .success()
    );
    std::fs::write(dir.path().join("x.receipt"), "hello").expect("written");
    let output = pacsvault(
        dir.path(),
        &[
            "object",
            "receipt",
            "verify",
            "x.receipt",
            "--ca",
            "pki/ca.pem",
        ],
    );
    assert_eq!(output.status.code(), Some(1));
    assert!(
        stderr(&output).starts_with("error[PV-VERIFICATION-FAILED]: "),
        "{}",
        stderr(&output)
    );
    assert!(output.stdout.is_empty());
}

#[test]
fn status_of_unreachable_cluster_fails_with_a_hint() {
    let dir = tempfile::tempdir().expect("a directory");
    assert!(
        pacsvault(dir.path(), &["security", "pki", "init", "pki"])
            .status
            .success()
    );
    assert!(
        pacsvault(
            dir.path(),
            &[
                "security", "pki", "issue", "pki", "--role", "operator", "me"
            ]
        )
        .status
        .success()
    );
    let config = "endpoints = [\"127.0.0.1:1\"]\nca = \"pki/ca.pem\"\ncert = \
                  \"pki/operator-me.pem\"\nkey = \"pki/operator-me.key\"\n";
    std::fs::write(dir.path().join("pacsvault.toml"), config).expect("written");
    let output = pacsvault(dir.path(), &["status", "--json"]);
    assert_eq!(output.status.code(), Some(1));
    let value: serde_json::Value = serde_json::from_slice(&output.stdout).expect("one JSON object");
    assert_eq!(
        (&value["nodes"][0]["state"], &value["leader"]),
        (&"unreachable".into(), &serde_json::Value::Null)
    );
    assert_eq!(value["health_report"]["status"], "critical");
    let error: serde_json::Value = serde_json::from_slice(&output.stderr).expect("one JSON object");
    assert!(
        error["error"]["code"].is_string() && error["error"]["hint"].is_string(),
        "{error}"
    );
    let text_output = pacsvault(dir.path(), &["status"]);
    assert!(
        stderr(&text_output).contains("hint: "),
        "{}",
        stderr(&text_output)
    );
}

#[test]
fn repair_status_of_unreachable_cluster_fails_with_an_error_code() {
    let dir = tempfile::tempdir().expect("a directory");
    assert!(
        pacsvault(dir.path(), &["security", "pki", "init", "pki"])
            .status
            .success()
    );
    assert!(
        pacsvault(
            dir.path(),
            &[
                "security", "pki", "issue", "pki", "--role", "operator", "me"
            ]
        )
        .status
        .success()
    );
    let config = "endpoints = [\"127.0.0.1:1\"]\nca = \"pki/ca.pem\"\ncert = \
                  \"pki/operator-me.pem\"\nkey = \"pki/operator-me.key\"\n";
    std::fs::write(dir.path().join("pacsvault.toml"), config).expect("written");
    let output = pacsvault(dir.path(), &["storage", "repair", "status", "--json"]);
    assert_eq!((output.status.code(), output.stdout.len()), (Some(1), 0));
    let error: serde_json::Value = serde_json::from_slice(&output.stderr).expect("one JSON object");
    assert!(
        error["error"]["code"]
            .as_str()
            .is_some_and(|code| code.starts_with("PV-")),
        "{error}"
    );
}

#[test]
fn json_flag_formats_errors_as_json() {
    let dir = tempfile::tempdir().expect("a directory");
    for (arguments, code, expected) in [
        (&["status", "--json"][..], "PV-INVALID-CONFIG", "endpoints"),
        (&["study", "put", "--json"][..], "PV-USAGE", "<PATH>"),
        (
            &[
                "--json",
                "cluster",
                "plan",
                "--sites",
                "2,2,2",
                "--profile-spec",
                "a=4+2:many sites",
            ][..],
            "PV-USAGE",
            "not a count",
        ),
    ] {
        let output = pacsvault(dir.path(), arguments);
        let value: serde_json::Value =
            serde_json::from_slice(&output.stderr).expect("one JSON object");
        assert_eq!(
            (output.status.code(), &value["error"]["code"]),
            (Some(2), &code.into()),
            "{value}"
        );
        let message = value["error"]["message"].as_str().unwrap_or_default();
        assert!(
            message.contains(expected) && !message.contains("None"),
            "{value}"
        );
    }
}

#[test]
fn explain_prints_the_reference_entry_as_json() {
    let dir = tempfile::tempdir().expect("a directory");
    let output = pacsvault(dir.path(), &["explain", "no-leader", "--json"]);
    let value: serde_json::Value = serde_json::from_slice(&output.stdout).expect("one JSON object");
    assert_eq!(value["code"], "PV-NO-LEADER");
    let summary = value["summary"].as_str().expect("a summary");
    let description = value["description"].as_str().expect("a description");
    assert!(summary.contains("no leader"), "{summary}");
    assert!(description.starts_with(summary), "{description}");
    assert!(
        description.contains("(docs/runbooks/no-leader.md)"),
        "{description}"
    );
}

#[test]
fn completion_scripts_include_subcommands() {
    let dir = tempfile::tempdir().expect("a directory");
    for shell in ["bash", "zsh", "fish"] {
        let script = stdout(&pacsvault(dir.path(), &["tools", "completion", shell]));
        for expected in [
            "probe",
            "transfer-leader",
            "what-if",
            "undrain",
            "scrub",
            "set-profile",
        ] {
            assert!(script.contains(expected), "{shell}: {expected}");
        }
    }
}

#[test]
fn options_lists_environment_variables() {
    let dir = tempfile::tempdir().expect("a directory");
    assert!(stdout(&pacsvault(dir.path(), &["tools", "options"])).contains("PACSVAULT_ENDPOINTS"));
}

#[test]
fn man_writes_pages_for_subcommands() {
    let dir = tempfile::tempdir().expect("a directory");
    let written = pacsvault(dir.path(), &["tools", "man", "--out", "man1"]);
    assert!(written.status.success(), "{}", stderr(&written));
    assert!(dir.path().join("man1/pacsvault-node-drain.1").is_file());
}

#[test]
fn keyring_is_recovered_from_exported_shares() {
    let dir = tempfile::tempdir().expect("a directory");
    let run = |text: &str| pacsvault(dir.path(), &text.split(' ').collect::<Vec<_>>());
    let run_ok = |text: &str| {
        let output = run(text);
        assert!(output.status.success(), "{text}: {}", stderr(&output));
        stdout(&output)
    };
    let created = run_ok("security pki init pki");
    assert!(
        created.contains("all stored data is permanently lost")
            && created.contains("pacsvault security key export --keyring pki/keyring.toml")
    );
    assert!(run_ok("security key status --keyring pki/keyring.toml").contains("NOT EXPORTED"));
    run_ok("security key export --keyring pki/keyring.toml --shares 3 --threshold 2 --out shares");
    let status: serde_json::Value = serde_json::from_str(&run_ok(
        "--json security key status --keyring pki/keyring.toml",
    ))
    .expect("one JSON object");
    assert!(
        status["exported"].is_string() && status["generations"][0]["number"] == 1,
        "{status}"
    );
    std::fs::remove_file(dir.path().join("pki/recovery.key")).expect("the root key exists");
    let rejected = run("security key rotate --keyring pki/keyring.toml");
    assert!(
        !rejected.status.success() && stderr(&rejected).contains("pacsvault security key import"),
        "{}",
        stderr(&rejected)
    );

    let keyring = || {
        std::fs::read_to_string(dir.path().join("pki/keyring.toml")).expect("the keyring exists")
    };
    let secrets = |text: String| {
        text.split_once("[secrets]")
            .expect("the secrets are unencrypted")
            .1
            .to_owned()
    };
    let original_secrets = secrets(keyring());
    std::fs::remove_file(dir.path().join("pki/keyring.toml")).expect("the keyring exists");
    assert!(
        !run("security key import --keyring pki/keyring.toml shares/share-1.txt")
            .status
            .success(),
        "one share is below the threshold"
    );
    run_ok(
        "security key import --generations 1 --keyring pki/keyring.toml shares/share-1.txt \
         shares/share-3.txt",
    );
    assert_eq!(
        secrets(keyring()),
        original_secrets,
        "the recovered keys must match the original keys"
    );
    assert!(run_ok("security key rotate --keyring pki/keyring.toml").contains("generation 2"));
    assert!(secrets(keyring()).contains("number = 2"));
}

#[test]
fn aborted_process_dumps_no_core() {
    use std::{os::unix::process::ExitStatusExt, process};

    let dir = tempfile::tempdir().expect("create a temporary directory");
    // Opening the pipe for writing blocks until the command has started to read its keyring.
    let script = "ulimit -Sc $(ulimit -Hc); mkfifo pipe; (exec 3>pipe; kill -ABRT $$) & \
                  exec \"$0\" security key rotate --keyring pipe";
    let status = process::Command::new("sh")
        .args(["-c", script, env!("CARGO_BIN_EXE_pacsvault")])
        .current_dir(&dir)
        .status()
        .expect("the shell starts");
    assert!(
        status.signal().is_some() && !status.core_dumped(),
        "{status}"
    );
}
