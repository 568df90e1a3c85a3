//! Generates the DICOM conformance statement (`SPEC: PS3.2`).
//!
//! The prose is in `conformance.md`. Each `{{name}}` in that template is replaced with a value or
//! with table rows that come from the constants the gateway uses at run time, so those parts cannot
//! diverge from the implementation.

use std::time::Duration;

use pacsvault_dicom::{
    Level, Vr,
    part10::IMPLEMENTATION_CLASS_UID,
    pdu, query_keys,
    sop_class::{RETIRED, STORAGE},
    transfer_syntax::SYNTAXES,
};
use pacsvault_dimse::{association, command::status, connect};
use pacsvault_net::limiter;

use crate::{
    config,
    dimse::{commitment, retrieve, server},
    query_keys::PATIENT_KEYS,
};

const TEMPLATE: &str = include_str!("conformance.md");

/// A DIMSE status code, its meaning in the standard, and the condition under which the gateway
/// returns it.
type StatusRow = (u16, &'static str, &'static str);

const NOT_AUTHORIZED: StatusRow = (
    status::NOT_AUTHORIZED,
    "Refused: Not authorized",
    "The cluster's access policy denies the request.",
);

const STORE_STATUSES: &[StatusRow] = &[
    (
        status::SUCCESS,
        "Success",
        "The instance is durably stored.",
    ),
    (
        status::DATA_SET_MISMATCH,
        "Error: Data Set does not match SOP Class",
        "The SOP Class UID or the SOP Instance UID in the data set differs from the command.",
    ),
    (
        status::SOP_CLASS_NOT_SUPPORTED,
        "Refused: SOP Class not supported",
        "The Affected SOP Class UID is not the abstract syntax of the presentation context.",
    ),
    (
        status::OUT_OF_RESOURCES,
        "Refused: Out of resources",
        "The cluster is full, overloaded or unavailable, the sender or tenant has reached a quota, \
         or the outcome is unknown. Send the instance again.",
    ),
    (
        status::DUPLICATE_SOP_INSTANCE,
        "Failure: Duplicate SOP Instance",
        "Different content is already stored under the same UIDs, and a pending version cannot be stored.",
    ),
    (
        status::CANNOT_UNDERSTAND,
        "Error: Cannot understand",
        "The data set is absent, incomplete, cannot be parsed or is not encoded in the negotiated \
         transfer syntax, a required UID is missing or invalid, a rejection note is invalid, or \
         the cluster rejected the instance, for example because of an earlier rejection note.",
    ),
    (
        status::NOT_AUTHORIZED,
        "Refused: Not authorized",
        "The cluster's access policy denies the request, or the instance is a rejection note and \
         the peer does not have the operation `reject`.",
    ),
];

const FIND_STATUSES: &[StatusRow] = &[
    (status::SUCCESS, "Success", "Matching is complete."),
    (status::PENDING, "Pending", "The response contains a match."),
    (
        status::PENDING_WARNING,
        "Pending: Optional keys not supported",
        "The response contains a match. At least one key was not matched or is not returned.",
    ),
    (status::CANCELLED, "Cancel", "The SCU sent C-CANCEL."),
    (
        status::RESPONSE_LIMIT_REACHED,
        "Warning: Matching reached response limit",
        "A Repository Query has further matches. This is the final response.",
    ),
    (
        status::INVALID_PRIOR_RECORD_KEY,
        "Failed: Invalid Prior Record Key",
        "The key of a Repository Query is malformed or belongs to another level.",
    ),
    (
        status::OUT_OF_RESOURCES,
        "Refused: Out of resources",
        "The cluster is overloaded or unavailable. Try again.",
    ),
    (
        status::DATA_SET_MISMATCH,
        "Error: Identifier does not match SOP Class",
        "The Query/Retrieve Level is not part of the information model, or the value of a key is \
         invalid.",
    ),
    (
        status::CANNOT_UNDERSTAND,
        "Failed: Unable to process",
        "The Identifier cannot be parsed, or an internal error occurred.",
    ),
    NOT_AUTHORIZED,
];

const RETRIEVE_STATUSES: &[StatusRow] = &[
    (
        status::SUCCESS,
        "Success",
        "All sub-operations succeeded, or no instance matched.",
    ),
    (status::PENDING, "Pending", "Sub-operations are continuing."),
    (
        status::CANCELLED,
        "Cancel",
        "The SCU sent C-CANCEL before all sub-operations were performed.",
    ),
    (
        status::SUBOPERATIONS_WARNING,
        "Warning: Sub-operations complete, one or more failures or warnings",
        "At least one instance was sent, and at least one sub-operation failed or returned a \
         warning.",
    ),
    (
        status::OUT_OF_RESOURCES,
        "Refused: Out of resources",
        "The cluster is overloaded or unavailable. Try again.",
    ),
    (
        status::MATCHING_FAILED,
        "Refused: Out of resources, unable to calculate number of matches",
        "The site is isolated, and its nodes no longer serve reads.",
    ),
    (
        status::SUBOPERATIONS_FAILED,
        "Refused: Out of resources, unable to perform sub-operations",
        "All sub-operations failed, for example because the Move Destination is unreachable, or \
         because an isolated site lacks some of the instances.",
    ),
    (
        status::MOVE_DESTINATION_UNKNOWN,
        "Refused: Move Destination unknown",
        "C-MOVE only. The destination has no configured address, belongs to another tenant, or \
         has an invalid TLS configuration.",
    ),
    (
        status::DATA_SET_MISMATCH,
        "Error: Identifier does not match SOP Class",
        "The Identifier is absent or malformed, has a level that its information model does not \
         have, lacks the unique key of its level, or contains a wildcard.",
    ),
    (
        status::CANNOT_UNDERSTAND,
        "Failed: Unable to process",
        "An internal error occurred.",
    ),
    NOT_AUTHORIZED,
];

const COMMITMENT_STATUSES: &[StatusRow] = &[
    (
        status::SUCCESS,
        "Success",
        "The request is durably stored, and a report will follow.",
    ),
    (
        status::PROCESSING_FAILURE,
        "Processing failure",
        "The request could not be stored in the cluster.",
    ),
    (
        status::INVALID_ARGUMENT_VALUE,
        "Invalid argument value",
        "The data set cannot be parsed, the Transaction UID is invalid, the Referenced SOP \
         Sequence is empty, or one of its items has no SOP Instance UID.",
    ),
    (
        status::RESOURCE_LIMITATION,
        "Resource limitation",
        "The request is too large, the peer has too many undelivered reports, or the gateway has \
         no memory available.",
    ),
    (
        status::NO_SUCH_ACTION,
        "No such action",
        "The Action Type ID is not 1.",
    ),
];

/// Returns the conformance statement as Markdown.
pub fn statement() -> String {
    let values = [
        (
            "implementation_class_uid",
            IMPLEMENTATION_CLASS_UID.to_owned(),
        ),
        (
            "implementation_version_name",
            pdu::IMPLEMENTATION_NAME.to_owned(),
        ),
        ("max_pdu_received", pdu::PDU_BYTES_MAX.to_string()),
        ("max_pdu_sent", association::SENT_PDU_BYTES_MAX.to_string()),
        (
            "max_associations",
            config::DEFAULT_MAX_ASSOCIATIONS.to_string(),
        ),
        ("max_async_operations", server::WINDOW_MAX.to_string()),
        ("max_proposed_contexts", connect::CONTEXTS_MAX.to_string()),
        ("artim_timeout", seconds(limiter::PENDING_TIMEOUT)),
        ("idle_timeout", seconds(server::READ_TIMEOUTS.idle)),
        (
            "message_timeout",
            seconds(server::READ_TIMEOUTS.within_message),
        ),
        ("write_timeout", seconds(association::WRITE_TIMEOUT)),
        ("connect_timeout", seconds(connect::CONNECT_TIMEOUT)),
        ("store_timeout", seconds(retrieve::STORE_TIMEOUT)),
        ("report_timeout", seconds(commitment::REPORT_TIMEOUT)),
        ("service_sop_classes", service_sop_class_rows()),
        ("storage_sop_classes", storage_sop_class_rows()),
        ("transfer_syntaxes", transfer_syntax_rows()),
        ("query_keys", query_key_rows()),
        ("store_statuses", status_rows(STORE_STATUSES)),
        ("find_statuses", status_rows(FIND_STATUSES)),
        ("retrieve_statuses", status_rows(RETRIEVE_STATUSES)),
        ("commitment_statuses", status_rows(COMMITMENT_STATUSES)),
    ];
    let mut text = TEMPLATE.to_owned();
    for (name, value) in values {
        text = text.replace(&format!("{{{{{name}}}}}"), &value);
    }
    text
}

fn seconds(duration: Duration) -> String {
    format!("{} s", duration.as_secs())
}

fn join_rows(rows: impl Iterator<Item = String>) -> String {
    rows.collect::<Vec<_>>().join("\n")
}

fn service_sop_class_rows() -> String {
    let services = [
        (server::VERIFICATION_CLASS, "Verification"),
        (
            commitment::STORAGE_COMMITMENT_CLASS,
            "Storage Commitment Push Model",
        ),
    ];
    let queries = server::QUERY_RETRIEVE_CLASSES
        .iter()
        .map(|&(uid, name, _)| (uid, name));
    join_rows(
        services
            .into_iter()
            .chain(queries)
            .map(|(uid, name)| format!("| {name} | {uid} | No | Yes |")),
    )
}

fn storage_sop_class_rows() -> String {
    let current = STORAGE
        .iter()
        .map(|(uid, name)| format!("| {name} | {uid} |"));
    let retired = RETIRED
        .iter()
        .map(|(uid, name)| format!("| {name} (Retired) | {uid} |"));
    join_rows(current.chain(retired))
}

fn transfer_syntax_rows() -> String {
    join_rows(SYNTAXES.iter().map(|syntax| {
        let can_decode = if syntax.is_decodable { "Yes" } else { "No" };
        format!(
            "| {} | {} | {can_decode} | `{}` |",
            syntax.name, syntax.uid, syntax.frame_media_type
        )
    }))
}

fn query_key_rows() -> String {
    let mut keys: Vec<_> = query_keys().collect();
    keys.sort_by_key(|key| (key.level, key.tag));
    join_rows(keys.into_iter().map(|key| {
        let level = match key.level {
            Level::Study if PATIENT_KEYS.contains(&key.tag) => "Patient, study",
            Level::Study => "Study",
            Level::Series => "Series",
            Level::Instance => "Instance",
        };
        let matching = match key.vr {
            Vr::Ui => "Single value, UID list",
            Vr::Da | Vr::Tm => "Single value, range",
            Vr::Pn => "Single value, wildcard",
            Vr::Us => "Single value, value list",
            Vr::As | Vr::Cs | Vr::Is | Vr::Lo | Vr::Sh => "Single value, wildcard, value list",
        };
        let format_tag = |tag: u32| format!("({:04X},{:04X})", tag >> 16, tag & 0xffff);
        let tag = match key.sequence() {
            Some(sequence) => format!("{} > {}", format_tag(sequence), format_tag(key.tag)),
            None => format_tag(key.tag),
        };
        format!(
            "| {level} | {} | {tag} | {} | {matching} |",
            key.keyword,
            key.vr.name()
        )
    }))
}

fn status_rows(statuses: &[StatusRow]) -> String {
    join_rows(
        statuses
            .iter()
            .map(|(code, meaning, condition)| format!("| {code:04X} | {meaning} | {condition} |")),
    )
}

#[cfg(test)]
mod tests {
    use std::{env, fs};

    use super::statement;

    #[test]
    fn every_placeholder_is_replaced() {
        assert_eq!(statement().lines().find(|line| line.contains("{{")), None);
    }

    #[test]
    fn reference_pages_are_up_to_date() {
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../docs/reference/dicom-conformance.md"
        );
        if env::var_os("PACSVAULT_UPDATE_DOCS").is_some() {
            fs::write(path, statement()).expect("the page is writable");
            return;
        }
        assert!(
            fs::read_to_string(path).unwrap_or_default() == statement(),
            "docs/reference/dicom-conformance.md is out of date; run this test with \
             PACSVAULT_UPDATE_DOCS=1"
        );
    }
}
