//! The DICOM conformance statement (`SPEC: PS3.2`), made of the tables that the gateway works by.

use std::fmt::Write;

use pacsvault_dicom::{COUNTED, INDEXED, Level, Vr};

use crate::{
    classes::{RETIRED, STORAGE},
    dimse::{
        accept::{COMMITMENT, ECHO, QUERIES},
        command::status,
        pdu::{IMPLEMENTATION, PDU_BYTES},
    },
    syntax::SYNTAXES,
};

const HEAD: &str = "# DICOM conformance statement

*Written by `pacsvault-gateway --conformance`, from the tables that the gateway works by.*

## Overview

`pacsvault-gateway` is an image archive: it stores, finds and gives out instances over DIMSE and DICOMweb. Any number of gateways may serve the
same AE title. What one has answered, all others know.

| service | as SCU | as SCP |
|---|---|---|
| Verification | – | yes |
| Storage | yes, for C-MOVE and C-GET | yes |
| Storage Commitment Push Model | – | yes |
| Query/Retrieve: Patient Root, Study Root, Patient/Study Only | – | FIND, MOVE, GET |
| DICOMweb: STOW-RS, QIDO-RS, WADO-RS | – | yes |

";

const BEHAVIOUR: &str = "
## Storage

- Level 2 (full): every element is kept, private ones too. The data set is stored byte for byte as it was received, behind a file meta group.
- Success is answered when the instance is durable at as many sites as its profile names, or at the least number that the profile accepts.
- The same instance again is answered with success and changes nothing. Other content under the same SOP Instance UID becomes a new version: both
  are kept, the newest is given out, and a warning is logged.
- A data set that arrives whole is stored whatever flaws it has, if its three UIDs can be read. Flaws, such as pixel data that are shorter than
  they say, are logged and counted. Success and commitment promise the bytes that were received.
- What is stored never changes. When somebody corrected a study, such as its patient, instances go out with what is right in place of what they
  said.

## Storage commitment

- The report comes within seconds, on a new association to the address that the configuration has for the AE title; without an address, on the
  same association if that is still open. It is sent again for 48 hours until it is taken, also by another gateway.
- An instance is committed when it survives all failures that its profile names. With `commitment = \"accepted-degraded\"` it is enough that it is
  stored. The commitment holds until the instance is deleted in the vault.
- Failure reasons: 0112 not stored, 0119 stored under another SOP class, 0213 stored, and not yet as safe as promised: ask again.

## Character sets

All sets of PS3.3 C.12.1.1.2 are read, with code extensions. Queries are answered in the sets of who asks if these have all characters, else in
ISO_IR 192. DICOMweb answers in UTF-8.

## Retrieval

Instances go out in the transfer syntax that they are stored in, where the peer takes it. Else they are written in Explicit or Implicit VR Little
Endian, if that is possible (see below); not from JPEG Extended with 12 bits, nor from RLE with 32. WADO-RS gives them out as they are stored, too,
unless `transfer-syntax` names another syntax. C-MOVE and C-GET go on after an instance that failed, and list the failed ones.
They take unique keys only, without wildcards.

For C-GET the syntax is agreed before the instances are known. Of a context with plain and compressed syntaxes a plain one is accepted, since every
instance can go out in it. To get compressed instances as they are, propose their syntax in a context of its own.

Frames of lossy JPEG and of JPEG 2000 that are asked for uncompressed come as RGB, pixel by pixel, while the metadata describe what is stored.
Pixel data in Explicit VR Big Endian are turned by words of 16 bits, as their VR says, also with 32 bits allocated. Such deep images are not rendered.

QIDO-RS always answers with all keys of the level, which is also what `includefield=all` gives. Any other attribute can be named in `includefield`;
for a study or a series it is that of its first instance. WADO-RS answers with a `Warning` when the instances are of more than one patient.

## Security

TLS 1.2 and 1.3 with forward secrecy (BCP 195), with client certificates if the configuration names their authorities. Content is encrypted
before it leaves the gateway.

What the cluster's policy denies to a calling title is answered with status 0124. User identity negotiation is not supported. DICOMweb takes bearer
tokens of OpenID Connect. Audit messages (PS3.15 A.5) are sent by syslog with TLS (A.6): see audit.md.
";

/// The statement, as Markdown.
pub fn statement() -> String {
    let mut text = HEAD.to_owned();
    let mut line = |line: String| {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{line}");
    };
    line("## Associations\n".to_owned());
    line("| | |\n|---|---|".to_owned());
    line(format!("| Implementation class UID | {IMPLEMENTATION} |"));
    line(format!("| Longest P-DATA that is taken | any; {PDU_BYTES} bytes are proposed |"));
    line("| Asynchronous operations | up to 16 invoked by the peer |".to_owned());
    line("| Associations at once | 256, by configuration |".to_owned());
    line(
        "| Silence that ends an association | 15 min between messages, 60 s within one, 30 s before the proposal |"
            .to_owned(),
    );
    line("\n## SOP classes\n\n| SOP class | UID |\n|---|---|".to_owned());
    line(format!("| Verification | {ECHO} |"));
    line(format!("| Storage Commitment Push Model | {COMMITMENT} |"));
    QUERIES.iter().for_each(|(uid, name, _)| line(format!("| {name} | {uid} |")));
    STORAGE.iter().for_each(|(uid, name)| line(format!("| {name} | {uid} |")));
    RETIRED.iter().for_each(|(uid, name)| line(format!("| {name} (retired) | {uid} |")));
    line("\nPrivate storage classes and transfer syntaxes are taken from peers with `private = true`.".to_owned());
    line(
        "\n## Transfer syntaxes of storage\n\n| name | UID | can be given out uncompressed |\n|---|---|---|".to_owned(),
    );
    for syntax in &SYNTAXES {
        line(format!("| {} | {} | {} |", syntax.name, syntax.uid, if syntax.decodes { "yes" } else { "no" }));
    }
    line("\n## Status codes\n\n| service | code | meaning |\n|---|---|---|".to_owned());
    for (service, code, meaning) in [
        ("all", status::SUCCESS, "done"),
        ("C-STORE", status::NO_RESOURCES, "not stored for now: no room, or too few nodes answer. Send it again"),
        (
            "C-STORE",
            status::OTHERWISE_NAMED,
            "stored under the SOP Instance UID of the data set, which is not that of the command",
        ),
        ("C-STORE", status::NOT_UNDERSTOOD, "the data set cannot be kept; the error comment says why"),
        ("C-FIND", status::PENDING, "a match"),
        ("C-FIND", status::PENDING_WARNING, "a match; some keys were not looked at"),
        ("C-FIND, C-MOVE, C-GET", status::CANCELLED, "ended by C-CANCEL"),
        ("C-FIND, C-MOVE, C-GET", status::MISMATCH, "a key or the level is wrong"),
        ("C-FIND, C-MOVE, C-GET", status::NO_RESOURCES, "nobody can answer now"),
        ("C-MOVE", status::NO_DESTINATION, "the destination has no address in the configuration"),
        ("C-MOVE, C-GET", status::PARTLY, "some instances failed, or were stored with a warning"),
        ("C-MOVE, C-GET", status::NONE_SENT, "all instances failed"),
        ("N-ACTION", status::FAILED, "the request could not be kept"),
    ] {
        line(format!("| {service} | {code:04X} | {meaning} |"));
    }
    line("\n## Keys of queries\n\nS single value, L list, U universal, R range, * wildcard. Names match without regard to case and accents.\n".to_owned());
    line("| level | attribute | tag | matching |\n|---|---|---|---|".to_owned());
    let mut keys: Vec<_> = INDEXED.iter().chain(&COUNTED).collect();
    keys.sort_by_key(|key| (key.level, key.tag));
    for key in keys {
        let level = match key.level {
            Level::Study => "patient, study",
            Level::Series => "series",
            Level::Instance => "image",
        };
        let matching = match key.vr {
            Vr::Ui => "S L U",
            Vr::Da | Vr::Tm => "S R U",
            Vr::Pn => "S * U",
            _ => "S L * U",
        };
        line(format!("| {level} | {} | ({:04X},{:04X}) | {matching} |", key.keyword, key.tag >> 16, key.tag & 0xffff));
    }
    text + BEHAVIOUR
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_document_is_what_the_program_says() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/dicom-conformance.md");
        let written = std::fs::read_to_string(path).unwrap_or_default();
        assert!(
            written == super::statement(),
            "write it anew: pacsvault-gateway --conformance > docs/dicom-conformance.md"
        );
    }
}
