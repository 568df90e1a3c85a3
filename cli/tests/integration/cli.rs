//! The command line as a process: what it prints where, and how it ends. Clusters of processes are tested elsewhere.

use std::{
    fs::File,
    path::Path,
    process::{Command, Output, Stdio},
};

/// Runs `pacsvault` in `dir` without any configuration of this machine.
fn pacsvault(dir: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pacsvault"));
    command.current_dir(dir).env_clear().env("HOME", dir).args(arguments);
    command.output().expect("the binary runs")
}

fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn an_authority_makes_members_and_overwrites_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let made = pacsvault(dir.path(), &["pki", "init", "pki"]);
    assert!(made.status.success(), "{}", stderr(&made));
    assert!(stdout(&made).contains("pacsvault pki issue pki --role node"), "it says what next");
    let issued = pacsvault(dir.path(), &["--json", "pki", "issue", "pki", "--role", "gateway", "main"]);
    let value: serde_json::Value = serde_json::from_slice(&issued.stdout).expect("one JSON object");
    assert_eq!(value["cert"], "pki/gateway-main.pem");
    assert!(dir.path().join("pki/gateway-main.key").is_file());
    let again = pacsvault(dir.path(), &["pki", "init", "pki"]);
    assert_eq!(again.status.code(), Some(1));
    assert!(stderr(&again).starts_with("error[PV-FILE-ERROR]: ") && stderr(&again).contains("never overwritten"));
}

#[test]
fn an_authority_is_followed_by_another_and_certificates_are_listed_and_renewed() {
    let dir = tempfile::tempdir().expect("a directory");
    let run = |arguments: &[&str]| {
        let output = pacsvault(dir.path(), arguments);
        assert!(output.status.success(), "{arguments:?}: {}", stderr(&output));
        stdout(&output)
    };
    run(&["pki", "init", "old"]);
    run(&[
        "pki",
        "issue",
        "elsewhere",
        "--ca-dir",
        "old",
        "--role",
        "node",
        "east-1",
        "--host",
        "10.1.0.5",
        "--days",
        "2",
    ]);
    assert!(!dir.path().join("elsewhere/ca.key").exists() && dir.path().join("elsewhere/node-east-1.key").exists());
    std::fs::write(dir.path().join("elsewhere/stranger.pem"), "not ours").expect("written");
    let listed = pacsvault(dir.path(), &["pki", "list", "old", "elsewhere"]);
    assert_eq!(listed.status.code(), Some(1), "it is about to end");
    assert!(stderr(&listed).contains("PV-CERTIFICATE-EXPIRING") && stdout(&listed).contains("node/east-1"));
    assert!(stderr(&listed).contains("Skipped elsewhere/stranger.pem"), "{}", stderr(&listed));
    assert_eq!(pacsvault(dir.path(), &["pki", "list", "elsewhere/stranger.pem"]).status.code(), Some(1));
    // Whoever never asks for the status hears of it too.
    let of_member =
        "--endpoints 127.0.0.1:1 --ca old/ca.pem --cert elsewhere/node-east-1.pem --key elsewhere/node-east-1.key";
    let asked: Vec<&str> = ["repair", "status"].into_iter().chain(of_member.split(' ')).collect();
    let told = stderr(&pacsvault(dir.path(), &asked));
    assert!(told.contains("warning[PV-CERTIFICATE-EXPIRING]: the certificate of node/east-1 expires in"), "{told}");
    let next = run(&["pki", "rotate-ca", "old", "new"]);
    assert!(next.contains("cat new/ca.pem old/ca.pem"), "{next}");
    run(&["pki", "renew", "next", "--ca-dir", "new", "elsewhere/node-east-1.pem"]);
    let both = ["new/ca.pem", "old/ca.pem"].map(|file| std::fs::read_to_string(dir.path().join(file)).expect("there"));
    std::fs::write(dir.path().join("next/ca.pem"), both.concat()).expect("written");
    let listed = run(&["pki", "list", "next"]);
    assert!(listed.contains("node/east-1") && listed.matches("next/ca.pem").count() == 2, "{listed}");
}

#[test]
fn a_sample_study_has_the_files_that_were_asked_for() {
    let dir = tempfile::tempdir().expect("a directory");
    let made = pacsvault(dir.path(), &["study", "generate", "study", "--slices", "2", "--frames", "1", "--json"]);
    let value: serde_json::Value = serde_json::from_slice(&made.stdout).expect("one JSON object");
    assert_eq!(value["files"], 3);
    assert_eq!(std::fs::read_dir(dir.path().join("study")).expect("listed").count(), 3);
}

#[test]
fn asking_wrongly_ends_with_2_and_what_is_missing() {
    let dir = tempfile::tempdir().expect("a directory");
    for (arguments, word) in [
        (&["status"][..], "--endpoints"),
        (&["study", "put"][..], "<PATH>"),
        (&["pki", "issue", "pki", "--role", "king", "x"][..], "operator"),
        (&["object", "get", "--range", "9-5", "@bucket/a"][..], "ends before it begins"),
        (&["study", "put", "x", "--endpoints", "nowhere"][..], "host:port"),
        (&["node", "drain"][..], "<NODE>"),
        (&["node", "drain", "a", "--dry-run", "--yes"][..], "--yes"),
        (&["node", "remove"][..], "<NODE>"),
        (&["cluster", "what-if"][..], "--lose-site, --lose-node or --lose-volume"),
        (&["status", "--watch", "--interval", "1 year"][..], "500ms, 2s, 5m or 1h"),
        (&["scrub", "status", "--wait"][..], "unexpected argument '--wait'"),
        (&["put", "x"][..], "pacsvault study put"),
        (&["study", "set-profile", "1.2.3"][..], "<PROFILE>"),
        (&["study", "set-profile", "not-a-uid", "archive"][..], "invalid DICOM UID"),
    ] {
        let output = pacsvault(dir.path(), arguments);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {}", stderr(&output));
        assert!(stderr(&output).contains(word), "{arguments:?}: {}", stderr(&output));
        assert!(output.stdout.is_empty(), "{arguments:?}: results only on standard output");
    }
}

#[test]
fn a_configuration_with_an_unknown_key_is_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("pacsvault.toml"), "endpoint = [\"a:1\"]\n").expect("written");
    let output = pacsvault(dir.path(), &["ls"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(stderr(&output).contains("unknown field `endpoint`"), "{}", stderr(&output));
}

#[test]
fn plans_show_the_arithmetic_and_refuse_what_cannot_hold() {
    let dir = tempfile::tempdir().expect("a directory");
    let fine = pacsvault(dir.path(), &["cluster", "plan", "--sites", "2,2,2"]);
    assert!(fine.status.success() && stdout(&fine).contains("Erasure code:        4+2\n  Storage overhead:    1.50x"));
    let refused = pacsvault(dir.path(), &["cluster", "plan", "--sites", "2,2", "--profile-spec", "archive=8+2:1 site"]);
    assert_eq!(refused.status.code(), Some(1));
    assert!(stdout(&refused).contains("losing any one site leaves at most 5 of the 8 required shards"));
}

#[test]
fn the_exit_code_says_how_it_went_whoever_reads_the_results() {
    let closed = || Stdio::from(std::io::pipe().expect("a pipe").1);
    let full = || File::options().write(true).open("/dev/full").map(Stdio::from).expect("it is there");
    let code = |sites: &str, stdout: Stdio| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pacsvault"));
        command.env_clear().args(["cluster", "plan", "--sites", sites, "--profile-spec", "archive=8+4:1 site"]);
        command.stdout(stdout).stderr(closed()).status().expect("the binary runs").code()
    };
    assert_eq!((code("4,4,4", closed()), code("4,4", closed())), (Some(0), Some(1)));
    assert_eq!(code("4,4,4", full()), Some(1), "results are missing");
}

#[test]
fn a_file_that_is_no_receipt_proves_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    assert!(pacsvault(dir.path(), &["pki", "init", "pki"]).status.success());
    std::fs::write(dir.path().join("x.receipt"), "hello").expect("written");
    let output = pacsvault(dir.path(), &["receipt", "verify", "x.receipt", "--ca", "pki/ca.pem"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).starts_with("error[PV-INVALID-RECEIPT]: "), "{}", stderr(&output));
    assert!(output.stdout.is_empty());
}

#[test]
fn a_cluster_that_does_not_answer_is_a_failure_with_a_hint() {
    let dir = tempfile::tempdir().expect("a directory");
    assert!(pacsvault(dir.path(), &["pki", "init", "pki"]).status.success());
    assert!(pacsvault(dir.path(), &["pki", "issue", "pki", "--role", "operator", "me"]).status.success());
    let config = "endpoints = [\"127.0.0.1:1\"]\nca = \"pki/ca.pem\"\ncert = \"pki/operator-me.pem\"\nkey = \
                  \"pki/operator-me.key\"\n";
    std::fs::write(dir.path().join("pacsvault.toml"), config).expect("written");
    let output = pacsvault(dir.path(), &["status", "--json"]);
    assert_eq!(output.status.code(), Some(1));
    let value: serde_json::Value = serde_json::from_slice(&output.stdout).expect("one JSON object");
    assert_eq!((&value["nodes"][0]["state"], &value["leader"]), (&"unreachable".into(), &serde_json::Value::Null));
    let error: serde_json::Value = serde_json::from_slice(&output.stderr).expect("one JSON object");
    assert!(error["error"]["code"].is_string() && error["error"]["hint"].is_string(), "{error}");
    let words = pacsvault(dir.path(), &["status"]);
    assert!(stderr(&words).contains("hint: "), "{}", stderr(&words));
}

#[test]
fn every_question_about_an_absent_cluster_ends_and_says_why() {
    let dir = tempfile::tempdir().expect("a directory");
    assert!(pacsvault(dir.path(), &["pki", "init", "pki"]).status.success());
    assert!(pacsvault(dir.path(), &["pki", "issue", "pki", "--role", "operator", "me"]).status.success());
    let config = "endpoints = [\"127.0.0.1:1\"]\nca = \"pki/ca.pem\"\ncert = \"pki/operator-me.pem\"\nkey = \
                  \"pki/operator-me.key\"\n";
    std::fs::write(dir.path().join("pacsvault.toml"), config).expect("written");
    let output = pacsvault(dir.path(), &["repair", "status", "--json"]);
    assert_eq!((output.status.code(), output.stdout.len()), (Some(1), 0));
    let error: serde_json::Value = serde_json::from_slice(&output.stderr).expect("one JSON object");
    assert!(error["error"]["code"].as_str().is_some_and(|code| code.starts_with("PV-")), "{error}");
}

#[test]
fn failures_are_json_for_those_who_ask_for_it() {
    let dir = tempfile::tempdir().expect("a directory");
    for (arguments, code, word) in [
        (&["status", "--json"][..], "PV-INVALID-CONFIG", "endpoints"),
        (&["study", "put", "--json"][..], "PV-USAGE", "<PATH>"),
        (
            &["--json", "cluster", "plan", "--sites", "2,2,2", "--profile-spec", "a=4+2:many sites"][..],
            "PV-USAGE",
            "not a count",
        ),
    ] {
        let output = pacsvault(dir.path(), arguments);
        let value: serde_json::Value = serde_json::from_slice(&output.stderr).expect("one JSON object");
        assert_eq!((output.status.code(), &value["error"]["code"]), (Some(2), &code.into()), "{value}");
        let message = value["error"]["message"].as_str().unwrap_or_default();
        assert!(message.contains(word) && !message.contains("None"), "{value}");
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
    assert!(description.contains("(docs/runbooks/no-leader.md)"), "{description}");
}

#[test]
fn completion_scripts_know_the_commands() {
    let dir = tempfile::tempdir().expect("a directory");
    for shell in ["bash", "zsh", "fish"] {
        let script = stdout(&pacsvault(dir.path(), &["completion", shell]));
        for word in ["probe", "transfer-leader", "what-if", "undrain", "scrub", "set-profile"] {
            assert!(script.contains(word), "{shell}: {word}");
        }
    }
}

#[test]
fn options_and_man_pages_need_no_cluster() {
    let dir = tempfile::tempdir().expect("a directory");
    assert!(stdout(&pacsvault(dir.path(), &["options"])).contains("PACSVAULT_ENDPOINTS"));
    let written = pacsvault(dir.path(), &["man", "--out", "man1"]);
    assert!(written.status.success(), "{}", stderr(&written));
    assert!(dir.path().join("man1/pacsvault-node-drain.1").is_file());
}

#[test]
fn keys_are_put_on_paper_and_made_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let run = |text: &str| pacsvault(dir.path(), &text.split(' ').collect::<Vec<_>>());
    let done = |text: &str| {
        let output = run(text);
        assert!(output.status.success(), "{text}: {}", stderr(&output));
        stdout(&output)
    };
    let made = done("pki init pki");
    assert!(
        made.contains("all stored data is permanently lost")
            && made.contains("pacsvault key export --keyring pki/keyring.toml")
    );
    assert!(done("key status --keyring pki/keyring.toml").contains("NOT EXPORTED"));
    done("key export --keyring pki/keyring.toml --shares 3 --threshold 2 --out shares");
    let status: serde_json::Value =
        serde_json::from_str(&done("--json key status --keyring pki/keyring.toml")).expect("one JSON object");
    assert!(status["exported"].is_string() && status["active_generation"] == 1, "{status}");
    std::fs::remove_file(dir.path().join("pki/recovery.key")).expect("it is there");
    let refused = run("key rotate --keyring pki/keyring.toml");
    assert!(!refused.status.success() && stderr(&refused).contains("pacsvault key import"), "{}", stderr(&refused));

    let keyring = || std::fs::read_to_string(dir.path().join("pki/keyring.toml")).expect("it is there");
    let secrets = |text: String| text.split_once("[secrets]").expect("in clear").1.to_owned();
    let before = secrets(keyring());
    std::fs::remove_file(dir.path().join("pki/keyring.toml")).expect("it is there");
    assert!(!run("key import --keyring pki/keyring.toml shares/share-1.txt").status.success(), "one tells nothing");
    done("key import --generations 1 --keyring pki/keyring.toml shares/share-1.txt shares/share-3.txt");
    assert_eq!(secrets(keyring()), before, "the same keys");
    assert!(done("key rotate --activate-after 1s --keyring pki/keyring.toml").contains("generation 2"));
    assert!(secrets(keyring()).contains("number = 2"));
}
