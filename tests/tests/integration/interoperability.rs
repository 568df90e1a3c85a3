//! Tests interoperability with independent software. A Python client uses health checks, reflection
//! and reads through plain gRPC. OpenSSL checks mutual TLS and verifies receipts.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::Context;
use pacsvault_client::Source;
use pacsvault_coordinator::PutHeader;
use pacsvault_harness::output;
use pacsvault_model::ids::{Digest, ObjectKey};
use pacsvault_security::SignedReceipt;
use pacsvault_testkit::{TestCluster, assertions::ensure_contains, history::Content, python};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// The HTTP/2 connection preface, followed by an empty SETTINGS frame and a GOAWAY frame.
const HTTP2_PREFACE: &[u8] =
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\0";

/// Stores one object, and returns its key, its content and its signed receipt.
fn store_object(
    cluster: &TestCluster,
    number: u32,
    size_bytes: usize,
) -> anyhow::Result<(ObjectKey, Content, Vec<u8>)> {
    let key: ObjectKey =
        format!("main/1.2.826.0.8/1.2.826.0.8.1/1.2.826.0.8.1.{number}").parse()?;
    let (content, bytes) = Content::generate(8, size_bytes);
    let header = PutHeader::new(key.clone(), "application/dicom");
    let source = Source::Bytes(bytes);
    let client = cluster.client(false)?;
    let put_output = cluster
        .runtime
        .block_on(client.put(header, &source, &|_| {}))?;
    Ok((key, content, put_output.signed_receipt))
}

#[test]
fn python_client_finds_and_reads_study() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        let python = python()?;
        let (key, content, _) = store_object(cluster, 1, 17 << 20)?;
        let pki = cluster.processes.pki_dir();
        let download = cluster.processes.dir.join("read");
        let tools = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools");
        let mut command = Command::new(&python);
        command
            .arg(tools.join("client.py"))
            .arg(&cluster.processes.nodes[2].address);
        command.args([
            pki.join("ca.pem"),
            pki.join("operator-admin.pem"),
            pki.join("operator-admin.key"),
        ]);
        let text = output(command.args(key.to_string().split('/')).arg(&download))?;
        eprint!("{text}");
        ensure_contains(
            &text,
            &[
                "health SERVING",
                "grpc.health.v1.Health",
                "grpc.reflection.v1.ServerReflection",
                "listed 1",
            ],
        )?;
        ensure_contains(
            &text,
            &[
                "pacsvault.internal.v1.Archive",
                "pacsvault.admin.v1.Admin",
                "announced 17825792",
            ],
        )?;
        ensure_contains(&text, &["missing NOT_FOUND", "1.2.3.404 not found"])?;
        anyhow::ensure!(
            fs::read(&download)? == content.bytes(),
            "the content that was read differs"
        );

        // The description in docs/reference/encryption-format.md must be sufficient to decrypt the
        // stored shards.
        let mut command = Command::new(&python);
        command
            .arg(tools.join("shards.py"))
            .arg(&cluster.processes.nodes[1].address);
        let files = [
            "ca.pem",
            "gateway-demo.pem",
            "gateway-demo.key",
            "keyring.toml",
        ]
        .map(|name| pki.join(name));
        output(
            command
                .args(files)
                .args(key.to_string().split('/'))
                .arg(&download),
        )?;
        anyhow::ensure!(
            fs::read(&download)? == content.bytes(),
            "the decrypted content differs"
        );
        let vectors = tools.join("../../../core/keys/tests/vectors.json");
        output(
            Command::new(&python)
                .arg(tools.join("decrypt.py"))
                .arg(vectors),
        )?;
        extract_pack_from_volumes(cluster)
    })
}

/// Extracts the packs below `source` with the reader that follows docs/reference/pack-format.md.
/// Returns the file name and the content of each member.
fn read_packs(keyring: &Path, source: &Path) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
    let directory = tempfile::tempdir()?;
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/read_pack.py");
    let mut command = Command::new(python()?);
    let listing = output(
        command
            .arg(script)
            .args([keyring, directory.path(), source]),
    )?;
    let mut members = Vec::new();
    for line in listing.lines() {
        let (digest, name) = line.split_once("  ").context("a line has no digest")?;
        let content = fs::read(directory.path().join(name))?;
        let actual: String = Digest::of(&content)
            .0
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        anyhow::ensure!(actual == digest, "{name} does not match its digest");
        members.push((name.to_owned(), content));
    }
    Ok(members)
}

#[test]
fn python_client_extracts_golden_pack() -> anyhow::Result<()> {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../core/coordinator/tests/golden");
    let members = read_packs(&golden.join("test-keyring.toml"), &golden)?;
    assert_eq!(members.len(), 3);
    for (name, content) in members {
        assert!(content == fs::read(golden.join(&name))?, "{name} differs");
    }
    Ok(())
}

/// Unlike the golden pack, this pack comes from the current writer and has several content stripes.
/// The nodes are killed.
fn extract_pack_from_volumes(cluster: &mut TestCluster) -> anyhow::Result<()> {
    // Larger objects are not packed.
    let (_, content, _) = store_object(cluster, 2, 3 << 20)?;
    for number in 3..8 {
        store_object(cluster, number, content.size_bytes)?;
    }
    output(
        cluster
            .processes
            .admin()
            .args(["storage", "pack", "run", "--timeout", "120s"]),
    )?;
    let keyring = cluster.processes.pki_dir().join("keyring.toml");
    // Compaction must not move records while the script reads the segment files.
    cluster.processes.kill(|_| true)?;
    let members = read_packs(&keyring, &cluster.processes.dir)?;
    anyhow::ensure!(!members.is_empty(), "the volumes contain no pack");
    for (name, extracted) in members {
        anyhow::ensure!(extracted == content.bytes(), "{name} differs");
    }
    Ok(())
}

#[test]
fn openssl_needs_tls_1_3_and_client_certificate() -> anyhow::Result<()> {
    TestCluster::start(TMP, 1, 1)?.run(|cluster| {
        let pki = cluster.processes.pki_dir();
        let address = cluster.processes.nodes[0].address.clone();
        let connect = |arguments: &[&str]| -> anyhow::Result<(bool, String)> {
            let mut command = Command::new("openssl");
            command
                .args(["s_client", "-connect", &address, "-alpn", "h2", "-CAfile"])
                .arg(pki.join("ca.pem"));
            command
                .args(["-verify_return_error", "-ign_eof"])
                .args(arguments);
            let mut child = command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::piped())
                .spawn()?;
            // The node responds with its settings or with a TLS alert, and the GOAWAY frame ends
            // the connection. A failed handshake closes the pipe, which is an expected result.
            let _ = std::io::Write::write_all(
                &mut child.stdin.take().context("a pipe")?,
                HTTP2_PREFACE,
            );
            let output = child.wait_with_output()?;
            let text = [output.stdout, output.stderr].concat();
            Ok((
                output.status.success(),
                String::from_utf8_lossy(&text).into_owned(),
            ))
        };
        let certificate = pki.join("gateway-demo.pem");
        let key = pki.join("gateway-demo.key");
        let certificate = certificate.to_string_lossy();
        let key = key.to_string_lossy();
        let (succeeded, text) = connect(&["-cert", &certificate, "-key", &key])?;
        ensure_contains(
            &text,
            &["TLSv1.3", "Verify return code: 0 (ok)", "ALPN protocol: h2"],
        )?;
        anyhow::ensure!(succeeded, "{text}");
        let (_, text) = connect(&[])?;
        ensure_contains(&text, &["certificate required"])?;
        let (succeeded, text) = connect(&["-tls1_2", "-cert", &certificate, "-key", &key])?;
        anyhow::ensure!(!succeeded, "TLS 1.2 was accepted: {text}");
        ensure_contains(&text, &["protocol version"])
    })
}

#[test]
fn openssl_verifies_only_unmodified_receipt() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        let (_, _, signed_receipt) = store_object(cluster, 1, 100_000)?;
        let receipt = SignedReceipt::decode(&signed_receipt)?;
        let dir = cluster.processes.dir.clone();
        let file = |name: &str| dir.join(name);
        fs::write(file("signer.der"), &receipt.chain[0])?;
        fs::write(file("signature"), &receipt.signature)?;
        fs::write(
            file("signed"),
            [b"pacsvault receipt v1\0".as_slice(), &receipt.payload].concat(),
        )?;
        let openssl =
            |arguments: &[&str]| output(Command::new("openssl").args(arguments).current_dir(&dir));
        openssl(&[
            "x509",
            "-inform",
            "DER",
            "-in",
            "signer.der",
            "-out",
            "signer.pem",
        ])?;
        ensure_contains(
            &openssl(&["verify", "-CAfile", "pki/ca.pem", "signer.pem"])?,
            &["signer.pem: OK"],
        )?;
        fs::write(
            file("signer.pub"),
            openssl(&["x509", "-in", "signer.pem", "-noout", "-pubkey"])?,
        )?;
        let verify = [
            "dgst",
            "-sha256",
            "-verify",
            "signer.pub",
            "-signature",
            "signature",
            "signed",
        ];
        ensure_contains(&openssl(&verify)?, &["Verified OK"])?;
        let mut modified_bytes = fs::read(file("signed"))?;
        let last = modified_bytes.len() - 1;
        modified_bytes[last] ^= 1;
        fs::write(file("signed"), modified_bytes)?;
        anyhow::ensure!(openssl(&verify).is_err(), "an altered receipt was verified");
        Ok(())
    })
}
