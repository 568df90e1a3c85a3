//! Key providers: a Vault or OpenBao server, or a PKCS #11 token, that protects the keyring file.
//!
//! The provider wraps a single 32-byte key, which in turn encrypts the secrets in the file
//! (envelope encryption). The provider is therefore contacted only when the keyring is loaded or
//! saved, not for each object.
//!
//! # Invariants
//!
//! - The provider's own key never leaves the provider.
//! - An unwrapped key is accepted only if it is 32 bytes long and decrypts the secrets.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use cryptoki::{
    context::{CInitializeArgs, CInitializeFlags, Pkcs11},
    mechanism::{Mechanism, aead::GcmParams},
    object::{Attribute, ObjectClass, ObjectHandle},
    session::{Session, UserType},
    types::AuthPin,
};
use pacsvault_runtime::http::{Body, Request};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{Error, hex, secret::Secret};

/// The timeout for a request to Vault.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The length of an AES-GCM nonce.
const NONCE_BYTES: u32 = 12;
const TAG_BITS: u64 = 128;

/// An external service or device that wraps the key of the keyring file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase", deny_unknown_fields)]
pub enum Provider {
    /// The Transit engine of Vault or OpenBao.
    Vault {
        /// The server URL, such as `https://vault.hospital.example:8200`. Plain HTTP is allowed
        /// only for a Vault agent on the local machine.
        address: String,
        /// The name of the Transit key, as created by `vault write -f transit/keys/NAME`.
        key: String,
        /// The mount path of the Transit engine.
        #[serde(default = "default_mount")]
        mount: String,
        /// A file with a token that is allowed to encrypt and decrypt with the key. The file is
        /// read for each request.
        token_file: PathBuf,
        /// A PEM file with the server's CA certificates. Required for HTTPS.
        #[serde(skip_serializing_if = "Option::is_none")]
        ca: Option<PathBuf>,
    },
    /// A hardware security module (HSM) or other token that is accessed through PKCS #11.
    Pkcs11 {
        /// The PKCS #11 library, such as `/usr/lib/softhsm/libsofthsm2.so`.
        module: PathBuf,
        /// The label of the token.
        token: String,
        /// The label of an AES key on the token.
        key: String,
        /// A file with the user PIN. The file is read for each operation.
        pin_file: PathBuf,
    },
}

fn default_mount() -> String {
    "transit".to_owned()
}

fn provider_error(step: &str, cause: impl std::fmt::Display) -> Error {
    Error::Provider {
        reason: format!("{step}: {cause}"),
    }
}

fn read_trimmed(path: &Path) -> Result<String, Error> {
    let text = fs::read_to_string(path)
        .map_err(|error| provider_error(&format!("cannot read {}", path.display()), error))?;
    Ok(text.trim().to_owned())
}

impl Provider {
    /// Wraps `key` with the provider's key and returns the result as printable text.
    pub(crate) fn wrap_key(&self, key: &Secret) -> Result<String, Error> {
        match self {
            Self::Vault { .. } => self.call_vault(
                "encrypt",
                "plaintext",
                &encode_base64(key.expose()),
                "ciphertext",
            ),
            Self::Pkcs11 { .. } => self.with_token(|session, key_handle| {
                let mut nonce = session.generate_random_vec(NONCE_BYTES)?;
                let original_nonce = nonce.clone();
                let mechanism =
                    Mechanism::AesGcm(GcmParams::new(&mut nonce, b"pacsvault", TAG_BITS.into())?);
                let ciphertext = session.encrypt(&mechanism, key_handle, key.expose())?;
                Ok(hex::encode(&[original_nonce, ciphertext].concat()))
            }),
        }
    }

    /// Unwraps the output of `Provider::wrap_key`.
    pub(crate) fn unwrap_key(&self, encrypted: &str) -> Result<Secret, Error> {
        let key = match self {
            Self::Vault { .. } => {
                decode_base64(&self.call_vault("decrypt", "ciphertext", encrypted, "plaintext")?)
            }
            Self::Pkcs11 { .. } => {
                let encrypted =
                    hex::decode(encrypted).filter(|bytes| bytes.len() > NONCE_BYTES as usize);
                let encrypted = encrypted.ok_or_else(|| {
                    provider_error(
                        "cannot decrypt the keyring key",
                        "the encrypted key is too short",
                    )
                })?;
                let (nonce, ciphertext) = encrypted.split_at(NONCE_BYTES as usize);
                Some(self.with_token(|session, key_handle| {
                    let mut nonce = nonce.to_vec();
                    let mechanism = Mechanism::AesGcm(GcmParams::new(
                        &mut nonce,
                        b"pacsvault",
                        TAG_BITS.into(),
                    )?);
                    session.decrypt(&mechanism, key_handle, ciphertext)
                })?)
            }
        };
        let key = key.and_then(|key| key.try_into().ok()).map(Secret::new);
        key.ok_or_else(|| {
            provider_error(
                "cannot decrypt the keyring key",
                "the response is not a 32-byte key",
            )
        })
    }

    /// Calls `operation` on the Transit engine with `value` in `request_field`, and returns
    /// `response_field` of the response.
    fn call_vault(
        &self,
        operation: &str,
        request_field: &str,
        value: &str,
        response_field: &str,
    ) -> Result<String, Error> {
        let Self::Vault {
            address,
            key,
            mount,
            token_file,
            ca,
        } = self
        else {
            return Err(Error::DecryptionFailed);
        };
        let address = address.trim_end_matches('/');
        let plain_http_host = address
            .strip_prefix("http://")
            .map(|rest| rest.split([':', '/']).next().unwrap_or_default());
        if plain_http_host.is_some_and(|host| !matches!(host, "localhost" | "127.0.0.1")) {
            return Err(provider_error(
                &format!("cannot {operation} the keyring key"),
                format!(
                    "{address} would receive keys unencrypted; use HTTPS or a Vault agent on this \
                     machine"
                ),
            ));
        }
        let error_context = format!("request to {address} failed");
        if ca.is_none() && plain_http_host.is_none() {
            return Err(provider_error(
                &error_context,
                "HTTPS requires the server's CA certificate; specify it with --server-ca, or with \
                 `ca` in the keyring",
            ));
        }
        let ca_pem = ca
            .as_deref()
            .map(read_trimmed)
            .transpose()?
            .unwrap_or_default();
        let response = pacsvault_runtime::http::send(Request {
            url: &format!("{address}/v1/{mount}/{operation}/{key}"),
            credential: Some(("X-Vault-Token", read_trimmed(token_file)?)),
            body: Some(Body {
                content_type: "application/json",
                text: json!({request_field: value}).to_string(),
            }),
            ca_pem: &ca_pem,
            timeout: REQUEST_TIMEOUT,
        });
        let response = response.map_err(|error| provider_error(&error_context, error))?;
        let status = response.status;
        let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let output = body["data"][response_field].as_str().map(str::to_owned);
        output.ok_or_else(|| {
            provider_error(
                &error_context,
                format!("the server returned {status}: {}", body["errors"]),
            )
        })
    }

    /// Logs in to the PKCS #11 token and runs `operation` with the session and the handle of the
    /// AES key.
    fn with_token<T>(
        &self,
        operation: impl FnOnce(&Session, ObjectHandle) -> Result<T, cryptoki::error::Error>,
    ) -> Result<T, Error> {
        let Self::Pkcs11 {
            module,
            token,
            key,
            pin_file,
        } = self
        else {
            return Err(Error::DecryptionFailed);
        };
        let step = format!(
            "cannot use PKCS #11 token {token:?} with module {}",
            module.display()
        );
        let token_error = |error: cryptoki::error::Error| provider_error(&step, error);
        let library = load_library(module).map_err(token_error)?;
        let has_label = |slot: &cryptoki::slot::Slot| {
            library
                .get_token_info(*slot)
                .is_ok_and(|info| info.label().trim_end() == token)
        };
        let slot = library
            .get_slots_with_token()
            .map_err(token_error)?
            .into_iter()
            .find(has_label);
        let slot = slot.ok_or_else(|| provider_error(&step, "token not found"))?;
        let session = library.open_ro_session(slot).map_err(token_error)?;
        session
            .login(
                UserType::User,
                Some(&AuthPin::new(read_trimmed(pin_file)?.into())),
            )
            .map_err(token_error)?;
        let template = [
            Attribute::Class(ObjectClass::SECRET_KEY),
            Attribute::Label(key.as_bytes().to_vec()),
        ];
        let key_handle = session
            .find_objects(&template)
            .map_err(token_error)?
            .into_iter()
            .next();
        let key_handle = key_handle.ok_or_else(|| {
            provider_error(&step, format!("AES key {key:?} not found on the token"))
        })?;
        operation(&session, key_handle).map_err(token_error)
    }
}

/// The PKCS #11 libraries that this process has initialized. A library can be initialized only once
/// per process.
static LIBRARIES: Mutex<Vec<(PathBuf, Pkcs11)>> = Mutex::new(Vec::new());

fn load_library(module: &Path) -> Result<Pkcs11, cryptoki::error::Error> {
    let mut libraries = LIBRARIES.lock();
    if let Some((_, library)) = libraries.iter().find(|(path, _)| path == module) {
        return Ok(library.clone());
    }
    let library = Pkcs11::new(module)?;
    library.initialize(CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK))?;
    libraries.push((module.to_owned(), library.clone()));
    Ok(library)
}

fn encode_base64(bytes: &[u8]) -> String {
    base64::Engine::encode(&base64::prelude::BASE64_STANDARD, bytes)
}

fn decode_base64(text: &str) -> Option<Vec<u8>> {
    base64::Engine::decode(&base64::prelude::BASE64_STANDARD, text).ok()
}
