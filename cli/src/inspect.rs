//! The `ls`, `object stat`, `study delete` and `object delete` commands.

use std::{collections::BTreeSet, str::FromStr};

use pacsvault_client::Client;
use pacsvault_dicom::keyword;
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    ids::{self, ObjectKey, Tenant, VersionNumber},
    layout::Layout,
};
use pacsvault_ports::peer::{Class, ErrorCode, ListPage, RequestError, Scope};
use pacsvault_view::{
    buckets::{is_marker, is_part, terms_text},
    json,
};
use serde_json::{Map, Value, json};

use super::{
    Context,
    args::{Head, Ls, Rm},
    failure::Failure,
    output::{counted, failures, remark, size_text, table, time_text},
};

const MARKER: &str = "delete marker";

/// All pages of a listing as one.
pub async fn everything(client: &Client, scope: &Scope) -> Result<ListPage, RequestError> {
    let mut all = ListPage::default();
    loop {
        let token = std::mem::take(&mut all.next_page_token);
        let page = client.list(scope.clone(), token).await?;
        all.collections.extend(page.collections);
        all.instances.extend(page.instances);
        if page.next_page_token.is_empty() {
            return Ok(all);
        }
        all.next_page_token = page.next_page_token;
    }
}

/// Older versions of an object whose content no newer one has, newest first. Delete markers have none.
pub async fn other_contents(client: &Client, newest: &CommittedVersion) -> Result<Vec<CommittedVersion>, RequestError> {
    if newest.highest.unwrap_or(newest.version) == VersionNumber(1) {
        return Ok(Vec::new());
    }
    let mut contents = BTreeSet::new();
    let versions = client.versions_of(newest).await?.into_iter().rev();
    let distinct = versions.filter(|version| !is_marker(version) && contents.insert(version.commit.content_id));
    Ok(distinct.filter(|version| version.version != newest.version).collect())
}

fn attribute(sealed: &CommittedVersion, tag: u32) -> &str {
    let found = sealed.attributes().iter().find(|attribute| attribute.tag == tag);
    found.map_or("", |attribute| attribute.value.as_str())
}

/// Lists studies and buckets, or what is in one of them.
pub async fn ls(context: &Context, args: Ls) -> Result<(), Failure> {
    let client = context.connect_as_of(args.when).await?;
    match &args.place {
        Some(text) => {
            let scope = match (collection(text)?, args.series) {
                (Scope::Study(study), Some(series)) => Scope::Series(study, series),
                (_, Some(_)) => return Err(Failure::usage("--series applies only to studies, not to buckets")),
                (scope, None) => scope,
            };
            ls_objects(context, &client, (text, scope), args.versions).await
        }
        None => ls_collections(context, &client).await,
    }
}

async fn ls_collections(context: &Context, client: &Client) -> Result<(), Failure> {
    let mut rows = Vec::new();
    for (scope, kind) in [(Scope::Studies, "study"), (Scope::Buckets, "bucket")] {
        for row in everything(client, &scope).await?.collections {
            let name = row.collection.to_string();
            if context.out.json {
                let plain = name.trim_start_matches('@');
                context.out.value(&json!({kind: plain, "objects": row.objects, "size_bytes": row.size_bytes}));
            }
            rows.push(vec![name, row.objects.to_string(), size_text(row.size_bytes)]);
        }
    }
    if rows.is_empty() {
        remark(format!("note: tenant {} has no studies or objects", client.config().tenant));
    } else if !context.out.json {
        let name = if rows.iter().any(|row| row[0].starts_with('@')) { "STUDY OR BUCKET" } else { "STUDY" };
        context.out.say(table(&[name, "OBJECTS", "SIZE"], &rows));
    }
    Ok(())
}

async fn ls_objects(
    context: &Context,
    client: &Client,
    (name, scope): (&str, Scope),
    versions: bool,
) -> Result<(), Failure> {
    let mut token = Vec::new();
    let mut rows = Vec::new();
    loop {
        let page = client.list(scope.clone(), token).await?;
        let layout = client.layout().await?;
        for newest in page.instances {
            if versions {
                for sealed in client.versions_of(&newest).await? {
                    let sealed = sealed.now(&layout);
                    if context.out.json {
                        context.out.value(&json::instance(&sealed));
                    }
                    rows.push(instance_row(&sealed, 0));
                }
                continue;
            }
            let others = other_contents(client, &newest).await?.len();
            let newest = newest.now(&layout);
            if context.out.json {
                let mut value = json::instance(&newest);
                value["older_distinct_versions"] = others.into();
                context.out.value(&value);
            }
            rows.push(instance_row(&newest, others));
        }
        token = page.next_page_token;
        if token.is_empty() {
            break;
        }
    }
    if rows.is_empty() {
        return Err(nothing_in(name));
    }
    if !context.out.json {
        context.out.say(table(&["KEY", "VERSION", "SIZE", "TYPE", "FAILURES TOLERATED"], &rows));
    }
    Ok(())
}

fn nothing_in(place: &str) -> Failure {
    RequestError::new(Class::NotFound, ErrorCode::NotFound, format!("no objects found in {place}")).into()
}

fn id<T: FromStr<Err = ids::Error>>(text: &str) -> Result<T, Failure> {
    text.parse()
        .map_err(|error| Failure::usage(format!("{error}")).hint("run `pacsvault ls` to list studies and buckets"))
}

/// A study, `@bucket`, or `@bucket/beginning` of names.
fn collection(text: &str) -> Result<Scope, Failure> {
    let Some(text) = text.strip_prefix('@') else {
        return id(text)
            .map(Scope::Study)
            .map_err(|failure| failure.hint("specify a study by its Study Instance UID, or a bucket as @BUCKET"));
    };
    let (bucket, prefix) = text.split_once('/').unwrap_or((text, ""));
    Ok(Scope::Bucket { bucket: id(bucket)?, prefix: prefix.to_owned() })
}

/// Reads `tenant/study/…` or `tenant/@bucket/…`; the tenant may be left out.
pub fn parse_key(text: &str, tenant: &Tenant) -> Result<ObjectKey, Failure> {
    let key = text.parse().or_else(|error| format!("{tenant}/{text}").parse().map_err(|_| error));
    key.map_err(|error| {
        Failure::usage(format!("{error}"))
            .hint("run `pacsvault ls STUDY` to list object keys; specify an S3 object as @BUCKET/KEY")
    })
}

/// What a text names: a study, `@bucket` or `@bucket/folder/`, else one object, whose tenant may be left out.
pub fn named(text: &str, tenant: &Tenant) -> Result<Result<ObjectKey, Scope>, Failure> {
    let folder = text.starts_with('@') && text.ends_with('/');
    if folder || !text.contains('/') { collection(text).map(Err) } else { parse_key(text, tenant).map(Ok) }
}

/// Of a record as it holds now: what it survives, and whether that is less than was promised.
fn survives_text(sealed: &CommittedVersion) -> String {
    match (sealed.durability.is_empty(), sealed.degraded) {
        (true, _) => "NONE (too few shards are available; reads may still succeed)".to_owned(),
        (false, degraded) => failures(&sealed.durability).join("; ") + if degraded { " (degraded)" } else { "" },
    }
}

/// `others` older versions have other content.
fn instance_row(sealed: &CommittedVersion, others: usize) -> Vec<String> {
    let kind = match (sealed.commit.key.is_instance(), attribute(sealed, 0x0008_0060)) {
        (false, _) if is_marker(sealed) => MARKER.to_owned(),
        (false, _) if is_part(sealed) => "multipart upload part".to_owned(),
        (false, _) => sealed.commit.media_type.clone(),
        (true, "") => "DICOM".to_owned(),
        (true, modality) => format!("{modality} #{}", attribute(sealed, 0x0020_0013)),
    };
    vec![
        sealed.key().to_string(),
        if others == 0 { sealed.version.to_string() } else { format!("{} (+{others} older)", sealed.version) },
        size_text(sealed.commit.size_bytes),
        kind,
        survives_text(sealed),
    ]
}

/// All that is known of one version.
pub async fn head(context: &Context, args: Head) -> Result<(), Failure> {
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

/// Deletes through the log.
pub async fn rm(context: &Context, args: Rm) -> Result<(), Failure> {
    let client = context.connect()?;
    let text = args.object;
    let keys: Vec<ObjectKey> = match named(&text, &client.config().tenant)? {
        Ok(key) => vec![key],
        Err(_) if args.number.is_some() => return Err(Failure::usage("--version requires the key of a single object")),
        Err(scope) => all_of(&client, (&text, &scope)).await?.into_iter().map(|sealed| sealed.key()).collect(),
    };
    if !args.yes {
        let what = if keys.len() == 1 { keys[0].to_string() } else { counted(keys.len(), "object") };
        return Err(
            Failure::usage(format!("deleting {what} requires confirmation")).hint("run the command again with --yes")
        );
    }
    let mut deleted = 0_u64;
    for (at, key) in keys.iter().enumerate() {
        let versions = client.delete(key.clone(), args.number.map(VersionNumber)).await;
        if versions.as_ref().is_err_and(|fault| fault.code == ErrorCode::ApprovalRequired) {
            return crate::govern::remove::request_deletion(
                context,
                &client,
                &keys[at..],
                args.number.map(VersionNumber),
            )
            .await;
        }
        // A delete of unknown outcome that is repeated finds nothing: both mean that it is gone.
        let versions = versions.map_err(|fault| {
            let unknown = fault.class == Class::Unknown;
            let failure = Failure::from(fault);
            if unknown { failure.hint("run the same command again; repeating a deletion is safe") } else { failure }
        })?;
        deleted += versions.len() as u64;
        let numbers: Vec<u32> = versions.iter().map(|version| version.0).collect();
        let value = json!({"key": key.to_string(), "versions": numbers});
        context.out.either(&value, || {
            if numbers.is_empty() {
                return format!("{key} was already deleted");
            }
            let list: Vec<String> = numbers.iter().map(|number| format!("v{number}")).collect();
            format!("Deleted {key} {}", list.join(" "))
        });
    }
    if context.out.json {
        context.out.value(&json!({"summary": {"versions": deleted}}));
    } else {
        crate::output::remark(
            "note: run `pacsvault trash list` to see how long deleted data remains restorable; it uses disk space \
             until it is purged",
        );
    }
    Ok(())
}

/// All that is stored in a study or bucket: at least one object.
pub async fn all_of(client: &Client, (name, scope): (&str, &Scope)) -> Result<Vec<CommittedVersion>, Failure> {
    let found = everything(client, scope).await?.instances;
    if found.is_empty() { Err(nothing_in(name)) } else { Ok(found) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::Exit;

    #[test]
    fn keys_may_leave_out_the_tenant() {
        let tenant: Tenant = "main".parse().expect("a tenant");
        for (text, full) in [
            ("1.2/1.3/1.4", "main/1.2/1.3/1.4"),
            ("east/1.2/1.3/1.4", "east/1.2/1.3/1.4"),
            ("1.2/@/a.pdf", "main/1.2/@/a.pdf"),
            ("@backups/a/b", "main/@backups/a/b"),
            ("east/@backups/a", "east/@backups/a"),
        ] {
            assert_eq!(parse_key(text, &tenant).expect("valid").to_string(), full);
        }
        assert_eq!(parse_key("1.2", &tenant).expect_err("refused").exit, Exit::Usage);
        assert!(named("@backups/a", &tenant).expect("valid").is_ok());
        for (text, beginning) in [("@backups", ""), ("@backups/", ""), ("@backups/a/", "a/")] {
            let scope = named(text, &tenant).expect("valid").expect_err("many objects");
            assert!(matches!(scope, Scope::Bucket { prefix, .. } if prefix == beginning));
        }
    }
}
