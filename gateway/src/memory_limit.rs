//! Chooses the memory limit of the process, from which the budget is derived.

use pacsvault_net::budget::{self, LIMIT_BYTES_MIN};
use pacsvault_runtime::resources;

/// The limit if neither a cgroup limit nor the size of the machine's memory is known.
const FALLBACK_LIMIT_BYTES: u64 = 2 << 30;

/// The memory that the operating system provides.
struct Available {
    cgroup_bytes: Option<u64>,
    physical_bytes: Option<u64>,
}

/// Sets up the budget of the process. `configured_bytes` is the limit from the configuration.
///
/// # Errors
///
/// Fails if the cgroup limit is too low for the gateway or for the configured limit.
pub fn install(configured_bytes: Option<u64>) -> anyhow::Result<()> {
    let available = Available {
        cgroup_bytes: resources::cgroup_memory_limit_bytes(),
        physical_bytes: resources::physical_memory_bytes(),
    };
    let (limit_bytes, source) = choose(configured_bytes, &available)?;
    let descriptors_max = resources::raise_descriptor_limit();
    budget::install(limit_bytes, descriptors_max);
    let limit_mib = limit_bytes >> 20;
    tracing::info!(limit_mib, source, descriptors_max, "memory limit set");
    Ok(())
}

/// Returns the limit and a description of its source.
fn choose(
    configured_bytes: Option<u64>,
    available: &Available,
) -> anyhow::Result<(u64, &'static str)> {
    let required_bytes = configured_bytes.unwrap_or(LIMIT_BYTES_MIN);
    if let Some(cgroup_bytes) = available.cgroup_bytes {
        anyhow::ensure!(
            cgroup_bytes >= required_bytes,
            "the gateway needs {} MiB of memory, but its cgroup allows {} MiB; raise the limit of \
             the container or service, or lower memory_limit (to at least {}MiB)",
            required_bytes >> 20,
            cgroup_bytes >> 20,
            LIMIT_BYTES_MIN >> 20
        );
    }
    Ok(
        match (
            configured_bytes,
            available.cgroup_bytes,
            available.physical_bytes,
        ) {
            (Some(bytes), _, _) => (bytes, "memory_limit"),
            (None, Some(bytes), _) => (bytes, "cgroup"),
            (None, None, Some(bytes)) => ((bytes / 2).max(LIMIT_BYTES_MIN), "half of the machine"),
            (None, None, None) => (FALLBACK_LIMIT_BYTES, "default"),
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_never_exceeds_the_cgroup_limit() {
        const GIB: u64 = 1 << 30;
        let limit = |configured_bytes, cgroup_bytes| {
            let available = Available {
                cgroup_bytes,
                physical_bytes: Some(16 * GIB),
            };
            let chosen = choose(configured_bytes, &available);
            chosen.ok().map(|(bytes, _)| bytes)
        };
        assert_eq!(limit(None, None), Some(8 * GIB));
        assert_eq!(limit(None, Some(2 * GIB)), Some(2 * GIB));
        assert_eq!(limit(Some(GIB), Some(2 * GIB)), Some(GIB));
        assert_eq!(limit(Some(4 * GIB), Some(2 * GIB)), None);
        assert_eq!(limit(None, Some(GIB / 4)), None);
    }
}
