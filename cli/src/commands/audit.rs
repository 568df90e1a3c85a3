//! The `audit` commands, and the audit records of a study for the commands that show them.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use pacsvault_admin::audit::{self, Progress, Verification, Verified};
use pacsvault_authz::{GrantScope, Permission, policy::grants_allow};
use pacsvault_cli_args::audit::{Audit, Forward, Show};
use pacsvault_client::{
    Client,
    audit::{parse_record, verification_error},
};
use pacsvault_model::{
    audit::Record,
    ids::{Extent, Uid},
    wire::v1::{self, ReadAuditLogRequest},
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::wall_now;
use pacsvault_syslog::{self as syslog, Event, Forwarder};
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Report, counted, path_text, remark, show, time_text},
};

/// Rows of one table: a long log is printed in several.
const TABLE_ROWS: usize = 5_000;

/// Asks for all records, if the caller audits all tenants and has named none; else for those of the tenant.
async fn all_audited(context: &Context, client: &Client) -> Result<ReadAuditLogRequest, Failure> {
    let grants = client.call(v1::CheckAccessRequest::default()).await?.grants;
    let audits_all = grants_allow(&grants, Permission::AUDIT, GrantScope::Cluster);
    let extent =
        if audits_all && context.global.tenant.is_none() { String::new() } else { client.config().tenant.to_string() };
    Ok(ReadAuditLogRequest { scope: extent, ..ReadAuditLogRequest::default() })
}

/// A progress bar that is cleared when it is dropped.
struct Bar(indicatif::ProgressBar);

impl Bar {
    fn new(context: &Context) -> Self {
        Self(context.out.count_bar(0).with_finish(indicatif::ProgressFinish::AndClear))
    }
}

impl Progress for Bar {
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
        Audit::Verify { checkpoint: Some(path), first: false, .. } if !path.exists() => {
            let text = format!("cannot verify the audit log: checkpoint file {} does not exist", path_text(&path));
            Err(Failure::failed(ErrorCode::FileError, text).hint(
                "if this is the first verification, add --create-checkpoint; otherwise investigate why the file is \
                 missing",
            ))
        }
        Audit::Verify { file, checkpoint, partial, .. } => verify(context, file, checkpoint, partial).await,
        Audit::Export { out, study, from } => export(context, out, study, from).await,
        Audit::Forward(args) => forward(context, args).await,
    }
}

/// A record with who it was in the end, and why.
fn value(record: &Record, reason: &str) -> Value {
    let mut value = json!(record);
    let who = if record.behind.is_empty() { record.by.clone() } else { format!("{} via {}", record.behind, record.by) };
    value["actor"] =
        if record.asked_by.is_empty() { who } else { format!("{}, approved by {who}", record.asked_by) }.into();
    value["reason"] = if reason.is_empty() { &record.purpose } else { reason }.into();
    value
}

async fn show_records(context: &Context, args: Show) -> Result<(), Failure> {
    let client = context.connect()?;
    let since_millis = wall_now().0.saturating_sub(u64::try_from(args.since.as_millis()).unwrap_or(u64::MAX));
    let asked = ReadAuditLogRequest { since_millis, include_phi: true, ..all_audited(context, &client).await? };
    let (fields, mut rows) =
        (["number", "time", "actor", "action", "denied", "resource", "reason", "detail"], Vec::new());
    let is_meant = |who: &String| {
        args.by.as_ref().is_none_or(|by| who == by || who.split_once('/').is_some_and(|(_, name)| name == by))
    };
    let mut actions = BTreeSet::new();
    let note = |line: v1::AuditLine| -> Result<(), Failure> {
        let it = parse_record(&line.line)?;
        actions.insert(it.action.clone());
        let is_wanted = [&it.by, &it.behind, &it.asked_by].into_iter().any(is_meant)
            && args.action.as_ref().is_none_or(|action| *action == it.action)
            && (it.refused || !args.refused);
        if is_wanted {
            if rows.len() == TABLE_ROWS {
                show(context.out, &fields, rows.drain(..));
            }
            rows.push(value(&it, &line.reason));
        }
        Ok(())
    };
    audit::read(&client, asked, Bar::new(context), note).await?;
    show(context.out, &fields, rows);
    if args.action.is_some_and(|action| !actions.contains(&action)) {
        remark(format!(
            "note: no record has this action; the actions in this period are: {}",
            Vec::from_iter(actions).join(", ")
        ));
    }
    Ok(())
}

/// All records about a study.
pub async fn history(context: &Context, client: &Client, extent: String) -> Result<Vec<Value>, Failure> {
    let mut all = Vec::new();
    let note = |line: v1::AuditLine| -> Result<(), Failure> {
        all.push(value(&parse_record(&line.line)?, &line.reason));
        Ok(())
    };
    let request = ReadAuditLogRequest { scope: extent, include_phi: true, ..ReadAuditLogRequest::default() };
    audit::read(client, request, Bar::new(context), note).await?;
    Ok(all)
}

fn read(path: &Path) -> Result<String, Failure> {
    fs::read_to_string(path).map_err(|error| Failure::file("read", path, &error))
}

fn ca_pem(context: &Context) -> Result<String, Failure> {
    read(&context.settings()?.ca.ok_or_else(|| {
        Failure::usage("cannot verify the audit log without the cluster's CA certificate; specify it with --ca FILE")
    })?)
}

async fn verify(
    context: &Context,
    file: Option<PathBuf>,
    checkpoint: Option<PathBuf>,
    partial: bool,
) -> Result<(), Failure> {
    let ca_pem = ca_pem(context)?;
    let verification = Verification::new(&ca_pem, checkpoint.as_deref())?;
    let verified = if let Some(path) = &file {
        verification.verify_file(path, partial)?
    } else {
        let client = context.connect()?;
        let request = all_audited(context, &client).await?;
        verification.verify_cluster(&client, request, partial, || Bar::new(context)).await?
    };
    context.out.print(&verified);
    Ok(())
}

async fn export(context: &Context, out: Option<PathBuf>, study: Option<Uid>, first: u64) -> Result<(), Failure> {
    let client = context.connect()?;
    let mut request = ReadAuditLogRequest { first, ..all_audited(context, &client).await? };
    if let Some(study) = study {
        request.scope = Extent::of_study(&client.config().tenant, study).to_string();
    }
    let load_ca = || ca_pem(context);
    if let Some(path) = &out {
        let verified = audit::export_to_file(&client, request, path, Bar::new(context), load_ca).await?;
        context.out.print(&verified);
    } else {
        let name = Path::new("standard output");
        audit::export(&client, request, io::stdout(), name, Bar::new(context), load_ca).await?;
    }
    Ok(())
}

async fn forward(context: &Context, args: Forward) -> Result<(), Failure> {
    let client = context.connect()?;
    let records = ReadAuditLogRequest { include_phi: true, ..all_audited(context, &client).await? };
    let server = args.to;
    let options = syslog::Options { server: server.clone(), server_ca: args.server_ca, records };
    let forwarder = Forwarder::new(&client, options)?;
    let print_event = |event: Event| {
        remark(match event {
            Event::Connected(from) => format!("Forwarding audit records to {server}, starting at record {from}."),
            Event::Retrying(error) => format!("warning: cannot forward audit records to {server}: {error}; retrying"),
            Event::Comparing(from) => format!("Checking for missing audit records, starting at record {from}."),
        });
    };
    if let Some(cursor_file) = &args.cursor {
        let Err(error) = forwarder.run(cursor_file, args.replay, &print_event).await;
        return Err(error.into());
    }
    let count = forwarder.resend_missing(&args.missing_in, &print_event).await?;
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
            .map(|size| format!("\nThe log is consistent with the previous checkpoint ({size} records)."))
            .unwrap_or_default();
        format!(
            "Verified {} out of {} against the checkpoint signed at {}.{consistency}\nMerkle root: {}",
            counted(verified_records(self), "record"),
            self.checkpoint.size,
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
        format!("Sent {} that the syslog server was missing.", counted(self.count, "record"))
    }
}

impl From<audit::Error> for Failure {
    fn from(error: audit::Error) -> Self {
        match error {
            audit::Error::File { .. } => Self::failed(ErrorCode::FileError, error.to_string()),
            audit::Error::Request(error) => error.into(),
            audit::Error::SavedCheckpoint(error) => error.into(),
            audit::Error::Omitted(_) => Self::from(verification_error(error))
                .hint("if this is an export of a single study or tenant, add --partial"),
        }
    }
}

impl From<syslog::Error> for Failure {
    fn from(error: syslog::Error) -> Self {
        match error {
            syslog::Error::Request(error) => error.into(),
            syslog::Error::File { .. } => Self::failed(ErrorCode::FileError, error.to_string()),
            syslog::Error::Tls(_) => Self::usage(format!("{error}; check --server and --server-ca")),
            syslog::Error::Send { .. } => Self::failed(ErrorCode::SystemError, error.to_string()),
        }
    }
}
