//! The `auth` commands. Sign-in uses a loopback redirect (RFC 8252).

use std::{fs, io::ErrorKind, time::Duration};

use axum::{Router, extract::RawQuery, routing::get};
use pacsvault_cli_args::access::Auth;
use pacsvault_client::{Client, Config};
use pacsvault_model::{catalog::command::GovernanceCommand, policy::token_digest, wire::v1};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_security::oidc::Login;
use serde_json::{Value, json};
use tokio::{net::TcpListener, sync::mpsc, time::timeout};

use super::access::print_grants;
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, eprint_line, print_records, report_done},
    token_cache::{SavedTokens, token_path},
};

/// The time that the user has to complete the sign-in in the browser.
const SIGN_IN_TIMEOUT: Duration = Duration::from_secs(600);

pub async fn run(context: &Context, command: Auth) -> Result<(), Failure> {
    match command {
        Auth::Login {
            web: Some(origin), ..
        } => {
            let link = connect_without_token(context)?
                .governance()
                .create_sign_in_link(&origin)
                .await?;
            print_records(context.out, &["link"], [json!({"link": link})]);
            Ok(())
        }
        Auth::Login {
            mfa,
            port,
            web: None,
        } => login(context, mfa, port).await,
        Auth::Logout => logout(context).await,
        Auth::Whoami => whoami(context, &context.connect()?).await.map(drop),
    }
}

/// Connects with the client certificate alone, so that an expired or unreadable token cannot
/// prevent signing in or out.
fn connect_without_token(context: &Context) -> Result<Client, Failure> {
    Ok(Client::connect(Config::try_from(context.settings()?)?)?)
}

async fn login(context: &Context, require_mfa: bool, port: u16) -> Result<(), Failure> {
    let client = connect_without_token(context)?;
    let no_provider = || {
        Failure::new(
            ErrorCode::Unauthenticated,
            "cannot sign in: the policy does not configure an OpenID Connect provider",
        )
        .with_hint("add an [oidc] section to the policy; see docs/operations/access-control.md")
    };
    let oidc = client
        .call(v1::CheckAccessRequest::default())
        .await?
        .oidc
        .ok_or_else(no_provider)?;
    let listen_failure = |error| {
        Failure::new(
            ErrorCode::SystemError,
            format!("cannot listen for the sign-in callback on port {port}: {error}"),
        )
    };
    let listener = TcpListener::bind(("127.0.0.1", port))
        .await
        .map_err(listen_failure)?;
    let login = Login::new(format!(
        "http://{}/callback",
        listener.local_addr().map_err(listen_failure)?
    ));
    eprint_line(format!(
        "To sign in, open this URL in a browser:\n{}",
        login.authorization_url(&oidc, require_mfa)?
    ));
    let (query_sender, mut query_receiver) = mpsc::channel(1);
    let callback = move |RawQuery(query): RawQuery| async move {
        // Only the first callback is used.
        let _ = query_sender.try_send(query.unwrap_or_default());
        "You can close this window and return to the terminal.\n"
    };
    tokio::spawn(
        axum::serve(listener, Router::new().route("/callback", get(callback))).into_future(),
    );
    let query = timeout(SIGN_IN_TIMEOUT, query_receiver.recv())
        .await
        .ok()
        .flatten();
    let tokens = login.finish(
        &oidc,
        &query.ok_or_else(|| {
            Failure::new(
                ErrorCode::Unauthenticated,
                "cannot sign in: timed out waiting for the browser; run `pacsvault access login` \
                 again",
            )
        })?,
    )?;
    let mut saved = SavedTokens { oidc, tokens };
    let path = token_path(&client);
    saved.activate(&path, "");
    let identity = whoami(context, &client).await?;
    saved.save(&path)?;
    if require_mfa && !identity.mfa_verified {
        let hint = "the ID token must contain `auth_time`, and either an `acr` value listed in \
                    the policy's `mfa_acr_values` or \"mfa\" in `amr`";
        return Err(Failure::new(
            ErrorCode::Unauthenticated,
            "signed in without MFA: the identity provider did not report a recent multi-factor \
             authentication",
        )
        .with_hint(hint));
    }
    Ok(())
}

async fn logout(context: &Context) -> Result<(), Failure> {
    let client = connect_without_token(context)?;
    let path = token_path(&client);
    if let Ok(mut saved) = SavedTokens::load(&path) {
        saved.activate(&path, "");
        let revoke = [GovernanceCommand::EndSession(token_digest(&saved.tokens.id_token)).into()];
        if !saved.tokens.remaining_lifetime().is_zero()
            && let Err(error) = client.governance().execute(&revoke).await
        {
            eprint_line(format!(
                "warning: a copy of the token stays valid until it expires: {error}"
            ));
        }
        if let Some(url) = saved.tokens.sign_out(&saved.oidc, false) {
            eprint_line(format!(
                "To also sign out of the identity provider, open this URL:\n{url}"
            ));
        }
    }
    match fs::remove_file(&path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(Failure::file("remove", &path, &error))
        }
        _ => report_done(
            context.out,
            "Signed out. Commands now use only the permissions of the client certificate.",
        ),
    }
}

async fn whoami(context: &Context, client: &Client) -> Result<v1::CheckAccessResponse, Failure> {
    let identity = client.call(v1::CheckAccessRequest::default()).await?;
    context.out.print(&identity);
    if !context.out.json {
        print_grants(context, &identity.grants);
    }
    Ok(identity)
}

impl Report for v1::CheckAccessResponse {
    fn json(&self) -> Value {
        json!({"subject": self.subject, "mfa": self.mfa_verified, "grants": self.grants})
    }

    fn text(&self) -> String {
        let mfa_note = if self.mfa_verified {
            " with recent multi-factor authentication"
        } else {
            ""
        };
        format!("Authenticated as {}{mfa_note}. Your roles:", self.subject)
    }
}
