//! Arguments of `pacsvault access key`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use pacsvault_model::policy::access_keys::ACCESS_KEY_ROLES;

use crate::examples::examples;

#[derive(Debug, Subcommand)]
pub enum AccessKey {
    /// Create an access key for a person or an application
    ///
    /// The secret is shown only once.
    ///
    /// A reader can list and read objects. A writer can store and tag objects, set legal holds and
    /// extend retention. A curator can read and delete objects, remove legal holds, and create and
    /// configure buckets. An operator can bypass retention in governance mode.
    #[command(after_help = examples(&[
        ("Create a key for all buckets of the tenant", "pacsvault access key create admin"),
        ("Create a key for selected buckets", "pacsvault access key create pacs --bucket images --bucket 'pacs-*'"),
        (
            "Import existing credentials from another S3 service",
            "pacsvault access key create restic --bucket backups \\\n  --access-key-id OLDKEY --secret-file old.secret",
        ),
    ]))]
    Create(Create),
    /// List access keys and their roles, without secrets
    #[command(after_help = examples(&[("List the keys", "pacsvault access key list")]))]
    List,
    /// Grant roles in buckets to an access key
    #[command(after_help = examples(&[
        (
            "Let a key read and write another bucket",
            "pacsvault access key grant pacs --bucket reports --role reader,writer",
        ),
    ]))]
    Grant(BucketRoles),
    /// Revoke roles in buckets from an access key
    ///
    /// The command fails if a wildcard grant would still give the key one of the roles. To remove
    /// the key itself, use `pacsvault access key delete`.
    #[command(after_help = examples(&[
        ("Revoke the curator role in one bucket", "pacsvault access key revoke pacs --bucket images --role curator"),
    ]))]
    Revoke(BucketRoles),
    /// Replace the secret of an access key
    ///
    /// The key keeps its ID and roles, and the old secret stops working within seconds. To change
    /// credentials without an interruption, create a second key instead. After disaster recovery,
    /// every access key must be rotated.
    #[command(after_help = examples(&[
        ("Generate a new secret", "pacsvault access key rotate pacs"),
        ("Set the secret from a file", "pacsvault access key rotate pacs --secret-file pacs.secret"),
    ]))]
    Rotate {
        /// Name of the access key
        name: String,
        /// Read the secret from this file instead of generating one
        #[arg(long, value_name = "FILE")]
        secret_file: Option<PathBuf>,
    },
    /// Permanently delete an access key
    ///
    /// URLs that were presigned with the key stop working. Objects that were stored with it are not
    /// affected.
    #[command(after_help = examples(&[("Delete a key", "pacsvault access key delete pacs")]))]
    Delete {
        /// Name of the access key
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct Create {
    /// Name of the person or application. It appears in the audit log as s3/NAME
    pub name: String,
    /// Bucket name, `PREFIX*` or `*`. Can be repeated
    #[arg(long, value_name = "BUCKET", default_value = "*")]
    pub bucket: Vec<String>,
    /// Roles in those buckets, comma-separated
    #[arg(
        long,
        value_name = "ROLE",
        value_delimiter = ',',
        value_parser = ACCESS_KEY_ROLES,
        default_value = "reader,writer,curator"
    )]
    pub role: Vec<String>,
    /// Use this access key ID instead of generating one
    #[arg(long, value_name = "ID", requires = "secret_file")]
    pub access_key_id: Option<String>,
    /// Read the secret from this file instead of generating one. Requires `--access-key-id`
    #[arg(long, value_name = "FILE", requires = "access_key_id")]
    pub secret_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct BucketRoles {
    /// Name of the access key
    pub name: String,
    /// Bucket name, `PREFIX*` or `*`. Can be repeated
    #[arg(long, required = true, value_name = "BUCKET")]
    pub bucket: Vec<String>,
    /// Roles in those buckets, comma-separated
    #[arg(long, required = true, value_name = "ROLE", value_delimiter = ',', value_parser = ACCESS_KEY_ROLES)]
    pub role: Vec<String>,
}
