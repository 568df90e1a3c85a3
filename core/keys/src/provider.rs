//! Who guards a keyring, so that its file alone opens nothing: a Vault or OpenBao server, or a token behind PKCS #11.
//!
//! A guard encrypts one key of 32 bytes, with which the secrets in the file are encrypted. So it is asked when a keyring is read or written,
//! not for each content.
//!
//! **Invariants.** The guard's own key never leaves it. What it answers counts only if it is 32 bytes and opens the secrets.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use cryptoki::{
    context::{CInitializeArgs, CInitializeFlags, Pkcs11},
    mechanism::{Mechanism, aead::GcmParams},
    object::{Attribute, ObjectClass, ObjectHandle},
    session::{Session, UserType},
    types::AuthPin,
};
use pacsvault_http::{Body, Request};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{Error, hex, secret::Secret};

/// How long a guard may take.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// Bytes of a nonce of AES-GCM.
const NONCE_BYTES: u32 = 12;
const TAG_BITS: u64 = 128;

/// Who guards a keyring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase", deny_unknown_fields)]
pub enum Provider {
    /// The Transit engine of Vault or OpenBao.
    Vault {
        /// Such as `https://vault.hospital.example:8200`. In clear only on this machine, as an agent offers it.
        address: String,
        /// Name of the key: `vault write -f transit/keys/NAME`.
        key: String,
        /// Where the engine is mounted.
        #[serde(default = "transit")]
        mount: String,
        /// File with a token that may encrypt and decrypt with that key. Read anew each time.
        token_file: PathBuf,
        /// CA certificates of the server, PEM.
        #[serde(skip_serializing_if = "Option::is_none")]
        ca: Option<PathBuf>,
    },
    /// An HSM, or another token with a library for PKCS #11.
    Pkcs11 {
        /// The library, such as `/usr/lib/softhsm/libsofthsm2.so`.
        module: PathBuf,
        /// Label of the token.
        token: String,
        /// Label of an AES key on it.
        key: String,
        /// File with the user's PIN. Read anew each time.
        pin_file: PathBuf,
    },
}

fn transit() -> String {
    "transit".to_owned()
}

fn failed(step: &str, why: impl std::fmt::Display) -> Error {
    Error::Provider { reason: format!("{step}: {why}") }
}

fn read(path: &Path) -> Result<String, Error> {
    let text = fs::read_to_string(path).map_err(|error| failed(&format!("cannot read {}", path.display()), error))?;
    Ok(text.trim().to_owned())
}

impl Provider {
    /// `key` as only this guard opens it, in printable letters.
    pub(crate) fn encrypt(&self, key: &Secret) -> Result<String, Error> {
        match self {
            Self::Vault { .. } => self.ask_vault("encrypt", "plaintext", &base64(key.expose()), "ciphertext"),
            Self::Pkcs11 { .. } => self.with_token(|session, object| {
                let mut nonce = session.generate_random_vec(NONCE_BYTES)?;
                let given = nonce.clone();
                let mechanism = Mechanism::AesGcm(GcmParams::new(&mut nonce, b"pacsvault", TAG_BITS.into())?);
                Ok(hex::encode(&[given, session.encrypt(&mechanism, object, key.expose())?].concat()))
            }),
        }
    }

    /// The key in what [`Provider::encrypt`] made.
    pub(crate) fn decrypt(&self, encrypted: &str) -> Result<Secret, Error> {
        let key = match self {
            Self::Vault { .. } => from_base64(&self.ask_vault("decrypt", "ciphertext", encrypted, "plaintext")?),
            Self::Pkcs11 { .. } => {
                let encrypted = hex::decode(encrypted).filter(|bytes| bytes.len() > NONCE_BYTES as usize);
                let encrypted = encrypted
                    .ok_or_else(|| failed("cannot decrypt the keyring key", "the encrypted key is too short"))?;
                let (nonce, rest) = encrypted.split_at(NONCE_BYTES as usize);
                Some(self.with_token(|session, object| {
                    let mut nonce = nonce.to_vec();
                    let mechanism = Mechanism::AesGcm(GcmParams::new(&mut nonce, b"pacsvault", TAG_BITS.into())?);
                    session.decrypt(&mechanism, object, rest)
                })?)
            }
        };
        let key = key.and_then(|key| key.try_into().ok()).map(Secret::new);
        key.ok_or_else(|| failed("cannot decrypt the keyring key", "the response is not a 32-byte key"))
    }

    /// Puts `value` as `field` to the Transit engine, and gives the field `answer` of what it says.
    fn ask_vault(&self, step: &str, field: &str, value: &str, answer: &str) -> Result<String, Error> {
        let Self::Vault { address, key, mount, token_file, ca } = self else { return Err(Error::Refused) };
        let address = address.trim_end_matches('/');
        let host = address.strip_prefix("http://").map(|rest| rest.split([':', '/']).next().unwrap_or_default());
        if host.is_some_and(|host| !matches!(host, "localhost" | "127.0.0.1")) {
            return Err(failed(
                &format!("cannot {step} the keyring key"),
                format!("{address} would receive keys unencrypted; use HTTPS or a Vault agent on this machine"),
            ));
        }
        let what = format!("request to {address} failed");
        if ca.is_none() && host.is_none() {
            return Err(failed(
                &what,
                "HTTPS requires the server's CA certificate; specify it with --server-ca, or with `ca` in the keyring",
            ));
        }
        let ca_pem = ca.as_deref().map(read).transpose()?.unwrap_or_default();
        let response = pacsvault_http::send(Request {
            url: &format!("{address}/v1/{mount}/{step}/{key}"),
            credential: Some(("X-Vault-Token", read(token_file)?)),
            body: Some(Body { content_type: "application/json", text: json!({field: value}).to_string() }),
            ca_pem: &ca_pem,
            timeout: ANSWER_WITHIN,
        });
        let response = response.map_err(|error| failed(&what, error))?;
        let status = response.status;
        let said: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let found = said["data"][answer].as_str().map(str::to_owned);
        found.ok_or_else(|| failed(&what, format!("the server returned {status}: {}", said["errors"])))
    }

    /// Does something with the token's key.
    fn with_token<T>(
        &self,
        act: impl FnOnce(&Session, ObjectHandle) -> Result<T, cryptoki::error::Error>,
    ) -> Result<T, Error> {
        let Self::Pkcs11 { module, token, key, pin_file } = self else { return Err(Error::Refused) };
        let step = format!("cannot use PKCS #11 token {token:?} with module {}", module.display());
        let wrong = |error: cryptoki::error::Error| failed(&step, error);
        let library = library(module).map_err(wrong)?;
        let labelled = |slot: &cryptoki::slot::Slot| {
            library.get_token_info(*slot).is_ok_and(|info| info.label().trim_end() == token)
        };
        let slot = library.get_slots_with_token().map_err(wrong)?.into_iter().find(labelled);
        let session = library.open_ro_session(slot.ok_or_else(|| failed(&step, "token not found"))?);
        let session = session.map_err(wrong)?;
        session.login(UserType::User, Some(&AuthPin::new(read(pin_file)?.into()))).map_err(wrong)?;
        let wanted = [Attribute::Class(ObjectClass::SECRET_KEY), Attribute::Label(key.as_bytes().to_vec())];
        let object = session.find_objects(&wanted).map_err(wrong)?.into_iter().next();
        act(&session, object.ok_or_else(|| failed(&step, format!("AES key {key:?} not found on the token")))?)
            .map_err(wrong)
    }
}

/// Libraries that this process has begun to use: each takes only one beginning.
static LIBRARIES: Mutex<Vec<(PathBuf, Pkcs11)>> = Mutex::new(Vec::new());

fn library(module: &Path) -> Result<Pkcs11, cryptoki::error::Error> {
    let mut libraries = LIBRARIES.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, library)) = libraries.iter().find(|(path, _)| path == module) {
        return Ok(library.clone());
    }
    let library = Pkcs11::new(module)?;
    library.initialize(CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK))?;
    libraries.push((module.to_owned(), library.clone()));
    Ok(library)
}

fn base64(bytes: &[u8]) -> String {
    base64::Engine::encode(&base64::prelude::BASE64_STANDARD, bytes)
}

fn from_base64(text: &str) -> Option<Vec<u8>> {
    base64::Engine::decode(&base64::prelude::BASE64_STANDARD, text).ok()
}
