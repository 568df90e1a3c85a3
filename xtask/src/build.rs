//! Runs Cargo with the settings that let all commands share compiled artifacts.
//!
//! Every build selects the whole workspace, even for one binary. Cargo derives the features of
//! dependencies from the selected packages, so a narrower selection would compile many dependencies
//! a second time. For the same reason, all commands of a profile enable the same features.

use std::{env, path::PathBuf, process::Command};

use crate::{rocksdb, tools};

/// The binaries that users install.
pub const PRODUCT_BINARIES: [&str; 4] = [
    "pacsvault-node",
    "pacsvault",
    "pacsvault-gateway",
    "pacsvault-workload",
];
/// Names a directory of existing product binaries to use instead of building them.
pub const BIN_DIR_VARIABLE: &str = "PACSVAULT_BIN_DIR";

/// The features of every command in the `dev` profile. They add code that only tests need.
const DEVELOPMENT_FEATURES: &str =
    "pacsvault-fuzz/fuzzing,pacsvault-ports/crash-injection,pacsvault-runtime/simulated-time";
/// Benchmarks that are Cargo examples enable this feature through development dependencies. Without
/// it, the workspace would be compiled once for the product binaries and again for the examples.
const BENCHMARK_FEATURES: &str = "pacsvault-ports/crash-injection";

/// The purpose of a build, which determines the Cargo profile and how RocksDB is linked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Build {
    /// The `dev` profile with the prebuilt RocksDB, for the demo, the tests and the lints.
    Development,
    /// The fully optimized `benchmark` profile with the prebuilt RocksDB, for measurements.
    Benchmark,
    /// The `release` profile with RocksDB linked statically, for images and packages.
    Distribution,
}

impl Build {
    /// Returns a Cargo command such as `build` or `clippy` for the whole workspace.
    pub fn cargo(self, subcommand: &str) -> Command {
        let mut command = self.cargo_with_default_features(subcommand);
        command.args(self.feature_arguments());
        command
    }

    /// Like [`Self::cargo`], but for another commit, which may not define the same features.
    pub fn cargo_with_default_features(self, subcommand: &str) -> Command {
        let mut command = tools::cargo_command();
        command.args([subcommand, "--workspace"]);
        if self != Self::Development {
            command.args(["--profile", self.directory_name()]);
        }
        if self == Self::Distribution {
            let header = tools::root().join("xtask/src/dist/libstdcxx11.h");
            command
                .arg("--locked")
                .env(
                    "CXXFLAGS",
                    format!("-include {}", tools::shell_quote(header)),
                )
                .env("CC_SHELL_ESCAPED_FLAGS", "1");
        }
        self.select_rocksdb(&mut command);
        command
    }

    /// Returns the Cargo arguments that enable the features of this build.
    pub fn feature_arguments(self) -> &'static [&'static str] {
        match self {
            Self::Development => &["--features", DEVELOPMENT_FEATURES],
            Self::Benchmark => &["--features", BENCHMARK_FEATURES],
            Self::Distribution => &[],
        }
    }

    /// Sets the environment that selects the RocksDB library for a command that invokes Cargo.
    pub fn select_rocksdb(self, command: &mut Command) {
        let lib_dir = match self {
            Self::Development | Self::Benchmark => rocksdb::prebuilt_lib_dir(),
            Self::Distribution => None,
        };
        match lib_dir {
            Some(directory) => command.env(rocksdb::LIB_DIR_VARIABLE, directory),
            None => command.env_remove(rocksdb::LIB_DIR_VARIABLE),
        };
    }

    /// Returns the name of the profile's directory within a target directory.
    pub fn directory_name(self) -> &'static str {
        match self {
            Self::Development => "debug",
            Self::Benchmark => "benchmark",
            Self::Distribution => "release",
        }
    }

    /// Returns the directory that contains the product binaries.
    pub fn bin_dir(self) -> PathBuf {
        env::var_os(BIN_DIR_VARIABLE).map_or_else(
            || tools::target_dir().join(self.directory_name()),
            PathBuf::from,
        )
    }

    /// Builds the product binaries, unless `PACSVAULT_BIN_DIR` names existing ones.
    pub fn build_product(self) -> anyhow::Result<()> {
        self.build_binaries(&PRODUCT_BINARIES)
    }

    /// Like [`Self::build_product`], but for the given binaries.
    pub fn build_binaries(self, binaries: &[&str]) -> anyhow::Result<()> {
        if env::var_os(BIN_DIR_VARIABLE).is_some() {
            eprintln!(
                "note: {BIN_DIR_VARIABLE} is set, so the binaries in {} are used without \
                 rebuilding them",
                self.bin_dir().display()
            );
            return Ok(());
        }
        let selection = binaries.iter().flat_map(|binary| ["--bin", binary]);
        tools::run(self.cargo("build").args(selection))
    }

    /// Builds one binary of the workspace and runs it.
    pub fn run(self, binary: &str, arguments: &[String]) -> anyhow::Result<()> {
        tools::run(self.cargo("build").args(["--bin", binary]))?;
        let path = tools::target_dir().join(self.directory_name()).join(binary);
        tools::run(
            Command::new(path)
                .args(arguments)
                .current_dir(tools::root()),
        )
    }
}
