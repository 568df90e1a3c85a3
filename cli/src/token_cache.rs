//! The saved OpenID Connect tokens of the user who has signed in.
//!
//! **Invariants.** Tokens are saved per cluster, in a file that only its owner can read. An expired token is still
//! sent, so commands never fall back to the permissions of the certificate until the user signs out.

use std::{
    env, fs,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use pacsvault_client::{Client, config::HOME_FILE};
use pacsvault_files::Taken;
use pacsvault_model::wire::v1;
use pacsvault_ports::trail::{Actor, act_for};
use pacsvault_security::oidc::Tokens;
use serde::{Deserialize, Serialize};

use crate::failure::Failure;

/// A token is renewed so long before it expires.
const RENEW_BEFORE: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
pub struct SavedTokens {
    pub oidc: v1::Oidc,
    pub tokens: Tokens,
}

impl SavedTokens {
    pub fn save(&self, path: &Path) -> Result<(), Failure> {
        let write = || {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            pacsvault_files::write(path, &serde_json::to_vec(self)?, 0o600, Taken::Replace)
        };
        write().map_err(|error| Failure::file("write", path, &error))
    }

    /// Shows the token from now on, or the next one if it is time.
    pub fn show(&mut self, path: &Path, purpose: &str) {
        if self.tokens.left() < RENEW_BEFORE
            && let Ok(next) = self.tokens.refresh(&self.oidc)
        {
            self.tokens = next;
            // Else the next command renews it again.
            let _ = path.exists().then(|| self.save(path));
        }
        act_for(Actor { token: self.tokens.id_token.clone(), purpose: purpose.to_owned(), ..Actor::default() });
    }
}

pub fn token_path(client: &Client) -> PathBuf {
    let config = env::home_dir().unwrap_or_default().join(HOME_FILE);
    config.with_file_name(format!("login-{}.json", client.credentials().cluster()))
}

/// Lets this process ask for whoever has signed in.
pub fn resume(client: &Client, purpose: String) -> Result<(), Failure> {
    let (token, path) = (env::var("PACSVAULT_TOKEN").unwrap_or_default(), token_path(client));
    if !token.is_empty() || !path.exists() {
        act_for(Actor { token, purpose, ..Actor::default() });
        return Ok(());
    }
    let read = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    let mut kept: SavedTokens =
        read.map_err(|error| Failure::file("read", &path, &error).hint("run `pacsvault auth login` to sign in again"))?;
    kept.show(&path, &purpose);
    thread::spawn(move || {
        loop {
            thread::sleep(RENEW_BEFORE / 3);
            kept.show(&path, &purpose);
        }
    });
    Ok(())
}
