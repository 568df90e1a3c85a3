//! Formats an audit record as a DICOM audit message (`SPEC: PS3.15 §A.5`).

use base64::{Engine, engine::general_purpose::STANDARD};
use pacsvault_model::{audit::Record, wire::v1::AuditLine};

/// A longer record is not quoted in its message: receivers cut at 8 KiB unless they are told otherwise.
const QUOTED_BYTES_MAX: usize = 3_000;

/// What stands in front of the number of a record.
pub const NUMBERED: &str = "<EventOutcomeDescription>record ";

/// A code and its meaning.
type Coded = (u32, &'static str);

pub fn message(record: &Record, line: &AuditLine, source: &str) -> String {
    let study = record.extent().and_then(|extent| extent.study().cloned());
    let (action, id, kind) = event(record, study.is_some());
    let participant = |name: &str, asks: bool, role: Option<Coded>| {
        let role = role.map(|role| coded("RoleIDCode", "DCM", role)).unwrap_or_default();
        format!("<ActiveParticipant UserID=\"{}\" UserIsRequestor=\"{asks}\">{role}</ActiveParticipant>", escaped(name))
    };
    let object = |name: &str, (kind, role): (u8, u8), (system, id): (&str, Coded), more: &str| {
        let (name, id) = (escaped(name), coded("ParticipantObjectIDTypeCode", system, id));
        format!(
            "<ParticipantObjectIdentification ParticipantObjectID=\"{name}\" ParticipantObjectTypeCode=\"{kind}\" \
             ParticipantObjectTypeCodeRole=\"{role}\">{id}<ParticipantObjectName>{name}</\
             ParticipantObjectName>{more}</ParticipantObjectIdentification>"
        )
    };
    let (from, to) = (Some((110_153, "Source Role ID")), Some((110_152, "Destination Role ID")));
    let (of_asker, of_vault) = match (id.0, action) {
        (110_104, 'R') => (None, from),
        (110_104 | 110_112, _) => (from, to),
        _ => (None, None),
    };
    let mut askers = [&record.behind, &record.by].into_iter().filter(|name| !name.is_empty());
    let mut who = askers.next().map(|name| participant(name, true, of_asker)).unwrap_or_default();
    who.extend(askers.map(|name| participant(name, false, None)).chain([participant(source, false, of_vault)]));
    who.extend((of_vault == from).then(|| participant(&record.detail, false, to)));
    let quoted = if line.line.len() <= QUOTED_BYTES_MAX { STANDARD.encode(&line.line) } else { String::new() };
    let quoted = format!("<ParticipantObjectDetail type=\"pacsvault-record\" value=\"{quoted}\"/>");
    let mut what = match &study {
        Some(study) => object(study.as_str(), (2, 3), ("DCM", (110_180, "Study Instance UID")), &quoted),
        None => object(&format!("pacsvault:/{}", record.about), (2, 13), ("RFC-3881", (12, "URI")), &quoted),
    };
    let patient =
        |label: &String| object(&label.replacen('@', "^^^", 1), (1, 1), ("RFC-3881", (2, "Patient Number")), "");
    what.extend(line.patients.iter().map(patient));
    let (id, kind) =
        (coded("EventID", "DCM", id), kind.map(|kind| coded("EventTypeCode", "DCM", kind)).unwrap_or_default());
    let words = escaped(format!("{}: {} {} {}", record.number, record.action, record.purpose, line.reason).trim_end());
    let (time, outcome) = (&record.time, if record.refused { 4 } else { 0 });
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?><AuditMessage><EventIdentification EventActionCode=\"{action}\" \
         EventDateTime=\"{time}\" \
         EventOutcomeIndicator=\"{outcome}\">{id}{kind}{NUMBERED}{words}</EventOutcomeDescription></\
         EventIdentification>{who}<AuditSourceIdentification AuditSourceID=\"{source}\"><AuditSourceTypeCode \
         csd-code=\"4\"/></AuditSourceIdentification>{what}</AuditMessage>"
    )
}

/// Action code, event and type of a record. `SPEC: PS3.16 CID 400, CID 403`.
fn event(record: &Record, of_study: bool) -> (char, Coded, Option<Coded>) {
    let (accessed, alert) = ((110_103, "DICOM Instances Accessed"), (110_113, "Security Alert"));
    match record.action.as_str() {
        "read-audit" => ('R', (110_101, "Audit Log Used"), None),
        "emergency" => ('E', alert, Some((110_127, "Emergency Override Started"))),
        "bypass-governance" => ('E', alert, Some((110_132, "Use of Restricted Function"))),
        "set-policy" => ('E', alert, Some((110_129, "Security Configuration"))),
        "hold" | "release" | "retain" | "share" | "revoke-share" => {
            ('E', alert, Some((110_135, "Object Security Attributes Changed")))
        }
        "search" | "list" | "explain" if !of_study => ('E', (110_112, "Query"), None),
        "list-shares" => ('E', (110_112, "Query"), None),
        "store" => ('C', (110_104, "DICOM Instances Transferred"), None),
        "export" => ('R', (110_104, "DICOM Instances Transferred"), None),
        "read" | "search" | "list" | "explain" => ('R', accessed, None),
        "delete" | "purge" => ('D', accessed, None),
        "erase" => ('D', (110_105, "DICOM Study Deleted"), None),
        _ if record.about.contains('/') => ('U', accessed, None),
        _ if record.about.is_empty() && !record.refused => ('E', alert, Some((110_131, "Software Configuration"))),
        _ => ('E', alert, Some((110_132, "Use of Restricted Function"))),
    }
}

/// Printable ASCII only, so that no receiver changes it.
fn escaped(text: &str) -> String {
    let one = |c: char| match c {
        _ if c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}') => " ".to_owned(),
        _ if c.is_ascii() && !"<>&\"".contains(c) => c.to_string(),
        _ => format!("&#{};", u32::from(c)),
    };
    text.chars().map(one).collect()
}

fn coded(element: &str, system: &str, (code, text): Coded) -> String {
    format!("<{element} csd-code=\"{code}\" codeSystemName=\"{system}\" originalText=\"{text}\"/>")
}
