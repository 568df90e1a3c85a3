//! Protobuf conversions for the steps of a disaster recovery.

use v1::recover::{self, Step as Kind};

use super::{
    InvalidField, Parsed, copy_bytes, parse, parse_all, parse_fixed, parse_text, required, v1,
};
use crate::{
    catalog::recovery::{RecoveredVersion, RecoveryStep},
    ids::{Digest, ObjectKey, Uid, VersionNumber, WallMillis},
    policy::check_label,
};

impl From<RecoveryStep> for v1::Recover {
    fn from(step: RecoveryStep) -> Self {
        let version_message = |key: ObjectKey, version: VersionNumber| recover::Version {
            key: Some((&key).into()),
            version: version.0,
        };
        let step = match step {
            RecoveryStep::Begin {
                records,
                root,
                blocked,
                is_rehearsal,
                snapshot,
            } => Kind::Begin(recover::Begin {
                records,
                root: copy_bytes(&root.0),
                blocked,
                is_rehearsal,
                snapshot,
            }),
            RecoveryStep::Log(lines) => {
                let line_message = |(line, encrypted_reason)| recover::Line {
                    line,
                    encrypted_reason,
                };
                Kind::Log(recover::Log {
                    lines: lines.into_iter().map(line_message).collect(),
                })
            }
            RecoveryStep::Hold {
                scope,
                name,
                placed_by,
                since,
            } => Kind::Hold(recover::Hold {
                scope: scope.to_string(),
                name,
                placed_by,
                since_millis: since.0,
            }),
            RecoveryStep::Dates(scope, dates) => Kind::Dates(recover::Dates {
                scope: scope.to_string(),
                dates,
            }),
            RecoveryStep::Skip(key, version) => Kind::Skip(version_message(key, version)),
            RecoveryStep::Expect(key, version) => Kind::Expect(version_message(key, version)),
            RecoveryStep::Backdate(versions) => {
                let stored_message = |recovered: RecoveredVersion| recover::Stored {
                    key: Some((&recovered.key).into()),
                    version: recovered.version.0,
                    time_millis: recovered.time.0,
                    origin: Some((&recovered.origin).into()),
                };
                Kind::Backdate(recover::Backdate {
                    versions: versions.into_iter().map(stored_message).collect(),
                })
            }
            RecoveryStep::Report(_, record) => Kind::Report(record),
            RecoveryStep::Bucket(scope, record) => Kind::Bucket(recover::Bucket {
                scope: scope.to_string(),
                record: Some(record),
            }),
            RecoveryStep::Identity(tenant, records) => Kind::Identity(recover::Identity {
                tenant: tenant.to_string(),
                records: records.into_iter().map(Into::into).collect(),
            }),
            RecoveryStep::Placement(scope, placement) => Kind::Placement(recover::Placement {
                scope: scope.to_string(),
                placement: Some(placement),
            }),
            RecoveryStep::Nearline(scope, record) => Kind::Nearline(recover::Nearline {
                scope: scope.to_string(),
                record: Some(record),
            }),
            RecoveryStep::Request(scope) => Kind::Request(scope.to_string()),
            RecoveryStep::Copied(scope) => Kind::Copied(scope.to_string()),
            RecoveryStep::Failed(scope) => Kind::Failed(scope.to_string()),
            RecoveryStep::RequestObject(key) => Kind::RequestObject((&key).into()),
            RecoveryStep::CopiedObject(key) => Kind::CopiedObject((&key).into()),
            RecoveryStep::FailedObject(key) => Kind::FailedObject((&key).into()),
            RecoveryStep::End(policy) => Kind::End(policy.message().clone()),
        };
        Self { step: Some(step) }
    }
}

impl TryFrom<v1::Recover> for RecoveryStep {
    type Error = InvalidField;
    fn try_from(message: v1::Recover) -> Parsed<Self> {
        Ok(match required("step", message.step)? {
            Kind::Begin(body) => Self::Begin {
                records: body.records,
                root: Digest(parse_fixed("root", &body.root)?),
                blocked: body.blocked,
                is_rehearsal: body.is_rehearsal,
                snapshot: body.snapshot,
            },
            Kind::Log(body) => Self::Log(
                body.lines
                    .into_iter()
                    .map(|entry| (entry.line, entry.encrypted_reason))
                    .collect(),
            ),
            Kind::Hold(recover::Hold {
                scope,
                name,
                placed_by,
                since_millis,
            }) => {
                check_label("name", &name)?;
                Self::Hold {
                    scope: parse_text("scope", &scope)?,
                    name,
                    placed_by,
                    since: WallMillis(since_millis),
                }
            }
            Kind::Dates(body) => Self::Dates(parse_text("scope", &body.scope)?, body.dates),
            Kind::Skip(body) => Self::Skip(parse("key", body.key)?, VersionNumber(body.version)),
            Kind::Expect(body) => {
                Self::Expect(parse("key", body.key)?, VersionNumber(body.version))
            }
            Kind::Backdate(body) => {
                let parse_stored = |stored: recover::Stored| {
                    let version = VersionNumber(stored.version);
                    let time = WallMillis(stored.time_millis);
                    let key = parse("key", stored.key)?;
                    let origin = parse("origin", stored.origin)?;
                    Ok(RecoveredVersion {
                        key,
                        version,
                        time,
                        origin,
                    })
                };
                Self::Backdate(
                    body.versions
                        .into_iter()
                        .map(parse_stored)
                        .collect::<Parsed<_>>()?,
                )
            }
            Kind::Report(record) => Self::Report(parse("last", record.last.clone())?, record),
            Kind::Bucket(body) => Self::Bucket(
                parse_text("scope", &body.scope)?,
                required("record", body.record)?,
            ),
            Kind::Identity(body) => Self::Identity(
                parse_text("tenant", &body.tenant)?,
                parse_all("records", body.records)?,
            ),
            Kind::Placement(body) => Self::Placement(
                parse_text("scope", &body.scope)?,
                required("placement", body.placement)?,
            ),
            Kind::Nearline(body) => {
                let record = required("record", body.record)?;
                for group in &record.groups {
                    parse_text::<Uid>("series", &group.series)?;
                }
                Self::Nearline(parse_text("scope", &body.scope)?, record)
            }
            Kind::Request(scope) => Self::Request(parse_text("request", &scope)?),
            Kind::Copied(scope) => Self::Copied(parse_text("copied", &scope)?),
            Kind::Failed(scope) => Self::Failed(parse_text("failed", &scope)?),
            Kind::RequestObject(key) => Self::RequestObject(parse("request_object", Some(key))?),
            Kind::CopiedObject(key) => Self::CopiedObject(parse("copied_object", Some(key))?),
            Kind::FailedObject(key) => Self::FailedObject(parse("failed_object", Some(key))?),
            Kind::End(policy) => Self::End(parse("end", Some(policy))?),
        })
    }
}
