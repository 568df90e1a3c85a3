//! Tests of key providers, using a fake Vault Transit engine and SoftHSM2.

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use pacsvault_keys::{Keyring, KeyringFile, Keys, Provider, RootKey, file::KEYRING_FILE};
use pacsvault_model::ids::{ClusterId, WallMillis};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::files::IfExists;
use serde_json::{Value, json};

const CLUSTER: ClusterId = ClusterId([7; 16]);
const TOKEN: &str = "s.token";

/// Returns the path of SoftHSM's PKCS #11 module.
fn softhsm_module() -> String {
    std::env::var("PACSVAULT_TEST_SOFTHSM")
        .expect("PACSVAULT_TEST_SOFTHSM is not set; use `cargo xtask test`")
}

/// Saves a keyring that `provider` protects, checks that it loads, and returns its path.
fn save_with_provider(dir: &Path, provider: Provider) -> PathBuf {
    let path = dir.join(KEYRING_FILE);
    let keyring = Keyring::initial(CLUSTER, &RootKey::new([1; 32]));
    KeyringFile {
        keyring: keyring.clone(),
        provider: Some(provider),
    }
    .save(&path, IfExists::Replace)
    .expect("the provider wraps the key");
    assert!(
        KeyringFile::load(&path)
            .expect("the provider unwraps the key")
            .keyring
            == keyring
    );
    path
}

/// Serves one request as a fake Transit engine, which "encrypts" by adding a prefix.
fn serve_transit_request(mut stream: TcpStream, unavailable: &AtomicBool) -> std::io::Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        if line.trim().is_empty() {
            break;
        }
        lines.push(line.trim().to_ascii_lowercase());
    }
    let field = |name: &str| {
        lines
            .iter()
            .find_map(|line| line.strip_prefix(name))
            .unwrap_or_default()
            .trim()
            .to_owned()
    };
    let mut body = vec![0; field("content-length:").parse().expect("a length")];
    reader.read_exact(&mut body)?;
    let body: Value = serde_json::from_slice(&body)?;
    let (status, response) = match (
        lines[0].split(' ').nth(1).unwrap_or_default(),
        field("x-vault-token:"),
    ) {
        _ if unavailable.load(Ordering::SeqCst) => {
            ("503 Unavailable", json!({"errors": ["Vault is sealed"]}))
        }
        (_, token) if token != TOKEN => ("403 Forbidden", json!({"errors": ["permission denied"]})),
        ("/v1/transit/encrypt/pacs", _) => {
            let text = format!("vault:v1:{}", body["plaintext"].as_str().expect("base64"));
            ("200 OK", json!({"data": {"ciphertext": text}}))
        }
        ("/v1/transit/decrypt/pacs", _) => {
            let text = body["ciphertext"]
                .as_str()
                .and_then(|text| text.strip_prefix("vault:v1:"));
            ("200 OK", json!({"data": {"plaintext": text}}))
        }
        _ => ("404 Not Found", json!({"errors": ["no handler for route"]})),
    };
    let response = response.to_string();
    write!(
        stream,
        "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{response}",
        response.len()
    )
}

#[test]
fn vault_outage_stops_writes_while_cached_keys_serve_reads() {
    let dir = tempfile::tempdir().expect("a directory");
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = format!("http://{}", listener.local_addr().expect("bound"));
    let unavailable = Arc::new(AtomicBool::new(false));
    let server_unavailable = unavailable.clone();
    thread::spawn(move || {
        listener
            .incoming()
            .flatten()
            .try_for_each(|stream| serve_transit_request(stream, &server_unavailable))
    });
    let token_file = dir.path().join("token");
    fs::write(&token_file, format!("{TOKEN}\n")).expect("write the token file");
    let vault = |address: &str, key: &str| Provider::Vault {
        address: address.to_owned(),
        key: key.to_owned(),
        mount: "transit".to_owned(),
        token_file: token_file.clone(),
        ca: None,
    };
    let path = save_with_provider(dir.path(), vault(&address, "pacs"));
    let text = fs::read_to_string(&path).expect("read the keyring file");
    assert!(
        !text.contains("[secrets]") && text.contains("vault:v1:"),
        "{text}"
    );

    let keys = Keys::load(&path, CLUSTER, WallMillis(0)).expect("load the keyring");
    unavailable.store(true, Ordering::SeqCst);
    for minute in 1..=3 {
        keys.reload(CLUSTER, WallMillis(minute * 60_000));
    }
    let error = keys
        .for_write()
        .expect_err("access may have been revoked deliberately");
    assert!(
        error.code == ErrorCode::KeysUnavailable && error.message.contains("sealed"),
        "{error}"
    );
    assert!(
        keys.for_read().is_ok(),
        "cached keys must serve reads for an hour"
    );
    // A process that starts during the outage has no keys until a reload succeeds.
    let late_keys = Keys::load(&path, CLUSTER, WallMillis(0))
        .expect("a provider outage does not prevent startup");
    assert!(late_keys.for_read().is_err());
    unavailable.store(false, Ordering::SeqCst);
    late_keys.reload(CLUSTER, WallMillis(1));
    assert!(late_keys.for_write().is_ok());

    let keyring = Keyring::initial(CLUSTER, &RootKey::new([1; 32]));
    for (provider, expected_message) in [
        (vault(&address, "other"), "no handler"),
        (vault("http://10.0.0.1:8200", "pacs"), "keys unencrypted"),
        (vault("https://10.0.0.1:8200", "pacs"), "--server-ca"),
    ] {
        let error = KeyringFile {
            keyring: keyring.clone(),
            provider: Some(provider),
        }
        .save(&path, IfExists::Replace)
        .expect_err("the provider is misconfigured");
        assert!(error.to_string().contains(expected_message), "{error}");
    }
    assert!(
        KeyringFile::load(&path).is_ok(),
        "a failed save must preserve the existing file"
    );
}

#[test]
fn pkcs11_token_protects_keyring() {
    let dir = tempfile::tempdir().expect("a directory");
    let config_path = dir.path().join("softhsm2.conf");
    let pin_file = dir.path().join("pin");
    fs::write(
        &config_path,
        format!("directories.tokendir = {}\n", dir.path().display()),
    )
    .expect("write the configuration");
    fs::write(&pin_file, "1234\n").expect("write the PIN file");
    // SoftHSM reads `SOFTHSM2_CONF` from the environment of the process that loads it, so the test
    // reruns itself in a child process with the variable set.
    if std::env::var_os("SOFTHSM2_CONF").is_none() {
        let init_output = Command::new("softhsm2-util")
            .args(["--module", &softhsm_module()])
            .args([
                "--init-token",
                "--free",
                "--label",
                "hospital",
                "--pin",
                "1234",
                "--so-pin",
                "5678",
            ])
            .env("SOFTHSM2_CONF", &config_path)
            .output()
            .expect("softhsm2-util is installed");
        assert!(init_output.status.success(), "{init_output:?}");
        let child_output =
            Command::new(std::env::current_exe().expect("the path of the test binary"))
                .args([
                    "--exact",
                    "providers::pkcs11_token_protects_keyring",
                    "--nocapture",
                ])
                .env("SOFTHSM2_CONF", &config_path)
                .output()
                .expect("run the child process");
        assert!(
            child_output.status.success(),
            "{}",
            String::from_utf8_lossy(&child_output.stderr)
        );
        assert!(
            String::from_utf8_lossy(&child_output.stdout).contains(" 1 passed"),
            "the child process ran no test"
        );
        return;
    }
    generate_token_key();
    let token = |key: &str| Provider::Pkcs11 {
        module: softhsm_module().into(),
        token: "hospital".to_owned(),
        key: key.to_owned(),
        pin_file: pin_file.clone(),
    };
    let path = save_with_provider(dir.path(), token("pacs"));
    assert!(
        !fs::read_to_string(&path)
            .expect("read the keyring file")
            .contains("[secrets]")
    );
    let keyring = Keyring::initial(CLUSTER, &RootKey::new([1; 32]));
    let error = KeyringFile {
        keyring,
        provider: Some(token("other")),
    }
    .save(&path, IfExists::Replace)
    .expect_err("the key does not exist");
    assert!(
        error.to_string().contains("not found on the token"),
        "{error}"
    );
}

/// Generates an AES key on the token, like `pkcs11-tool --keygen`.
fn generate_token_key() {
    use cryptoki::{
        context::{CInitializeArgs, CInitializeFlags, Pkcs11},
        mechanism::Mechanism,
        object::Attribute,
        session::UserType,
        types::AuthPin,
    };
    let library = Pkcs11::new(softhsm_module()).expect("a library");
    library
        .initialize(CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK))
        .expect("initialize the library");
    let slot = library.get_slots_with_initialized_token().expect("slots")[0];
    let session = library.open_rw_session(slot).expect("a session");
    session
        .login(UserType::User, Some(&AuthPin::new("1234".into())))
        .expect("the PIN");
    let attributes = [
        Attribute::Token(true),
        Attribute::Sensitive(true),
        Attribute::Extractable(false),
        Attribute::Encrypt(true),
        Attribute::Decrypt(true),
        Attribute::ValueLen(32.into()),
        Attribute::Label(b"pacs".to_vec()),
    ];
    session
        .generate_key(&Mechanism::AesKeyGen, &attributes)
        .expect("a key");
    drop(session);
    library.finalize().expect("finalize the library");
}
