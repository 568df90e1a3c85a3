//! Creates the links that give external recipients temporary access to a study.
//!
//! # Invariants
//!
//! The secret of a link is generated here, and the cluster receives only its digest. A link can
//! therefore be displayed only when it is created.

use std::collections::BTreeSet;

use pacsvault_dicom::{Attribute, tags};
use pacsvault_model::{
    catalog::shares,
    ids::{Digest, ObjectScope, Tenant, Uid},
    wire::{copy_bytes, v1},
};
use pacsvault_ports::peer::{ListScope, RequestError};

use crate::client::Client;

/// The suffix of a link whose page must prompt for an access code. The full secret is the secret in
/// the link, followed by the digits of the code.
const ACCESS_CODE_SUFFIX: &str = "-code";
/// The SOP Class UID prefixes of structured reports and encapsulated documents (`SPEC: PS3.4
/// §B.5`).
const REPORT_SOP_CLASS_PREFIXES: [&str; 2] = [
    "1.2.840.10008.5.1.4.1.1.88.",
    "1.2.840.10008.5.1.4.1.1.104.",
];

/// A share link that has just been created.
pub struct NewShare {
    pub share: v1::ShareSummary,
    pub link: String,
    /// The access code, if the link requires one.
    pub code: Option<String>,
}

/// Returns the UID of each series that the link would share and that contains a report.
///
/// # Errors
/// Requires read access to the study.
pub async fn series_with_reports(
    client: &Client,
    study: &Uid,
    shared_series: &[Uid],
) -> Result<BTreeSet<String>, RequestError> {
    let is_report = |attribute: &Attribute| {
        attribute.tag == tags::SOP_CLASS_UID
            && REPORT_SOP_CLASS_PREFIXES
                .iter()
                .any(|class| attribute.value.starts_with(class))
    };
    let versions = client
        .list_instances(&client.config().tenant, ListScope::Study(study.clone()))
        .await?;
    let series = versions
        .iter()
        .filter(|version| version.attributes().iter().any(is_report))
        .filter_map(|version| version.commit.key.series());
    Ok(series
        .filter(|uid| shared_series.is_empty() || shared_series.contains(uid))
        .map(ToString::to_string)
        .collect())
}

/// Creates a link to the gateway at `base_url`. The digest in `request` is ignored.
///
/// # Errors
/// Requires the `curator` role.
pub async fn create(
    client: &Client,
    mut request: v1::CreateShareRequest,
    base_url: &str,
    requires_code: bool,
) -> Result<NewShare, RequestError> {
    let random = || client.env().random();
    let link_secret = shares::secret(std::array::from_fn(|_| random().to_le_bytes()[0]))
        + if requires_code {
            ACCESS_CODE_SUFFIX
        } else {
            ""
        };
    // A 16-digit code needs no limit on attempts: at 10,000 guesses per second for 90 days, the
    // chance of finding it is about 1 in 100,000.
    let code: Option<[String; 4]> =
        requires_code.then(|| std::array::from_fn(|_| format!("{:04}", random() % 10_000)));
    let secret = format!("{link_secret}{}", code.clone().unwrap_or_default().concat());
    request.digest = copy_bytes(&Digest::of(secret.as_bytes()).0);
    Ok(NewShare {
        share: client.call(request).await?,
        // Browsers do not send the URL fragment, so the secret does not appear in proxy logs or in a
        // `Referer` header.
        link: format!("{base_url}/share#{link_secret}"),
        code: code.map(|groups| groups.join(" ")),
    })
}

pub fn is_active(share: &v1::ShareSummary) -> bool {
    !["expired", "revoked"].contains(&share.state.as_str())
}

/// Returns all share links of `study`, or of the tenant if no study is given.
///
/// # Errors
/// Requires the `curator` or `auditor` role.
pub async fn list_shares(
    client: &Client,
    tenant: &Tenant,
    study: Option<Uid>,
) -> Result<Vec<v1::ShareSummary>, RequestError> {
    let scope = study
        .map_or_else(
            || ObjectScope::for_tenant(tenant),
            |study| ObjectScope::for_study(tenant, study),
        )
        .to_string();
    let mut request = v1::ListSharesRequest {
        scope,
        ..v1::ListSharesRequest::default()
    };
    let mut shares = Vec::new();
    loop {
        let page = client.call(request.clone()).await?;
        shares.extend(page.shares);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return Ok(shares);
        }
    }
}
