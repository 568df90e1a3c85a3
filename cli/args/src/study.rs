//! Arguments of `pacsvault study`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use pacsvault_model::ids::{ProfileName, Uid, WallMillis};
use pacsvault_transfer::upload;

use crate::{
    browse::AsOf,
    examples::examples,
    object::{DEFAULT_MEDIA_TYPE, Jobs, WriteOptions},
    requests::{Get, Restore},
    values::{parse_past_time, parse_study, parse_study_name},
};

#[derive(Debug, Subcommand)]
pub enum Study {
    /// Store DICOM files
    ///
    /// Each file is stored under the UIDs in its header, and is durable when its line is printed. A
    /// file that is already stored with the required redundancy is not duplicated. A file with
    /// known UIDs but different content becomes a new version, with a warning. Without the curator
    /// role, or under a legal hold, it becomes a pending version that awaits review.
    ///
    /// With a gateway certificate and the keyring, 32 or more new instances of a study are
    /// compressed and stored directly as a pack. Each file still gets its own receipt. If a pack
    /// cannot be stored, its files are stored one at a time.
    ///
    /// An IHE IOCM rejection note hides the instances that it lists. Storing one requires the
    /// reconciler or curator role.
    ///
    /// Directories are searched recursively, and files in them that are not DICOM instances, such
    /// as a DICOMDIR, are skipped. Symbolic links to files are followed, but links to directories
    /// are not. To store other kinds of files, use `pacsvault object put`.
    ///
    /// If a file cannot be stored, the command reports the reason, continues with the other files
    /// and exits with code 1.
    #[command(after_help = examples(&[
        ("Store all DICOM files in a directory", "pacsvault study put ./study"),
        (
            "Store eight files at a time, and save the receipts",
            "pacsvault study put ./study --jobs 8 --receipts ./receipts",
        ),
        ("Fail if a file cannot be stored with full redundancy", "pacsvault study put ct-0001.dcm --strict"),
    ]))]
    Put(StudyPut),
    /// Import the studies of another institution, such as those on a CD
    ///
    /// Another institution can use the ID of one of your patients for another person. The command shows
    /// the patients in the files, and those in the archive with the same IDs. It stores the files only if
    /// you assign them to a local patient or to a foreign issuer.
    #[command(after_help = examples(&[
        ("Preview a CD", "pacsvault study import /media/cdrom"),
        ("Import it for a local patient", "pacsvault study import /media/cdrom --patient 4711 --yes"),
        ("Import it with its own patient IDs", "pacsvault study import /media/cdrom --issuer LAKESIDE --yes"),
    ]))]
    Import(StudyImport),
    /// Download a study or a series
    ///
    /// Instances are written to `SERIES/INSTANCE.dcm` and documents to `documents/NAME`.
    /// Corrections, merges and demographic updates are applied, and rejected instances are omitted,
    /// unless you add `--original`. Each file appears only after the BLAKE3 digest of the stored
    /// content has been verified.
    ///
    /// An existing file is replaced only if it contains a version of the same object, so use a
    /// separate directory for each study. Objects whose names collide in the file system are saved
    /// as `NAME~MARK.EXTENSION`.
    #[command(after_help = examples(&[
        ("Download a study", "pacsvault study get 1.2.840.1 --out ./study"),
        ("Download one series", "pacsvault study get 1.2.840.1 --series 1.2.840.1.3 --out ./series"),
        ("Download a study as it was two hours ago", "pacsvault study get 1.2.840.1 --as-of 2h --out ./study"),
    ]))]
    Get(StudyGet),
    /// Read and verify every shard of a study
    ///
    /// With an operator certificate, each node verifies its own shards. With a gateway certificate,
    /// the shards are downloaded and verified locally.
    ///
    /// The exit code is 0 only if every shard was verified and every object meets its durability
    /// target. Corrupt shards are reported as PV-SHARD-CORRUPT. Shards that are unreachable,
    /// awaiting repair or spread over too few sites or nodes are reported as PV-DEGRADED.
    #[command(after_help = examples(&[("Verify a study", "pacsvault study verify 1.2.840.1")]))]
    Verify {
        /// Study Instance UID
        #[arg(value_name = "UID", value_parser = parse_study)]
        study: Uid,
    },
    /// Move a study to the trash
    ///
    /// All instances and documents of the study are deleted. Until the trash is purged, `pacsvault
    /// retention trash restore` can bring them back. A study under a legal hold or within its retention
    /// period cannot be deleted.
    #[command(after_help = examples(&[("Delete a study", "pacsvault study delete 1.2.840.1 --yes")]))]
    Delete {
        /// Study Instance UID
        #[arg(value_name = "UID", value_parser = parse_study)]
        study: Uid,
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
    },
    /// Restore studies to their state at an earlier time
    ///
    /// Point-in-time recovery undoes the deletions and overwrites since the given time, and lists the
    /// identity changes. No data is copied, and the versions that are current now remain stored. Data that has
    /// been purged from the trash can only be restored from a backup.
    ///
    /// Without a UID or `--patient`, the command restores the whole tenant, including its buckets.
    /// To choose the time, use `pacsvault security audit show` and `pacsvault ls --as-of TIME`.
    #[command(after_help = examples(&[
        ("Show what would be restored", "pacsvault study restore 1.2.840.1 --as-of '2025-05-03 14:00'"),
        ("Undo the last two hours for one patient", "pacsvault study restore --patient 4711 --as-of 2h --yes"),
        ("Restore a whole tenant", "pacsvault study restore --tenant main --as-of 2025-05-03T14:00:05Z --yes"),
    ]))]
    Restore(StudyRestore),
    /// Correct patient or study attributes, or list earlier corrections
    ///
    /// Stored files are not modified. A correction applies immediately to searches and to the
    /// instances that the study has now.
    ///
    /// Changing PatientID or IssuerOfPatientID assigns the study to another patient, and removes all
    /// attributes of the original patient. If the archive knows the new patient, the study receives
    /// that patient's name, birth date and sex. If they differ, specify them too, or add `--force`.
    #[command(after_help = examples(&[
        ("List the corrections of a study", "pacsvault study correct 1.2.840.1"),
        (
            "Assign a study to another patient whom the archive knows",
            "pacsvault study correct 1.2.840.1 PatientID=4711 --force --reason 'wrong worklist entry'",
        ),
        (
            "Assign a study to a new patient",
            "pacsvault study correct 1.2.840.1 PatientID=4711 'PatientName=Doe^Jane' \\\n  \
             PatientBirthDate=19700131 PatientSex=F --reason 'wrong patient selected at the modality'",
        ),
        ("Clear an attribute", "pacsvault study correct 1.2.840.1 AccessionNumber= --reason 'wrong order'"),
        ("Undo all corrections", "pacsvault study correct 1.2.840.1 --revert-to 0 --reason 'made in error'"),
    ]))]
    Correct(Correct),
    /// Hide a study, series or instances from other systems
    ///
    /// This command has the same effect as an IHE IOCM rejection note. Nothing is deleted, so legal
    /// holds and retention rules do not prevent it. Without `--series`, `--instance` or `--patient`,
    /// all instances that the study has now are rejected.
    #[command(after_help = examples(&[
        (
            "Reject a series with motion artifacts",
            "pacsvault study reject 1.2.840.1 --series 1.2.840.1.3 --reason-code quality --yes",
        ),
        ("Show what a rejection would hide", "pacsvault study reject 1.2.840.1 --reason-code patient-safety"),
    ]))]
    Reject {
        #[command(flatten)]
        selection: InstanceSelection,
        /// Reason for the rejection
        #[arg(long, value_name = "CODE")]
        reason_code: ReasonCode,
        /// Reject the instances. Without this flag, the command only lists them
        #[arg(long)]
        yes: bool,
    },
    /// Make rejected instances visible again, or undo a move or a split
    ///
    /// If an instance was rejected because it was moved to another study, its copy in that study is
    /// rejected. Selecting a rejection note reinstates all instances that the note has rejected. The
    /// note itself stays hidden.
    #[command(after_help = examples(&[
        ("List the rejected instances of a study", "pacsvault study reinstate 1.2.840.1"),
        ("Reinstate one series", "pacsvault study reinstate 1.2.840.1 --series 1.2.840.1.3 --yes"),
    ]))]
    Reinstate {
        #[command(flatten)]
        selection: InstanceSelection,
        /// Reinstate the instances. Without this flag, the command only lists them
        #[arg(long)]
        yes: bool,
    },
    /// Move series or instances to another study
    ///
    /// The instances are copied with new UIDs and with the patient and study attributes of the
    /// target study. After all copies are durable, the originals are rejected. To undo a move,
    /// reinstate the originals with `pacsvault study
    /// reinstate`.
    #[command(after_help = examples(&[
        ("Show what would be moved", "pacsvault study move 1.2.840.1 1.2.840.2 --series 1.2.840.1.3"),
        ("Move the series", "pacsvault study move 1.2.840.1 1.2.840.2 --series 1.2.840.1.3 --yes"),
    ]))]
    Move {
        #[command(flatten)]
        selection: InstanceSelection,
        /// Study Instance UID of the study that receives the instances
        #[arg(value_name = "TARGET", value_parser = parse_study)]
        target: Uid,
        /// Continue although the images have another name, birth date or sex than the patient
        #[arg(long)]
        force: bool,
        /// Move the instances. Without this flag, the command only shows the plan
        #[arg(long)]
        yes: bool,
    },
    /// Move series, or the instances of one patient, to a new study
    ///
    /// The instances are copied with new UIDs, and keep their patient and study attributes. After
    /// all copies are durable, the originals are rejected. To undo a split,
    /// reinstate the originals with `pacsvault study reinstate`.
    #[command(after_help = examples(&[
        ("Separate the second patient of a study", "pacsvault study split 1.2.840.1 --patient 4712 --yes"),
        ("Give one series its own study", "pacsvault study split 1.2.840.1 --series 1.2.840.1.3 --yes"),
    ]))]
    Split {
        #[command(flatten)]
        selection: InstanceSelection,
        /// Split the study. Without this flag, the command only shows the plan
        #[arg(long)]
        yes: bool,
    },
    /// Send a study to a DICOM peer
    ///
    /// A gateway sends the instances with C-STORE, as it would for a C-MOVE. The peer needs only an
    /// address. You need the reader role.
    #[command(after_help = examples(&[
        ("Send a study to a workstation", "pacsvault study send 1.2.840.1 --to VIEWER"),
    ]))]
    Send {
        /// Study Instance UID
        #[arg(value_name = "UID", value_parser = parse_study)]
        study: Uid,
        /// AE title of the peer
        #[arg(long, value_name = "PEER")]
        to: String,
        /// Gateway that sends the study [default: the first ready one that can reach the peer]
        #[arg(long, value_name = "GATEWAY")]
        through: Option<String>,
    },
    /// Show a study's chain of custody from the audit log
    #[command(after_help = examples(&[
        ("Show who stored, read, changed or deleted a study", "pacsvault study history 1.2.840.1"),
        (
            "Export the same records with a cryptographic proof",
            "pacsvault security audit export --study 1.2.840.1 --out history.jsonl",
        ),
    ]))]
    History {
        /// Study Instance UID
        #[arg(value_name = "UID", value_parser = parse_study)]
        study: Uid,
    },
    /// Re-encode a study with another profile
    ///
    /// Re-encoding runs in the background and does not change the content, versions or keys of the
    /// study's objects. `pacsvault object stat` shows the current profile of an object.
    #[command(after_help = examples(&[
        ("Move a study to the profile \"archive\"", "pacsvault study set-profile 1.2.840.1 archive"),
        ("Stop re-encoding the study", "pacsvault study set-profile 1.2.840.1 --clear"),
    ]))]
    SetProfile {
        /// Study Instance UID
        #[arg(value_name = "UID", value_parser = parse_study)]
        study: Uid,
        /// Name of a profile, as shown by `pacsvault storage profile list`
        #[arg(required_unless_present = "clear", conflicts_with = "clear")]
        profile: Option<ProfileName>,
        /// Remove the assignment. Each object keeps the profile that it has now
        #[arg(long)]
        clear: bool,
    },
    /// Write a synthetic CT study to a directory, for testing
    #[command(after_help = examples(&[
        ("Generate a study and store it", "pacsvault study generate ./study --slices 100\npacsvault study put ./study"),
    ]))]
    Generate(StudyGenerate),
}

#[derive(Debug, Args)]
pub struct StudyPut {
    /// DICOM files, or directories that contain them
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<PathBuf>,
    #[command(flatten)]
    write: WriteOptions,
    /// Store each file with its own write, and leave packing to the cluster
    #[arg(long)]
    no_pack: bool,
}

#[derive(Debug, Args)]
pub struct StudyImport {
    #[command(flatten)]
    pub files: StudyPut,
    /// Assign the studies to this patient, with a correction. Write ID@ISSUER to specify the issuer
    #[arg(long, value_name = "ID", group = "identity")]
    pub patient: Option<String>,
    /// Keep the patient IDs, and assign this issuer to those that have none
    #[arg(long, value_name = "ISSUER", group = "identity", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub issuer: Option<String>,
    /// Continue although the images have another name, birth date or sex than the patient
    #[arg(long)]
    pub force: bool,
    /// Store the files. Without this flag, the command only shows the plan
    #[arg(long, requires = "identity")]
    pub yes: bool,
}

impl From<StudyPut> for upload::Options {
    fn from(
        StudyPut {
            paths,
            write,
            no_pack,
        }: StudyPut,
    ) -> Self {
        Self {
            paths,
            study: None,
            bucket: None,
            name: None,
            media_type: DEFAULT_MEDIA_TYPE.to_owned(),
            profile: write.profile,
            strict: write.strict,
            receipts: write.receipts,
            jobs: write.concurrency.jobs,
            pack: !no_pack,
            default_issuer: None,
        }
    }
}

#[derive(Debug, Args)]
pub struct StudyGet {
    /// Study Instance UID. It can be omitted with `--series`, which makes the lookup slower
    #[arg(value_name = "UID", value_parser = parse_study, required_unless_present = "series")]
    study: Option<Uid>,
    /// Download only this series
    #[arg(long, value_name = "UID")]
    series: Option<Uid>,
    /// Directory for the files [default: the current directory]
    #[arg(long, short, value_name = "PATH")]
    out: Option<PathBuf>,
    /// Also download older versions that have different content, as `NAME.vN.EXTENSION`
    #[arg(long)]
    all_versions: bool,
    /// Download instances exactly as they were received, including rejected ones. The files match
    /// their receipts, but can name the wrong patient
    #[arg(long)]
    original: bool,
    #[command(flatten)]
    concurrency: Jobs,
    #[command(flatten)]
    point_in_time: AsOf,
}

impl From<StudyGet> for Get {
    fn from(
        StudyGet {
            study,
            series,
            out,
            all_versions,
            original,
            concurrency,
            point_in_time,
        }: StudyGet,
    ) -> Self {
        Self {
            object: None,
            study,
            series,
            out,
            version_number: None,
            all_versions,
            original,
            range: None,
            jobs: concurrency.jobs,
            point_in_time,
        }
    }
}

#[derive(Debug, Args)]
pub struct StudyRestore {
    /// Study Instance UIDs
    #[arg(value_name = "UID", value_parser = parse_study_name, conflicts_with = "patient")]
    studies: Vec<String>,
    /// Restore this patient's studies, including deleted ones. Write ID@ISSUER to specify the
    /// issuer
    #[arg(long, value_name = "ID")]
    patient: Option<String>,
    /// Time to return to, such as '2025-05-03 14:00' (UTC) or 2h (two hours ago)
    #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
    as_of: WallMillis,
    /// Also move objects that were created after that time to the trash
    #[arg(long)]
    delete_newer: bool,
    /// Also undo the corrections, patient merges and demographic updates since that time. This affects
    /// all studies of those patients
    #[arg(long)]
    undo_identity: bool,
    /// Restore the data. Without this flag, the command only shows the plan
    #[arg(long)]
    yes: bool,
}

impl From<StudyRestore> for Restore {
    fn from(
        StudyRestore {
            studies,
            patient,
            as_of,
            delete_newer,
            undo_identity,
            yes,
        }: StudyRestore,
    ) -> Self {
        Self {
            names: studies,
            patient,
            as_of: Some(as_of),
            version_number: None,
            delete_newer,
            undo_identity,
            yes,
        }
    }
}

#[derive(Debug, Args)]
pub struct Correct {
    /// Study Instance UID
    #[arg(value_name = "UID", value_parser = parse_study)]
    pub study: Uid,
    /// Corrected values. An empty value clears the attribute
    #[arg(value_name = "ATTRIBUTE=VALUE")]
    pub values: Vec<String>,
    /// Reason, which is stored with the correction. Required for any change
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
    /// If the study has instances of several patients, correct only those received for this one.
    /// Specify ID, ID@ISSUER, or the name of a patient without an ID. Can be repeated
    #[arg(
        long = "original-patient",
        value_name = "PATIENT",
        requires = "values",
        conflicts_with = "revert_to"
    )]
    pub original_patients: Vec<String>,
    /// Continue although the images have another name, birth date or sex than the patient
    #[arg(long)]
    pub force: bool,
    /// Return to the values after correction number N, or to the original values if N is 0
    #[arg(long, value_name = "N", conflicts_with = "values")]
    pub revert_to: Option<u32>,
}

/// The instances of a study that a command applies to.
#[derive(Debug, Args)]
pub struct InstanceSelection {
    /// Study Instance UID
    #[arg(value_name = "UID", value_parser = parse_study)]
    pub study: Uid,
    /// Select only this series. Can be repeated
    #[arg(long, value_name = "UID")]
    pub series: Vec<Uid>,
    /// Select only the instance with this SOP Instance UID. Can be repeated
    #[arg(long = "instance", value_name = "UID")]
    pub instances: Vec<Uid>,
    /// Select only the instances of this patient. Write ID@ISSUER to specify the issuer
    #[arg(long, value_name = "ID")]
    pub patient: Option<String>,
}

/// The reasons of the IHE Imaging Object Change Management profile.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum ReasonCode {
    /// The images are not diagnostic. They stay hidden if they are stored again
    Quality,
    /// The images could harm a patient. They cannot be stored again
    PatientSafety,
    /// The images belong to another patient or order. They cannot be stored again
    IncorrectWorklistEntry,
    /// The sender no longer retains the images. They become visible if they are stored again
    RetentionExpired,
}

#[derive(Debug, Args)]
pub struct StudyGenerate {
    /// Directory for the files
    pub dir: PathBuf,
    /// Number of CT slices, of 512 KiB each
    #[arg(long, value_name = "N", default_value_t = 32)]
    pub slices: u32,
    /// Number of 512 KiB frames in an additional multi-frame instance, or 0 for no such instance
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=4096))]
    pub frames: u32,
    /// Seed for the UIDs and the pixel data. Each seed produces a different study
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
}
