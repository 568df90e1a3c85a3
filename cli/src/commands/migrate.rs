//! The `migrate` commands, which copy studies from or to another archive.

use std::{
    fs,
    num::{NonZeroU64, NonZeroUsize},
    path::Path,
    time::{Duration, Instant},
};

use pacsvault_cli_args::migrate::{Migrate, Receiver, Transfer};
use pacsvault_migrate::{
    Description, Direction, Error, Options, Phase, Progress, REPORT_DIR, Schedule, Scope,
    StoreOptions, StudyCounts, read_progress,
    report::{self, HTML_FILE, Summary},
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_remote::{DimseSettings, RemoteArchive, TlsOptions, WebSettings};
use pacsvault_runtime::wall_now;
use pacsvault_security::Identity;
use pacsvault_view::text::ago;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Output, Report, eprint_line, path_text, size_text, time_text},
};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// A running migration saves its progress every second.
const STALE_PROGRESS_MS: u64 = 5_000;
/// The most caveats that are printed. The report has all of them.
const CAVEATS_MAX: usize = 10;

pub async fn run(context: &Context, command: Migrate) -> Result<(), Failure> {
    match command {
        Migrate::In {
            transfer,
            receiver,
            issuer,
            profile,
        } => {
            let direction = Direction::In(StoreOptions {
                profile,
                default_issuer: issuer.unwrap_or_default(),
            });
            Box::pin(migrate(context, &transfer, direction, receiver)).await
        }
        Migrate::Out { transfer } => {
            Box::pin(migrate(
                context,
                &transfer,
                Direction::Out,
                Receiver::default(),
            ))
            .await
        }
        Migrate::Status { state_dir } => {
            let (migration, progress) = read_progress(&state_dir)?;
            context.out.print(&Status {
                migration,
                progress,
            });
            Ok(())
        }
        Migrate::Verify { dir } => verify(context, &dir),
    }
}

async fn migrate(
    context: &Context,
    args: &Transfer,
    direction: Direction,
    receiver: Receiver,
) -> Result<(), Failure> {
    let scope = match (&args.study_list, &args.date) {
        (Some(path), _) => Scope::List(path.clone()),
        (None, Some(dates)) => Scope::Dates(dates.parse()?),
        (None, None) => Scope::All,
    };
    let windows = args.schedule.iter().map(|text| text.parse());
    let options = Options {
        direction,
        expected_studies: args.expected_studies,
        archive_name: args.archive.clone(),
        state_dir: args.state_dir.clone(),
        scope,
        schedule: Schedule(windows.collect::<Result<_, Error>>()?),
        bytes_per_s: args.rate.and_then(NonZeroU64::new),
        jobs: NonZeroUsize::new(args.jobs.into()).unwrap_or(NonZeroUsize::MIN),
    };
    let archive = open_archive(args, receiver).await?;
    let client = context.connect()?;
    let result =
        pacsvault_migrate::run(&client, &archive, &options, progress_printer(context.out)).await;
    archive.close().await;
    let summary = result?;
    let dir = args.state_dir.join(REPORT_DIR);
    context.out.print(&Reconciliation {
        summary: &summary,
        dir: &dir,
        verified_signer: None,
    });
    if summary.is_complete {
        return Ok(());
    }
    let message = "cannot confirm that the destination matches the source";
    let hint = if summary.knows_all_studies() {
        "resolve the findings in the report, and run the same command again"
    } else {
        "resolve the findings in the report, and confirm the search with --expected-studies or \
         --study-list, using the source's own database"
    };
    Err(Failure::new(ErrorCode::TransferIncomplete, message).with_hint(hint))
}

async fn open_archive(args: &Transfer, receiver: Receiver) -> Result<RemoteArchive, Failure> {
    let tls = TlsOptions {
        ca: args.server_ca.clone(),
        cert: args.tls_cert.clone(),
        key: args.tls_key.clone(),
    };
    let result = if args.archive.contains("://") {
        if receiver.listen.is_some() {
            return Err(Failure::usage("--listen cannot be used with DICOMweb"));
        }
        RemoteArchive::dicomweb(WebSettings {
            base_url: args.archive.clone(),
            authorization_file: args.authorization_file.clone(),
            tls,
            timeout: args.timeout,
        })
    } else {
        let Some((ae_title, address)) = args.archive.rsplit_once('@') else {
            return Err(Failure::usage(
                "invalid archive: use AE_TITLE@HOST:PORT or the URL of a DICOMweb service",
            ));
        };
        if args.authorization_file.is_some() {
            return Err(Failure::usage("--authorization-file requires DICOMweb"));
        }
        let settings = DimseSettings {
            address: address.to_owned(),
            called_ae_title: ae_title.to_owned(),
            calling_ae_title: args.ae_title.clone(),
            tls,
            timeout: args.timeout,
        };
        match receiver.listen {
            Some(address) => {
                RemoteArchive::dimse_with_receiver(settings, address, receiver.accept_from).await
            }
            None => RemoteArchive::dimse(settings),
        }
    };
    Ok(result.map_err(Error::Remote)?)
}

fn verify(context: &Context, dir: &Path) -> Result<(), Failure> {
    let ca = context.settings()?.ca.ok_or_else(|| {
        Failure::usage(
            "cannot verify a report without the cluster's CA certificate; specify it with --ca FILE",
        )
    })?;
    let ca_pem = fs::read_to_string(&ca).map_err(|error| Failure::file("read", &ca, &error))?;
    let (summary, signer) = report::verify(dir, &ca_pem)?;
    context.out.print(&Reconciliation {
        summary: &summary,
        dir,
        verified_signer: Some(signer),
    });
    Ok(())
}

/// Prints lines instead of a progress bar, because a migration usually runs as a service.
fn progress_printer(out: Output) -> impl FnMut(&Progress) {
    let mut printed_at = Instant::now();
    let mut printed_state = None;
    move |progress: &Progress| {
        let is_paused = progress.pause_reason.is_some();
        let state = Some((progress.pass, progress.phase, is_paused));
        let is_due = !is_paused && printed_at.elapsed() >= PROGRESS_INTERVAL;
        if !out.json && (is_due || state != printed_state) {
            eprint_line(progress_text(progress));
            printed_at = Instant::now();
            printed_state = state;
        }
    }
}

fn progress_text(progress: &Progress) -> String {
    let StudyCounts {
        total,
        pending,
        incomplete,
        different,
        ..
    } = progress.studies;
    let checked = format!(
        "{} of {total} studies done ({incomplete} incomplete, {different} different)",
        total.saturating_sub(pending)
    );
    let pass = progress.pass;
    let mut text = match progress.phase {
        Phase::Searching => format!("Pass {pass}: searching for studies, {total} found"),
        Phase::Copying => format!("Pass {pass}: {checked}"),
        Phase::Finished => format!("Finished: {checked}"),
    };
    if progress.bytes_per_s > 0 {
        text += &format!(", {}/s", size_text(progress.bytes_per_s));
    }
    if let Some(millis) = progress.estimated_finish_millis {
        text += &format!(", estimated finish {}", time_text(millis));
    }
    if let Some(reason) = &progress.pause_reason {
        text += &format!("; paused because {reason}");
    }
    text
}

struct Status {
    migration: Description,
    progress: Progress,
}

impl Report for Status {
    fn json(&self) -> Value {
        let mut value = json!(self.progress);
        value["migration"] = json!(self.migration);
        value
    }

    fn text(&self) -> String {
        let now_millis = wall_now().0;
        let updated_millis = self.progress.updated_millis;
        let mut text = format!(
            "Migration of {}\n{}\nUpdated {}.",
            self.migration,
            progress_text(&self.progress),
            ago(updated_millis, now_millis)
        );
        let is_stale = now_millis.saturating_sub(updated_millis) > STALE_PROGRESS_MS;
        if is_stale && self.progress.phase != Phase::Finished {
            text += " If the process has stopped, run its command again to resume.";
        }
        text
    }
}

struct Reconciliation<'a> {
    summary: &'a Summary,
    dir: &'a Path,
    verified_signer: Option<Identity>,
}

impl Report for Reconciliation<'_> {
    fn json(&self) -> Value {
        let mut value = json!(self.summary);
        value["report"] = json!(path_text(self.dir));
        if let Some(signer) = &self.verified_signer {
            value["verified"] = json!(true);
            value["signer"] = json!({"role": signer.role.as_str(), "name": signer.name});
        }
        value
    }

    fn text(&self) -> String {
        let mut lines = Vec::new();
        if let Some(signer) = &self.verified_signer {
            lines.push(format!(
                "Report verified. It was signed by {} {}.",
                signer.role, signer.name
            ));
        }
        lines.push(self.summary.verdict().to_owned());
        let location = ("Report", path_text(&self.dir.join(HTML_FILE)));
        for (name, value) in self.summary.facts().into_iter().chain([location]) {
            lines.push(format!("  {name:<12} {value}"));
        }
        let mut caveats = self.summary.caveats();
        if caveats.len() > CAVEATS_MAX {
            caveats.truncate(CAVEATS_MAX);
            caveats.push("The report lists further limits of the search.".to_owned());
        }
        lines.extend(caveats);
        lines.join("\n")
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        match error {
            Error::Cluster(error) => error.into(),
            Error::InvalidOption(_) => Self::usage(message),
            Error::File { .. } => Self::new(ErrorCode::FileError, message),
            Error::InvalidReport(_) => Self::new(ErrorCode::VerificationFailed, message),
            Error::Request(_)
            | Error::Unavailable { .. }
            | Error::Remote(_)
            | Error::StateDir { .. }
            | Error::Database(_)
            | Error::Record(_)
            | Error::Signing(_) => Self::new(ErrorCode::TransferIncomplete, message),
        }
    }
}
