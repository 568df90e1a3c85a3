//! Finds and lists studies in the cluster, as other systems see them.

use pacsvault_client::{
    Attribute, Class, Client, ErrorCode, Find, FindLevel, ListScope, RequestError, Uid,
};
use pacsvault_dicom::{attribute_value, tags};
use pacsvault_model::{catalog::CommittedVersion, ids::Collection};

use crate::{
    archives::{Instance, Listing, Study, StudySink},
    error::Error,
    pacing::Pacer,
    scope::DateRange,
};

const PAGE_ROWS: usize = 500;

/// Determines whether `error` concerns one request, is an outage, or must end the run.
pub fn classify(error: RequestError) -> Error {
    if error.is_denial()
        || [
            ErrorCode::QuotaExceeded,
            ErrorCode::StorageQuotaExceeded,
            ErrorCode::KeysUnavailable,
        ]
        .contains(&error.code)
    {
        return Error::Cluster(error);
    }
    match error.class {
        Class::Retry | Class::Unknown | Class::Exhausted => Error::Unavailable {
            archive: "the cluster",
            cause: describe(&error),
        },
        Class::Reject | Class::NotFound | Class::Corrupt | Class::Bug => {
            Error::Request(describe(&error))
        }
    }
}

pub fn describe(error: &RequestError) -> String {
    format!("{} [{}]", error.message, error.code)
}

/// Fails unless the client can list its tenant.
pub async fn check(client: &Client) -> Result<(), Error> {
    let page = client.list(ListScope::Studies, Vec::new()).await;
    page.map(drop).map_err(Error::Cluster)
}

pub fn parse_study_uid(text: &str) -> Result<Uid, Error> {
    text.parse()
        .map_err(|_| Error::Request("the Study Instance UID is not valid".to_owned()))
}

pub async fn search(
    client: &Client,
    pacer: &Pacer,
    dates: Option<DateRange>,
    found: StudySink<'_>,
) -> Result<(), Error> {
    let filter = dates.map(|dates| Attribute {
        tag: tags::STUDY_DATE,
        value: dates.to_string(),
    });
    let mut token = Vec::new();
    loop {
        let (studies, next_token) = pacer
            .run(|| search_page(client, filter.clone(), token.clone()))
            .await?;
        found(&studies)?;
        token = next_token;
        if token.is_empty() {
            break;
        }
    }
    if dates.is_none() {
        list_catalog(client, pacer, found).await?;
    }
    Ok(())
}

pub async fn find_study(client: &Client, study_uid: &str) -> Result<Option<Study>, Error> {
    let filter = Attribute {
        tag: tags::STUDY_INSTANCE_UID,
        value: study_uid.to_owned(),
    };
    let (studies, _) = search_page(client, Some(filter), Vec::new()).await?;
    Ok(studies.into_iter().find(|study| study.uid == study_uid))
}

pub async fn read_study(
    client: &Client,
    study_uid: &str,
) -> Result<pacsvault_client::Study, Error> {
    client
        .open_study(&parse_study_uid(study_uid)?)
        .await
        .map_err(classify)
}

pub async fn list(client: &Client, study_uid: &str) -> Result<Listing, Error> {
    let study = read_study(client, study_uid).await?;
    let mut listing = Listing::default();
    listing
        .hidden
        .extend(study.hidden.iter().map(|version| identify(version).0));
    for version in &study.instances {
        let (uid, instance) = identify(version);
        let attributes = study.view.attributes(version.attributes());
        listing
            .attributes
            .add(|tag| attribute_value(&attributes, tag));
        listing.instances.insert(uid, instance);
        listing.series_total += 1;
    }
    listing.study_count = Some(listing.series_total);
    Ok(listing)
}

/// Returns the SOP Instance UID and the description of a stored instance.
pub fn identify(version: &CommittedVersion) -> (String, Instance) {
    let key = &version.commit.key;
    let instance = Instance {
        series_uid: key.series().map(Uid::to_string).unwrap_or_default(),
        sop_class: attribute_value(version.attributes(), tags::SOP_CLASS_UID).to_owned(),
    };
    (
        key.instance().map(Uid::to_string).unwrap_or_default(),
        instance,
    )
}

/// Returns one page of studies and the token of the next page.
async fn search_page(
    client: &Client,
    filter: Option<Attribute>,
    page_token: Vec<u8>,
) -> Result<(Vec<Study>, Vec<u8>), Error> {
    let query = Find {
        page_token,
        ..Find::new(
            &client.config().tenant,
            FindLevel::Study,
            Vec::from_iter(filter),
            PAGE_ROWS,
        )
    };
    // `Client::search` would fall back to an index that may be outdated.
    let page = client.coordinator().search(query).await.map_err(classify)?;
    let studies = page
        .rows
        .iter()
        .map(|row| Study::from_attributes(|tag| attribute_value(row, tag)));
    Ok((studies.collect(), page.next_page_token))
}

/// Adds the studies that a search does not return, such as those whose instances are all rejected.
async fn list_catalog(client: &Client, pacer: &Pacer, found: StudySink<'_>) -> Result<(), Error> {
    let mut token = Vec::new();
    loop {
        let request = || async {
            client
                .list(ListScope::Studies, token.clone())
                .await
                .map_err(classify)
        };
        let page = pacer.run(request).await?;
        let studies = page
            .collections
            .iter()
            .filter_map(|row| match &row.collection {
                Collection::Study(uid) => Some(Study::from_uid(uid.as_str())),
                Collection::Bucket(_) => None,
            });
        found(&Vec::from_iter(studies))?;
        token = page.next_page_token;
        if token.is_empty() {
            return Ok(());
        }
    }
}
