//! Formats an audit record as a DICOM audit message (`SPEC: PS3.15 §A.5`).

use base64::{Engine, engine::general_purpose::STANDARD};
use pacsvault_model::{audit::Record, wire::v1::AuditLine};

/// The size of the largest record that is embedded in its message. The limit exists because common
/// syslog servers, such as rsyslog, truncate messages at about 8 KiB by default. The message for a
/// larger record is still sent, with an empty `pacsvault-record` detail.
const EMBEDDED_RECORD_BYTES_MAX: usize = 3_000;

/// The number of characters of the search terms that a message contains. Escaping can expand each
/// character to ten bytes, and the message must stay below the same 8 KiB.
const TERMS_CHARS_MAX: usize = 400;

/// The text that precedes the record number in a message. The forwarder searches for it in the
/// server's log files.
pub const RECORD_NUMBER_PREFIX: &str = "<EventOutcomeDescription>record ";

/// A code value and its code meaning.
type CodedValue = (u32, &'static str);

/// Returns the XML audit message for `record`, which was parsed from `line`. `source` identifies
/// the cluster.
pub fn format_audit_message(record: &Record, line: &AuditLine, source: &str) -> String {
    let study = record.scope().and_then(|scope| scope.study().cloned());
    let (action, event_id, event_type) = classify_event(record, study.is_some());

    // Participants have roles only in transfers (110104) and queries (110112).
    let source_role = Some((110_153, "Source Role ID"));
    let destination_role = Some((110_152, "Destination Role ID"));
    let (requestor_role, cluster_role) = match (event_id.0, action) {
        (110_104, 'R') => (None, source_role),
        (110_104 | 110_112, _) => (source_role, destination_role),
        _ => (None, None),
    };
    // The requestor is the person or system on whose behalf the certificate was used, or else the
    // certificate itself.
    let has_client = !record.on_behalf_of.is_empty();
    let (requestor, requestor_address) = if has_client {
        (record.on_behalf_of.as_str(), record.client_address.as_str())
    } else {
        (record.principal.as_str(), record.source_address())
    };
    let counts_failures = record.denied && record.count.is_some();
    let mut participants = if counts_failures {
        // The client was not identified, and the principal only reports its attempts.
        active_participant("unknown", &record.client_address, true, None)
    } else {
        active_participant(requestor, requestor_address, true, requestor_role)
    };
    if has_client || counts_failures {
        let principal = active_participant(&record.principal, &record.address, false, None);
        participants.push_str(&principal);
    }
    for node in &record.submitted_by {
        participants.push_str(&active_participant(node, "", false, None));
    }
    participants.push_str(&active_participant(source, "", false, cluster_role));
    if cluster_role == source_role {
        participants.push_str(&active_participant(
            &record.detail,
            "",
            false,
            destination_role,
        ));
    }

    let encoded_record = if line.line.len() <= EMBEDDED_RECORD_BYTES_MAX {
        STANDARD.encode(&line.line)
    } else {
        String::new()
    };
    let detail =
        format!("<ParticipantObjectDetail type=\"pacsvault-record\" value=\"{encoded_record}\"/>");
    let mut objects = match &study {
        Some(study) => participant_object(study.as_str(), &STUDY_OBJECT, &detail),
        None => participant_object(
            &format!("pacsvault:/{}", record.resource),
            &RESOURCE_OBJECT,
            &detail,
        ),
    };
    for patient in &line.patients {
        // `ID@ISSUER` becomes the HL7 form `ID^^^ISSUER`.
        objects.push_str(&participant_object(
            &patient.replacen('@', "^^^", 1),
            &PATIENT_OBJECT,
            "",
        ));
    }

    let event_id = coded_element("EventID", "DCM", event_id);
    let event_type = event_type
        .map(|code| coded_element("EventTypeCode", "DCM", code))
        .unwrap_or_default();
    let explanation = match record.count {
        Some(count) if counts_failures => format!("{} (attempts: {count})", record.detail),
        Some(count) => format!("{} (instances: {count})", record.detail),
        None if line.search_terms.is_empty() => line.reason.clone(),
        None => line.search_terms.chars().take(TERMS_CHARS_MAX).collect(),
    };
    let description = format!(
        "{}: {} {} {explanation}",
        record.number, record.action, record.purpose
    );
    let description = escape_xml(description.trim_end());
    let time = record.event_time();
    // The outcome indicator is 0 for success and 4 for a minor failure.
    let outcome = if record.denied { 4 } else { 0 };
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?><AuditMessage><EventIdentification \
         EventActionCode=\"{action}\" EventDateTime=\"{time}\" \
         EventOutcomeIndicator=\"{outcome}\"\
         >{event_id}{event_type}{RECORD_NUMBER_PREFIX}{description}</EventOutcomeDescription></\
         EventIdentification>{participants}<AuditSourceIdentification \
         AuditSourceID=\"{source}\"><AuditSourceTypeCode \
         csd-code=\"4\"/></AuditSourceIdentification>{objects}</AuditMessage>"
    )
}

/// Formats a participant. `address` is its IP address, or empty if that is unknown.
fn active_participant(
    name: &str,
    address: &str,
    is_requestor: bool,
    role: Option<CodedValue>,
) -> String {
    // Type code 2 means that the access point is an IP address.
    let access_point = match escape_xml(address).as_str() {
        "" => String::new(),
        address => format!(" NetworkAccessPointID=\"{address}\" NetworkAccessPointTypeCode=\"2\""),
    };
    let name = escape_xml(name);
    let role = role
        .map(|role| coded_element("RoleIDCode", "DCM", role))
        .unwrap_or_default();
    format!(
        "<ActiveParticipant UserID=\"{name}\" \
         UserIsRequestor=\"{is_requestor}\"{access_point}>{role}</ActiveParticipant>"
    )
}

/// The codes that describe one kind of participant object.
struct ObjectKind {
    type_code: u8,
    role_code: u8,
    id_code_system: &'static str,
    id_type: CodedValue,
}

const STUDY_OBJECT: ObjectKind = ObjectKind {
    type_code: 2,
    role_code: 3,
    id_code_system: "DCM",
    id_type: (110_180, "Study Instance UID"),
};
const RESOURCE_OBJECT: ObjectKind = ObjectKind {
    type_code: 2,
    role_code: 13,
    id_code_system: "RFC-3881",
    id_type: (12, "URI"),
};
const PATIENT_OBJECT: ObjectKind = ObjectKind {
    type_code: 1,
    role_code: 1,
    id_code_system: "RFC-3881",
    id_type: (2, "Patient Number"),
};

/// Formats a participant object. `detail` is XML that is inserted without escaping.
fn participant_object(name: &str, kind: &ObjectKind, detail: &str) -> String {
    let ObjectKind {
        type_code,
        role_code,
        id_code_system,
        id_type,
    } = *kind;
    let name = escape_xml(name);
    let id_type = coded_element("ParticipantObjectIDTypeCode", id_code_system, id_type);
    format!(
        "<ParticipantObjectIdentification ParticipantObjectID=\"{name}\" \
         ParticipantObjectTypeCode=\"{type_code}\" \
         ParticipantObjectTypeCodeRole=\"{role_code}\">{id_type}<ParticipantObjectName>{name}</\
         ParticipantObjectName>{detail}</ParticipantObjectIdentification>"
    )
}

/// Returns the event action code, the event ID and the event type code of a record (`SPEC: PS3.16
/// CID 400, CID 403`).
fn classify_event(record: &Record, concerns_study: bool) -> (char, CodedValue, Option<CodedValue>) {
    let accessed = (110_103, "DICOM Instances Accessed");
    let patient_record = (110_110, "Patient Record");
    let alert = (110_113, "Security Alert");
    match record.action.as_str() {
        "read-audit" => ('R', (110_101, "Audit Log Used"), None),
        "authenticate" => (
            'E',
            (110_114, "User Authentication"),
            Some((110_122, "Login")),
        ),
        "emergency" => ('E', alert, Some((110_127, "Emergency Override Started"))),
        "bypass-governance" => ('E', alert, Some((110_132, "Use of Restricted Function"))),
        "set-policy" | "reset-policy" | "set-config" | "enroll" => {
            ('E', alert, Some((110_129, "Security Configuration")))
        }
        "hold" | "hold-patient" | "release" | "retain" | "share" | "revoke-share" => (
            'E',
            alert,
            Some((110_135, "Object Security Attributes Changed")),
        ),
        "search" | "list" | "explain" if !concerns_study => ('E', (110_112, "Query"), None),
        "list-shares" | "read-feed" | "reconcile" => ('E', (110_112, "Query"), None),
        "store" => ('C', (110_104, "DICOM Instances Transferred"), None),
        "export" => ('R', (110_104, "DICOM Instances Transferred"), None),
        "read" | "read-shard" | "search" | "list" | "explain" => ('R', accessed, None),
        "delete" | "purge" | "expunge" => ('D', accessed, None),
        "merge-patient" | "unmerge-patient" | "update-patient" => ('U', patient_record, None),
        "erase-patient" => ('D', patient_record, None),
        "erase" => ('D', (110_105, "DICOM Study Deleted"), None),
        _ if record.resource.contains('/') => ('U', accessed, None),
        _ if record.resource.is_empty() && !record.denied => {
            ('E', alert, Some((110_131, "Software Configuration")))
        }
        _ => ('E', alert, Some((110_132, "Use of Restricted Function"))),
    }
}

/// Escapes `text` for XML. The result contains only printable ASCII, so that a syslog server does
/// not alter it.
fn escape_xml(text: &str) -> String {
    let escape_char = |c: char| match c {
        _ if c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}') => " ".to_owned(),
        _ if c.is_ascii() && !"<>&\"".contains(c) => c.to_string(),
        _ => format!("&#{};", u32::from(c)),
    };
    text.chars().map(escape_char).collect()
}

fn coded_element(element: &str, system: &str, value: CodedValue) -> String {
    let (code, text) = value;
    format!("<{element} csd-code=\"{code}\" codeSystemName=\"{system}\" originalText=\"{text}\"/>")
}
