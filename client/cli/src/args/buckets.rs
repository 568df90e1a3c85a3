//! Arguments of buckets, and of the key pairs that reach them over S3.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use pacsvault_model::policy::key_pair::KEY_PAIR_ROLES;

/// Buckets.
#[derive(Debug, Subcommand)]
pub enum Bucket {
    /// The buckets of the tenant, with versioning, Object Lock and size
    #[command(
        after_help = "Examples:\n  pacsvault bucket list\n  pacsvault ls @backups      what is in one\n\nThe sums are of current versions, with delete markers and the parts of unfinished uploads.\nBuckets are made and set up over S3: `aws s3 mb s3://backups`."
    )]
    List,
}

/// Key pairs.
#[derive(Debug, Subcommand)]
pub enum KeyPair {
    /// Make one for a person or a system; its secret is shown this once
    #[command(
        after_help = "Examples:\n  pacsvault key-pair create admin                    all buckets of the tenant\n  pacsvault key-pair create pacs --bucket images --bucket 'pacs-*'\n  pacsvault key-pair create research --bucket studies      reads what came over DICOM, and nothing else\n  pacsvault key-pair create restic --bucket backups --access-key-id OLDKEY --secret-file old.secret\n\nRoles: a reader lists and reads. A writer puts, tags, sets legal holds and extends retention. A curator reads,\ndeletes, ends legal holds, and makes and sets up buckets. An operator overrides retention in governance mode."
    )]
    Create(Create),
    /// All key pairs and their roles; never their secrets
    #[command(after_help = "Example:\n  pacsvault key-pair list")]
    List,
    /// Give a key pair more roles, or take some away
    #[command(
        after_help = "Examples:\n  pacsvault key-pair grant pacs --bucket reports --role reader,writer\n  pacsvault key-pair grant pacs --bucket images --role curator --undo"
    )]
    Grant {
        /// Of the key pair
        name: String,
        /// A bucket, 'PREFIX*' or '*'; may be repeated
        #[arg(long, required = true)]
        bucket: Vec<String>,
        /// Which, with commas between them
        #[arg(long, required = true, value_delimiter = ',', value_parser = KEY_PAIR_ROLES)]
        role: Vec<String>,
        /// Take them away
        #[arg(long)]
        undo: bool,
    },
    /// Give a key pair another secret; its ID and roles stay. After a bare restore each needs one
    #[command(
        after_help = "Examples:\n  pacsvault key-pair rekey pacs\n  pacsvault key-pair rekey pacs --secret-file pacs.secret"
    )]
    Rekey {
        /// Of the key pair
        name: String,
        /// Take the secret in this file instead of drawing one
        #[arg(long, value_name = "FILE")]
        secret_file: Option<PathBuf>,
    },
    /// End a key pair for good, and the URLs that were presigned with it
    #[command(
        after_help = "Example:\n  pacsvault key-pair revoke pacs\n\nWhat it has stored stays. To change a secret without a pause, make a second key pair first."
    )]
    Revoke {
        /// Of the key pair
        name: String,
    },
}

/// A new key pair.
#[derive(Debug, Args)]
pub struct Create {
    /// Of the person or system. The audit log calls it s3/NAME
    pub name: String,
    /// A bucket, 'PREFIX*' or '*'; may be repeated. No star reaches the bucket `studies`
    #[arg(long, default_value = "*")]
    pub bucket: Vec<String>,
    /// Its roles there, with commas between them
    #[arg(long, value_delimiter = ',', value_parser = KEY_PAIR_ROLES, default_value = "reader,writer,curator")]
    pub role: Vec<String>,
    /// It may also read all images of the tenant, in the bucket `studies`
    #[arg(long)]
    pub studies: bool,
    /// Keep the access key ID that a system has from another store
    #[arg(long, value_name = "ID", requires = "secret_file")]
    pub access_key_id: Option<String>,
    /// The secret that goes with it
    #[arg(long, value_name = "FILE", requires = "access_key_id")]
    pub secret_file: Option<PathBuf>,
}
