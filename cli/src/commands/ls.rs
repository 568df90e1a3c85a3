//! The `ls` command, which lists studies, buckets and their objects.

use pacsvault_cli_args::Ls;
use pacsvault_client::{
    Client,
    listing::{list_all, older_contents},
};
use pacsvault_dicom::tags;
use pacsvault_model::catalog::CommittedVersion;
use pacsvault_ports::peer::Scope;
use pacsvault_view::{
    buckets::{is_marker, is_part},
    json,
};
use serde_json::{Value, json};

use super::shared::version::{MARKER, survives_text};
use crate::{
    context::Context,
    failure::Failure,
    output::{Listing, Row, remark, size_text},
    resolve::object::{collection, nothing_in},
};

fn attribute(sealed: &CommittedVersion, tag: u32) -> &str {
    let found = sealed.attributes().iter().find(|attribute| attribute.tag == tag);
    found.map_or("", |attribute| attribute.value.as_str())
}

/// Lists studies and buckets, or what is in one of them.
pub async fn run(context: &Context, args: Ls) -> Result<(), Failure> {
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

/// A study or a bucket.
struct CollectionRow {
    kind: &'static str,
    name: String,
    objects: u64,
    size_bytes: u64,
}

impl Row for CollectionRow {
    fn json(&self) -> Value {
        json!({self.kind: self.name.trim_start_matches('@'), "objects": self.objects, "size_bytes": self.size_bytes})
    }

    fn cells(&self) -> Vec<String> {
        vec![self.name.clone(), self.objects.to_string(), size_text(self.size_bytes)]
    }
}

/// A version of an object.
struct ObjectRow {
    version: CommittedVersion,
    /// The number of older versions with different content, unless all versions are listed.
    older: Option<usize>,
}

impl Row for ObjectRow {
    fn json(&self) -> Value {
        let mut value = json::instance(&self.version);
        if let Some(older) = self.older {
            value["older_distinct_versions"] = older.into();
        }
        value
    }

    fn cells(&self) -> Vec<String> {
        instance_row(&self.version, self.older.unwrap_or(0))
    }
}

async fn ls_collections(context: &Context, client: &Client) -> Result<(), Failure> {
    let mut listing = Listing::new(context.out);
    let mut has_buckets = false;
    for (scope, kind) in [(Scope::Studies, "study"), (Scope::Buckets, "bucket")] {
        for row in list_all(client, &scope).await?.collections {
            let name = row.collection.to_string();
            has_buckets |= name.starts_with('@');
            listing.push(&CollectionRow { kind, name, objects: row.objects, size_bytes: row.size_bytes });
        }
    }
    if listing.is_empty() {
        remark(format!("note: tenant {} has no studies or objects", client.config().tenant));
    } else {
        listing.finish(&[if has_buckets { "STUDY OR BUCKET" } else { "STUDY" }, "OBJECTS", "SIZE"]);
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
    let mut listing = Listing::new(context.out);
    loop {
        let page = client.list(scope.clone(), token).await?;
        let layout = client.layout().await?;
        for newest in page.instances {
            if versions {
                for sealed in client.versions_of(&newest).await? {
                    listing.push(&ObjectRow { version: sealed.now(&layout), older: None });
                }
                continue;
            }
            let older = older_contents(client, &newest).await?.len();
            listing.push(&ObjectRow { version: newest.now(&layout), older: Some(older) });
        }
        token = page.next_page_token;
        if token.is_empty() {
            break;
        }
    }
    if listing.is_empty() {
        return Err(nothing_in(name));
    }
    listing.finish(&["KEY", "VERSION", "SIZE", "TYPE", "FAILURES TOLERATED"]);
    Ok(())
}

/// `others` older versions have other content.
fn instance_row(sealed: &CommittedVersion, others: usize) -> Vec<String> {
    let kind = match (sealed.commit.key.is_instance(), attribute(sealed, tags::MODALITY)) {
        (false, _) if is_marker(sealed) => MARKER.to_owned(),
        (false, _) if is_part(sealed) => "multipart upload part".to_owned(),
        (false, _) => sealed.commit.media_type.clone(),
        (true, "") => "DICOM".to_owned(),
        (true, modality) => format!("{modality} #{}", attribute(sealed, tags::INSTANCE_NUMBER)),
    };
    vec![
        sealed.key().to_string(),
        if others == 0 { sealed.version.to_string() } else { format!("{} (+{others} older)", sealed.version) },
        size_text(sealed.commit.size_bytes),
        kind,
        survives_text(sealed),
    ]
}
