//! Creates and loads the keyring and the root key, for the `key`, `pki` and `cluster` commands.

use std::{
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
};

use pacsvault_files::Taken;
use pacsvault_keys::{
    Guarded, Keyring, RootKey,
    file::{KEYRING, ROOT_KEY},
    shares,
};
use pacsvault_model::ids::ClusterId;
use pacsvault_ports::peer::ErrorCode;

use crate::{
    failure::Failure,
    output::{path_text, remark},
};

/// Refuses a folder that has keys already: they may be all that opens what somebody has stored.
pub fn refuse_others(dir: &Path) -> Result<(), Failure> {
    let there = [KEYRING, ROOT_KEY].map(|name| dir.join(name)).into_iter().find(|path| path.exists());
    there.map_or(Ok(()), |path| {
        let text =
            format!("cannot create encryption keys: {} already exists and is never overwritten", path_text(&path));
        Err(Failure::failed(ErrorCode::FileError, text).hint("use a different directory for a new cluster"))
    })
}

/// Makes the first keyring of a cluster, and its root key, beside `ca.pem`.
pub fn create(dir: &Path, cluster: ClusterId) -> Result<(), Failure> {
    let root = RootKey::draw();
    root.save(&dir.join(ROOT_KEY))?;
    let keyring = Keyring::first(cluster, &root);
    Ok(Guarded { keyring, provider: None }.save(&dir.join(KEYRING), Taken::Keep)?)
}

/// Says what hangs on the keys, before there is anything to lose.
pub fn remind(keyring: Option<&Path>) {
    let known = keyring.and_then(|path| Some((path, Guarded::load(path).ok()?.keyring.exported)));
    let next = match known {
        Some((_, Some(_))) => return,
        Some((path, None)) => {
            format!("Export recovery shares with `pacsvault key export --keyring {}`.", path_text(path))
        }
        None => "If you have not exported recovery shares yet, run `pacsvault key export`.".to_owned(),
    };
    remark(format!(
        "WARNING: All data in this cluster is encrypted. If you lose the encryption keys, it is permanently lost. \
         {next}"
    ));
}

/// The keyring at `path`.
pub fn load(path: &Path) -> Result<Guarded, Failure> {
    let hint =
        "if the keyring is lost, recover it from the recovery shares or recovery.key with `pacsvault key import`";
    Guarded::load(path).map_err(|error| Failure::from(error).hint(hint))
}

/// The root key beside the keyring at `path`.
pub fn root_key(path: &Path) -> Result<RootKey, Failure> {
    let hint = "run this command on the machine that has recovery.key, or recover that file from the recovery shares \
                with `pacsvault key import`";
    RootKey::load(&path.with_file_name(ROOT_KEY)).map_err(|error| Failure::from(error).hint(hint))
}

/// The root key of `cluster` in files with its shares; `-` is standard input.
pub fn root_in(files: &[PathBuf], cluster: ClusterId) -> Result<RootKey, Failure> {
    let mut texts = Vec::new();
    for file in files {
        let mut typed = String::new();
        let read = if file.as_os_str() == "-" {
            io::stdin().read_to_string(&mut typed)
        } else {
            fs::File::open(file).and_then(|mut file| file.read_to_string(&mut typed))
        };
        read.map_err(|error| Failure::file("read", file, &error))?;
        texts.push(typed);
    }
    // The whole root key serves as well as its shares.
    let root = match texts.as_slice() {
        [text] if RootKey::parse(text).is_some() => RootKey::parse(text),
        _ => None,
    };
    let joined = root.map_or_else(|| shares::join(cluster, texts.iter().map(String::as_str)), Ok);
    joined.map_err(|error| {
        Failure::from(error)
            .hint("provide distinct shares from the same export; each share states how many are required")
    })
}
