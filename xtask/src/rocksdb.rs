//! Selects a prebuilt RocksDB library, which avoids compiling RocksDB's C++ sources.
//!
//! The library must be exactly the version that the Rust bindings were generated for, so the
//! version is read from `Cargo.lock`. Binaries that link the prebuilt library depend on the cache
//! directory and must not be distributed.

use std::{env, fs, path::PathBuf, sync::OnceLock};

use anyhow::{Context, ensure};

use crate::{conda, tools};

/// The environment variable that names the directory of the shared library that `librocksdb-sys`
/// links. See also `node/kv/build.rs`.
pub const LIB_DIR_VARIABLE: &str = "ROCKSDB_LIB_DIR";
/// Set to `1` to compile RocksDB from source. `librocksdb-sys` defines this variable.
const COMPILE_VARIABLE: &str = "ROCKSDB_COMPILE";

/// Returns the directory of the prebuilt library, installing it on first use. Returns `None`, after
/// printing the reason, if RocksDB has to be compiled from source.
pub fn prebuilt_lib_dir() -> Option<&'static PathBuf> {
    static LIB_DIR: OnceLock<Option<PathBuf>> = OnceLock::new();
    let find = || match locate() {
        Ok(directory) => Some(directory),
        Err(error) => {
            eprintln!(
                "note: RocksDB is compiled from source, which makes the first build much slower: \
                 {error:#}"
            );
            None
        }
    };
    LIB_DIR.get_or_init(find).as_ref()
}

fn locate() -> anyhow::Result<PathBuf> {
    let compile = env::var(COMPILE_VARIABLE).unwrap_or_default();
    ensure!(
        compile != "1" && !compile.eq_ignore_ascii_case("true"),
        "{COMPILE_VARIABLE} is set"
    );
    if let Some(directory) = env::var_os(LIB_DIR_VARIABLE).filter(|directory| !directory.is_empty())
    {
        return Ok(PathBuf::from(directory));
    }
    let lock_file =
        fs::read_to_string(tools::root().join("Cargo.lock")).context("cannot read Cargo.lock")?;
    let version =
        bundled_version(&lock_file).context("Cargo.lock does not name a RocksDB version")?;
    Ok(conda::install("rocksdb", version)?.join("lib"))
}

/// Extracts the RocksDB version from the build metadata of `librocksdb-sys`, for example `11.8.1`
/// from `0.19.0+11.8.1`.
fn bundled_version(lock_file: &str) -> Option<&str> {
    let (_, rest) = lock_file.split_once("name = \"librocksdb-sys\"\nversion = \"")?;
    let (crate_version, _) = rest.split_once('"')?;
    Some(crate_version.split_once('+')?.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_file_names_the_bundled_version() {
        let version = bundled_version(include_str!("../../Cargo.lock")).expect("a version");
        assert_eq!(
            version
                .split('.')
                .filter(|part| part.parse::<u32>().is_ok())
                .count(),
            3,
            "{version}"
        );
    }
}
