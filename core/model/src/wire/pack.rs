//! Protobuf conversions for pack manifests and pack commands.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    InvalidField, Parsed, copy_bytes, decode_framed, encode_framed, parse, parse_fixed, parse_text,
    required, v1,
};
use crate::{
    catalog::{
        CommitRecord, Error,
        pack::{MEMBERS_MAX, PackCommand, PackExtent, PackManifest, PackMember},
    },
    ids::{
        Collection, Digest, ObjectKey, StudyItem, Tenant, Uid, VersionNumber, WallMillis, WriteId,
    },
    limits::MEDIA_TYPE_BYTES_MAX,
};

impl PackManifest {
    /// Returns the content of the manifest stripe. Equal manifests have equal encodings.
    pub fn encode(&self) -> Vec<u8> {
        encode_framed(&v1::PackManifest::from(self))
    }

    /// Decodes the content of a manifest stripe. See also [`PackManifest::validate`].
    ///
    /// # Errors
    ///
    /// Fails if the bytes are malformed or have an unknown format.
    pub fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let message: v1::PackManifest = decode_framed("pack manifest", bytes)?;
        Ok(message.try_into()?)
    }
}

impl From<PackExtent> for v1::PackExtent {
    fn from(PackExtent { offset, length }: PackExtent) -> Self {
        Self { offset, length }
    }
}

impl From<v1::PackExtent> for PackExtent {
    fn from(v1::PackExtent { offset, length }: v1::PackExtent) -> Self {
        Self { offset, length }
    }
}

/// Appends `value` to `values` and returns its position.
fn append<T>(values: &mut Vec<T>, value: T) -> u32 {
    values.push(value);
    u32::try_from(values.len() - 1).unwrap_or(u32::MAX)
}

fn uid_text(uid: Option<&Uid>) -> String {
    uid.map_or("", Uid::as_str).to_owned()
}

impl From<&PackManifest> for v1::PackManifest {
    fn from(manifest: &PackManifest) -> Self {
        let mut message = Self::default();
        if let Some(first) = manifest.members.first() {
            message.tenant = first.key.tenant.to_string();
            message.collection = first.key.collection().to_string();
        }
        message.members.reserve(manifest.members.len());
        let mut attribute_positions = BTreeMap::new();
        let mut group_positions = BTreeMap::new();
        for member in &manifest.members {
            let shared = [&member.study, &member.series];
            let identity = (member.key.series(), &member.media_type, shared);
            let group = *group_positions.entry(identity).or_insert_with(|| {
                let [study_attributes, series_attributes] = shared.map(|encrypted| {
                    *attribute_positions.entry(encrypted).or_insert_with(|| {
                        append(&mut message.shared_attributes, encrypted.clone())
                    })
                });
                let group = v1::PackMemberGroup {
                    series: uid_text(member.key.series()),
                    media_type: member.media_type.clone(),
                    study_attributes,
                    series_attributes,
                };
                append(&mut message.groups, group)
            });
            message.members.push(v1::PackMember {
                group,
                name: match member.key.object_name() {
                    Some(name) => name.as_str().to_owned(),
                    None => uid_text(member.key.instance()),
                },
                version: member.version.0,
                time_millis: member.time.0,
                source: member
                    .source
                    .map_or_else(Bytes::new, |source| copy_bytes(&source.0)),
                size_bytes: member.size_bytes,
                content_id: copy_bytes(&member.content_id.0),
                extent: Some(member.extent.into()),
                details: member.details.clone(),
            });
        }
        message
    }
}

fn element<'a, T>(field: &str, values: &'a [T], position: u32) -> Parsed<&'a T> {
    values
        .get(position as usize)
        .ok_or_else(|| InvalidField::new(field, "is out of range"))
}

impl TryFrom<v1::PackManifest> for PackManifest {
    type Error = InvalidField;
    fn try_from(message: v1::PackManifest) -> Parsed<Self> {
        if message.members.is_empty() {
            return Ok(Self::default());
        }
        // Each member gets a copy of its group, so these limits bound the memory of the result.
        if message.members.len() > MEMBERS_MAX {
            let reason = format!("must have at most {MEMBERS_MAX} elements");
            return Err(InvalidField::new("members", reason));
        }
        let tenant: Tenant = parse_text("tenant", &message.tenant)?;
        let collection: Collection = parse_text("collection", &message.collection)?;
        let shared = |position| element("groups", &message.shared_attributes, position).cloned();
        let mut members = Vec::with_capacity(message.members.len());
        for member in message.members {
            let group = element("members.group", &message.groups, member.group)?;
            if group.media_type.len() > MEDIA_TYPE_BYTES_MAX {
                return Err(InvalidField::new("groups.media_type", "is too long"));
            }
            let key = match &collection {
                Collection::Study(study) => {
                    let item = StudyItem::Instance {
                        series: parse_text("groups.series", &group.series)?,
                        instance: parse_text("members.name", &member.name)?,
                    };
                    ObjectKey::in_study(tenant.clone(), study.clone(), item)
                }
                Collection::Bucket(bucket) => {
                    let name = parse_text("members.name", &member.name)?;
                    ObjectKey::in_bucket(tenant.clone(), bucket.clone(), name)
                }
            };
            let source = if member.source.is_empty() {
                None
            } else {
                Some(WriteId(parse_fixed("members.source", &member.source)?))
            };
            members.push(PackMember {
                key,
                version: VersionNumber(member.version),
                time: WallMillis(member.time_millis),
                source,
                size_bytes: member.size_bytes,
                content_id: Digest(parse_fixed("members.content_id", &member.content_id)?),
                media_type: group.media_type.clone(),
                extent: required("members.extent", member.extent)?.into(),
                details: member.details,
                study: shared(group.study_attributes)?,
                series: shared(group.series_attributes)?,
            });
        }
        Ok(Self { members })
    }
}

impl From<&PackCommand> for v1::PackCommand {
    fn from(command: &PackCommand) -> Self {
        use v1::pack_command::Kind;

        let written = |commit: &CommitRecord, manifest: &PackManifest| v1::WrittenPack {
            commit: Some(commit.into()),
            manifest: Some(manifest.into()),
            original_writer: None,
        };
        let kind = match command {
            PackCommand::Prepare { commit, manifest } => Kind::Prepare(written(commit, manifest)),
            PackCommand::Activate { write_id } => Kind::Activate(copy_bytes(&write_id.0)),
            PackCommand::Discard { write_id } => Kind::Discard(copy_bytes(&write_id.0)),
            PackCommand::Import {
                commit,
                manifest,
                original_writer,
            } => Kind::Import(v1::WrittenPack {
                original_writer: original_writer.as_ref().map(Into::into),
                ..written(commit, manifest)
            }),
            PackCommand::Recover { commit, manifest } => Kind::Recover(written(commit, manifest)),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::PackCommand> for PackCommand {
    type Error = InvalidField;
    fn try_from(message: v1::PackCommand) -> Parsed<Self> {
        use v1::pack_command::Kind;

        Ok(match required("kind", message.kind)? {
            Kind::Prepare(written) => Self::Prepare {
                commit: parse("prepare.commit", written.commit)?,
                manifest: parse("prepare.manifest", written.manifest)?,
            },
            Kind::Activate(id) => Self::Activate {
                write_id: WriteId(parse_fixed("activate", &id)?),
            },
            Kind::Discard(id) => Self::Discard {
                write_id: WriteId(parse_fixed("discard", &id)?),
            },
            Kind::Import(written) => Self::Import {
                commit: parse("import.commit", written.commit)?,
                manifest: parse("import.manifest", written.manifest)?,
                original_writer: written.original_writer.map(TryInto::try_into).transpose()?,
            },
            Kind::Recover(written) => Self::Recover {
                commit: parse("recover.commit", written.commit)?,
                manifest: parse("recover.manifest", written.manifest)?,
            },
        })
    }
}
