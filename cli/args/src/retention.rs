//! Arguments of `pacsvault retention trash`, `pacsvault retention` and `pacsvault retention hold`.

use std::time::Duration;

use clap::{Args, Subcommand};
use pacsvault_model::catalog::expunge::ExpungeReason;

use crate::{
    examples::examples,
    values::{parse_duration, parse_size},
};

/// The studies or buckets that a command applies to.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct ScopeSelection {
    /// Studies or buckets
    #[arg(value_name = "UID|@BUCKET")]
    pub names: Vec<String>,
    /// Select this patient and all merged patients. Write ID@ISSUER to specify the issuer
    #[arg(long, value_name = "ID")]
    pub patient: Option<String>,
    /// Select the whole tenant
    #[arg(long)]
    pub all: bool,
}

#[derive(Debug, Subcommand)]
pub enum Trash {
    /// List deleted data and when it will be purged
    #[command(after_help = examples(&[("List the tenant's trash", "pacsvault retention trash list")]))]
    List,
    /// Restore deleted data from the trash
    #[command(after_help = examples(&[
        ("Restore a deleted study", "pacsvault retention trash restore 1.2.840.1 --yes"),
        ("List everything that can be restored", "pacsvault retention trash restore --all"),
    ]))]
    Restore {
        #[command(flatten)]
        selection: ScopeSelection,
        /// Restore the data. Without this flag, the command only lists it
        #[arg(long)]
        yes: bool,
    },
    /// Permanently purge data from the trash
    ///
    /// Purged data can only be restored from a backup. Data under a legal hold is not purged.
    #[command(after_help = examples(&[("Purge the tenant's trash", "pacsvault retention trash empty --all --yes")]))]
    Empty {
        #[command(flatten)]
        selection: ScopeSelection,
        /// Purge the data. Without this flag, the command only lists it
        #[arg(long)]
        yes: bool,
    },
    /// Set the retention period and size limit of the trash
    ///
    /// A new period applies only to later deletions. When the trash is full, further deletions are
    /// rejected; nothing is purged early.
    #[command(after_help = examples(&[
        ("Keep deleted data for 90 days", "pacsvault retention trash configure --window 90d --yes"),
        ("Limit the trash to 2 TiB", "pacsvault retention trash configure --max-size 2TiB --yes"),
    ]))]
    Configure {
        /// How long deleted data can be restored. With 0, deletions are immediately permanent,
        /// except those of versions whose S3 legal hold was turned off. The initial setting is 30d
        #[arg(long, value_name = "DURATION", value_parser = parse_duration, required_unless_present = "max_size")]
        window: Option<Duration>,
        /// Maximum amount of data in the trash, such as 500GiB. The initial setting is a quarter of
        /// the cluster's capacity
        #[arg(long, value_name = "SIZE", value_parser = parse_size)]
        max_size: Option<u64>,
        /// Apply the change. Without this flag, the command only shows it
        #[arg(long)]
        yes: bool,
    },
    /// Allow deletions again after the rate limit suspended them
    ///
    /// If too many versions are deleted within an hour, the cluster suspends deleting and purging
    /// for the tenant. Find the cause before you resume; see docs/runbooks/security-warning.md.
    #[command(after_help = examples(&[("Resume deletions for a tenant", "pacsvault retention trash resume --tenant main")]))]
    Resume,
}

#[derive(Debug, Args)]
pub struct ExpireArgs {
    /// Also delete studies that had expired, or nearly expired, when they were stored. Check their
    /// study dates first, because a modality with a wrong clock also produces such studies
    #[arg(long)]
    pub include_imported: bool,
    /// Delete the studies. Without this flag, the command only lists them
    #[arg(long)]
    pub yes: bool,
}

#[derive(Debug, Subcommand)]
pub enum Retention {
    /// List the tenant's retention rules
    #[command(after_help = examples(&[("List the rules", "pacsvault retention list")]))]
    List,
    /// Add or change a retention rule
    ///
    /// A rule assigns a retention date to every existing and future study that matches it. The
    /// study cannot be deleted before its latest date. A date cannot be shortened or removed once
    /// it has been assigned, so review the output before you add `--yes`.
    #[command(after_help = examples(&[
        ("Show the effect of keeping all studies for ten years", "pacsvault retention add all --years 10"),
        ("Keep studies for ten years, and at least until the patient is 28", "pacsvault retention add all --years 10 --until-age 28 --yes"),
        (
            "Keep mammograms for five years, and each patient's latest for ten",
            "pacsvault retention add mammograms Modality=MG --years 5 \\\n  --years-if-latest 10 --yes",
        ),
    ]))]
    Add {
        /// Name of the rule
        name: String,
        /// Conditions that at least one series of a study must match, as in `pacsvault find`
        #[arg(value_name = "ATTRIBUTE=VALUE")]
        conditions: Vec<String>,
        /// Keep a study for this many years after its study date
        #[arg(long, value_name = "YEARS")]
        years: Option<u32>,
        /// Keep a study for this many years while it is the patient's latest matching study
        #[arg(long, value_name = "YEARS")]
        years_if_latest: Option<u32>,
        /// Keep a study until the patient reaches this age
        #[arg(long, value_name = "YEARS")]
        until_age: Option<u32>,
        /// Apply the rule. Without this flag, the command only shows its effect
        #[arg(long)]
        yes: bool,
    },
    /// Remove a retention rule
    ///
    /// The rule no longer applies to new studies. Retention dates that it has already assigned
    /// remain in effect.
    #[command(after_help = examples(&[("Remove a rule", "pacsvault retention remove children --yes")]))]
    Remove {
        /// Name of the rule
        name: String,
        /// Remove the rule. Without this flag, the command only shows the change
        #[arg(long)]
        yes: bool,
    },
    /// Delete the studies whose retention period has ended
    ///
    /// Expired studies are never deleted automatically. This command moves them to the trash. It
    /// skips studies under a legal hold and studies that no rule has matched. It also keeps a study
    /// if no rule with `--years` matches it, if its dates are implausible, or if it has an open
    /// identity conflict. The output states the reason.
    #[command(after_help = examples(&[
        ("List the expired studies", "pacsvault retention expire"),
        ("Delete them", "pacsvault retention expire --yes"),
    ]))]
    Expire(ExpireArgs),
    /// Permanently remove retained data that was stored in error
    ///
    /// The command creates an approval request. When a second curator approves it, the data is
    /// purged regardless of its retention date, and the audit log records both people and the
    /// cause. Data under a legal hold and objects in S3 buckets cannot be expunged.
    #[command(after_help = examples(&[
        ("List what would be removed", "pacsvault retention expunge 1.2.840.1 --cause test-data"),
        ("Request the removal of two studies", "pacsvault retention expunge 1.2.840.1 1.2.840.2 --cause unauthorized-sender --yes"),
        ("Request the removal of one instance", "pacsvault retention expunge 1.2.840.1/1.2.840.1.3/1.2.840.1.3.7 --cause invalid-content --yes"),
    ]))]
    Expunge {
        /// Study Instance UIDs, or keys of single objects
        #[arg(required = true, value_name = "UID|KEY")]
        names: Vec<String>,
        /// Why the data should not have been stored: unauthorized-sender, test-data,
        /// wrong-destination or invalid-content
        #[arg(long = "cause", value_name = "CAUSE")]
        reason: ExpungeReason,
        /// Create the approval request. Without this flag, the command only lists the data
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Subcommand)]
pub enum Hold {
    /// List the tenant's legal holds
    ///
    /// A hold on a patient has one row for the tenant that is marked `ON PATIENT`, and one row for
    /// each study of the patient.
    #[command(after_help = examples(&[("List the holds", "pacsvault retention hold list")]))]
    List,
    /// Place a legal hold on a patient, studies, buckets or the whole tenant
    ///
    /// Data under a hold cannot be deleted, purged from the trash or erased until the hold is
    /// released.
    ///
    /// With `--patient`, the hold also covers the studies that the patient gains later: new studies,
    /// and those that a merge or a correction assigns to the patient. To hold a patient who has no
    /// studies yet, write ID@ISSUER, or ID@ for a patient without an issuer.
    #[command(after_help = examples(&[
        ("Place a hold on a study", "pacsvault retention hold place case-17 1.2.840.1 --reason 'court order of May 3'"),
        (
            "Show which studies a hold for a patient would cover",
            "pacsvault retention hold place case-17 --patient 4711 --dry-run",
        ),
    ]))]
    Place {
        /// Name of the hold, such as a case number. It stays in the audit log, so it must not
        /// identify a patient
        name: String,
        #[command(flatten)]
        selection: ScopeSelection,
        /// Reason, which is stored encrypted
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
        /// Show what the hold would cover without placing it
        #[arg(long)]
        dry_run: bool,
    },
    /// Release all legal holds with a given name
    ///
    /// The command creates an approval request. The holds end when a second curator approves it
    /// with `pacsvault access approval approve`.
    #[command(after_help = examples(&[("Release the holds of a case", "pacsvault retention hold release case-17 --yes")]))]
    Release {
        /// Name of the hold
        name: String,
        /// Create the approval request. Without this flag, the command only lists the holds
        #[arg(long)]
        yes: bool,
    },
}
