//! Fault injection for a real process: wall-clock offsets, disk delays and sync failures. Use it
//! only for tests and failure exercises.
//!
//! Fault injection is enabled only if the process starts with [`FILE_VARIABLE`] set to the path of
//! a file. The file contains [`FaultSettings`] as JSON and is reloaded whenever it changes. Replace
//! it with a rename, so that the process never reads a partial file. The process acknowledges the
//! settings by writing them to a second file, which [`read_applied`] reads.
//!
//! # Invariants
//!
//! - If the variable is unset, nothing is wrapped and no thread is started, so there is no
//!   overhead.
//! - At startup, an unreadable or invalid file is an [`Error`], so that a typo cannot be mistaken
//!   for a cluster that tolerates the fault. Later, such an error is logged once and the last valid
//!   settings remain active.
//! - Only the wall clock can be changed. Monotonic time is never modified.
//! - Each change of `fail_sync` to true while the process is running fails exactly one sync: the
//!   next one on any volume, unless the setting returns to false first. The sync after the failed
//!   one succeeds, as it does on Linux. This behavior exposes code that retries a failed sync and
//!   trusts the result.
//! - The value of `fail_sync` at startup has no effect. Otherwise, a node that restarts with the
//!   setting still true would fail a sync again and lose another volume.
//! - Fault injection neither persists nor loses data that the underlying disk would not. A sync
//!   that is made to fail does not reach the disk, and a delay only waits.

mod disk;

use std::{
    env, fmt, fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        atomic::{AtomicI64, Ordering},
    },
    thread,
    time::Duration,
};

use pacsvault_model::ids::WallMillis;
use pacsvault_ports::{
    BoxFuture,
    disk::Disk,
    env::{Env, Job, MonoTime, SharedEnv},
};
use serde::{Deserialize, Serialize};

/// The environment variable that contains the path of the settings file. An empty value is treated
/// as unset.
pub const FILE_VARIABLE: &str = "PACSVAULT_INJECT";
/// The interval at which the settings file is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum delay of one disk operation. It is long enough to trigger the cluster's timeouts,
/// and short enough to recover from a typo.
const DELAY_MS_MAX: u64 = 60_000;
/// The maximum wall-clock offset, which is ten years.
const OFFSET_MS_MAX: u64 = 10 * 366 * 24 * 3_600_000;
/// The maximum size of the settings file. A larger file is assumed to be the wrong file.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// The faults to inject into this process. An omitted field injects no fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FaultSettings {
    /// The offset that is added to the wall clock, at most ten years in either direction.
    pub wall_offset_ms: i64,
    /// The delay that is added to every read, write and sync of a volume, at most one minute.
    pub disk_delay_ms: u64,
    /// A change to true fails the next sync of a volume.
    pub fail_sync: bool,
}

impl FaultSettings {
    /// Parses and validates settings in JSON format.
    ///
    /// # Errors
    /// Returns [`Error::Parse`] if the text is not a JSON object, has an unknown field, or has a
    /// value that is out of range.
    pub fn parse(text: &str) -> Result<Self, Error> {
        if !text.trim_start().starts_with('{') {
            return Err(Error::Parse {
                reason: "expected a JSON object".to_owned(),
            });
        }
        let parsed: Self = serde_json::from_str(text).map_err(|error| Error::Parse {
            reason: error.to_string(),
        })?;
        if parsed.disk_delay_ms > DELAY_MS_MAX {
            return Err(Error::Parse {
                reason: format!("disk_delay_ms must be at most {DELAY_MS_MAX}"),
            });
        }
        if parsed.wall_offset_ms.unsigned_abs() > OFFSET_MS_MAX {
            return Err(Error::Parse {
                reason: format!(
                    "wall_offset_ms must be between -{OFFSET_MS_MAX} and {OFFSET_MS_MAX}"
                ),
            });
        }
        Ok(parsed)
    }
}

impl fmt::Display for FaultSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "wall clock offset {:+} ms, disk delay {} ms, fail_sync {}",
            self.wall_offset_ms, self.disk_delay_ms, self.fail_sync
        )
    }
}

/// The reason why fault injection cannot be enabled. Correct the file, or start the process without
/// [`FILE_VARIABLE`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The file does not exist or cannot be read.
    #[error("cannot read fault injection file {} (set by {FILE_VARIABLE})", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The text does not contain valid settings.
    #[error(
        "invalid fault injection settings: {reason}; for example, use {{\"wall_offset_ms\": 0, \
         \"disk_delay_ms\": 0, \"fail_sync\": false}}"
    )]
    Parse { reason: String },
    /// The file at `path` does not contain valid settings.
    #[error("cannot load fault injection file {} (set by {FILE_VARIABLE})", path.display())]
    Content {
        path: PathBuf,
        #[source]
        source: Box<Error>,
    },
    /// The thread that watches the file could not be started.
    #[error("cannot watch the fault injection file set by {FILE_VARIABLE}")]
    Watch(#[source] io::Error),
}

/// The faults that are active in this process.
#[derive(Debug, Default)]
pub struct Faults {
    wall_offset_ms: AtomicI64,
    disk: Arc<disk::DiskFaults>,
}

impl Faults {
    /// Starts watching the file that [`FILE_VARIABLE`] names, and logs a prominent warning. Returns
    /// `None` if the variable is unset.
    ///
    /// # Errors
    /// Fails if the file cannot be read, does not contain valid settings, or cannot be watched.
    pub fn from_environment() -> Result<Option<Arc<Self>>, Error> {
        match env::var_os(FILE_VARIABLE).filter(|name| !name.is_empty()) {
            Some(name) => Self::watch(Path::new(&name)).map(Some),
            None => Ok(None),
        }
    }

    /// Applies the settings in `path`, and watches the file until the last reference to the result
    /// is dropped.
    ///
    /// # Errors
    /// See [`Faults::from_environment`].
    pub fn watch(path: &Path) -> Result<Arc<Self>, Error> {
        let text = read(path)?;
        let settings = FaultSettings::parse(&text).map_err(|source| content_error(path, source))?;
        let faults = Arc::new(Self::default());
        // Treat the initial settings as unchanged, so that only a later change triggers a sync
        // failure.
        faults.apply(settings, settings);
        write_applied(path, settings);
        tracing::warn!(
            file = %path.display(), setting = %settings,
            "FAULT INJECTION IS ENABLED on this node because {FILE_VARIABLE} is set; never use it in production"
        );
        let watcher = FileWatcher {
            path: path.to_owned(),
            faults: Arc::downgrade(&faults),
            settings,
            last_read: Ok(text),
        };
        thread::Builder::new()
            .name("fault-port".to_owned())
            .spawn(|| watcher.run())
            .map_err(Error::Watch)?;
        Ok(faults)
    }

    /// Wraps `inner` so that the injected offset applies to its wall clock.
    pub fn wrap_env(self: &Arc<Self>, inner: SharedEnv) -> SharedEnv {
        Arc::new(FaultyEnv {
            faults: self.clone(),
            inner,
        })
    }

    /// Wraps `inner` so that the injected delays and sync failures apply to it.
    pub fn wrap_disk(self: &Arc<Self>, inner: Arc<dyn Disk>) -> Arc<dyn Disk> {
        Arc::new(disk::FaultyDisk::new(self.disk.clone(), inner))
    }

    /// Activates `settings`, which replace `previous`.
    fn apply(&self, previous: FaultSettings, settings: FaultSettings) {
        self.wall_offset_ms
            .store(settings.wall_offset_ms, Ordering::Relaxed);
        self.disk
            .delay_ms
            .store(settings.disk_delay_ms, Ordering::Relaxed);
        if settings.fail_sync != previous.fail_sync {
            self.disk
                .fail_next_sync
                .store(settings.fail_sync, Ordering::Release);
        }
    }
}

/// Returns the settings that the process watching `path` applied last. Returns `None` if the
/// process has not acknowledged any settings, or is currently writing the acknowledgment.
pub fn read_applied(path: &Path) -> Option<FaultSettings> {
    FaultSettings::parse(&read(&applied_path(path)).ok()?).ok()
}

/// Acknowledges `settings`. A failure is only logged, because the directory can be read-only, as a
/// Kubernetes ConfigMap is.
fn write_applied(path: &Path, settings: FaultSettings) {
    let json = serde_json::to_vec(&settings).map_err(io::Error::from);
    if let Err(error) = json.and_then(|json| fs::write(applied_path(path), json)) {
        tracing::debug!(%error, "cannot acknowledge the fault injection settings");
    }
}

fn applied_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".applied");
    name.into()
}

fn content_error(path: &Path, source: Error) -> Error {
    Error::Content {
        path: path.to_owned(),
        source: Box::new(source),
    }
}

fn read(path: &Path) -> Result<String, Error> {
    let read_error = |source| Error::Read {
        path: path.to_owned(),
        source,
    };
    let size = fs::metadata(path).map_err(read_error)?.len();
    if size > FILE_BYTES_MAX {
        return Err(read_error(io::Error::other(format!(
            "the file is too large ({size} bytes)"
        ))));
    }
    fs::read_to_string(path).map_err(read_error)
}

/// Polls the settings file and applies its changes.
struct FileWatcher {
    path: PathBuf,
    faults: Weak<Faults>,
    /// The active settings.
    settings: FaultSettings,
    /// The last content or read error, which is kept so that each change is logged only once.
    last_read: Result<String, String>,
}

impl FileWatcher {
    fn run(mut self) {
        loop {
            thread::sleep(POLL_INTERVAL);
            let Some(faults) = self.faults.upgrade() else {
                return;
            };
            self.poll(&faults);
        }
    }

    fn poll(&mut self, faults: &Faults) {
        let content = read(&self.path).map_err(|error| format_with_source(&error));
        if content == self.last_read {
            return;
        }
        let parsed = content
            .clone()
            .and_then(|text| FaultSettings::parse(&text).map_err(|error| error.to_string()));
        self.last_read = content;
        match parsed {
            Ok(settings) => {
                faults.apply(self.settings, settings);
                self.settings = settings;
                write_applied(&self.path, settings);
                tracing::warn!(setting = %settings, "fault injection is enabled with new settings");
            }
            Err(reason) => {
                tracing::error!(file = %self.path.display(), current = %self.settings, "cannot reload fault injection settings; keeping the current settings: {reason}");
            }
        }
    }
}

fn format_with_source(error: &dyn std::error::Error) -> String {
    error
        .source()
        .map_or_else(|| error.to_string(), |source| format!("{error}: {source}"))
}

/// An environment that adds the injected offset to the wall clock.
struct FaultyEnv {
    faults: Arc<Faults>,
    inner: SharedEnv,
}

impl Env for FaultyEnv {
    fn now(&self) -> MonoTime {
        self.inner.now()
    }

    fn wall(&self) -> WallMillis {
        let offset = self.faults.wall_offset_ms.load(Ordering::Relaxed);
        WallMillis(self.inner.wall().0.saturating_add_signed(offset))
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.inner.sleep(duration)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.inner.spawn(task);
    }

    fn run_blocking(&self, job: Job) {
        self.inner.run_blocking(job);
    }

    fn random(&self) -> u64 {
        self.inner.random()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_parsed_strictly() {
        let settings = FaultSettings::parse(
            r#"{"wall_offset_ms": -90000, "disk_delay_ms": 25, "fail_sync": true}"#,
        );
        assert_eq!(
            settings.expect("the settings are valid"),
            FaultSettings {
                wall_offset_ms: -90_000,
                disk_delay_ms: 25,
                fail_sync: true
            }
        );
        assert_eq!(
            FaultSettings::parse("{}").expect("the settings are valid"),
            FaultSettings::default()
        );
        for invalid in [
            "",
            "[]",
            "null",
            "{\"disk_delay_ms\": -1}",
            "{\"disk_delay\": 1}",
            "{\"disk_delay_ms\": 60001}",
        ] {
            let message = FaultSettings::parse(invalid)
                .expect_err(invalid)
                .to_string();
            assert!(
                message.contains("wall_offset_ms"),
                "the error must include an example: {message}"
            );
        }
        assert!(FaultSettings::parse("{\"wall_offset_ms\": -9223372036854775808}").is_err());
    }

    #[test]
    fn startup_error_names_missing_or_invalid_file() {
        let dir = tempfile::tempdir().expect("a temporary directory can be created");
        let path = dir.path().join("inject.json");
        let missing = Faults::watch(&path).expect_err("the file is missing");
        assert!(
            matches!(&missing, Error::Read { .. }) && missing.to_string().contains("inject.json"),
            "{missing}"
        );
        fs::write(&path, "{\"fail_sink\": true}").expect("the file is written");
        let invalid = Faults::watch(&path).expect_err("the file is invalid");
        assert!(
            format_with_source(&invalid).contains("inject.json")
                && format_with_source(&invalid).contains("fail_sink"),
            "{invalid}"
        );
    }

    fn new_watcher(path: &Path, faults: &Arc<Faults>, settings: FaultSettings) -> FileWatcher {
        FileWatcher {
            path: path.to_owned(),
            faults: Arc::downgrade(faults),
            settings,
            last_read: Ok(String::new()),
        }
    }

    #[test]
    fn failed_reload_keeps_last_valid_settings() {
        let dir = tempfile::tempdir().expect("a temporary directory can be created");
        let path = dir.path().join("inject.json");
        let faults = Arc::new(Faults::default());
        let mut watcher = new_watcher(&path, &faults, FaultSettings::default());
        let mut reload = |text: Option<&str>| {
            match text {
                Some(text) => fs::write(&path, text).expect("the file is written"),
                None => fs::remove_file(&path).expect("the file is removed"),
            }
            watcher.poll(&faults);
            (
                faults.wall_offset_ms.load(Ordering::Relaxed),
                faults.disk.delay_ms.load(Ordering::Relaxed),
            )
        };
        assert_eq!(
            reload(Some("{\"wall_offset_ms\": 5000, \"disk_delay_ms\": 7}")),
            (5000, 7)
        );
        assert_eq!(reload(Some("{\"wall_offset_ms\": 50")), (5000, 7));
        assert_eq!(reload(None), (5000, 7));
        assert_eq!(reload(Some("{\"disk_delay_ms\": 1}")), (0, 1));
    }

    #[test]
    fn each_change_of_fail_sync_to_true_fails_one_sync() {
        let healthy = FaultSettings::default();
        let failing = FaultSettings {
            fail_sync: true,
            ..FaultSettings::default()
        };
        let faults = Faults::default();
        faults.apply(failing, failing);
        assert!(
            faults.disk.check_sync_failure().is_ok(),
            "the initial settings must not fail a sync"
        );
        faults.apply(healthy, failing);
        faults.apply(
            failing,
            FaultSettings {
                disk_delay_ms: 1,
                ..failing
            },
        );
        assert!(
            faults.disk.check_sync_failure().is_err(),
            "an unrelated change must not cancel the failure"
        );
        assert!(
            faults.disk.check_sync_failure().is_ok(),
            "only one sync must fail"
        );
        faults.apply(failing, healthy);
        faults.apply(healthy, failing);
        assert!(
            faults.disk.check_sync_failure().is_err(),
            "a second change must fail another sync"
        );
        faults.apply(failing, healthy);
        faults.apply(healthy, failing);
        faults.apply(failing, healthy);
        assert!(
            faults.disk.check_sync_failure().is_ok(),
            "the failure was canceled before any sync"
        );
    }

    #[tokio::test]
    async fn offset_affects_only_wall_clock() {
        let faults = Arc::new(Faults::default());
        let real: SharedEnv = crate::TokioEnv::current();
        let env = faults.wrap_env(real.clone());
        for offset_ms in [-7_200_000, 7_200_000] {
            faults.apply(
                FaultSettings::default(),
                FaultSettings {
                    wall_offset_ms: offset_ms,
                    ..FaultSettings::default()
                },
            );
            let now = real.now();
            let wall = real.wall().0;
            let shifted = env.wall().0;
            let expected = wall.saturating_add_signed(offset_ms);
            assert!(
                (expected..expected + 10_000).contains(&shifted),
                "{shifted} is not about {expected}"
            );
            assert!(env.now() >= now && env.now().0 - now.0 < Duration::from_secs(10));
        }
        faults.apply(
            FaultSettings::default(),
            FaultSettings {
                wall_offset_ms: i64::MIN,
                ..FaultSettings::default()
            },
        );
        assert_eq!(
            env.wall(),
            WallMillis(0),
            "the wall clock must saturate at the Unix epoch"
        );
    }

    #[test]
    fn only_applied_settings_are_acknowledged() {
        let dir = tempfile::tempdir().expect("a temporary directory can be created");
        let path = dir.path().join("inject.json");
        let slow = FaultSettings {
            disk_delay_ms: 40,
            ..FaultSettings::default()
        };
        fs::write(&path, r#"{"disk_delay_ms": 40}"#).expect("the file is written");
        assert_eq!(read_applied(&path), None);

        let faults = Faults::default();
        let mut watcher = FileWatcher {
            path: path.clone(),
            faults: Weak::new(),
            settings: FaultSettings::default(),
            last_read: Ok(String::new()),
        };
        watcher.poll(&faults);
        assert_eq!(read_applied(&path), Some(slow));

        fs::write(&path, "invalid").expect("the file is written");
        watcher.poll(&faults);
        assert_eq!(read_applied(&path), Some(slow));

        fs::write(&path, "{}").expect("the file is written");
        let _restarted = Faults::watch(&path).expect("the file is valid");
        assert_eq!(read_applied(&path), Some(FaultSettings::default()));
    }
}
