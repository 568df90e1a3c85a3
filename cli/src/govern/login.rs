//! The `auth login` and `auth logout` commands, and the saved token. Login uses a loopback redirect (RFC 8252).
//!
//! **Invariants.** Tokens are kept for one cluster, in a file that only its owner reads. One that has expired is shown all the same: nobody
//! falls back to the certificate's rights without saying `logout`.

use std::{
    env, fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use axum::{Router, extract::RawQuery, routing::get};
use pacsvault_client::{Client, Config, config::HOME_FILE};
use pacsvault_files::Taken;
use pacsvault_model::wire::v1;
use pacsvault_ports::{
    peer::ErrorCode,
    trail::{Actor, act_for},
};
use pacsvault_security::oidc::{Login, Tokens};
use serde::{Deserialize, Serialize};
use tokio::{net::TcpListener, sync::mpsc, time::timeout};

use super::{access::whoami, done};
use crate::{Context, failure::Failure, output::remark};

/// A token is renewed so long before it expires.
const RENEW_BEFORE: Duration = Duration::from_secs(60);
/// How long a person has to sign in.
const SIGN_IN_WITHIN: Duration = Duration::from_secs(600);

#[derive(Serialize, Deserialize)]
struct Kept {
    oidc: v1::Oidc,
    tokens: Tokens,
}

impl Kept {
    fn save(&self, path: &Path) -> Result<(), Failure> {
        let write = || {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            pacsvault_files::write(path, &serde_json::to_vec(self)?, 0o600, Taken::Replace)
        };
        write().map_err(|error| Failure::file("write", path, &error))
    }

    /// Shows the token from now on, or the next one if it is time.
    fn show(&mut self, path: &Path, purpose: &str) {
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

fn file(client: &Client) -> PathBuf {
    let config = env::home_dir().unwrap_or_default().join(HOME_FILE);
    config.with_file_name(format!("login-{}.json", client.credentials().cluster()))
}

/// Lets this process ask for whoever has signed in.
pub fn resume(client: &Client, purpose: String) -> Result<(), Failure> {
    let (token, path) = (env::var("PACSVAULT_TOKEN").unwrap_or_default(), file(client));
    if !token.is_empty() || !path.exists() {
        act_for(Actor { token, purpose, ..Actor::default() });
        return Ok(());
    }
    let read = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    let mut kept: Kept =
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

fn without_token(context: &Context) -> Result<Client, Failure> {
    Ok(Client::connect(Config::try_from(context.settings()?)?)?)
}

pub async fn login(context: &Context, step_up: bool, port: u16) -> Result<(), Failure> {
    let client = without_token(context)?;
    let none = || {
        Failure::failed(
            ErrorCode::Unauthenticated,
            "cannot sign in: the policy does not configure an OpenID Connect provider",
        )
        .hint("add an [oidc] section to the policy; see docs/operations/access-control.md")
    };
    let oidc = client.call(v1::CheckAccessRequest::default()).await?.oidc.ok_or_else(none)?;
    let cannot = |error| {
        Failure::failed(
            ErrorCode::SystemError,
            format!("cannot listen for the sign-in callback on port {port}: {error}"),
        )
    };
    let listener = TcpListener::bind(("127.0.0.1", port)).await.map_err(cannot)?;
    let login = Login::new(format!("http://{}/callback", listener.local_addr().map_err(cannot)?));
    let mut more = vec![("max_age", "0".to_owned()), ("acr_values", oidc.mfa_acr_values.join(" "))];
    more.retain(|(_, value)| step_up && !value.is_empty());
    remark(format!("To sign in, open this URL in a browser:\n{}", login.url(&oidc, &more)?));
    let (came, mut comes) = mpsc::channel(1);
    let back = move |RawQuery(query): RawQuery| async move {
        // The first one counts.
        let _ = came.try_send(query.unwrap_or_default());
        "You can close this window and return to the terminal.\n"
    };
    tokio::spawn(axum::serve(listener, Router::new().route("/callback", get(back))).into_future());
    let query = timeout(SIGN_IN_WITHIN, comes.recv()).await.ok().flatten();
    let tokens = login.finish(
        &oidc,
        &query.ok_or_else(|| {
            Failure::failed(
                ErrorCode::Unauthenticated,
                "cannot sign in: timed out waiting for the browser; run `pacsvault auth login` again",
            )
        })?,
    )?;
    let (mut kept, path) = (Kept { oidc, tokens }, file(&client));
    kept.show(&path, "");
    let known = whoami(context, &client).await?;
    kept.save(&path)?;
    if step_up && !known.mfa_verified {
        let hint = "the ID token must contain `auth_time`, and either an `acr` value listed in the policy's \
                    `mfa_acr_values` or \"mfa\" in `amr`";
        return Err(Failure::failed(
            ErrorCode::Unauthenticated,
            "signed in without MFA: the identity provider did not report a recent multi-factor authentication",
        )
        .hint(hint));
    }
    Ok(())
}

pub fn logout(context: &Context) -> Result<(), Failure> {
    let path = file(&without_token(context)?);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(Failure::file("remove", &path, &error)),
        _ => done(context.out, "Signed out. Commands now use only the permissions of the client certificate."),
    }
}
