//! The `ls` command, which lists studies, buckets and their objects.

use pacsvault_cli_args::Ls;
use pacsvault_client::{
    Client,
    listing::{distinct_older_versions, list_all},
};
use pacsvault_dicom::tags;
use pacsvault_model::{catalog::CommittedVersion, ids::Collection};
use pacsvault_ports::peer::ListScope;
use pacsvault_view::{
    buckets::{is_delete_marker, is_upload_part},
    json,
};
use serde_json::{Value, json};

use super::shared::{
    version::{DELETE_MARKER_LABEL, tolerance_text},
    view::outgoing_view,
};
use crate::commands::shared::study_names::StudyNames;
use crate::{
    context::Context,
    failure::Failure,
    output::{Listing, Row, count_text, eprint_line, size_text},
    resolve::object::{no_objects_failure, parse_collection},
};

/// Returns the value of the attribute `tag`, or an empty string if `version` does not have it.
fn attribute_value(version: &CommittedVersion, tag: u32) -> &str {
    let found = version
        .attributes()
        .iter()
        .find(|attribute| attribute.tag == tag);
    found.map_or("", |attribute| attribute.value.as_str())
}

/// Lists the studies and buckets of the tenant, or the objects in one of them.
pub async fn run(context: &Context, args: Ls) -> Result<(), Failure> {
    let client = context.connect_as_of(args.point_in_time).await?;
    match &args.scope {
        Some(text) => {
            let scope = match (parse_collection(text)?, args.series.clone()) {
                (ListScope::Study(study), Some(series)) => ListScope::Series(study, series),
                (_, Some(_)) => {
                    return Err(Failure::usage(
                        "--series applies only to studies, not to buckets",
                    ));
                }
                (scope, None) => scope,
            };
            list_objects(context, &client, text, scope, &args).await
        }
        None => list_collections(context, &client).await,
    }
}

/// A study or a bucket.
struct CollectionRow {
    kind: &'static str,
    name: String,
    objects: u64,
    size_bytes: u64,
    description: String,
}

impl Row for CollectionRow {
    fn json(&self) -> Value {
        json!({self.kind: self.name.trim_start_matches('@'), "objects": self.objects, "size_bytes": self.size_bytes})
    }

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.objects.to_string(),
            size_text(self.size_bytes),
            self.description.clone(),
        ]
    }
}

/// A version of an object.
struct ObjectRow {
    version: CommittedVersion,
    /// The number of older versions with different content, or `None` if all versions are listed.
    older_count: Option<usize>,
    is_rejected: bool,
}

impl Row for ObjectRow {
    fn json(&self) -> Value {
        let mut value = json::object_version(&self.version);
        if let Some(older_count) = self.older_count {
            value["older_distinct_versions"] = older_count.into();
        }
        if self.is_rejected {
            value["rejected"] = true.into();
        }
        value
    }

    fn cells(&self) -> Vec<String> {
        version_cells(self)
    }
}

async fn list_collections(context: &Context, client: &Client) -> Result<(), Failure> {
    let mut listing = Listing::new(context.out);
    let mut has_buckets = false;
    for (scope, kind) in [
        (ListScope::Studies, "study"),
        (ListScope::Buckets, "bucket"),
    ] {
        let rows = list_all(client, &scope).await?.collections;
        let studies = rows.iter().filter_map(|row| match &row.collection {
            Collection::Study(uid) => Some(uid.as_str()),
            Collection::Bucket(_) => None,
        });
        let names = StudyNames::load(context.out, client, studies).await;
        for row in rows {
            let name = row.collection.to_string();
            has_buckets |= name.starts_with('@');
            listing.push(&CollectionRow {
                kind,
                description: names.get(&name),
                name,
                objects: row.objects,
                size_bytes: row.size_bytes,
            });
        }
    }
    if listing.is_empty() {
        eprint_line(format!(
            "note: tenant {} has no studies or objects",
            client.config().tenant
        ));
    } else {
        listing.finish(&[
            if has_buckets {
                "STUDY OR BUCKET"
            } else {
                "STUDY"
            },
            "OBJECTS",
            "SIZE",
            "PATIENT AND STUDY",
        ]);
    }
    Ok(())
}

async fn list_objects(
    context: &Context,
    client: &Client,
    name: &str,
    scope: ListScope,
    args: &Ls,
) -> Result<(), Failure> {
    let mut page_token = Vec::new();
    let mut listing = Listing::new(context.out);
    let mut omitted_count = 0_u64;
    loop {
        let page = client.list(scope.clone(), page_token).await?;
        let layout = client.layout().await?;
        let view = outgoing_view(client, &page.versions).await?;
        for current in page.versions {
            let is_rejected = view.as_ref().is_some_and(|view| view.hides(&current));
            if is_rejected && !args.original {
                omitted_count += u64::from(current.commit.key.is_instance());
                continue;
            }
            if args.versions {
                for version in client.versions_of(&current).await? {
                    listing.push(&ObjectRow {
                        version: version.with_current_durability(&layout),
                        older_count: None,
                        is_rejected,
                    });
                }
                continue;
            }
            let older_count = distinct_older_versions(client, &current).await?.len();
            listing.push(&ObjectRow {
                version: current.with_current_durability(&layout),
                older_count: Some(older_count),
                is_rejected,
            });
        }
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    if omitted_count > 0 && !context.out.json {
        eprint_line(format!(
            "note: omitted {}; add --original to list them",
            count_text(omitted_count, "rejected instance")
        ));
    }
    if listing.is_empty() {
        return Err(no_objects_failure(name));
    }
    listing.finish(&["KEY", "VERSION", "SIZE", "TYPE", "FAILURES TOLERATED"]);
    Ok(())
}

fn version_cells(row: &ObjectRow) -> Vec<String> {
    let version = &row.version;
    let older_count = row.older_count.unwrap_or(0);
    let kind = match (
        version.commit.key.is_instance(),
        attribute_value(version, tags::MODALITY),
    ) {
        (false, _) if is_delete_marker(version) => DELETE_MARKER_LABEL.to_owned(),
        (false, _) if is_upload_part(version) => "multipart upload part".to_owned(),
        (false, _) => version.commit.media_type.clone(),
        (true, "") => "DICOM".to_owned(),
        (true, modality) => format!(
            "{modality} #{}",
            attribute_value(version, tags::INSTANCE_NUMBER)
        ),
    };
    vec![
        version.key().to_string(),
        if older_count == 0 {
            version.version.to_string()
        } else {
            format!("{} (+{older_count} older)", version.version)
        },
        size_text(version.commit.size_bytes),
        if row.is_rejected {
            format!("{kind} (rejected)")
        } else {
            kind
        },
        tolerance_text(version),
    ]
}
