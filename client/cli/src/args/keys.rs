//! Arguments about the cluster's keys.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};

use super::values::parse_span;

/// Keys.
#[derive(Debug, Subcommand)]
pub enum Key {
    /// Show which keys there are, who guards them, and how much needs which of them
    #[command(
        after_help = "Examples:\n  pacsvault key status\n  pacsvault key status --keyring pki/keyring.toml --json\n\nAfter a rotation VERSIONS of the old generation falls to 0 by itself."
    )]
    Status,
    /// Make the next generation of keys; what is stored gets it in the background
    #[command(
        after_help = "Example:\n  pacsvault key rotate --keyring pki/keyring.toml\n\nNeeds recovery.key beside the keyring: `pacsvault key import` makes it of shares. Afterwards give every node\nand gateway the new keyring.toml; they notice by themselves. Content is not written again."
    )]
    Rotate {
        /// New content is written with it after so long: by then everybody should have the new keyring.toml
        #[arg(long = "in", value_name = "TIME", default_value = "1h", value_parser = parse_span)]
        within: Duration,
    },
    /// Give all that is stored the present generation now: for clusters whose nodes have no keys
    #[command(
        after_help = "Example:\n  pacsvault key rewrap\n\nNodes with keys do this by themselves. Needs an operator's certificate and the keyring."
    )]
    Rewrap,
    /// Take the generations that nothing needs any more out of the keyring
    #[command(
        after_help = "Example:\n  pacsvault key rotate && ... && pacsvault key rewrap && pacsvault key retire\n\nThen no keyring opens what erased studies have left on disks and in copies of them. The root key\nstill does, and is needed if the catalog is ever lost: it must be on paper."
    )]
    Retire,
    /// Split the root key into shares for paper: some of them together give all keys back
    #[command(
        after_help = "Examples:\n  pacsvault key export --keyring pki/keyring.toml --shares 5 --threshold 3\n  pacsvault key export --out ./shares\n\nGive the shares to different people, in different buildings. Fewer than the threshold tell nothing.\nThen recovery.key can go: `pacsvault key import` makes it again. Shares stay good after rotations; those\nof two exports do not fit together."
    )]
    Export {
        /// How many shares
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(2..=50))]
        shares: u8,
        /// How many of them are needed
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(2..=50))]
        threshold: u8,
        /// Folder for a file with each share; printed when absent
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
    },
    /// Make recovery.key again of shares, and a lost keyring.toml of shares or of recovery.key
    #[command(
        after_help = "Examples:\n  pacsvault key import --keyring pki/keyring.toml share-1.txt share-4.txt share-5.txt\n  pacsvault key import --keyring pki/keyring.toml -        type them, one line each, then Ctrl-D\n  pacsvault key import --keyring pki/keyring.toml pki/recovery.key\n\nA lost keyring is made for the cluster of the ca.pem beside it."
    )]
    Import {
        /// Files with shares, or recovery.key; `-` for standard input
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Generations of a keyring that is made again: too many do no harm, too few leave studies unreadable
        #[arg(long, default_value_t = 20, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1000))]
        generations: u32,
    },
    /// Put the keyring, the CA and the backup's password into one small file that the shares open
    #[command(
        after_help = "Examples:\n  pacsvault key backup --out keys.bundle --repo s3:https://s3.example/backup --password-file password --with s3.env\n  pacsvault key backup --out keys.bundle share-1.txt share-4.txt share-5.txt\n\nWith this file, enough shares and the repository, empty machines become the cluster again:\ndocs/runbooks/bare-restore.md. Make it anew when the CA, the password or the keys change."
    )]
    Backup(KeyBackup),
    /// Open a file of `key backup` with shares: on an empty machine, or to see that it works
    #[command(
        after_help = "Examples:\n  pacsvault key restore keys.bundle --to pki share-1.txt share-4.txt share-5.txt\n  pacsvault key restore keys.bundle --to pki -        type them, one line each, then Ctrl-D"
    )]
    Restore {
        /// What `key backup` wrote
        bundle: PathBuf,
        /// Files with shares, or recovery.key; `-` for standard input
        #[arg(required = true, value_name = "SHARE")]
        shares: Vec<PathBuf>,
        /// Folder for its files. None is overwritten
        #[arg(long, value_name = "DIR")]
        to: PathBuf,
    },
    /// Say who guards the keyring, so that its file alone opens nothing
    #[command(subcommand)]
    Provider(Provider),
}

/// What goes into a bundle.
#[derive(Debug, Args)]
pub struct KeyBackup {
    /// Files with shares; `-` for standard input. Without any, the recovery.key beside the keyring is taken
    #[arg(value_name = "SHARE")]
    pub shares: Vec<PathBuf>,
    /// The file to write. An older bundle of this cluster is replaced
    #[arg(long, value_name = "FILE")]
    pub out: PathBuf,
    /// Where the backup of content is
    #[arg(long, env = "RESTIC_REPOSITORY", hide_env_values = true)]
    pub repo: Option<String>,
    /// File with that repository's password
    #[arg(long, env = "RESTIC_PASSWORD_FILE", value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// One more small text file, such as credentials for S3, a key for SFTP or the certificate of a former CA
    #[arg(long, value_name = "FILE")]
    pub with: Vec<PathBuf>,
}

/// Who guards a keyring.
#[derive(Debug, Subcommand)]
pub enum Provider {
    /// Nobody: the keys are in keyring.toml itself
    #[command(after_help = "Example:\n  pacsvault key provider file --keyring pki/keyring.toml")]
    File,
    /// The Transit engine of a Vault or OpenBao server
    #[command(
        after_help = "Example:\n  vault secrets enable transit && vault write -f transit/keys/pacsvault\n  pacsvault key provider vault --keyring pki/keyring.toml --address https://vault.hospital.example:8200 \\\n    --name pacsvault --token-file /etc/pacsvault/vault-token --server-ca /etc/pacsvault/vault-ca.pem\n\nEvery node and gateway with the keyring asks that server every 20 s. Once it does not answer, or refuses,\nwrites end within a minute, and reads within the hour."
    )]
    Vault(Vault),
    /// An HSM, or another token with a library for PKCS #11
    #[command(
        after_help = "Example:\n  pkcs11-tool --module /usr/lib/softhsm/libsofthsm2.so --login --keygen --key-type AES:32 --label pacsvault\n  pacsvault key provider pkcs11 --keyring pki/keyring.toml --module /usr/lib/softhsm/libsofthsm2.so \\\n    --token hospital --name pacsvault --pin-file /etc/pacsvault/pin\n\nEvery machine with the keyring needs the token, or one with the same key."
    )]
    Pkcs11(Pkcs11),
}

/// A Transit engine.
#[derive(Debug, Args)]
pub struct Vault {
    /// Where it is
    #[arg(long, value_name = "URL")]
    pub address: String,
    /// Its key
    #[arg(long)]
    pub name: String,
    /// Where the engine is mounted
    #[arg(long, default_value = "transit")]
    pub mount: String,
    /// File with a token that may encrypt and decrypt, on every machine at this place
    #[arg(long, value_name = "FILE")]
    pub token_file: PathBuf,
    /// CA certificates of the server, PEM, on every machine at this place; needed with https
    #[arg(long, value_name = "FILE")]
    pub server_ca: Option<PathBuf>,
}

/// A token.
#[derive(Debug, Args)]
pub struct Pkcs11 {
    /// Its library, on every machine at this place
    #[arg(long, value_name = "FILE")]
    pub module: PathBuf,
    /// Label of the token
    #[arg(long)]
    pub token: String,
    /// Label of an AES key on it
    #[arg(long)]
    pub name: String,
    /// File with the user's PIN, on every machine at this place
    #[arg(long, value_name = "FILE")]
    pub pin_file: PathBuf,
}
