//! The `kubernetes` commands, which run in the pods of the Helm chart.

use std::io;

use pacsvault_cli_args::kubernetes::Kubernetes;
use pacsvault_kubernetes::{
    Config, Error, api::HttpApi, controller, enrollment, key_backup, smoke_test,
};
use pacsvault_ports::peer::ErrorCode;

use crate::{
    context::Context,
    failure::Failure,
    output::{eprint_line, report_done},
};

pub async fn run(context: &Context, command: Kubernetes) -> Result<(), Failure> {
    let api = || HttpApi::in_cluster().map_err(Error::from);
    match command {
        Kubernetes::Controller { file, listen } => {
            let config = Config::load(&file)?;
            let client_config = context.settings()?.try_into()?;
            Ok(controller::run(api()?, config, client_config, listen).await?)
        }
        Kubernetes::CreateKey { node, hosts } => Ok(enrollment::create_key(
            &context.settings()?.try_into()?,
            &node,
            &hosts,
        )?),
        Kubernetes::ExportKeys => {
            let backup = key_backup::export(&api()?).await?;
            context.out.print_json(&backup.manifest);
            if !backup.has_root_key {
                eprint_line(
                    "warning: this backup lacks the root key, which is not stored in Kubernetes. \
                     Keep the first backup or the recovery shares as well.",
                );
            }
            Ok(())
        }
        Kubernetes::ConfirmKeyBackup => {
            key_backup::confirm(&api()?, io::stdin()).await?;
            report_done(
                context.out,
                "The backup matches the cluster's keys. Kubernetes no longer has the root key, so \
                 keep offline copies of the backup in at least two places.",
            )
        }
        Kubernetes::Test {
            node_count,
            gateway_sites,
            connect,
            timeout,
        } => {
            let expected = smoke_test::Expected {
                node_count,
                gateway_sites,
                addresses: connect,
            };
            for warning in smoke_test::wait(&context.connect()?, &expected, timeout).await? {
                eprint_line(format!("warning: {warning}"));
            }
            report_done(context.out, "The installation passed all checks.")
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        match error {
            Error::Request(error) => error.into(),
            Error::Security(error) => error.into(),
            Error::Keys(error) => error.into(),
            Error::Client(error) => error.into(),
            Error::Admin(error) => error.into(),
            Error::Discovery(_) => Self::new(ErrorCode::Timeout, message),
            Error::Config(_) | Error::InvalidBackup(_) => Self::usage(message),
            Error::MissingKeys => Self::new(ErrorCode::NotFound, message),
            Error::TestFailed(_) => Self::new(ErrorCode::Timeout, message)
                .with_hint("run `pacsvault health` in the controller's pod"),
            Error::Api(_)
            | Error::Io { .. }
            | Error::EarlierInstallation(_)
            | Error::UnusableSecret { .. }
            | Error::OtherCluster { .. }
            | Error::ClusterLost
            | Error::NotInitialized
            | Error::NodesMissing(_)
            | Error::Profile { .. }
            | Error::Admission(_)
            | Error::Grant(_) => Self::new(ErrorCode::SystemError, message),
        }
    }
}
