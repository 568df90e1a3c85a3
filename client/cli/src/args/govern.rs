//! Arguments of access, audit and retention.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use pacsvault_model::{
    ids::{Uid, WallMillis},
    policy::ROLES,
};

use super::values::{parse_past, parse_period, parse_size, parse_span};

/// Who may, who did, what must stay.
#[derive(Debug, Subcommand)]
pub enum Govern {
    /// Sign in as a person, at the provider that the policy names
    #[command(
        after_help = "Examples:\n  pacsvault login\n  pacsvault login --step-up        before a destructive operation\n  pacsvault login --port 8250      over `ssh -L 8250:127.0.0.1:8250`\n\nOpen the address that it prints. Later commands show your token beside the certificate.\nA token that you have already: PACSVAULT_TOKEN."
    )]
    Login {
        /// Show a strong factor now
        #[arg(long)]
        step_up: bool,
        /// Port of this machine that the browser comes back to; 0: any
        #[arg(long, default_value_t = 0)]
        port: u16,
    },
    /// Forget your token
    #[command(after_help = "Example:\n  pacsvault logout")]
    Logout,
    /// Show, grant and revoke roles; take emergency access
    #[command(subcommand)]
    Access(Access),
    /// Access keys for S3, with roles in buckets
    #[command(subcommand)]
    KeyPair(super::buckets::KeyPair),
    /// Buckets as S3 shows them
    #[command(subcommand)]
    Bucket(super::buckets::Bucket),
    /// Show or replace the whole policy, as TOML
    #[command(subcommand)]
    Policy(Policy),
    /// Show, verify, export and forward the audit log
    #[command(subcommand)]
    Audit(Audit),
    /// What backups, verifications, drills and offline media have last reported
    #[command(subcommand)]
    Reports(Reports),
    /// Tell all that happened to a study, and by whom, from its first byte to now
    #[command(
        after_help = "Examples:\n  pacsvault custody 1.2.840.1\n  pacsvault audit export --study 1.2.840.1 --out custody.jsonl      the same with its proof"
    )]
    Custody {
        /// Its UID
        study: Uid,
    },
    /// Tell who looked at a patient's studies, when and why
    #[command(after_help = "Example:\n  pacsvault access-report --patient 4711")]
    AccessReport {
        /// ID, or ID@ISSUER
        #[arg(long)]
        patient: String,
    },
    /// Rules for how long studies must stay
    #[command(subcommand)]
    Retain(Retain),
    /// Legal holds: nothing under one can be deleted
    #[command(subcommand)]
    Hold(Hold),
    /// Links that open one study to a consultant or a patient
    #[command(subcommand)]
    Share(super::share::Share),
    /// What was deleted and can still be restored
    #[command(subcommand)]
    Trash(Trash),
    /// Bring back what was deleted or replaced since a time; without --yes, show the plan
    #[command(
        after_help = "Examples:\n  pacsvault restore --study 1.2.840.1 --as-of '2026-05-03 14:00'\n  pacsvault restore --patient 4711 --as-of 2h --yes\n  pacsvault restore --tenant main --as-of 2026-05-03T14:00:05Z --yes\n\nWithout a study or a patient it is about the whole tenant. No byte is moved, and nothing is deleted: what is current now\nstays as another version. `pacsvault audit show` says when something happened; `pacsvault ls --as-of` shows that time."
    )]
    Restore(Restore),
    /// Studies that nobody reads go cold: a cheaper code, compressed, and always readable
    #[command(subcommand)]
    Tier(super::tier::Tier),
    /// As the second person: list requests, read one, carry it out
    #[command(
        after_help = "Examples:\n  pacsvault approve\n  pacsvault approve 5be1c0de...          every object that it names\n  pacsvault approve 5be1c0de... --yes"
    )]
    Approve {
        /// The request
        digest: Option<pacsvault_model::ids::Digest>,
        /// Yes, carry it out
        #[arg(long, requires = "digest")]
        yes: bool,
        /// No, forget it
        #[arg(long, requires = "digest", conflicts_with = "yes")]
        decline: bool,
    },
    /// Erase a patient's studies and destroy their keys (GDPR 17); without --yes, show what that reaches
    #[command(
        after_help = "Examples:\n  pacsvault erase --patient 4711\n  pacsvault erase --patient 4711 --yes\n  pacsvault erase --check 1.2.840.1\n\nIt cannot be undone. What stays on disks, and what to do about it: docs/retention.md."
    )]
    Erase {
        /// ID, or ID@ISSUER
        #[arg(long, required_unless_present_any = ["check", "study"])]
        patient: Option<String>,
        /// This study, whomever it shows
        #[arg(long, value_name = "UID", conflicts_with_all = ["patient", "check"])]
        study: Vec<String>,
        /// Yes, erase
        #[arg(long)]
        yes: bool,
        /// Only prove again that nothing of this study opens
        #[arg(long, value_name = "STUDY", conflicts_with = "patient")]
        check: Vec<Uid>,
    },
}

/// Reports of backups, drills and media.
#[derive(Debug, Subcommand)]
pub enum Reports {
    /// The last report of each repository and medium, and when the next is due
    #[command(
        after_help = "Examples:\n  pacsvault reports list\n  pacsvault audit show --action report --days 90      the earlier ones"
    )]
    List,
    /// Expect nothing more of a repository that is given up
    #[command(after_help = "Example:\n  pacsvault reports retire old-nas\n\nFor a medium: `pacsvault media retire`.")]
    Retire {
        /// As `reports list` shows it
        name: String,
    },
}

/// Roles.
#[derive(Debug, Subcommand)]
pub enum Access {
    /// Who the cluster takes you for, and your roles
    #[command(after_help = "Example:\n  pacsvault access whoami")]
    Whoami,
    /// All grants and key pairs, and who is revoked
    #[command(after_help = "Example:\n  pacsvault access list")]
    List,
    /// Give roles in a tenant
    #[command(
        after_help = "Examples:\n  pacsvault access grant group/radiology reader\n  pacsvault access grant gateway/east reader writer --tenant clinic\n  pacsvault access grant user/dpo auditor --all-tenants"
    )]
    Grant {
        /// Whom, and what.
        #[command(flatten)]
        roles: Roles,
        /// For a certificate: destructive operations need no person
        #[arg(long)]
        unattended: bool,
    },
    /// Take roles in a tenant away
    #[command(after_help = "Example:\n  pacsvault access withdraw 'ae/*' reader")]
    Withdraw(Roles),
    /// Shut a person or a certificate out everywhere, whatever is granted
    #[command(
        after_help = "Examples:\n  pacsvault access revoke user/mallory\n  pacsvault access revoke gateway/east\n  pacsvault access revoke user/mallory --undo"
    )]
    Revoke {
        /// KIND/NAME
        subject: String,
        /// Let them in again
        #[arg(long)]
        undo: bool,
    },
    /// Read one patient's studies for an hour without the role reader; it is reported at once
    #[command(
        after_help = "Example:\n  pacsvault access emergency --patient 4711 --reason 'unconscious, earlier CT needed'"
    )]
    Emergency {
        /// ID, or ID@ISSUER
        #[arg(long)]
        patient: String,
        /// Why
        #[arg(long)]
        reason: String,
    },
}

/// Roles of one subject.
#[derive(Debug, Args)]
pub struct Roles {
    /// KIND/NAME or KIND/*; kinds: gateway, operator, auditor, backup, user, group, ae, web, console
    pub subject: String,
    /// Which
    #[arg(required = true, value_parser = ROLES)]
    pub roles: Vec<String>,
    /// In all tenants, and for the cluster itself
    #[arg(long)]
    pub all_tenants: bool,
}

/// The policy as a file.
#[derive(Debug, Subcommand)]
pub enum Policy {
    /// Print it
    #[command(after_help = "Example:\n  pacsvault policy show > policy.toml")]
    Show,
    /// Replace it; without --yes, show what would change
    #[command(
        after_help = "Example:\n  pacsvault policy apply policy.toml --yes\n\nA file with `version` replaces that version only. All keys are in docs/access.md."
    )]
    Apply {
        /// TOML
        file: PathBuf,
        /// Yes, replace it
        #[arg(long)]
        yes: bool,
    },
}

/// The audit log.
#[derive(Debug, Subcommand)]
pub enum Audit {
    /// Print records: of all tenants that you audit, or of --tenant
    #[command(
        after_help = "Examples:\n  pacsvault audit show\n  pacsvault audit show --days 30 --by user/alice --action read\n  pacsvault audit show --refused --json"
    )]
    Show(Show),
    /// Prove the log, or an export of it offline, against its signed checkpoint
    #[command(
        after_help = "Examples:\n  pacsvault audit verify --checkpoint last.json --first\n  pacsvault audit verify --checkpoint last.json\n  pacsvault audit verify audit.jsonl --ca pki/ca.pem\n  pacsvault audit verify custody.jsonl --partial"
    )]
    Verify {
        /// An export; the cluster's log when absent
        file: Option<PathBuf>,
        /// The log must continue the checkpoint in this file. Verifying the cluster's log writes the new one there
        #[arg(long, value_name = "FILE")]
        checkpoint: Option<PathBuf>,
        /// There is no such file yet: begin it
        #[arg(long, requires = "checkpoint", conflicts_with = "file")]
        first: bool,
        /// Accept hashes in the place of records, as in the export of one study or tenant
        #[arg(long)]
        partial: bool,
    },
    /// Write records with their proof, as lines of JSON
    #[command(
        after_help = "Examples:\n  pacsvault audit export --out audit.jsonl\n  pacsvault audit export --study 1.2.840.1 --out custody.jsonl"
    )]
    Export {
        /// Where; standard output when absent
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
        /// Only this study's
        #[arg(long, value_name = "UID")]
        study: Option<Uid>,
        /// Only from this record on
        #[arg(long, value_name = "NUMBER", default_value_t = 0)]
        from: u64,
    },
    /// Send records as DICOM audit messages over syslog TLS, until it is stopped
    #[command(
        after_help = "Examples:\n  pacsvault audit forward --to logs.example:6514 --server-ca logs-ca.pem --cursor audit.cursor\n  pacsvault audit forward --to logs.example:6514 --server-ca logs-ca.pem --missing-in dicom-audit.log"
    )]
    Forward(Forward),
}

/// Which records.
#[derive(Debug, Args)]
pub struct Show {
    /// Of the last so many days
    #[arg(long, default_value_t = 1)]
    pub days: u32,
    /// Of this certificate, person or system
    #[arg(long, value_name = "SUBJECT")]
    pub by: Option<String>,
    /// Of this action, such as read, delete or emergency
    #[arg(long)]
    pub action: Option<String>,
    /// Only refusals
    #[arg(long)]
    pub refused: bool,
}

/// Where records go.
#[derive(Debug, Args)]
pub struct Forward {
    /// The receiver
    #[arg(long, value_name = "HOST:PORT")]
    pub to: String,
    /// Authorities of its certificate; read for each connection
    #[arg(long, value_name = "FILE")]
    pub server_ca: PathBuf,
    /// Remembers where to go on; without this file it begins with the first record
    #[arg(long, value_name = "FILE", required_unless_present = "missing_in")]
    pub cursor: Option<PathBuf>,
    /// After a broken connection, send again what went out within so long before
    #[arg(long, value_name = "TIME", default_value = "20m", value_parser = parse_span)]
    pub replay: Duration,
    /// Send only what these files of the receiver lack, from their first record on; then end
    #[arg(long, value_name = "FILE", num_args = 1.., conflicts_with = "cursor")]
    pub missing_in: Vec<PathBuf>,
}

/// Rules.
#[derive(Debug, Subcommand)]
pub enum Retain {
    /// The rules of the tenant
    #[command(after_help = "Example:\n  pacsvault retain list")]
    List,
    /// Add or change a rule; without --yes, show what it would keep. Dates are never taken back
    #[command(
        after_help = "Examples:\n  pacsvault retain add all --years 10\n  pacsvault retain add children --until-age 28\n  pacsvault retain add mammograms Modality=MG --years 5 --years-if-latest 10 --yes"
    )]
    Add {
        /// Of the rule
        name: String,
        /// What one series of a study must match, as for `find`
        #[arg(value_name = "KEYWORD=VALUE")]
        when: Vec<String>,
        /// From the date of the study
        #[arg(long)]
        years: Option<u32>,
        /// The same while the patient has no newer study that matches
        #[arg(long, value_name = "YEARS")]
        years_if_latest: Option<u32>,
        /// Until the patient is so old
        #[arg(long, value_name = "YEARS")]
        until_age: Option<u32>,
        /// Yes, put it in force
        #[arg(long)]
        yes: bool,
    },
    /// End a rule for new studies
    #[command(after_help = "Example:\n  pacsvault retain remove children --yes")]
    Remove {
        /// Of the rule
        name: String,
        /// Yes, end it
        #[arg(long)]
        yes: bool,
    },
    /// Delete the studies whose dates have all passed; without --yes, list them
    #[command(after_help = "Example:\n  pacsvault retain expire --yes\n\nStudies that no rule has matched stay.")]
    Expire {
        /// Yes, delete
        #[arg(long)]
        yes: bool,
    },
}

/// The way back.
#[derive(Debug, Args)]
pub struct Restore {
    /// These
    #[arg(value_name = "STUDY|@BUCKET", conflicts_with = "patient")]
    pub names: Vec<String>,
    /// This study
    #[arg(long, value_name = "UID", conflicts_with = "patient")]
    pub study: Vec<String>,
    /// The studies of this patient, also deleted ones: ID, or ID@ISSUER
    #[arg(long)]
    pub patient: Option<String>,
    /// Back to this time: '2026-05-03 14:00' (UTC), 2026-05-03T16:00:05+02:00, or 2h for two hours ago
    #[arg(long, value_name = "TIME", value_parser = parse_past, required_unless_present = "number")]
    pub as_of: Option<WallMillis>,
    /// Of one object, named by its KEY: make this version the current one
    #[arg(long = "version", value_name = "N", conflicts_with_all = ["as_of", "study", "patient", "delete_newer"])]
    pub number: Option<u32>,
    /// Also move what was not there at that time into the trash
    #[arg(long)]
    pub delete_newer: bool,
    /// Yes, restore
    #[arg(long)]
    pub yes: bool,
}

/// Some studies or buckets.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct Reach {
    /// These
    #[arg(value_name = "STUDY|@BUCKET")]
    pub names: Vec<String>,
    /// The studies that this patient has now: ID, or ID@ISSUER
    #[arg(long)]
    pub patient: Option<String>,
    /// All of the tenant
    #[arg(long)]
    pub all: bool,
}

/// Holds.
#[derive(Debug, Subcommand)]
pub enum Hold {
    /// The holds of the tenant
    #[command(after_help = "Example:\n  pacsvault hold list")]
    List,
    /// Place a hold
    #[command(
        after_help = "Examples:\n  pacsvault hold place case-17 1.2.840.1 --reason 'letter of 3 May'\n  pacsvault hold place case-17 --patient 4711 --dry-run"
    )]
    Place {
        /// Of the case. It stays in the audit log: no patient's name
        name: String,
        /// On what.
        #[command(flatten)]
        reach: Reach,
        /// Why; it is stored encrypted
        #[arg(long)]
        reason: Option<String>,
        /// Only show what it would reach
        #[arg(long)]
        dry_run: bool,
    },
    /// End all holds of a case; without --yes, list them
    #[command(after_help = "Example:\n  pacsvault hold release case-17 --yes")]
    Release {
        /// Of the case
        name: String,
        /// Yes, end them
        #[arg(long)]
        yes: bool,
    },
}

/// The trash.
#[derive(Debug, Subcommand)]
pub enum Trash {
    /// What is in it, and until when
    #[command(after_help = "Example:\n  pacsvault trash list")]
    List,
    /// Undo deletions; without --yes, list what would return
    #[command(
        after_help = "Examples:\n  pacsvault trash restore 1.2.840.1 --yes\n  pacsvault trash restore --all --yes"
    )]
    Restore {
        /// What.
        #[command(flatten)]
        reach: Reach,
        /// Yes, restore
        #[arg(long)]
        yes: bool,
    },
    /// Purge now, for good; without --yes, list what would go
    #[command(after_help = "Example:\n  pacsvault trash empty --all --yes")]
    Empty {
        /// What.
        #[command(flatten)]
        reach: Reach,
        /// Yes, purge
        #[arg(long)]
        yes: bool,
    },
    /// Say how long what is deleted can be restored, and how much of it; without --yes, show the change
    #[command(
        after_help = "Examples:\n  pacsvault trash limit --window 90d --yes\n  pacsvault trash limit --size 2TiB --yes\n\nA new window counts for what is deleted from now on. A full trash refuses deletions, and purges nothing early."
    )]
    Limit {
        /// How long, such as 30d or 12h; 0: deleting is final at once [at first: 30d]
        #[arg(long, value_parser = parse_period, required_unless_present = "size")]
        window: Option<Duration>,
        /// How much content, such as 500GiB [at first: a quarter of all room]
        #[arg(long, value_parser = parse_size)]
        size: Option<u64>,
        /// Yes, change the policy
        #[arg(long)]
        yes: bool,
    },
    /// Let deleting go on after a burst was stopped
    #[command(after_help = "Example:\n  pacsvault trash resume")]
    Resume,
}
