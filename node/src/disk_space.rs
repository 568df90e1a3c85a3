//! Monitors free space on the file system of `data_dir`. The node stops if this file system fills
//! up.

use std::path::PathBuf;

use pacsvault_ports::peer::{ErrorCode, Warning};

/// Free space is considered low if it is less than one tenth of the file system's size and also
/// less than `LOW_SPACE_BYTES_MAX`.
const LOW_SPACE_DIVISOR: u64 = 10;
/// The upper bound of the low-space threshold. Even in a large cluster, the Raft log and the
/// catalog grow by only a few GiB per week.
const LOW_SPACE_BYTES_MAX: u64 = 10 << 30;

/// Reports the free space in the data directory.
pub struct DiskSpaceMonitor {
    pub data_dir: PathBuf,
}

struct DiskUsage {
    free_bytes: u64,
    total_bytes: u64,
}

impl DiskSpaceMonitor {
    /// Returns `None` if `statvfs` fails. Code that writes to the directory will report a more
    /// useful error.
    fn usage(&self) -> Option<DiskUsage> {
        let stat = rustix::fs::statvfs(&self.data_dir).ok()?;
        Some(DiskUsage {
            free_bytes: stat.f_bavail * stat.f_frsize,
            total_bytes: stat.f_blocks * stat.f_frsize,
        })
    }

    /// Returns a warning if free space is low.
    pub fn warnings(&self) -> Vec<Warning> {
        let low = self.usage().filter(DiskUsage::is_low);
        let warning = |usage: DiskUsage| {
            let dir = self.data_dir.display();
            let free_mib = usage.free_bytes >> 20;
            let total_mib = usage.total_bytes >> 20;
            let message = format!(
                "the file system of data_dir {dir} has only {free_mib} MiB free of {total_mib} MiB"
            );
            let action = "free up space or enlarge the file system; if it fills up, the node \
                          stops and cannot start until space is available";
            Warning::new(ErrorCode::DataDirFull, message, action)
        };
        low.map(warning).into_iter().collect()
    }

    /// Updates the free space gauge.
    #[allow(
        clippy::cast_precision_loss,
        reason = "gauges are floating point; 53 bits of bytes are 8 PiB"
    )]
    pub fn update_gauges(&self) {
        if let Some(usage) = self.usage() {
            metrics::gauge!("pacsvault_data_dir_free_bytes").set(usage.free_bytes as f64);
        }
    }
}

impl DiskUsage {
    fn is_low(&self) -> bool {
        self.free_bytes < (self.total_bytes / LOW_SPACE_DIVISOR).min(LOW_SPACE_BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_space_threshold_is_ten_percent_up_to_ten_gib() {
        let is_low = |free_bytes, total_bytes| {
            DiskUsage {
                free_bytes,
                total_bytes,
            }
            .is_low()
        };
        assert!(is_low(29 << 20, 300 << 20) && !is_low(31 << 20, 300 << 20));
        assert!(is_low(9 << 30, 4 << 40) && !is_low(11 << 30, 4 << 40));
    }

    #[test]
    fn missing_directory_produces_no_warning() {
        assert!(
            DiskSpaceMonitor {
                data_dir: "/no/such/place".into()
            }
            .warnings()
            .is_empty()
        );
    }
}
