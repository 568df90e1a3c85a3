//! The metrics of the forwarder. `xtask` includes this file directly to generate
//! `docs/reference/metrics.md` and to check the alerts, so it must not import anything.

/// The name and description of each metric. Counters end with `_total`, and the others are gauges.
/// All have the label `route`.
pub const METRICS: [(&str, &str); 6] = [
    (
        "pacsvault_forwarder_lag_seconds",
        "Age of the oldest event that may not have been handled. It also grows while the feed is unreadable.",
    ),
    (
        "pacsvault_forwarder_queued_events",
        "Events that await delivery.",
    ),
    (
        "pacsvault_forwarder_failing_events",
        "Queued events whose last attempt failed.",
    ),
    (
        "pacsvault_forwarder_delivered_events_total",
        "Events that the destination confirmed.",
    ),
    (
        "pacsvault_forwarder_skipped_events_total",
        "Events that did not match the filters, or for which there was nothing to send.",
    ),
    (
        "pacsvault_forwarder_failed_attempts_total",
        "Delivery attempts that failed.",
    ),
];
