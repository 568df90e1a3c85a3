//! Every metric of a gateway. `xtask` reads this very file for `docs/metrics.md`, alerts and dashboards, so nothing is imported here.

/// Name, labels and meaning. The name tells the type: counters end with `_total`, histograms with `_seconds`, and the rest are gauges.
pub const METRICS: &[(&str, &[&str], &str)] = &[
    ("pacsvault_gateway_stored_total", &["peer"], "Images that were stored."),
    ("pacsvault_gateway_stored_bytes_total", &["peer"], "Their bytes."),
    ("pacsvault_gateway_refused_images_total", &["peer"], "Images that were not stored; the log says why."),
    (
        "pacsvault_gateway_flawed_images_total",
        &["peer"],
        "Images stored as they came though something is wrong with them, such as pixel data that are cut off; the log says what.",
    ),
    ("pacsvault_gateway_sent_total", &["peer"], "Images that were sent, or tried to be, by who asked for it."),
    ("pacsvault_gateway_store_seconds", &[], "From the first byte of an image to its receipt."),
    ("pacsvault_gateway_associations", &[], "Associations that are open."),
    ("pacsvault_gateway_refused_associations_total", &[], "Associations that were refused."),
    ("pacsvault_gateway_changed_instances_total", &[], "Images that came again with other content under the same UID."),
    ("pacsvault_gateway_mixed_studies_total", &[], "Studies in which images of two patients were found."),
    ("pacsvault_gateway_late_reports_total", &[], "Reports of storage commitment that were not taken at once."),
    (
        "pacsvault_gateway_s3_requests_total",
        &["operation", "status"],
        "Requests of S3, by their name there and the HTTP status of the answer.",
    ),
    ("pacsvault_gateway_s3_request_seconds", &["operation"], "From the head of a request of S3 to that of its answer."),
    ("pacsvault_gateway_s3_bytes_total", &["direction"], "Content that came in, and went out, over S3."),
    ("pacsvault_gateway_s3_expired_total", &[], "Versions and uploads that lifecycle rules have ended."),
    (
        "pacsvault_gateway_s3_lifecycle_failures_total",
        &[],
        "Times that lifecycle rules could not be carried out; the log says why.",
    ),
];
