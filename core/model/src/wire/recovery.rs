//! Steps of a recovery.

use v1::recover::{self, Step as Kind};

use super::{Invalid, Parsed, fixed, parse, raw, required, text, v1};
use crate::{
    catalog::recovery::{Step, Stored},
    ids::{Digest, ObjectKey, VersionNumber, WallMillis},
    policy::check_label,
};

impl From<Step> for v1::Recover {
    fn from(step: Step) -> Self {
        let named = |key: ObjectKey, it: VersionNumber| recover::Version { key: Some((&key).into()), version: it.0 };
        let step = match step {
            Step::Begin { records, root, revoked } => {
                Kind::Begin(recover::Begin { records, root: raw(&root.0), blocked: revoked })
            }
            Step::Log(lines) => {
                let one = |(line, encrypted_reason)| recover::Line { line, encrypted_reason };
                Kind::Log(recover::Log { lines: lines.into_iter().map(one).collect() })
            }
            Step::Hold { extent, name, by, since } => {
                Kind::Hold(recover::Hold { scope: extent.to_string(), name, placed_by: by, since_millis: since.0 })
            }
            Step::Dates(extent, dates) => Kind::Dates(recover::Dates { scope: extent.to_string(), dates }),
            Step::Skip(key, version) => Kind::Skip(named(key, version)),
            Step::Expect(key, version) => Kind::Expect(named(key, version)),
            Step::Backdate(all) => {
                let one = |it: Stored| recover::Stored {
                    key: Some((&it.key).into()),
                    version: it.version.0,
                    time_millis: it.time.0,
                    origin: Some((&it.origin).into()),
                    settings: it.terms,
                };
                Kind::Backdate(recover::Backdate { versions: all.into_iter().map(one).collect() })
            }
            Step::Report(_, record) => Kind::Report(record),
            Step::Bucket(extent, record) => {
                Kind::Bucket(recover::Bucket { scope: extent.to_string(), record: Some(record) })
            }
            Step::End(policy) => Kind::End(policy.message().clone()),
        };
        Self { step: Some(step) }
    }
}

impl TryFrom<v1::Recover> for Step {
    type Error = Invalid;
    fn try_from(message: v1::Recover) -> Parsed<Self> {
        Ok(match required("step", message.step)? {
            Kind::Begin(it) => {
                Self::Begin { records: it.records, root: Digest(fixed("root", &it.root)?), revoked: it.blocked }
            }
            Kind::Log(it) => Self::Log(it.lines.into_iter().map(|one| (one.line, one.encrypted_reason)).collect()),
            Kind::Hold(recover::Hold { scope: extent, name, placed_by: by, since_millis }) => {
                check_label("name", &name)?;
                Self::Hold { extent: text("scope", &extent)?, name, by, since: WallMillis(since_millis) }
            }
            Kind::Dates(it) => Self::Dates(text("scope", &it.scope)?, it.dates),
            Kind::Skip(it) => Self::Skip(parse("key", it.key)?, VersionNumber(it.version)),
            Kind::Expect(it) => Self::Expect(parse("key", it.key)?, VersionNumber(it.version)),
            Kind::Backdate(it) => {
                let one = |it: recover::Stored| {
                    let (version, time) = (VersionNumber(it.version), WallMillis(it.time_millis));
                    let (key, origin) = (parse("key", it.key)?, parse("origin", it.origin)?);
                    Ok(Stored { key, version, time, origin, terms: it.settings })
                };
                Self::Backdate(it.versions.into_iter().map(one).collect::<Parsed<_>>()?)
            }
            Kind::Report(record) => Self::Report(parse("last", record.last.clone())?, record),
            Kind::Bucket(it) => Self::Bucket(text("scope", &it.scope)?, required("record", it.record)?),
            Kind::End(policy) => Self::End(parse("end", Some(policy))?),
        })
    }
}
