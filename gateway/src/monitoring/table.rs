//! The metrics of a gateway. `xtask` includes this file directly to generate
//! `docs/reference/metrics.md` and to check alerts and dashboards, so it must not import anything.

/// The name, labels and description of each metric. The name determines the type: counters end with
/// `_total`, histograms end with `_seconds`, and all other metrics are gauges.
pub const METRICS: &[(&str, &[&str], &str)] = &[
    (
        "pacsvault_gateway_can_store",
        &[],
        "1 if recent heartbeats show that the gateway can store data, and 0 otherwise.",
    ),
    (
        "pacsvault_gateway_can_read",
        &[],
        "1 if recent heartbeats show that the gateway can read data, and 0 otherwise.",
    ),
    (
        "pacsvault_gateway_isolated",
        &[],
        "1 while the gateway reaches only isolated nodes, and 0 otherwise.",
    ),
    (
        "pacsvault_gateway_ready",
        &[],
        "1 if the gateway can store or read, and 0 otherwise.",
    ),
    (
        "pacsvault_gateway_stored_instances_total",
        &["peer"],
        "DICOM instances stored.",
    ),
    (
        "pacsvault_gateway_stored_bytes_total",
        &["peer"],
        "Size of the DICOM instances stored.",
    ),
    (
        "pacsvault_gateway_rejected_instances_total",
        &["peer"],
        "DICOM instances that were not stored. The gateway logs the reason.",
    ),
    (
        "pacsvault_gateway_malformed_instances_total",
        &["peer"],
        "DICOM instances stored unchanged despite a defect in their header. The gateway logs the \
         defect.",
    ),
    (
        "pacsvault_gateway_sent_instances_total",
        &["peer"],
        "Attempts to send a DICOM instance, by the peer that requested the retrieval.",
    ),
    (
        "pacsvault_gateway_header_reads_total",
        &[],
        "Reads of DICOM instances to obtain metadata or frame offsets that were neither cached nor \
         in the stored excerpts.",
    ),
    (
        "pacsvault_gateway_store_duration_seconds",
        &[],
        "Time from the first byte of a DICOM instance until its receipt was issued.",
    ),
    (
        "pacsvault_gateway_associations",
        &[],
        "Open DICOM associations.",
    ),
    (
        "pacsvault_gateway_rejected_associations_total",
        &[],
        "DICOM association requests that were rejected.",
    ),
    (
        "pacsvault_gateway_changed_instances_total",
        &[],
        "DICOM instances received again with the same SOP Instance UID but different content.",
    ),
    (
        "pacsvault_gateway_commitment_report_failures_total",
        &[],
        "Failed attempts to deliver a Storage Commitment report. The gateway retries them.",
    ),
    (
        "pacsvault_gateway_hl7_messages_total",
        &["result"],
        "HL7 messages, by result: applied, unchanged, ignored, invalid, denied or failed. The last \
         three receive a negative acknowledgement, and the gateway logs the reason.",
    ),
    (
        "pacsvault_gateway_decoder_failures_total",
        &["reason"],
        "Pixel decoder processes that failed, by reason: crash (which includes the memory limit), \
         timeout, invalid_result or unavailable. The gateway logs the instance.",
    ),
    (
        "pacsvault_gateway_requests_in_progress",
        &[],
        "DIMSE, DICOMweb and S3 requests that are in progress.",
    ),
    (
        "pacsvault_gateway_working_memory_bytes",
        &[],
        "Memory that is reserved for headers, queries, conversions and other buffers of requests.",
    ),
    (
        "pacsvault_gateway_working_memory_limit_bytes",
        &[],
        "Memory that is available for these buffers, which is a quarter of the memory limit.",
    ),
    (
        "pacsvault_gateway_overloaded_requests_total",
        &[],
        "Requests that failed because their client had used its share of the memory budget. The \
         gateway logs the client.",
    ),
    (
        "pacsvault_gateway_s3_requests_total",
        &["operation", "status"],
        "S3 requests, by S3 operation and HTTP status code.",
    ),
    (
        "pacsvault_gateway_s3_request_duration_seconds",
        &["operation"],
        "Time from the headers of an S3 request to the headers of its response.",
    ),
    (
        "pacsvault_gateway_s3_bytes_total",
        &["direction"],
        "Object data received (in) and sent (out) over S3.",
    ),
    (
        "pacsvault_gateway_s3_expired_total",
        &[],
        "Object versions expired and multipart uploads aborted by lifecycle rules.",
    ),
    (
        "pacsvault_gateway_s3_lifecycle_failures_total",
        &[],
        "Failed attempts to apply lifecycle rules. The gateway logs the reason.",
    ),
];
