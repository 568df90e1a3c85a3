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
    output::{counted, size_text, table, time_text},
    resolve::object::parse_key,
};

/// All that is known of one version.
pub async fn run(context: &Context, args: Head) -> Result<(), Failure> {
    let client = context.connect_as_of(args.when).await?;
    let key = parse_key(&args.object, &client.config().tenant)?;
    if args.versions {
        let newest = client.lookup(&key, None).await?;
        let (all, layout) = (client.versions_of(&newest).await?, client.layout().await?);
        let all: Vec<CommittedVersion> = all.into_iter().map(|sealed| sealed.now(&layout)).collect();
        if context.out.json {
            all.iter().for_each(|sealed| context.out.value(&json::instance(sealed)));
        } else {
            let rows: Vec<Vec<String>> = all.iter().map(version_row).collect();
            let lock = key.object().map(|_| "OBJECT LOCK");
            let headers =
                Vec::from_iter(["VERSION", "STORED", "SIZE", "BLAKE3", "FAILURES TOLERATED"].into_iter().chain(lock));
            context.out.say(table(&headers, &rows));
        }
        return Ok(());
    }
    let sealed = client.lookup(&key, args.number.map(VersionNumber)).await?;
    let layout = client.layout().await?;
    let sealed = sealed.now(&layout);
    let seal = &sealed.commit;
    let attributes: Map<String, Value> =
        told_attributes(&sealed).map(|it| (keyword(it.tag), Value::from(it.value.as_str()))).collect();
    let placement: Vec<Value> = seal.stripes.iter().map(|stripe| json::stripe(stripe, &layout)).collect();
    let mut value = json::instance(&sealed);
    if let Value::Object(fields) = &mut value {
        let more = json!({
            "write_id": seal.write_id.to_string(), "profile": seal.profile.as_str(), "profile_version": seal.profile_version,
            "code": seal.code.to_string(), "durability_target": sealed.durability_target.to_string(), "layout_version": seal.layout.0,
            "term": sealed.term.0, "index": sealed.index.0, "coordinator": seal.coordinator, "strict": seal.strict,
            "origin": sealed.origin.to_string(), "attributes": attributes, "stripes": placement, "sites": json::sites_of(&sealed, &layout),
        });
        if let Value::Object(more) = more {
            fields.extend(more);
        }
    }
    context.out.either(&value, || head_words(&sealed, &layout));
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

fn version_row(sealed: &CommittedVersion) -> Vec<String> {
    vec![
        sealed.version.to_string(),
        time_text(sealed.time.0),
        size_text(sealed.commit.size_bytes),
        digest_text(sealed),
        survives_text(sealed),
        terms_text(&sealed.settings),
    ]
}

fn head_words(sealed: &CommittedVersion, layout: &Layout) -> String {
    let seal = &sealed.commit;
    let sites = json::sites_of(sealed, layout).into_iter().map(|(site, shards)| format!("{site} {shards}"));
    let sites: Vec<String> = sites.collect();
    let facts = [
        ("Key", sealed.key().to_string()),
        ("Version", sealed.version.to_string()),
        ("Size", format!("{} bytes ({})", seal.size_bytes, size_text(seal.size_bytes))),
        ("BLAKE3", digest_text(sealed)),
        ("Media type", seal.media_type.clone()),
        (
            "Stored",
            format!(
                "{} by {} (Raft term {}, index {})",
                time_text(sealed.time.0),
                seal.coordinator,
                sealed.term,
                sealed.index
            ),
        ),
        ("Requested by", sealed.origin.to_string()),
        ("Profile", format!("{} v{} ({})", seal.profile, seal.profile_version, seal.code)),
        ("Durability target", sealed.durability_target.to_string()),
        ("Failures tolerated", survives_text(sealed)),
        ("Shards by site", format!("{} in {}", sites.join(", "), counted(seal.stripes.len(), "stripe"))),
    ];
    let mut lines: Vec<String> = facts.iter().map(|(name, value)| format!("{name:<19} {value}")).collect();
    if seal.key.object().is_some() && !is_marker(sealed) {
        let terms = terms_text(&sealed.settings);
        lines.push(format!("{:<19} {}", "Object lock", if terms.is_empty() { "none" } else { &terms }));
    }
    if told_attributes(sealed).next().is_some() {
        lines.push("Attributes".to_owned());
        lines.extend(told_attributes(sealed).map(|it| format!("  {:<30} {}", keyword(it.tag), it.value)));
    }
    lines.join("\n")
}
