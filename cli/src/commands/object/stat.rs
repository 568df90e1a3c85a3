//! The `object stat` command, which shows the metadata of an object.

use pacsvault_cli_args::Head;
use pacsvault_dicom::keyword;
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    ids::VersionNumber,
    layout::Layout,
};
use pacsvault_view::{
    buckets::{is_marker, terms_text},
    json,
};
use serde_json::{Map, Value, json};

use crate::{
    commands::shared::version::{MARKER, survives_text},
    context::Context,
    failure::Failure,
    output::{Listing, Report, Row, counted, size_text, time_text},
    resolve::object::parse_key,
};

/// All that is known of one version.
pub async fn run(context: &Context, args: Head) -> Result<(), Failure> {
    let client = context.connect_as_of(args.when).await?;
    let key = parse_key(&args.object, &client.config().tenant)?;
    if args.versions {
        let newest = client.lookup(&key, None).await?;
        let (all, layout) = (client.versions_of(&newest).await?, client.layout().await?);
        let mut listing = Listing::new(context.out);
        for version in all {
            listing.push(&VersionRow(version.now(&layout)));
        }
        let lock = key.object().map(|_| "OBJECT LOCK");
        let headers =
            Vec::from_iter(["VERSION", "STORED", "SIZE", "BLAKE3", "FAILURES TOLERATED"].into_iter().chain(lock));
        listing.finish(&headers);
        return Ok(());
    }
    let sealed = client.lookup(&key, args.number.map(VersionNumber)).await?;
    let layout = client.layout().await?;
    context.out.print(&ObjectMetadata { version: &sealed.now(&layout), layout: &layout });
    Ok(())
}

/// In a bucket the private ones, of odd groups, are what the gateway keeps for S3.
fn told_attributes(sealed: &CommittedVersion) -> impl Iterator<Item = &Attribute> {
    sealed.attributes().iter().filter(|it| sealed.commit.key.object().is_none() || it.tag & 0x1_0000 == 0)
}

/// BLAKE3 of the content, if a key tells it.
fn digest_text(sealed: &CommittedVersion) -> String {
    if is_marker(sealed) {
        return format!("none ({MARKER})");
    }
    sealed.digest().map_or_else(|| "unavailable without the encryption keys".to_owned(), |digest| digest.to_string())
}

struct VersionRow(CommittedVersion);

impl Row for VersionRow {
    fn json(&self) -> Value {
        json::instance(&self.0)
    }

    fn cells(&self) -> Vec<String> {
        let version = &self.0;
        vec![
            version.version.to_string(),
            time_text(version.time.0),
            size_text(version.commit.size_bytes),
            digest_text(version),
            survives_text(version),
            terms_text(&version.settings),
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
        let attributes: Map<String, Value> =
            told_attributes(version).map(|it| (keyword(it.tag), Value::from(it.value.as_str()))).collect();
        let placement: Vec<Value> = commit.stripes.iter().map(|stripe| json::stripe(stripe, layout)).collect();
        let mut value = json::instance(version);
        if let Value::Object(fields) = &mut value {
            let more = json!({
                "write_id": commit.write_id.to_string(), "profile": commit.profile.as_str(),
                "profile_version": commit.profile_version,
                "code": commit.code.to_string(), "durability_target": version.durability_target.to_string(),
                "layout_version": commit.layout.0,
                "term": version.term.0, "index": version.index.0, "coordinator": commit.coordinator,
                "strict": commit.strict,
                "origin": version.origin.to_string(), "attributes": attributes, "stripes": placement,
                "sites": json::sites_of(version, layout),
            });
            if let Value::Object(more) = more {
                fields.extend(more);
            }
        }
        value
    }

    fn text(&self) -> String {
        let Self { version, layout } = *self;
        let commit = &version.commit;
        let sites = json::sites_of(version, layout).into_iter().map(|(site, shards)| format!("{site} {shards}"));
        let sites: Vec<String> = sites.collect();
        let facts = [
            ("Key", version.key().to_string()),
            ("Version", version.version.to_string()),
            ("Size", format!("{} bytes ({})", commit.size_bytes, size_text(commit.size_bytes))),
            ("BLAKE3", digest_text(version)),
            ("Media type", commit.media_type.clone()),
            (
                "Stored",
                format!(
                    "{} by {} (Raft term {}, index {})",
                    time_text(version.time.0),
                    commit.coordinator,
                    version.term,
                    version.index
                ),
            ),
            ("Requested by", version.origin.to_string()),
            ("Profile", format!("{} v{} ({})", commit.profile, commit.profile_version, commit.code)),
            ("Durability target", version.durability_target.to_string()),
            ("Failures tolerated", survives_text(version)),
            ("Shards by site", format!("{} in {}", sites.join(", "), counted(commit.stripes.len(), "stripe"))),
        ];
        let mut lines: Vec<String> = facts.iter().map(|(name, value)| format!("{name:<19} {value}")).collect();
        if commit.key.object().is_some() && !is_marker(version) {
            let terms = terms_text(&version.settings);
            lines.push(format!("{:<19} {}", "Object lock", if terms.is_empty() { "none" } else { &terms }));
        }
        if told_attributes(version).next().is_some() {
            lines.push("Attributes".to_owned());
            lines.extend(told_attributes(version).map(|it| format!("  {:<30} {}", keyword(it.tag), it.value)));
        }
        lines.join("\n")
    }
}
