//! The `key backup` and `key restore` commands. A key bundle is one small file with the keys and certificates, which
//! the recovery shares decrypt.
//!
//! **Invariants.** A restore never replaces a file and can be repeated. The root key is never written to disk.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use pacsvault_files::Taken;
use pacsvault_keys::{
    Guarded,
    bundle::{Bundle, cluster_of, is_name},
    file::{KEYRING, ROOT_KEY},
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_security::{Authority, credentials::Trust};
use serde_json::json;

use crate::{
    args::KeyBackup,
    commands::shared::keyring,
    context::Context,
    failure::Failure,
    output::{path_text, remark},
};

const CA: &str = "ca.pem";
const CA_KEY: &str = "ca.key";
/// Where the backup of content is, and what opens it.
const REPOSITORY: &str = "repository";
const PASSWORD: &str = "repository-password";
/// A bundle is for secrets, not for data.
const FILE_BYTES_MAX: u64 = 256 << 10;

fn read(path: &Path) -> Result<String, Failure> {
    if fs::metadata(path).is_ok_and(|it| it.len() > FILE_BYTES_MAX) {
        return Err(Failure::usage(format!(
            "cannot add {} to the key bundle: the file is larger than 256 KiB",
            path_text(path)
        )));
    }
    fs::read_to_string(path).map_err(|error| Failure::file("read", path, &error))
}

/// Writes the bundle of the keyring at `path`, and of the authority beside it.
pub fn backup(context: &Context, path: &Path, args: &KeyBackup) -> Result<(), Failure> {
    let keyring = keyring::load(path)?.keyring;
    if keyring.exported.is_none() {
        return Err(Failure::usage("cannot create a key bundle: no recovery shares have been exported to decrypt it")
            .hint("run `pacsvault key export` first"));
    }
    let root = match args.shares.as_slice() {
        [] => keyring::root_key(path)?,
        files => keyring::root_in(files, keyring.cluster)?,
    };
    let mut files = BTreeMap::from([(CA.to_owned(), read(&path.with_file_name(CA))?)]);
    if Trust::parse(&files[CA], CA)?.cluster() != keyring.cluster {
        return Err(Failure::usage(format!(
            "cannot create a key bundle: the {CA} next to {} belongs to a different cluster",
            path_text(path)
        )));
    }
    if path.with_file_name(CA_KEY).exists() {
        Authority::open(path.parent().unwrap_or(Path::new("")))?;
        files.insert(CA_KEY.to_owned(), read(&path.with_file_name(CA_KEY))?);
    } else {
        remark(format!(
            "note: {CA_KEY} is not in the keyring's directory and is not included in the bundle. Back it up \
             separately; it is required to issue certificates for new nodes"
        ));
    }
    // A folder is found again from wherever the bundle is opened.
    let whole =
        |repo: &String| std::fs::canonicalize(repo).map_or_else(|_| repo.clone(), |path| path.display().to_string());
    files.extend(args.repo.iter().map(|repo| (REPOSITORY.to_owned(), format!("{}\n", whole(repo)))));
    match &args.password_file {
        Some(file) => drop(files.insert(PASSWORD.to_owned(), read(file)?)),
        None => remark(
            "note: the bundle does not include the password of a backup repository; add --password-file to include it",
        ),
    }
    for file in &args.with {
        let name = file.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if !is_name(name) || [KEYRING, ROOT_KEY].contains(&name) || files.insert(name.to_owned(), read(file)?).is_some()
        {
            let text = format!(
                "cannot add {} to the key bundle: its file name must be unique in the bundle and contain only \
                 letters, digits, '-', '_' and '.'",
                path_text(file)
            );
            return Err(Failure::usage(text));
        }
    }
    let bundle = Bundle { keyring, files };
    if args.out.exists() && cluster_of(&read(&args.out)?) != Some(bundle.keyring.cluster) {
        return Err(Failure::usage(format!(
            "cannot overwrite {}: it is not a key bundle of this cluster",
            path_text(&args.out)
        )));
    }
    pacsvault_files::write(&args.out, bundle.close(&root)?.as_bytes(), 0o600, Taken::Replace)
        .map_err(|error| Failure::file("write", &args.out, &error))?;
    let names = names(&Bundle::open(&read(&args.out)?, &root)?);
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

fn names(bundle: &Bundle) -> Vec<String> {
    [KEYRING.to_owned()].into_iter().chain(bundle.files.keys().cloned()).collect()
}

/// Writes what the bundle at `path` holds into `dir`.
pub fn restore(context: &Context, path: &Path, dir: &Path, shares: &[PathBuf]) -> Result<(), Failure> {
    let text = fs::read_to_string(path).map_err(|error| Failure::file("read", path, &error))?;
    let cluster = cluster_of(&text).ok_or_else(|| {
        Failure::usage(format!(
            "cannot restore keys from {}: the file is corrupt or is not a key bundle",
            path_text(path)
        ))
        .hint("specify the bundle first, followed by the recovery shares")
    })?;
    let bundle = Bundle::open(&text, &keyring::root_in(shares, cluster)?).map_err(|_| {
        Failure::failed(
            ErrorCode::DecryptionFailed,
            format!("cannot decrypt the key bundle {}: the file is corrupt", path_text(path)),
        )
        .hint("use another copy of the bundle")
    })?;
    let (keyring, names) = (dir.join(KEYRING), names(&bundle));
    let is_other = |name: &&String| match bundle.files.get(*name) {
        Some(text) => fs::read_to_string(dir.join(name)).ok().as_ref() != Some(text),
        None => !Guarded::load(&keyring).is_ok_and(|there| there.keyring == bundle.keyring),
    };
    if let Some(name) = names.iter().filter(|name| dir.join(name).exists()).find(is_other) {
        let text =
            format!("cannot restore {}: a different file with this name already exists", path_text(&dir.join(name)));
        return Err(Failure::failed(ErrorCode::FileError, text).hint("restore into an empty directory"));
    }
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|error| Failure::file("create the directory", dir, &error))?;
    for (name, text) in bundle.files.iter().filter(|(name, _)| !dir.join(name).exists()) {
        let (file, mode) = (dir.join(name), if name == CA { 0o644 } else { 0o600 });
        pacsvault_files::write(&file, text.as_bytes(), mode, Taken::Keep)
            .map_err(|error| Failure::file("write", &file, &error))?;
    }
    if !keyring.exists() {
        Guarded { keyring: bundle.keyring, provider: None }.save(&keyring, Taken::Keep)?;
    }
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
