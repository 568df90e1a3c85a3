//! The `cluster eviction-webhook` command, which checks that a node can be stopped before
//! Kubernetes evicts its pod.

use pacsvault_cli_args::EvictionWebhook;
use pacsvault_kubernetes::webhook::{Error, Event, Options, Webhook};
use pacsvault_ports::peer::ErrorCode;

use crate::{context::Context, failure::Failure, output::eprint_line};

pub async fn run(context: &Context, args: EvictionWebhook) -> Result<(), Failure> {
    let client = context.connect()?;
    let webhook = Webhook::bind(Options {
        listen: args.listen,
        tls_cert: args.tls_cert,
        tls_key: args.tls_key,
        token_file: args.token_file,
    })
    .await?;
    eprint_line(format!(
        "eviction webhook listening on https://{}/",
        webhook.address()
    ));
    match webhook.run(client, print_event).await {}
}

fn print_event(event: Event) {
    match event {
        Event::ClientDropped(error) => eprint_line(Failure::from(error).to_string()),
        Event::CheckFailed { pod, error } => eprint_line(format!(
            "eviction check for pod {pod} did not pass: {error}"
        )),
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Certificate { .. } => Self::new(ErrorCode::FileError, error.to_string())
                .with_hint(
                    "--tls-cert and --tls-key must be a matching certificate and private key in \
                     PEM format",
                ),
            Error::Token { .. } => Self::new(ErrorCode::FileError, error.to_string()),
            Error::Listen { .. } => Self::new(ErrorCode::SystemError, error.to_string()),
        }
    }
}
