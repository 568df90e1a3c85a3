//! Arguments of `pacsvault exchange research`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use pacsvault_model::ids::Uid;

use crate::examples::examples;

#[derive(Debug, Subcommand)]
pub enum Research {
    /// Create the secret key of a research project
    ///
    /// The key determines the project's pseudonyms, UIDs and date offsets. Back it up, and never
    /// give it to the recipients of the data. The command does not replace an existing file, and
    /// does not need a cluster.
    #[command(after_help = examples(&[
        ("Create a key", "pacsvault exchange research create-key trial-17.key"),
    ]))]
    CreateKey {
        /// File to create
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Write de-identified copies of the studies that match a search
    ///
    /// The command exports every series of the studies that `pacsvault find` lists for the same
    /// conditions. It applies the basic profile of DICOM PS3.15 Annex E. Pixel values are not
    /// inspected, so review the images before you release them.
    ///
    /// Instances that cannot be de-identified, such as reports and screenshots, are excluded and
    /// listed. The list contains original UIDs, so do not release it. Exclusions do not change the
    /// exit code.
    #[command(after_help = examples(&[
        ("Export the studies that have a label", "pacsvault exchange research export Label=trial-17 --project-key trial-17.key --out cohort"),
        ("Keep the intervals between studies", "pacsvault exchange research export PatientID=4711 --project-key a.key --retain shifted-dates --out case"),
    ]))]
    Export(Export),
}

#[derive(Debug, Args)]
pub struct Export {
    /// Search conditions, as in `pacsvault find`
    #[arg(value_name = "WORD|ATTRIBUTE=VALUE", required_unless_present = "all")]
    pub conditions: Vec<String>,
    /// Export all studies of the tenant
    #[arg(long, conflicts_with = "conditions")]
    pub all: bool,
    /// New or empty directory for the files
    #[arg(long, short, value_name = "PATH")]
    pub out: PathBuf,
    /// Key file from `pacsvault exchange research create-key`
    #[arg(long, value_name = "FILE")]
    pub project_key: PathBuf,
    /// Comma-separated kinds of information to retain
    #[arg(long, value_name = "OPTION", value_enum, value_delimiter = ',')]
    pub retain: Vec<Retain>,
    /// Comma-separated descriptive attributes to keep unchanged, such as `SeriesDescription`. The
    /// files then do not conform to the profile, and you must check the text for names
    #[arg(
        long = "keep-attribute",
        value_name = "ATTRIBUTE",
        value_delimiter = ','
    )]
    pub keep: Vec<String>,
    /// Also export the secondary images, ultrasound images or photographs of this series, because you
    /// have checked that they show nothing that identifies a patient. Can be repeated
    #[arg(long, value_name = "UID")]
    pub reviewed_series: Vec<Uid>,
    /// Like --reviewed-series, for all images of this SOP class. Can be repeated
    #[arg(long, value_name = "UID")]
    pub reviewed_sop_class: Vec<Uid>,
}

/// An option of the de-identification profile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Retain {
    ShiftedDates,
    PatientCharacteristics,
    DeviceIdentity,
    SafePrivate,
}
