//! The `key backup` and `key restore` commands.

use std::path::{Path, PathBuf};

use pacsvault_admin::key_bundle::{self, CA_KEY, Omission, Options, Restored};
use pacsvault_cli_args::KeyBackup;
use serde_json::json;

use crate::{
    context::Context,
    failure::Failure,
    output::{path_text, remark},
};

/// Writes the key bundle of the keyring at `path`.
pub fn backup(context: &Context, path: &Path, args: &KeyBackup) -> Result<(), Failure> {
    let options = Options {
        shares: &args.shares,
        repository: args.repo.as_deref(),
        password_file: args.password_file.as_deref(),
        extra_files: &args.with,
    };
    let names = key_bundle::create(path, &args.out, &options, print_omission)?;
    context.out.either(&json!({"bundle": path_text(&args.out), "files": names}), || {
        format!(
            "Wrote the key bundle {}, which contains {}.\nGive a copy to each holder of a recovery share. Do not \
             store it in the backup repository, because you need the bundle to decrypt that repository.",
            path_text(&args.out),
            names.join(", ")
        )
    });
    Ok(())
}

fn print_omission(omission: Omission) {
    match omission {
        Omission::CaKey => remark(format!(
            "note: {CA_KEY} is not in the keyring's directory and is not included in the bundle. Back it up \
             separately; it is required to issue certificates for new nodes"
        )),
        Omission::RepositoryPassword => remark(
            "note: the bundle does not include the password of a backup repository; add --password-file to include it",
        ),
    }
}

/// Restores the files of the key bundle at `path` to `dir`.
pub fn restore(context: &Context, path: &Path, dir: &Path, shares: &[PathBuf]) -> Result<(), Failure> {
    let Restored { cluster, names } = key_bundle::restore(path, dir, shares)?;
    context.out.either(&json!({"cluster": cluster.to_string(), "dir": path_text(dir), "files": names}), || {
        format!(
            "Restored the keys of cluster {cluster} ({}) to {}.\nTo continue the recovery, see \
             docs/runbooks/disaster-recovery.md.",
            names.join(", "),
            path_text(dir)
        )
    });
    Ok(())
}
