//! External tools and machine capabilities that tests and checks need, and what happens when one is
//! unavailable.
//!
//! A test never checks for its own prerequisites: if one is missing, the test fails. To let
//! contributors work without root or without every tool, `cargo xtask test` deselects the affected
//! tests and reports them as skipped. A test that the filtersets below overlook therefore fails
//! instead of passing without having run. When `CI` is set, every skip is an error.
//!
//! A tool that already works on this machine is used as it is. Other tools are installed in the
//! per-user cache and started through launcher scripts in [`cache::bin_dir`].

use std::{
    env, fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, bail, ensure};

use crate::{cache, conda, debian, tools};

/// The name of the cache entry that contains the Python virtual environment.
const PYTHON_ENTRY: &str = "python";
const PYTHON_REQUIREMENTS: &str = include_str!("../../tests/requirements.txt");

/// Something that tests or checks need.
pub struct Prerequisite {
    /// The name that appears in messages. It also names the cache entry of Debian packages.
    pub name: &'static str,
    /// A shell command that succeeds if the prerequisite is usable. It runs with [`environment`].
    probe: &'static str,
    source: Source,
    /// A nextest filterset that matches the tests that need the prerequisite.
    pub tests: &'static str,
}

/// How to obtain a prerequisite that is missing.
enum Source {
    /// Debian packages, which are unpacked but not installed.
    Debian {
        packages: &'static [&'static str],
        /// Paths of the programs that get launchers. A directory stands for all programs in it.
        programs: &'static [&'static str],
        /// Shell code that tells the programs where their files are. `$prefix` is the root of the
        /// unpacked files.
        relocation: &'static str,
    },
    /// One program from a conda-forge package.
    Conda {
        package: &'static str,
        version: &'static str,
        program: &'static str,
    },
    /// A Rust program from conda-forge, or compiled from crates.io if that fails.
    Crate { version: &'static str },
    /// The files of an npm package, as `NAME@VERSION`, without its dependencies.
    Npm { package: &'static str },
    /// The virtual environment described by `tests/requirements.txt`.
    Python,
    /// Only the machine's administrator can provide it.
    Machine { requirement: &'static str },
}

const NO_TESTS: &str = "none()";

pub const NEXTEST: Prerequisite = Prerequisite {
    name: "cargo-nextest",
    probe: "cargo-nextest nextest show-config version",
    source: Source::Crate { version: "0.9.132" },
    tests: NO_TESTS,
};

pub const CARGO_DENY: Prerequisite = Prerequisite {
    name: "cargo-deny",
    probe: "cargo-deny --version | grep -vE ' 0\\.([0-9]|1[0-7])\\.'",
    source: Source::Crate { version: "0.19.0" },
    tests: NO_TESTS,
};

pub const HELM: Prerequisite = Prerequisite {
    name: "helm",
    probe: "helm version --short | grep -F v4.",
    source: Source::Conda {
        package: "kubernetes-helm",
        version: "4.2.0",
        program: "helm",
    },
    tests: NO_TESTS,
};

pub const KUBECTL: Prerequisite = Prerequisite {
    name: "kubectl",
    probe: "kubectl version --client",
    source: Source::Conda {
        package: "kubernetes-client",
        version: "1.34.3",
        program: "kubectl",
    },
    tests: NO_TESTS,
};

pub const MDBOOK: Prerequisite = Prerequisite {
    name: "mdbook",
    probe: "mdbook --version | grep -F v0.5.",
    source: Source::Crate { version: "0.5.2" },
    tests: NO_TESTS,
};

pub const LYCHEE: Prerequisite = Prerequisite {
    name: "lychee",
    probe: "lychee --version",
    source: Source::Crate { version: "0.23.0" },
    tests: NO_TESTS,
};

pub const SYSTEMD_ANALYZE: Prerequisite = Prerequisite {
    name: "systemd-analyze",
    probe: "systemd-analyze --version",
    source: Source::Machine {
        requirement: "systemd must be installed",
    },
    tests: NO_TESTS,
};

pub const ACTIONLINT: Prerequisite = Prerequisite {
    name: "actionlint",
    probe: "actionlint -version",
    source: Source::Conda {
        package: "actionlint",
        version: "1.7.12",
        program: "actionlint",
    },
    tests: NO_TESTS,
};

pub const DPKG_DEV: Prerequisite = Prerequisite {
    name: "dpkg-dev",
    probe: "dpkg-shlibdeps --version",
    source: Source::Machine {
        requirement: "building the artifacts requires Debian and its dpkg-dev package",
    },
    tests: NO_TESTS,
};

pub const DEBOOTSTRAP: Prerequisite = Prerequisite {
    name: "debootstrap",
    probe: "debootstrap --version",
    source: Source::Debian {
        packages: &["debootstrap"],
        programs: &["usr/sbin/debootstrap"],
        relocation: r#"export DEBOOTSTRAP_DIR="$prefix/usr/share/debootstrap" PATH="$PATH:$prefix/usr/bin""#,
    },
    tests: NO_TESTS,
};

pub const NAMESPACES: Prerequisite = Prerequisite {
    name: "namespaces",
    probe: r#"test "$(id -u)" = 0 && unshare --mount --net --cgroup --pid --fork true"#,
    source: Source::Machine {
        requirement: "testing the artifacts requires root and permission to create namespaces",
    },
    tests: NO_TESTS,
};

const CHROMIUM: Prerequisite = Prerequisite {
    name: "chromium",
    probe: "chromium --version || chromium-browser --version || google-chrome --version",
    source: Source::Debian {
        packages: &["chromium", "fontconfig-config", "fonts-dejavu-core"],
        programs: &["usr/lib/chromium/chromium"],
        relocation: r#"export FONTCONFIG_PATH="$prefix/etc/fonts" XDG_DATA_HOME="$prefix/usr/share""#,
    },
    tests: "package(pacsvault-tests) & test(/^dicom_(browser|health_record)::|^dicom_model::.*review/)",
};

const DICOM_DICTIONARY: &str = r#"for file in "$prefix"/usr/share/*dcmtk*/dicom.dic; do [ -f "$file" ] && export DCMDICTPATH="$file"; done"#;

pub const DCMTK: Prerequisite = Prerequisite {
    name: "dcmtk",
    probe: "storescu --version",
    source: Source::Debian {
        packages: &["dcmtk"],
        programs: &["usr/bin"],
        relocation: DICOM_DICTIONARY,
    },
    tests: "package(pacsvault-tests) & \
            test(/^(backup|disaster_recovery|dev_cluster|dicom|dicom_deid|entry_points|life_cycle|media|s3|tutorial)::/) | \
            package(pacsvault-tests) & test(/^security_(dimse|erasure|sandbox)::|::first_hour/)",
};

pub const PYTHON: Prerequisite = Prerequisite {
    name: "Python packages",
    probe: r#""$PACSVAULT_TEST_PYTHON" -c 'import pydicom'"#,
    source: Source::Python,
    tests: "package(pacsvault-tests) & \
            test(/^(dicom[a-z0-9_]*|gateway_health|golden_cluster|governance|life_cycle|media|object_storage|packing|s3|share)::|\
            ^security_(audit|dimse|http|limits|sandbox)::|^backup::.*\
            _on_s3_|^interoperability::python_client_/) | \
            package(pacsvault-tests) & test(/^(chaos|isolated_site)::/)",
};

pub const PROMTOOL: Prerequisite = Prerequisite {
    name: "promtool",
    probe: "promtool --version",
    source: Source::Debian {
        packages: &["prometheus"],
        programs: &["usr/bin/promtool"],
        relocation: "",
    },
    tests: "package(pacsvault-tests) & test(/^metrics::/)",
};

pub const MINIO: Prerequisite = Prerequisite {
    name: "minio",
    probe: "minio --version",
    source: Source::Conda {
        package: "minio-server",
        version: "2025.01.20.14.49.07",
        program: "minio",
    },
    tests: "package(pacsvault-tests) & \
            test(/^(chaos::random_|s3::migration_|life_cycle::|object_storage::)/)",
};

pub const ORTHANC: Prerequisite = Prerequisite {
    name: "orthanc",
    probe: "Orthanc --version",
    source: Source::Debian {
        packages: &["orthanc"],
        programs: &["usr/sbin/Orthanc"],
        relocation: DICOM_DICTIONARY,
    },
    tests: "package(pacsvault-tests) & test(/^dicom(_migration)?::orthanc_/)",
};

pub const ORTHANC_DICOMWEB: Prerequisite = Prerequisite {
    name: "orthanc-dicomweb",
    probe: r#"test -f "$PACSVAULT_TEST_ORTHANC_DICOMWEB""#,
    source: Source::Debian {
        packages: &["orthanc-dicomweb"],
        programs: &[],
        relocation: "",
    },
    tests: "package(pacsvault-tests) & test(/^dicom_migration::orthanc_/)",
};

pub const BUF: Prerequisite = Prerequisite {
    name: "buf",
    // This fails with a version that is too old for the configuration file.
    probe: "buf config ls-modules --config '{\"version\": \"v2\"}'",
    source: Source::Conda {
        package: "buf",
        version: "1.66.0",
        program: "buf",
    },
    tests: "package(xtask) & test(/^protobuf::/)",
};

pub const FAKETIME: Prerequisite = Prerequisite {
    name: "faketime",
    probe: r#"test -f "$PACSVAULT_TEST_FAKETIME""#,
    source: Source::Debian {
        packages: &["libfaketime"],
        programs: &[],
        relocation: "",
    },
    tests: "package(pacsvault-tests) & test(/^bad_input::node_clock_skew_|^chaos::random_|\
            ^golden_cluster::|^s3::object_lock_is_enforced_/)",
};

pub const NETWORK_TOOLS: Prerequisite = Prerequisite {
    name: "network-tools",
    probe: "ip -Version && tc -Version && nft --version",
    source: Source::Debian {
        packages: &["iproute2", "nftables"],
        programs: &["bin/ip", "sbin/tc", "usr/sbin/nft"],
        relocation: "",
    },
    tests: "package(pacsvault-tests) & test(/^(chaos|isolated_site|slow_links)::|::first_hour/)",
};

pub const NETWORK_FAULTS: Prerequisite = Prerequisite {
    name: "network-faults",
    probe: "unshare --net --mount-proc --pid --fork sh -c \
            'ip link add type veth && ip tuntap add mode tun && nft add table ip probe'",
    source: Source::Machine {
        requirement: "emulating a network requires root, and a kernel with veth, TUN and nftables",
    },
    tests: "package(pacsvault-tests) & test(/^(chaos|isolated_site)::|::first_hour/)",
};

pub const E2FSPROGS: Prerequisite = Prerequisite {
    name: "e2fsprogs",
    probe: "mkfs.ext4 -V",
    source: Source::Debian {
        packages: &["e2fsprogs"],
        programs: &["sbin/mkfs.ext4"],
        relocation: r#"export MKE2FS_CONFIG="$prefix/etc/mke2fs.conf""#,
    },
    tests: "package(pacsvault-tests) & test(/^(chaos|disk_stalls)::|^node_lifecycle::liveness_/)",
};

/// Everything that the tests need.
pub const FOR_TESTS: &[Prerequisite] = &[
    BUF,
    CHROMIUM,
    Prerequisite {
        name: "axe-core",
        probe: r#"test -f "$PACSVAULT_TEST_AXE""#,
        source: Source::Npm {
            package: "axe-core@4.14.2",
        },
        tests: CHROMIUM.tests,
    },
    DCMTK,
    PYTHON,
    PROMTOOL,
    Prerequisite {
        name: "dicom3tools",
        probe: "dciodvfy -version",
        source: Source::Debian {
            packages: &["dicom3tools"],
            programs: &["usr/bin/dciodvfy"],
            relocation: "",
        },
        tests: "package(pacsvault-tests) & test(/^dicom_(deid|patients)::/)",
    },
    ORTHANC,
    ORTHANC_DICOMWEB,
    Prerequisite {
        name: "rsyslog",
        probe: r#"rsyslogd -v && test -f "$PACSVAULT_TEST_RSYSLOG_TLS""#,
        source: Source::Debian {
            packages: &["rsyslog", "rsyslog-gnutls"],
            programs: &["usr/sbin/rsyslogd"],
            relocation: r#"export RSYSLOG_MODDIR="$libraries/rsyslog/""#,
        },
        tests: "package(pacsvault-tests) & test(/^governance::rsyslog_/)",
    },
    Prerequisite {
        name: "restic",
        probe: "restic version",
        source: Source::Debian {
            packages: &["restic"],
            programs: &["usr/bin/restic"],
            relocation: "",
        },
        tests: "package(pacsvault-tests) & test(/^(backup|disaster_recovery|s3)::/)",
    },
    Prerequisite {
        name: "rclone",
        probe: "rclone version",
        source: Source::Debian {
            packages: &["rclone"],
            programs: &["usr/bin/rclone"],
            relocation: "",
        },
        tests: "package(pacsvault-tests) & test(/^s3::(migration|third_party)_/)",
    },
    MINIO,
    Prerequisite {
        name: "mc",
        // Midnight Commander has the same name.
        probe: "mc --version | grep -F MinIO",
        source: Source::Conda {
            package: "minio-client",
            version: "2025.08.13.08.35.41",
            program: "mc",
        },
        tests: "package(pacsvault-tests) & test(/^s3::(migration|third_party)_/)",
    },
    Prerequisite {
        name: "haproxy",
        probe: "haproxy -v",
        source: Source::Debian {
            packages: &["haproxy"],
            programs: &["usr/sbin/haproxy"],
            relocation: "",
        },
        tests: "package(pacsvault-tests) & test(/^s3::migration_|^dicom_web::/)",
    },
    Prerequisite {
        name: "curl",
        probe: "curl --version",
        source: Source::Debian {
            packages: &["curl"],
            programs: &["usr/bin/curl"],
            relocation: "",
        },
        tests: "package(pacsvault-tests) & test(/^tutorial::/)",
    },
    Prerequisite {
        name: "jq",
        probe: "jq --version",
        source: Source::Debian {
            packages: &["jq"],
            programs: &["usr/bin/jq"],
            relocation: "",
        },
        tests: "package(pacsvault-tests) & test(/^(disaster_recovery|rewind|runbooks)::|^s3::migration_/)",
    },
    Prerequisite {
        name: "openssl",
        probe: "openssl version",
        source: Source::Debian {
            packages: &["openssl"],
            programs: &["usr/bin/openssl"],
            relocation: "",
        },
        tests: "package(pacsvault-tests) & test(/^interoperability::openssl_|^security_dimse::/)",
    },
    Prerequisite {
        name: "openssh",
        probe: "ssh -V && sshd -V",
        source: Source::Debian {
            packages: &["openssh-server", "openssh-client", "libnss-wrapper"],
            programs: &["usr/sbin/sshd", "usr/bin/ssh", "usr/bin/ssh-keygen"],
            // The package is only unpacked, so the account that sshd uses for privilege separation
            // does not exist. nss_wrapper simulates that account. OpenSSH 9.8 and later also start
            // helper programs, whose paths must point into the unpacked files.
            relocation: r#"if [ "${0##*/}" = sshd ]; then
    { getent passwd "$(id -u)"; echo 'sshd:x:65534:65534::/run/sshd:/usr/sbin/nologin'; } > "$prefix/passwd.$$"
    mv "$prefix/passwd.$$" "$prefix/passwd"
    export LD_PRELOAD=libnss_wrapper.so NSS_WRAPPER_PASSWD="$prefix/passwd" NSS_WRAPPER_GROUP=/etc/group
    helpers="$prefix/usr/lib/openssh"
    [ -x "$helpers/sshd-session" ] && set -- -o "SshdSessionPath=$helpers/sshd-session" "$@"
    [ -x "$helpers/sshd-auth" ] && set -- -o "SshdAuthPath=$helpers/sshd-auth" "$@"
fi"#,
        },
        tests: "package(pacsvault-tests) & test(/^backup::.*_on_sftp_/)",
    },
    FAKETIME,
    Prerequisite {
        name: "qemu",
        probe: "qemu-x86_64 -version",
        source: Source::Debian {
            packages: &["qemu-user"],
            programs: &["usr/bin/qemu-x86_64"],
            relocation: "",
        },
        tests: "package(pacsvault-model) & test(/^codec_golden::minimum_processor_/)",
    },
    Prerequisite {
        name: "softhsm",
        probe: r#"softhsm2-util --version && test -f "$PACSVAULT_TEST_SOFTHSM""#,
        source: Source::Debian {
            packages: &["softhsm2", "libsofthsm2"],
            programs: &["usr/bin/softhsm2-util"],
            relocation: "",
        },
        tests: "package(pacsvault-keys) & test(/^providers::pkcs11_token_/)",
    },
    // The probes of the machine's capabilities, which follow, need these tools.
    NETWORK_TOOLS,
    E2FSPROGS,
    NETWORK_FAULTS,
    Prerequisite {
        name: "traffic-shaping",
        probe: "unshare --net sh -c 'tc qdisc add dev lo root handle 1: htb && \
                tc filter add dev lo parent 1: protocol ip u32 match ip src 127.0.0.2 flowid 1:1 && \
                tc qdisc replace dev lo root handle 2: tbf rate 1mbit burst 32kb latency 1s'",
        source: Source::Machine {
            requirement: "shaping a link requires root, iproute2, and a kernel with HTB, TBF and u32",
        },
        tests: "package(pacsvault-tests) & test(/^slow_links::/)",
    },
    Prerequisite {
        name: "mounts",
        probe: r#"test "$(id -u)" = 0 && unshare --mount mount -t tmpfs probe /tmp"#,
        source: Source::Machine {
            requirement: "mounting a file system requires root",
        },
        tests: "package(pacsvault-tests) & test(/^full_disks::/)",
    },
    Prerequisite {
        name: "loop-devices",
        probe: r#"test "$(id -u)" = 0 && losetup --find && command -v fsfreeze"#,
        source: Source::Machine {
            requirement: "injecting disk faults requires root, a loop device and fsfreeze",
        },
        tests: E2FSPROGS.tests,
    },
];

impl Prerequisite {
    /// Makes the prerequisite usable, installing it in the cache if necessary.
    pub fn provide(&self) -> anyhow::Result<()> {
        // A successful probe does not show that the Python environment matches the current
        // `tests/requirements.txt`, so Python always goes through `install`, which checks that.
        if !matches!(self.source, Source::Python) && self.run_probe().is_ok() {
            return Ok(());
        }
        self.install()?;
        self.run_probe()
            .context("it was installed but does not run")
    }

    /// Provides the prerequisite for `check`, and returns whether the check can run. Reports a skip
    /// if it cannot.
    ///
    /// # Errors
    /// Fails instead of skipping when `CI` is set.
    pub fn provide_or_skip(&self, check: &str) -> anyhow::Result<bool> {
        match self.provide() {
            Ok(()) => Ok(true),
            Err(error) => {
                skip(check, &format!("{} is not available: {error:#}", self.name)).map(|()| false)
            }
        }
    }

    fn run_probe(&self) -> anyhow::Result<()> {
        let mut shell = tools::command("sh");
        shell
            .args(["-c", self.probe])
            .envs(environment())
            .current_dir(tools::root());
        tools::output(&mut shell).map(drop)
    }

    fn install(&self) -> anyhow::Result<()> {
        match self.source {
            Source::Debian {
                packages,
                programs,
                relocation,
            } => {
                // Which dependencies are unpacked depends on the installed packages, so the entry
                // is invalidated when the size of dpkg's status file changes.
                let dpkg_status_bytes =
                    fs::metadata("/var/lib/dpkg/status").map_or(0, |status| status.len());
                let description = format!("{packages:?} {dpkg_status_bytes}");
                let prefix = cache::entry(self.name, &description, |prefix| {
                    debian::unpack(packages, prefix)
                })?;
                write_debian_launchers(&prefix, programs, relocation)
            }
            Source::Conda {
                package,
                version,
                program,
            } => write_launcher(
                &conda::install(package, version)?.join("bin").join(program),
                "",
            ),
            Source::Crate { version } => {
                let prefix = conda::install(self.name, version).or_else(|error| {
                    eprintln!(
                        "note: {} is compiled from source, which takes several minutes: {error:#}",
                        self.name
                    );
                    cargo_install(self.name, version)
                })?;
                write_launcher(&prefix.join("bin").join(self.name), "")
            }
            Source::Npm { package } => cache::entry(self.name, package, |prefix| {
                unpack_npm_package(package, prefix)
            })
            .map(drop),
            Source::Python => {
                cache::entry(PYTHON_ENTRY, PYTHON_REQUIREMENTS, create_python_environment).map(drop)
            }
            Source::Machine { requirement } => bail!("{requirement}"),
        }
    }
}

/// Returns whether a test or check that cannot run is an error.
pub fn skips_are_errors() -> bool {
    env::var_os("CI").is_some_and(|value| !value.is_empty())
}

/// Reports that `check` was not run.
///
/// # Errors
/// Fails when `CI` is set.
fn skip(check: &str, reason: &str) -> anyhow::Result<()> {
    ensure!(
        !skips_are_errors(),
        "cannot run {check}, and skipping is not allowed because CI is set: {reason}"
    );
    println!("SKIPPED {check}: {reason}");
    Ok(())
}

/// Returns the path of a program in the Python virtual environment.
pub fn python_program(name: &str) -> PathBuf {
    cache::root().join(PYTHON_ENTRY).join("bin").join(name)
}

/// Returns a command for the interpreter of the virtual environment, with [`environment`].
pub fn python_command() -> Command {
    let mut command = tools::command(python_program("python"));
    command.envs(environment());
    command
}

/// Returns the variables through which tests and probes find the prerequisites that are not
/// programs on `PATH`.
pub fn environment() -> [(&'static str, PathBuf); 7] {
    let packaged = |entry: &str, relative: &str| {
        let system = Path::new("/").join(relative);
        if system.is_file() {
            system
        } else {
            cache::root().join(entry).join(relative)
        }
    };
    let library =
        |entry: &str, file: &str| packaged(entry, &format!("{}/{file}", library_directory()));
    [
        ("PACSVAULT_TEST_PYTHON", python_program("python")),
        (
            "PACSVAULT_TEST_AXE",
            cache::root().join("axe-core/package/axe.min.js"),
        ),
        ("PYTHONPATH", tools::root().join("chaos")),
        (
            "PACSVAULT_TEST_ORTHANC_DICOMWEB",
            packaged(
                "orthanc-dicomweb",
                "usr/share/orthanc/plugins/libOrthancDicomWeb.so",
            ),
        ),
        (
            "PACSVAULT_TEST_FAKETIME",
            library("faketime", "faketime/libfaketimeMT.so.1"),
        ),
        (
            "PACSVAULT_TEST_RSYSLOG_TLS",
            library("rsyslog", "rsyslog/lmnsd_gtls.so"),
        ),
        (
            "PACSVAULT_TEST_SOFTHSM",
            library("softhsm", "softhsm/libsofthsm2.so"),
        ),
    ]
}

fn library_directory() -> String {
    format!("usr/lib/{}-linux-gnu", env::consts::ARCH)
}

fn write_debian_launchers(
    prefix: &Path,
    programs: &[&str],
    relocation: &str,
) -> anyhow::Result<()> {
    let libraries = library_directory();
    let library_path = format!(
        "$libraries:$libraries/pulseaudio:$prefix/usr/lib:$prefix/{}",
        libraries.trim_start_matches("usr/")
    );
    let preamble = [
        format!("prefix={}\n", tools::shell_quote(prefix)),
        format!("libraries=\"$prefix/{libraries}\"\n"),
        format!("export LD_LIBRARY_PATH=\"{library_path}\"\n"),
        format!("{relocation}\n"),
    ]
    .concat();
    for path in programs.iter().map(|program| prefix.join(program)) {
        if path.is_dir() {
            for entry in fs::read_dir(&path)? {
                write_launcher(&entry?.path(), &preamble)?;
            }
        } else {
            write_launcher(&path, &preamble)?;
        }
    }
    Ok(())
}

/// Writes a script that runs `preamble` and then replaces itself with `program`, so that signals
/// reach the program.
fn write_launcher(program: &Path, preamble: &str) -> anyhow::Result<()> {
    let name = program
        .file_name()
        .with_context(|| format!("{} is not a program", program.display()))?;
    let launcher = cache::bin_dir().join(name);
    fs::create_dir_all(cache::bin_dir())?;
    fs::write(
        &launcher,
        format!(
            "#!/bin/sh\n{preamble}exec {} \"$@\"\n",
            tools::shell_quote(program)
        ),
    )?;
    Ok(fs::set_permissions(
        &launcher,
        fs::Permissions::from_mode(0o755),
    )?)
}

fn cargo_install(name: &str, version: &str) -> anyhow::Result<PathBuf> {
    cache::entry(&format!("{name}-{version}-source"), version, |prefix| {
        let mut command = tools::cargo_command();
        tools::run(
            command
                .args([
                    "install",
                    "--locked",
                    "--debug",
                    name,
                    "--version",
                    version,
                    "--root",
                ])
                .arg(prefix),
        )
    })
}

fn unpack_npm_package(package: &str, prefix: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(prefix)?;
    let archive = tools::output(
        tools::command("npm")
            .args(["pack", "--silent", package])
            .current_dir(prefix),
    )?;
    tools::run(
        tools::command("tar")
            .args(["-xf", archive.trim()])
            .current_dir(prefix),
    )
}

fn create_python_environment(prefix: &Path) -> anyhow::Result<()> {
    let packages = PYTHON_REQUIREMENTS
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let packages: Vec<&str> = packages.collect();
    eprintln!(
        "Installing Python packages into {}: {}",
        prefix.display(),
        packages.join(" ")
    );
    tools::output(tools::command("python3").args(["-m", "venv"]).arg(prefix)).context(
        "cannot create a virtual environment; install Python 3.11 or later with its venv module",
    )?;
    let mut pip = tools::command(prefix.join("bin/python"));
    pip.args([
        "-m",
        "pip",
        "install",
        "--quiet",
        "--disable-pip-version-check",
        "--no-compile",
    ]);
    tools::output(pip.args(packages)).map(drop)
}
