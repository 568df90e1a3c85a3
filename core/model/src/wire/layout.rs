//! Protobuf conversions for object keys, origins, and the layout with its profiles, nodes and
//! volumes.

use std::collections::BTreeMap;

use super::{
    InvalidField, Parsed, copy_bytes, parse, parse_all, parse_fixed, parse_text, parse_u8,
    required, v1,
};
use crate::{
    ids::{
        ClusterId, Incarnation, LayoutVersion, NodeId, ObjectKey, ObjectLocation, StudyItem,
        VersionNumber, VolumeId,
    },
    layout::{
        DurabilityTarget, Failures, Layout, Media, Node, NodeState, Profile, Roles, Volume,
        VolumeState, profile::Code,
    },
    origin::{ON_BEHALF_OF_BYTES_MAX, Origin, RequestId, Source},
};

impl From<&ObjectKey> for v1::ObjectKey {
    fn from(key: &ObjectKey) -> Self {
        use v1::object_key::Name;
        let name = match &key.location {
            ObjectLocation::Study {
                study,
                item: StudyItem::Instance { series, instance },
            } => Name::Instance(v1::InstanceName {
                study: study.to_string(),
                series: series.to_string(),
                instance: instance.to_string(),
            }),
            ObjectLocation::Study {
                study,
                item: StudyItem::Document(name),
            } => Name::Document(v1::DocumentName {
                study: study.to_string(),
                name: name.as_str().to_owned(),
            }),
            ObjectLocation::Bucket { bucket, name } => Name::Object(v1::BucketObjectName {
                bucket: bucket.to_string(),
                name: name.as_str().to_owned(),
            }),
        };
        Self {
            tenant: key.tenant.to_string(),
            name: Some(name),
        }
    }
}

impl TryFrom<v1::ObjectKey> for ObjectKey {
    type Error = InvalidField;
    fn try_from(message: v1::ObjectKey) -> Parsed<Self> {
        use v1::object_key::Name;
        let location = match required("name", message.name)? {
            Name::Instance(name) => ObjectLocation::Study {
                study: parse_text("instance.study", &name.study)?,
                item: StudyItem::Instance {
                    series: parse_text("instance.series", &name.series)?,
                    instance: parse_text("instance.instance", &name.instance)?,
                },
            },
            Name::Document(name) => ObjectLocation::Study {
                study: parse_text("document.study", &name.study)?,
                item: StudyItem::Document(parse_text("document.name", &name.name)?),
            },
            Name::Object(name) => ObjectLocation::Bucket {
                bucket: parse_text("object.bucket", &name.bucket)?,
                name: parse_text("object.name", &name.name)?,
            },
        };
        Ok(Self {
            tenant: parse_text("tenant", &message.tenant)?,
            location,
        })
    }
}

/// Parses an optional version number.
///
/// # Errors
///
/// Returns an error if the number is 0.
pub fn parse_version(number: Option<u32>) -> Parsed<Option<VersionNumber>> {
    match number {
        Some(0) => Err(InvalidField::new(
            "version",
            "must be at least 1; leave it unset to select the latest version",
        )),
        other => Ok(other.map(VersionNumber)),
    }
}

/// Validates the name of the user or system on whose behalf a principal acts.
///
/// # Errors
///
/// Returns an error if the name exceeds [`ON_BEHALF_OF_BYTES_MAX`] bytes or contains a control
/// character.
pub fn parse_on_behalf_of(name: String) -> Parsed<String> {
    if name.len() > ON_BEHALF_OF_BYTES_MAX || name.contains(char::is_control) {
        let rule = format!(
            "must be at most {ON_BEHALF_OF_BYTES_MAX} bytes long and must not contain control \
             characters"
        );
        return Err(InvalidField::new("on_behalf_of", rule));
    }
    Ok(name)
}

impl From<&Origin> for v1::Origin {
    fn from(origin: &Origin) -> Self {
        Self {
            principal: origin.principal.to_string(),
            on_behalf_of: origin.on_behalf_of.clone(),
            request_id: origin.request.to_string(),
            source: (origin.source != Source::default()).then(|| (&origin.source).into()),
        }
    }
}

impl TryFrom<v1::Origin> for Origin {
    type Error = InvalidField;
    fn try_from(message: v1::Origin) -> Parsed<Self> {
        let request = RequestId::parse(&message.request_id);
        Ok(Self {
            principal: parse_text("principal", &message.principal)?,
            on_behalf_of: parse_on_behalf_of(message.on_behalf_of)?,
            source: Source::try_from(message.source.unwrap_or_default())
                .map_err(|error| error.within("source"))?,
            request: request.ok_or_else(|| {
                InvalidField::new(
                    "request_id",
                    "must contain only letters, digits, '-', '_' and '.'",
                )
            })?,
        })
    }
}

impl From<Code> for v1::ErasureCode {
    fn from(code: Code) -> Self {
        Self {
            data: code.data_u8().into(),
            parity: code.parity_u8().into(),
        }
    }
}

impl TryFrom<v1::ErasureCode> for Code {
    type Error = InvalidField;
    fn try_from(message: v1::ErasureCode) -> Parsed<Self> {
        Self::new(
            parse_u8("data", message.data)?,
            parse_u8("parity", message.parity)?,
        )
        .ok_or_else(|| {
            InvalidField::new(
                "",
                "data and parity must each be at least 1, and their sum must be at most 32",
            )
        })
    }
}

impl From<&Failures> for v1::FailureSet {
    fn from(set: &Failures) -> Self {
        Self {
            sites: set.sites.into(),
            nodes: set.nodes.into(),
        }
    }
}

impl TryFrom<v1::FailureSet> for Failures {
    type Error = InvalidField;
    fn try_from(message: v1::FailureSet) -> Parsed<Self> {
        Ok(Self {
            sites: parse_u8("sites", message.sites)?,
            nodes: parse_u8("nodes", message.nodes)?,
        })
    }
}

/// Converts failure scenarios to their messages.
pub fn failure_set_messages(sets: &[Failures]) -> Vec<v1::FailureSet> {
    sets.iter().map(v1::FailureSet::from).collect()
}

/// Parses a durability target, which must contain at least one failure scenario.
pub(super) fn parse_durability_target(
    field: &str,
    messages: Vec<v1::FailureSet>,
) -> Parsed<DurabilityTarget> {
    DurabilityTarget::new(parse_all::<_, Failures, Vec<_>>(field, messages)?)
        .ok_or_else(|| InvalidField::new(field, "must contain at least one failure set"))
}

impl From<&Profile> for v1::Profile {
    fn from(profile: &Profile) -> Self {
        Self {
            name: profile.name.to_string(),
            version: profile.version,
            code: Some(profile.code.into()),
            durability_target: failure_set_messages(profile.durability_target.failures()),
            minimum_durability: failure_set_messages(profile.minimum_durability.failures()),
            media: match profile.media {
                Media::Disks => v1::Media::Unspecified,
                Media::Hybrid => v1::Media::Hybrid,
                Media::ObjectStore => v1::Media::ObjectStore,
                Media::SingleProvider => v1::Media::SingleProvider,
            }
            .into(),
            pack_profile: profile
                .pack_profile
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
        }
    }
}

impl TryFrom<v1::Profile> for Profile {
    type Error = InvalidField;
    fn try_from(message: v1::Profile) -> Parsed<Self> {
        Ok(Self {
            name: parse_text("name", &message.name)?,
            version: message.version.max(1),
            code: parse("code", message.code)?,
            durability_target: parse_durability_target(
                "durability_target",
                message.durability_target,
            )?,
            minimum_durability: parse_durability_target(
                "minimum_durability",
                message.minimum_durability,
            )?,
            media: match v1::Media::try_from(message.media) {
                Ok(v1::Media::Unspecified) => Media::Disks,
                Ok(v1::Media::Hybrid) => Media::Hybrid,
                Ok(v1::Media::ObjectStore) => Media::ObjectStore,
                Ok(v1::Media::SingleProvider) => Media::SingleProvider,
                Err(_) => return Err(InvalidField::new("media", "is not a known value")),
            },
            pack_profile: (!message.pack_profile.is_empty())
                .then(|| parse_text("pack_profile", &message.pack_profile))
                .transpose()?,
        })
    }
}

impl From<NodeState> for v1::NodeState {
    fn from(state: NodeState) -> Self {
        match state {
            NodeState::Up => Self::Up,
            NodeState::Down => Self::Down,
            NodeState::Removed => Self::Removed,
            NodeState::Suspect => Self::Suspect,
            NodeState::Lost => Self::Lost,
        }
    }
}

pub(super) fn parse_node_state(field: &str, number: i32) -> Parsed<NodeState> {
    match v1::NodeState::try_from(number) {
        Ok(v1::NodeState::Up) => Ok(NodeState::Up),
        Ok(v1::NodeState::Down) => Ok(NodeState::Down),
        Ok(v1::NodeState::Removed) => Ok(NodeState::Removed),
        Ok(v1::NodeState::Suspect) => Ok(NodeState::Suspect),
        Ok(v1::NodeState::Lost) => Ok(NodeState::Lost),
        Ok(v1::NodeState::Unspecified) | Err(_) => Err(InvalidField::new(
            field,
            format!("{number} is not a valid node state"),
        )),
    }
}

impl From<VolumeState> for v1::VolumeState {
    fn from(state: VolumeState) -> Self {
        match state {
            VolumeState::Up => Self::Up,
            VolumeState::ReadOnly => Self::ReadOnly,
            VolumeState::Fenced => Self::Fenced,
            VolumeState::Down => Self::Down,
        }
    }
}

/// Parses the Protobuf enum value of a volume state.
pub fn parse_volume_state(field: &str, number: i32) -> Parsed<VolumeState> {
    match v1::VolumeState::try_from(number) {
        Ok(v1::VolumeState::Up) => Ok(VolumeState::Up),
        Ok(v1::VolumeState::ReadOnly) => Ok(VolumeState::ReadOnly),
        Ok(v1::VolumeState::Fenced) => Ok(VolumeState::Fenced),
        Ok(v1::VolumeState::Down) => Ok(VolumeState::Down),
        Ok(v1::VolumeState::Unspecified) | Err(_) => Err(InvalidField::new(
            field,
            "must be UP, READ_ONLY, FENCED or DOWN",
        )),
    }
}

impl From<&Node> for v1::Node {
    fn from(node: &Node) -> Self {
        Self {
            id: node.id.0,
            name: node.name.to_string(),
            site: node.site.to_string(),
            address: node.address.clone(),
            storage: node.roles.storage,
            voter: node.roles.voter,
            object_store: node.roles.object_store,
            state: v1::NodeState::from(node.state).into(),
            incarnation: copy_bytes(&node.incarnation.0),
            format_version: node.version,
            draining: node.draining,
        }
    }
}

impl TryFrom<v1::Node> for Node {
    type Error = InvalidField;
    fn try_from(message: v1::Node) -> Parsed<Self> {
        Ok(Self {
            id: NodeId(message.id),
            name: parse_text("name", &message.name)?,
            site: parse_text("site", &message.site)?,
            address: message.address,
            roles: Roles {
                storage: message.storage,
                voter: message.voter,
                object_store: message.object_store,
            },
            state: parse_node_state("state", message.state)?,
            incarnation: Incarnation(parse_fixed("incarnation", &message.incarnation)?),
            version: message.format_version,
            draining: message.draining,
        })
    }
}

impl From<&Volume> for v1::Volume {
    fn from(volume: &Volume) -> Self {
        Self {
            id: copy_bytes(&volume.id.0),
            node: volume.node.0,
            capacity_bytes: volume.capacity_bytes,
            state: v1::VolumeState::from(volume.state).into(),
            draining: volume.draining,
            fenced_automatically: volume.fenced_automatically,
        }
    }
}

impl TryFrom<v1::Volume> for Volume {
    type Error = InvalidField;
    fn try_from(message: v1::Volume) -> Parsed<Self> {
        Ok(Self {
            id: VolumeId(parse_fixed("id", &message.id)?),
            node: NodeId(message.node),
            capacity_bytes: message.capacity_bytes,
            state: parse_volume_state("state", message.state)?,
            draining: message.draining,
            fenced_automatically: message.fenced_automatically,
        })
    }
}

impl From<&Layout> for v1::Layout {
    fn from(layout: &Layout) -> Self {
        Self {
            cluster: copy_bytes(&layout.cluster.0),
            version: layout.version.0,
            nodes: layout.nodes.values().map(v1::Node::from).collect(),
            volumes: layout.volumes.values().map(v1::Volume::from).collect(),
            profiles: layout.profiles.values().map(v1::Profile::from).collect(),
            default_profile: layout.default_profile.to_string(),
            format: layout.cluster_version,
            key_generation: layout.key_generation,
        }
    }
}

impl TryFrom<v1::Layout> for Layout {
    type Error = InvalidField;
    fn try_from(message: v1::Layout) -> Parsed<Self> {
        let nodes: Vec<Node> = parse_all("nodes", message.nodes)?;
        let nodes: BTreeMap<_, _> = nodes.into_iter().map(|node| (node.id, node)).collect();
        let volumes: Vec<Volume> = parse_all("volumes", message.volumes)?;
        if let Some(volume) = volumes
            .iter()
            .find(|volume| !nodes.contains_key(&volume.node))
        {
            return Err(InvalidField::new(
                "volumes",
                format!("volume {} does not belong to any node", volume.id),
            ));
        }
        let profiles: Vec<Profile> = parse_all("profiles", message.profiles)?;
        Ok(Self {
            cluster: ClusterId(parse_fixed("cluster", &message.cluster)?),
            version: LayoutVersion(message.version),
            cluster_version: message.format,
            key_generation: message.key_generation,
            nodes,
            volumes: volumes
                .into_iter()
                .map(|volume| (volume.id, volume))
                .collect(),
            profiles: profiles
                .into_iter()
                .map(|profile| (profile.name.clone(), profile))
                .collect(),
            default_profile: parse_text("default_profile", &message.default_profile)?,
        })
    }
}
