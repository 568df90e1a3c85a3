//! The `auth` commands. Sign-in uses a loopback redirect (RFC 8252).

use std::{fs, io::ErrorKind, time::Duration};

use axum::{Router, extract::RawQuery, routing::get};
use pacsvault_cli_args::access::Auth;
use pacsvault_client::{Client, Config};
use pacsvault_model::wire::v1;
use pacsvault_ports::peer::ErrorCode;
use pacsvault_security::oidc::Login;
use serde_json::{Value, json};
use tokio::{net::TcpListener, sync::mpsc, time::timeout};

use super::access::show_grants;
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, done, remark},
    token_cache::{SavedTokens, token_path},
};

/// How long a person has to sign in.
const SIGN_IN_WITHIN: Duration = Duration::from_secs(600);

pub async fn run(context: &Context, command: Auth) -> Result<(), Failure> {
    match command {
        Auth::Login { mfa, port } => login(context, mfa, port).await,
        Auth::Logout => logout(context),
        Auth::Whoami => whoami(context, &context.connect()?).await.map(drop),
    }
}

fn without_token(context: &Context) -> Result<Client, Failure> {
    Ok(Client::connect(Config::try_from(context.settings()?)?)?)
}

async fn login(context: &Context, step_up: bool, port: u16) -> Result<(), Failure> {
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
    let (mut kept, path) = (SavedTokens { oidc, tokens }, token_path(&client));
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

fn logout(context: &Context) -> Result<(), Failure> {
    let path = token_path(&without_token(context)?);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(Failure::file("remove", &path, &error)),
        _ => done(context.out, "Signed out. Commands now use only the permissions of the client certificate."),
    }
}

async fn whoami(context: &Context, client: &Client) -> Result<v1::CheckAccessResponse, Failure> {
    let known = client.call(v1::CheckAccessRequest::default()).await?;
    context.out.print(&known);
    if !context.out.json {
        show_grants(context, &known.grants);
    }
    Ok(known)
}

impl Report for v1::CheckAccessResponse {
    fn json(&self) -> Value {
        json!({"subject": self.subject, "mfa": self.mfa_verified, "grants": self.grants})
    }

    fn text(&self) -> String {
        let factor = if self.mfa_verified { " with recent multi-factor authentication" } else { "" };
        format!("Authenticated as {}{factor}. Your roles:", self.subject)
    }
}
