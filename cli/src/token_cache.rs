//! The saved OpenID Connect tokens of the user who has signed in.
//!
//! # Invariants
//!
//! - Tokens are saved per cluster, in a file that only its owner can read.
//! - An expired token is still sent, so commands fall back to the permissions of the certificate
//!   only after the user signs out.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use pacsvault_client::{Client, config::HOME_FILE};
use pacsvault_model::wire::v1;
use pacsvault_ports::trace_context::{Actor, set_process_actor};
use pacsvault_runtime::files::IfExists;
use pacsvault_security::oidc::Tokens;
use serde::{Deserialize, Serialize};

use crate::failure::Failure;

/// A token is refreshed when less than this time remains before it expires.
const REFRESH_MARGIN: Duration = Duration::from_secs(60);

/// The contents of a token file: the user's tokens and the settings of the identity provider that
/// refreshes them.
#[derive(Serialize, Deserialize)]
pub struct SavedTokens {
    pub oidc: v1::Oidc,
    pub tokens: Tokens,
}

impl SavedTokens {
    pub fn load(path: &Path) -> io::Result<Self> {
        Ok(serde_json::from_slice(&fs::read(path)?)?)
    }

    /// Writes the tokens to `path` with mode 0600, and creates its directory if necessary.
    pub fn save(&self, path: &Path) -> Result<(), Failure> {
        let write = || {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            pacsvault_runtime::files::write(
                path,
                &serde_json::to_vec(self)?,
                0o600,
                IfExists::Replace,
            )
        };
        write().map_err(|error| Failure::file("write", path, &error))
    }

    /// Attaches the ID token to all further requests of this process, after refreshing it if it is
    /// about to expire.
    pub fn activate(&mut self, path: &Path, purpose: &str) {
        if self.tokens.remaining_lifetime() < REFRESH_MARGIN
            && let Ok(refreshed) = self.tokens.refresh(&self.oidc)
        {
            self.tokens = refreshed;
            // If the new tokens cannot be saved, the next command refreshes them again. A missing
            // file means that the user has signed out in the meantime, so it is not recreated.
            let _ = path.exists().then(|| self.save(path));
        }
        set_process_actor(Actor {
            token: self.tokens.id_token.clone(),
            purpose: purpose.to_owned(),
            ..Actor::default()
        });
    }
}

/// Returns the path of the token file for the cluster of `client`. The file is stored next to the
/// user's configuration file.
pub fn token_path(client: &Client) -> PathBuf {
    let config = env::home_dir().unwrap_or_default().join(HOME_FILE);
    config.with_file_name(format!("login-{}.json", client.credentials().cluster()))
}

/// Authenticates the requests of this process with `PACSVAULT_TOKEN`, or else with the saved
/// tokens, if there are any. A background thread keeps saved tokens refreshed.
pub fn resume_session(client: &Client, purpose: String) -> Result<(), Failure> {
    let token = env::var("PACSVAULT_TOKEN").unwrap_or_default();
    let path = token_path(client);
    if !token.is_empty() || !path.exists() {
        set_process_actor(Actor {
            token,
            purpose,
            ..Actor::default()
        });
        return Ok(());
    }
    let mut saved = SavedTokens::load(&path).map_err(|error| {
        Failure::file("read", &path, &error)
            .with_hint("run `pacsvault access login` to sign in again")
    })?;
    saved.activate(&path, &purpose);
    thread::spawn(move || {
        loop {
            thread::sleep(REFRESH_MARGIN / 3);
            saved.activate(&path, &purpose);
        }
    });
    Ok(())
}
