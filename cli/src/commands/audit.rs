//! The `audit` commands. This module also provides `read_history`, which other commands use to read
//! the audit records of a study.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use pacsvault_admin::audit::{self, Progress, Verification, Verified};
use pacsvault_authz::{GrantScope, Permission, policy::grants_allow};
use pacsvault_cli_args::audit::{Audit, Forward, Show};
use pacsvault_client::{
    Client,
    audit::{add_table_details, history_json, parse_record, record_json, verification_error},
};
use pacsvault_model::{
    ids::{ObjectScope, Uid},
    wire::v1::{self, ReadAuditLogRequest},
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::wall_now;
use pacsvault_syslog::{self as syslog, Event, Forwarder};
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Report, count_text, eprint_line, path_text, print_records, time_text},
};

/// The maximum number of rows in one table. A longer log is printed as several tables.
const MAX_TABLE_ROWS: usize = 5_000;

/// Returns a request for the records of all tenants if the caller may audit the entire cluster and
/// did not pass `--tenant`. Otherwise, the request covers only the configured tenant.
async fn default_request(
    context: &Context,
    client: &Client,
) -> Result<ReadAuditLogRequest, Failure> {
    let grants = client.call(v1::CheckAccessRequest::default()).await?.grants;
    let can_audit_cluster = grants_allow(&grants, Permission::AUDIT, GrantScope::Cluster);
    let scope = if can_audit_cluster && context.global.tenant.is_none() {
        String::new()
    } else {
        client.config().tenant.to_string()
    };
    Ok(ReadAuditLogRequest {
        scope,
        ..ReadAuditLogRequest::default()
    })
}

/// A progress bar that is cleared when it is dropped.
struct AuditProgressBar(indicatif::ProgressBar);

impl AuditProgressBar {
    fn new(context: &Context) -> Self {
        Self(
            context
                .out
                .count_bar(0)
                .with_finish(indicatif::ProgressFinish::AndClear),
        )
    }
}

impl Progress for AuditProgressBar {
    fn suspend<T>(&self, process_page: impl FnOnce() -> T) -> T {
        self.0.suspend(process_page)
    }

    fn update(&self, position: u64, size: u64) {
        self.0.set_length(size);
        self.0.set_position(position);
    }
}

pub async fn run(context: &Context, command: Audit) -> Result<(), Failure> {
    match command {
        Audit::Show(args) => show_records(context, args).await,
        Audit::Verify {
            checkpoint: Some(path),
            create_checkpoint: false,
            ..
        } if !path.exists() => {
            let text = format!(
                "cannot verify the audit log: checkpoint file {} does not exist",
                path_text(&path)
            );
            Err(Failure::new(ErrorCode::FileError, text).with_hint(
                "if this is the first verification, add --create-checkpoint; otherwise \
                 investigate why the file is missing",
            ))
        }
        Audit::Verify {
            file,
            checkpoint,
            partial,
            ..
        } => verify(context, file, checkpoint, partial).await,
        Audit::Export {
            out,
            study,
            from_record: from,
        } => export(context, out, study, from).await,
        Audit::Forward(args) => forward(context, args).await,
    }
}

async fn show_records(context: &Context, args: Show) -> Result<(), Failure> {
    let client = context.connect()?;
    let since_millis = wall_now()
        .0
        .saturating_sub(u64::try_from(args.since.as_millis()).unwrap_or(u64::MAX));
    let request = ReadAuditLogRequest {
        since_millis,
        actor: args.actor.unwrap_or_default(),
        address: args
            .address
            .map(|address| address.to_string())
            .unwrap_or_default(),
        action: args.action.unwrap_or_default(),
        denied: args.denied,
        include_phi: true,
        ..default_request(context, &client).await?
    };
    let fields = [
        "number", "time", "actor", "source", "action", "denied", "resource", "reason", "detail",
    ];
    let mut rows = Vec::new();
    let on_line = |line: v1::AuditLine| -> Result<(), Failure> {
        let mut row = record_json(&parse_record(&line.line)?, &line);
        if context.out.json {
            context.out.print_json(&row);
            return Ok(());
        }
        if rows.len() == MAX_TABLE_ROWS {
            print_records(context.out, &fields, rows.drain(..));
        }
        add_table_details(&mut row);
        rows.push(row);
        Ok(())
    };
    audit::read(&client, request, AuditProgressBar::new(context), on_line).await?;
    print_records(context.out, &fields, rows);
    Ok(())
}

/// Returns all audit records of `scope` as JSON objects, including their PHI.
pub async fn read_history(
    context: &Context,
    client: &Client,
    scope: String,
) -> Result<Vec<Value>, Failure> {
    let mut records = Vec::new();
    let on_line = |line: v1::AuditLine| -> Result<(), Failure> {
        records.push(history_json(&scope, line)?);
        Ok(())
    };
    let request = ReadAuditLogRequest {
        scope: scope.clone(),
        include_phi: true,
        ..ReadAuditLogRequest::default()
    };
    audit::read(client, request, AuditProgressBar::new(context), on_line).await?;
    Ok(records)
}

fn read_file(path: &Path) -> Result<String, Failure> {
    fs::read_to_string(path).map_err(|error| Failure::file("read", path, &error))
}

fn read_ca_pem(context: &Context) -> Result<String, Failure> {
    read_file(&context.settings()?.ca.ok_or_else(|| {
        Failure::usage(
            "cannot verify the audit log without the cluster's CA certificate; specify it with \
             --ca FILE",
        )
    })?)
}

async fn verify(
    context: &Context,
    file: Option<PathBuf>,
    checkpoint: Option<PathBuf>,
    partial: bool,
) -> Result<(), Failure> {
    let ca_pem = read_ca_pem(context)?;
    let verification = Verification::new(&ca_pem, checkpoint.as_deref())?;
    let verified = if let Some(path) = &file {
        verification.verify_file(path, partial)?
    } else {
        let client = context.connect()?;
        let request = default_request(context, &client).await?;
        verification
            .verify_cluster(&client, request, partial, || AuditProgressBar::new(context))
            .await?
    };
    context.out.print(&verified);
    Ok(())
}

async fn export(
    context: &Context,
    out: Option<PathBuf>,
    study: Option<Uid>,
    first: u64,
) -> Result<(), Failure> {
    let client = context.connect()?;
    let mut request = ReadAuditLogRequest {
        first,
        ..default_request(context, &client).await?
    };
    if let Some(study) = study {
        request.scope = ObjectScope::for_study(&client.config().tenant, study).to_string();
    }
    let load_ca = || read_ca_pem(context);
    if let Some(path) = &out {
        let verified = audit::export_to_file(
            &client,
            request,
            path,
            AuditProgressBar::new(context),
            load_ca,
        )
        .await?;
        context.out.print(&verified);
    } else {
        let destination_name = Path::new("standard output");
        audit::export(
            &client,
            request,
            io::stdout(),
            destination_name,
            AuditProgressBar::new(context),
            load_ca,
        )
        .await?;
    }
    Ok(())
}

async fn forward(context: &Context, args: Forward) -> Result<(), Failure> {
    let client = context.connect()?;
    let mut request = ReadAuditLogRequest {
        include_phi: true,
        ..default_request(context, &client).await?
    };
    // A forwarder without a grant asks for the whole log, so that the denial suggests a grant in
    // all tenants.
    let grants = client.call(v1::CheckAccessRequest::default()).await?.grants;
    if context.global.tenant.is_none()
        && !grants_allow(&grants, Permission::AUDIT, GrantScope::Anywhere)
    {
        request.scope.clear();
    }
    let server = args.server;
    let options = syslog::Options {
        server: server.clone(),
        server_ca: args.server_ca,
        records: request,
    };
    let forwarder = Forwarder::new(&client, options)?;
    let print_event = |event: Event| {
        eprint_line(match event {
            Event::Connected(first_record) => {
                format!("Forwarding audit records to {server}, starting at record {first_record}.")
            }
            Event::Retrying(error) => {
                format!("warning: cannot forward audit records to {server}: {error}; retrying")
            }
            Event::Comparing(first_record) => {
                format!("Checking for missing audit records, starting at record {first_record}.")
            }
        });
    };
    if let Some(cursor_file) = &args.cursor {
        let Err(error) = forwarder.run(cursor_file, args.replay, &print_event).await;
        return Err(error.into());
    }
    let count = forwarder
        .resend_missing(&args.missing_in, &print_event)
        .await?;
    context.out.print(&RecordsResent { count });
    Ok(())
}

impl Report for Verified {
    fn json(&self) -> Value {
        json!({
            "records": verified_records(self), "omitted": self.omitted, "root": self.checkpoint.root,
            "signed_at": time_text(self.checkpoint.time_millis), "previous_checkpoint_size": self.previous_size,
        })
    }

    fn text(&self) -> String {
        let consistency = self
            .previous_size
            .map(|size| {
                format!("\nThe log is consistent with the previous checkpoint ({size} records).")
            })
            .unwrap_or_default();
        let size = self.checkpoint.size;
        let subject = match verified_records(self) {
            0 => format!(
                "the Merkle tree of {}, but not their content,",
                count_text(size, "record")
            ),
            count => format!("{} out of {size}", count_text(count, "record")),
        };
        format!(
            "Verified {subject} against the checkpoint signed at {}.{consistency}\nMerkle root: {}",
            time_text(self.checkpoint.time_millis),
            self.checkpoint.root
        )
    }
}

fn verified_records(verified: &Verified) -> u64 {
    verified.checkpoint.size - verified.omitted
}

/// The result of sending the records that a syslog server was missing.
struct RecordsResent {
    count: u64,
}

impl Report for RecordsResent {
    fn json(&self) -> Value {
        json!({"missing": self.count})
    }

    fn text(&self) -> String {
        format!(
            "Sent {} that the syslog server was missing.",
            count_text(self.count, "record")
        )
    }
}

impl From<audit::Error> for Failure {
    fn from(error: audit::Error) -> Self {
        match error {
            audit::Error::File { .. } => Self::new(ErrorCode::FileError, error.to_string()),
            audit::Error::Request(error) => error.into(),
            audit::Error::SavedCheckpoint(error) => error.into(),
            audit::Error::RecordsOmitted(_) => Self::from(verification_error(error))
                .with_hint("if this is an export of a single study or tenant, add --partial"),
        }
    }
}

impl From<syslog::Error> for Failure {
    fn from(error: syslog::Error) -> Self {
        match error {
            syslog::Error::Request(error) => error.into(),
            syslog::Error::File { .. } => Self::new(ErrorCode::FileError, error.to_string()),
            syslog::Error::Tls(_) => {
                Self::usage(format!("{error}; check --server and --server-ca"))
            }
            syslog::Error::Send { .. } => Self::new(ErrorCode::SystemError, error.to_string()),
        }
    }
}
