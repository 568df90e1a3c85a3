//! The `security key backup` and `security key restore` commands, which write and read a bundle of the key files that
//! disaster recovery requires.

use std::path::{Path, PathBuf};

use pacsvault_admin::key_bundle::{self, CA_KEY_FILE, Omission, Options, Restored};
use pacsvault_cli_args::KeyBackup;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Report, eprint_line, path_text},
};

/// Writes the key bundle of the keyring at `path`.
pub fn backup(context: &Context, path: &Path, args: &KeyBackup) -> Result<(), Failure> {
    let options = Options {
        shares: &args.shares,
        repository: args.repo.as_deref(),
        password_file: args.password_file.as_deref(),
        extra_files: &args.include,
    };
    let out = args
        .out
        .clone()
        .unwrap_or_else(|| key_bundle::default_path(path));
    let names = key_bundle::create(path, &out, &options, print_omission)?;
    context.out.print(&BundleCreated { path: &out, names });
    Ok(())
}

fn print_omission(omission: Omission) {
    match omission {
        Omission::CaKey => eprint_line(format!(
            "note: {CA_KEY_FILE} is not in the keyring's directory and is not included in the \
             bundle. Back it up separately; it is required to issue certificates for new nodes"
        )),
        Omission::RepositoryPassword => eprint_line(
            "note: the bundle does not include the password of a backup repository; add \
             --password-file to include it",
        ),
    }
}

/// Restores the files of the key bundle at `path` to `dir`.
pub fn restore(
    context: &Context,
    path: &Path,
    dir: &Path,
    shares: &[PathBuf],
) -> Result<(), Failure> {
    let restored = key_bundle::restore(path, dir, shares)?;
    context.out.print(&BundleRestored { restored, dir });
    Ok(())
}

/// A new key bundle, and the names of the files in it.
struct BundleCreated<'a> {
    path: &'a Path,
    names: Vec<String>,
}

impl Report for BundleCreated<'_> {
    fn json(&self) -> Value {
        json!({"bundle": path_text(self.path), "files": self.names})
    }

    fn text(&self) -> String {
        format!(
            "Wrote the key bundle {}, which contains {}.\nGive a copy to each holder of a \
             recovery share. Do not store it in the backup repository, because you need the \
             bundle to decrypt that repository.",
            path_text(self.path),
            self.names.join(", ")
        )
    }
}

/// The files that were restored from a key bundle.
struct BundleRestored<'a> {
    restored: Restored,
    dir: &'a Path,
}

impl Report for BundleRestored<'_> {
    fn json(&self) -> Value {
        let Restored { cluster, names } = &self.restored;
        json!({"cluster": cluster.to_string(), "dir": path_text(self.dir), "files": names})
    }

    fn text(&self) -> String {
        let Restored { cluster, names } = &self.restored;
        format!(
            "Restored the keys of cluster {cluster} ({}) to {}.\nTo continue the recovery, see \
             docs/runbooks/disaster-recovery.md.",
            names.join(", "),
            path_text(self.dir)
        )
    }
}
