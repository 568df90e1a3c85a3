//! The `object stat` command, which shows the metadata of an object.

use pacsvault_cli_args::ObjectStat;
use pacsvault_dicom::keyword;
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    ids::VersionNumber,
    layout::Layout,
    pack::is_member,
};
use pacsvault_view::{
    buckets::{is_delete_marker, version_lock_text},
    json,
};
use serde_json::{Map, Value, json};

use crate::{
    commands::shared::version::{DELETE_MARKER_LABEL, tolerance_text},
    context::Context,
    failure::Failure,
    output::{Listing, Report, Row, count_text, size_text, time_text},
    resolve::object::parse_key,
};

/// Prints the metadata of one version, or lists all versions with `--versions`.
pub async fn run(context: &Context, args: ObjectStat) -> Result<(), Failure> {
    let client = context.connect_as_of(args.point_in_time).await?;
    let key = parse_key(&args.object, &client.config().tenant)?;
    if args.versions {
        let current = client.lookup(&key, None).await?;
        let versions = client.versions_of(&current).await?;
        let layout = client.layout().await?;
        let mut listing = Listing::new(context.out);
        for version in versions {
            listing.push(&VersionRow(version.with_current_durability(&layout)));
        }
        let lock_header = key.object_name().map(|_| "OBJECT LOCK");
        let headers = Vec::from_iter(
            ["VERSION", "STORED", "SIZE", "BLAKE3", "FAILURES TOLERATED"]
                .into_iter()
                .chain(lock_header),
        );
        listing.finish(&headers);
        return Ok(());
    }
    let version = client
        .lookup(&key, args.version_number.map(VersionNumber))
        .await?;
    let layout = client.layout().await?;
    context.out.print(&ObjectMetadata {
        version: &version.with_current_durability(&layout),
        layout: &layout,
    });
    Ok(())
}

/// Returns the attributes to display. For an object in a bucket, this omits private attributes
/// (those in odd groups), in which the gateway stores S3 metadata.
fn visible_attributes(version: &CommittedVersion) -> impl Iterator<Item = &Attribute> {
    version.attributes().iter().filter(|attribute| {
        version.commit.key.object_name().is_none() || attribute.tag & 0x1_0000 == 0
    })
}

/// Returns the BLAKE3 digest of the content, which is available only with the encryption keys.
fn digest_text(version: &CommittedVersion) -> String {
    if is_delete_marker(version) {
        return format!("none ({DELETE_MARKER_LABEL})");
    }
    version.digest().map_or_else(
        || "unavailable without the encryption keys".to_owned(),
        |digest| digest.to_string(),
    )
}

struct VersionRow(CommittedVersion);

impl Row for VersionRow {
    fn json(&self) -> Value {
        json::object_version(&self.0)
    }

    fn cells(&self) -> Vec<String> {
        let version = &self.0;
        vec![
            version.version.to_string(),
            time_text(version.time.0),
            size_text(version.commit.size_bytes),
            digest_text(version),
            tolerance_text(version),
            version_lock_text(&version.settings),
        ]
    }
}

/// The metadata and the shard placement of one version.
struct ObjectMetadata<'a> {
    version: &'a CommittedVersion,
    layout: &'a Layout,
}

impl Report for ObjectMetadata<'_> {
    fn json(&self) -> Value {
        let Self { version, layout } = *self;
        let commit = &version.commit;
        let attributes: Map<String, Value> = visible_attributes(version)
            .map(|attribute| {
                (
                    keyword(attribute.tag),
                    Value::from(attribute.value.as_str()),
                )
            })
            .collect();
        let placement: Vec<Value> = commit
            .stripes
            .iter()
            .map(|stripe| json::stripe(stripe, layout))
            .collect();
        let extent = commit.encryption.extent;
        let pack = is_member(commit).then(
            || json!({"id": commit.encryption.write_id.to_string(), "offset": extent.offset}),
        );
        let mut value = json::object_version(version);
        if let Value::Object(fields) = &mut value {
            let extra_fields = json!({
                "write_id": commit.write_id.to_string(), "profile": commit.profile.as_str(),
                "profile_version": commit.profile_version,
                "code": commit.code.to_string(), "durability_target": version.durability_target.to_string(),
                "layout_version": commit.layout.0,
                "term": version.term.0, "index": version.index.0, "coordinator": commit.coordinator,
                "strict": commit.strict, "pack": pack, "compressed_bytes": extent.length,
                "origin": version.origin.to_string(), "attributes": attributes, "stripes": placement,
                "sites": json::shards_per_site(version, layout),
            });
            if let Value::Object(extra_fields) = extra_fields {
                fields.extend(extra_fields);
            }
        }
        value
    }

    fn text(&self) -> String {
        let Self { version, layout } = *self;
        let commit = &version.commit;
        let sites = json::shards_per_site(version, layout)
            .into_iter()
            .map(|(site, shards)| format!("{site} {shards}"));
        let sites: Vec<String> = sites.collect();
        let time = time_text(version.time.0);
        let writer = format!(
            "by {} (Raft term {}, index {})",
            commit.coordinator, version.term, version.index
        );
        let stored = if is_member(commit) {
            format!("{time}; packed {writer}")
        } else {
            format!("{time} {writer}")
        };
        let fields = [
            ("Key", version.key().to_string()),
            ("Version", version.version.to_string()),
            (
                "Size",
                format!(
                    "{} bytes ({})",
                    commit.size_bytes,
                    size_text(commit.size_bytes)
                ),
            ),
            (
                "Compressed size",
                size_text(commit.encryption.extent.length),
            ),
            ("BLAKE3", digest_text(version)),
            ("Media type", commit.media_type.clone()),
            ("Stored", stored),
            ("Requested by", version.origin.to_string()),
            (
                "Profile",
                format!(
                    "{} v{} ({})",
                    commit.profile, commit.profile_version, commit.code
                ),
            ),
            ("Durability target", version.durability_target.to_string()),
            ("Failures tolerated", tolerance_text(version)),
            (
                "Shards by site",
                format!(
                    "{} in {}",
                    sites.join(", "),
                    count_text(commit.stripes.len(), "stripe")
                ),
            ),
        ];
        let mut lines: Vec<String> = fields
            .iter()
            .map(|(name, value)| format!("{name:<19} {value}"))
            .collect();
        if is_member(commit) {
            lines.push(format!(
                "{:<19} {} (this object shares its shards)",
                "Pack", commit.encryption.write_id
            ));
        }
        if commit.key.object_name().is_some() && !is_delete_marker(version) {
            let lock_text = version_lock_text(&version.settings);
            lines.push(format!(
                "{:<19} {}",
                "Object lock",
                if lock_text.is_empty() {
                    "none"
                } else {
                    &lock_text
                }
            ));
        }
        if visible_attributes(version).next().is_some() {
            lines.push("Attributes".to_owned());
            lines.extend(
                visible_attributes(version).map(|attribute| {
                    format!("  {:<30} {}", keyword(attribute.tag), attribute.value)
                }),
            );
        }
        lines.join("\n")
    }
}
