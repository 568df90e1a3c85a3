//! Arguments of `pacsvault security key`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use pacsvault_model::ids::Tenant;

use crate::examples::examples;

#[derive(Debug, Subcommand)]
pub enum Key {
    /// Show the key generations, their provider and their usage
    ///
    /// After a rotation, the number of versions that use the old generation falls to 0 as their
    /// keys are rewrapped.
    #[command(after_help = examples(&[
        ("Show the keys of the cluster", "pacsvault security key status"),
        ("Show the state of a keyring", "pacsvault security key status --keyring pki/keyring.toml"),
    ]))]
    Status,
    /// Write a keyring that has only the keys of some tenants
    ///
    /// Give each gateway and application a keyring for the tenants that it serves, so that it
    /// cannot decrypt the data of other tenants. Nodes need the complete keyring.
    ///
    /// The command replaces an earlier restricted keyring, but never a complete one.
    #[command(after_help = examples(&[
        (
            "Write the keyring of a gateway that serves the tenant main",
            "pacsvault security key restrict main --keyring pki/keyring.toml \\\n  --out pki/gateway-keyring.toml",
        ),
        ("Include two tenants", "pacsvault security key restrict main clinic --out gateway-keyring.toml"),
    ]))]
    Restrict {
        /// Tenants whose keys are included
        #[arg(required = true, value_name = "TENANT")]
        tenants: Vec<Tenant>,
        /// File to write the restricted keyring to
        #[arg(long, short, value_name = "PATH")]
        out: PathBuf,
    },
    /// Write the key of an object store node that has no keyring
    ///
    /// The key hides the tenant and study of each shard from the object storage provider. It cannot
    /// decrypt studies. It is derived from the keyring and never changes, so you can write it again
    /// at any time.
    #[command(after_help = examples(&[
        ("Write the key", "pacsvault security key object-store --keyring pki/keyring.toml --out object-store.key"),
    ]))]
    ObjectStore {
        /// File to write the key to, which must not exist
        #[arg(long, short, value_name = "PATH")]
        out: PathBuf,
    },
    /// Replace the encryption keys with a new generation
    ///
    /// The hosts fetch the new generation automatically, and the cluster uses it as soon as all of
    /// them have it, including backup jobs. The keys of stored objects are then rewrapped in the
    /// background. The data itself is not rewritten.
    ///
    /// On Kubernetes, the command changes only the local keyring, which you then put into the Secret.
    #[command(after_help = examples(&[
        ("Read three shares from files", "pacsvault security key rotate share-1.txt share-4.txt share-5.txt"),
        ("Type the shares, one per line, and then press Ctrl-D", "pacsvault security key rotate -"),
    ]))]
    Rotate {
        /// Share files, or `-` for standard input [default: recovery.key next to the keyring]
        #[arg(value_name = "SHARE")]
        shares: Vec<PathBuf>,
        /// Key bundle to update [default: keys.bundle in the administration directory]
        #[arg(long, value_name = "FILE")]
        bundle: Option<PathBuf>,
    },
    /// Remove unused key generations from the keyring
    ///
    /// Erased studies can leave encrypted data on disks and in disk images. After the old
    /// generations are removed, the keyring can no longer decrypt data that was encrypted with
    /// them.
    ///
    /// The command first checks that every node and gateway uses the active generation. Afterward,
    /// the cluster rejects writes that use a retired one.
    ///
    /// You must first export recovery shares with `pacsvault security key export`, because rebuilding a lost
    /// catalog requires the old generations. Anyone who has the root key or enough shares can still
    /// derive them.
    #[command(after_help = examples(&[
        ("Retire old generations after rewrapping has finished", "pacsvault security key retire"),
    ]))]
    Retire {
        /// Continue even if a node or gateway does not use the active generation or does not respond
        #[arg(long)]
        force: bool,
    },
    /// Split the root key into recovery shares
    ///
    /// Print the shares and give them to different people in different buildings. Fewer shares than
    /// the threshold reveal nothing about the key. You can then delete recovery.key, because
    /// `pacsvault security key import` recreates it.
    ///
    /// Shares remain valid after a rotation. Shares from different exports cannot be combined.
    #[command(after_help = examples(&[
        (
            "Print five shares, any three of which recover the key",
            "pacsvault security key export --keyring pki/keyring.toml --shares 5 --threshold 3",
        ),
        ("Write each share to a file", "pacsvault security key export --out ./shares"),
    ]))]
    Export {
        /// Number of shares to create
        #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u8).range(2..=50))]
        shares: u8,
        /// Number of shares that are needed to recover the key
        #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(2..=50))]
        threshold: u8,
        /// Directory for the share files [default: print the shares]
        #[arg(long, short, value_name = "PATH")]
        out: Option<PathBuf>,
    },
    /// Recreate recovery.key and a lost keyring from recovery shares
    ///
    /// If the keyring does not exist, it is recreated for the cluster whose ca.pem is in the same
    /// directory.
    #[command(after_help = examples(&[
        (
            "Read three shares from files",
            "pacsvault security key import --keyring pki/keyring.toml \\\n  share-1.txt share-4.txt share-5.txt",
        ),
        ("Type the shares, one per line, and then press Ctrl-D", "pacsvault security key import --keyring pki/keyring.toml -"),
        ("Recreate the keyring from recovery.key", "pacsvault security key import --keyring pki/keyring.toml pki/recovery.key"),
    ]))]
    Import {
        /// Share files, recovery.key, or `-` for standard input
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Number of generations in a recreated keyring. Extra generations are harmless, but too
        /// few leave data unreadable
        #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
        generations: u32,
    },
    /// Save the keyring, CA and backup password in an encrypted bundle
    ///
    /// The recovery shares decrypt the bundle. With the bundle, enough shares and the backup
    /// repository, you can rebuild the cluster on new machines; see
    /// docs/runbooks/disaster-recovery.md. Run the command again when the password changes. It
    /// keeps the other contents of an existing bundle.
    #[command(after_help = examples(&[
        (
            "Create a bundle that includes the S3 credentials of the repository",
            "pacsvault security key backup --out keys.bundle --password-file password \\\n  \
             --repo s3:https://s3.example.org/backup --include s3.env",
        ),
        (
            "Create a bundle without access to recovery.key",
            "pacsvault security key backup --out keys.bundle share-1.txt share-4.txt share-5.txt",
        ),
    ]))]
    Backup(KeyBackup),
    /// Extract the files from a key bundle
    ///
    /// Use this command for disaster recovery, or to test that a bundle and its shares work.
    #[command(after_help = examples(&[
        (
            "Decrypt a bundle with three share files",
            "pacsvault security key restore keys.bundle --out pki \\\n  share-1.txt share-4.txt share-5.txt",
        ),
        ("Type the shares, one per line, and then press Ctrl-D", "pacsvault security key restore keys.bundle --out pki -"),
    ]))]
    Restore {
        /// File written by `pacsvault security key backup`
        bundle: PathBuf,
        /// Share files, recovery.key, or `-` for standard input
        #[arg(required = true, value_name = "SHARE")]
        shares: Vec<PathBuf>,
        /// Directory for the extracted files. Existing files are never overwritten
        #[arg(long, short = 'o', value_name = "PATH")]
        out: PathBuf,
    },
    /// Protect the keyring with a key management service or an HSM
    ///
    /// With an external provider, a copy of keyring.toml is not enough to decrypt any data.
    #[command(subcommand)]
    Provider(Provider),
}

#[derive(Debug, Args)]
pub struct KeyBackup {
    /// Share files, or `-` for standard input [default: recovery.key next to the keyring]
    #[arg(value_name = "SHARE")]
    pub shares: Vec<PathBuf>,
    /// Bundle to create or update [default: keys.bundle in the administration directory]
    #[arg(long, short, value_name = "PATH")]
    pub out: Option<PathBuf>,
    /// Location of the backup repository
    #[arg(
        long,
        short = 'r',
        value_name = "REPOSITORY",
        env = "RESTIC_REPOSITORY",
        hide_env_values = true
    )]
    pub repo: Option<String>,
    /// File that contains the repository password
    #[arg(long, short = 'p', value_name = "FILE", env = "RESTIC_PASSWORD_FILE")]
    pub password_file: Option<PathBuf>,
    /// Add a small text file, such as S3 credentials, an SSH key or a former CA certificate. Can be
    /// repeated
    #[arg(long, value_name = "FILE")]
    pub include: Vec<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub enum Provider {
    /// Store the keys unencrypted in keyring.toml
    #[command(after_help = examples(&[
        ("Stop using an external provider", "pacsvault security key provider file --keyring pki/keyring.toml"),
    ]))]
    File,
    /// Protect the keyring with HashiCorp Vault or OpenBao
    ///
    /// The keyring is encrypted with a key of the Transit secrets engine. Every node and gateway
    /// that has the keyring contacts the server every 20 seconds. If the server is unreachable or
    /// denies access, writes stop within a minute and reads stop within an hour.
    #[command(after_help = examples(&[
        (
            "Create a Transit key and protect the keyring with it",
            "vault secrets enable transit && vault write -f transit/keys/pacsvault\n\
             pacsvault security key provider vault --keyring pki/keyring.toml \\\n  \
             --address https://vault.example.org:8200 --key-name pacsvault \\\n  \
             --token-file /etc/pacsvault/vault-token \\\n  \
             --server-ca /etc/pacsvault/vault-ca.pem",
        ),
    ]))]
    Vault(Vault),
    /// Protect the keyring with an HSM or another PKCS #11 token
    ///
    /// Every machine that has the keyring needs access to the token, or to a token with the same
    /// key.
    #[command(after_help = examples(&[
        (
            "Create an AES key in SoftHSM and protect the keyring with it",
            "pkcs11-tool --module /usr/lib/softhsm/libsofthsm2.so --login \\\n  \
             --keygen --key-type AES:32 --label pacsvault\n\
             pacsvault security key provider pkcs11 --keyring pki/keyring.toml \\\n  \
             --module /usr/lib/softhsm/libsofthsm2.so --token-label hospital \\\n  \
             --key-name pacsvault --pin-file /etc/pacsvault/pin",
        ),
    ]))]
    Pkcs11(Pkcs11),
}

#[derive(Debug, Args)]
pub struct Vault {
    /// URL of the server
    #[arg(long, value_name = "ADDRESS")]
    pub address: String,
    /// Name of the Transit key
    #[arg(long, value_name = "NAME")]
    pub key_name: String,
    /// Mount path of the Transit secrets engine
    #[arg(long, value_name = "PATH", default_value = "transit")]
    pub mount: String,
    /// File with a token that is allowed to encrypt and decrypt. It must have the same path on
    /// every machine
    #[arg(long, value_name = "FILE")]
    pub token_file: PathBuf,
    /// CA certificates for verifying the server, required for HTTPS. The file must have the same
    /// path on every machine
    #[arg(long, value_name = "FILE")]
    pub server_ca: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct Pkcs11 {
    /// PKCS #11 library. It must have the same path on every machine
    #[arg(long, value_name = "FILE")]
    pub module: PathBuf,
    /// Label of the token
    #[arg(long, value_name = "LABEL")]
    pub token_label: String,
    /// Label of an AES key on the token
    #[arg(long, value_name = "NAME")]
    pub key_name: String,
    /// File that contains the user PIN. It must have the same path on every machine
    #[arg(long, value_name = "FILE")]
    pub pin_file: PathBuf,
}
