//! Arguments of `pacsvault exchange share`.

use std::time::Duration;

use clap::{Args, Subcommand};
use pacsvault_model::{catalog::shares::DURATION_MS_MAX, ids::Uid, policy::is_safe_url};

use crate::{examples::examples, values::parse_duration};

#[derive(Debug, Subcommand)]
pub enum Share {
    /// Create a link to a study
    ///
    /// The link covers the instances that the study has now, and is printed only once. Anyone who
    /// has the link can see the images and the patient's name without signing in, so send it over a
    /// secure channel. The command requires the curator role. See docs/pacs/sharing.md.
    #[command(after_help = examples(&[
        (
            "Share a study with a consultant for 14 days",
            "pacsvault exchange share create 1.2.840.1 --gateway https://images.example.org \\\n  \
             --recipient 'Dr. Weber' --purpose treatment",
        ),
        (
            "Let the patient download a study, protected by an access code",
            "pacsvault exchange share create 1.2.840.1 --gateway https://images.example.org \\\n  \
             --recipient patient --expires-in 30d --download --require-code",
        ),
    ]))]
    Create(Create),
    /// List active share links
    ///
    /// A link is suspended while its study is deleted or assigned to a different patient.
    /// `pacsvault study history` shows when a link was used.
    #[command(after_help = examples(&[
        ("List the active links of the tenant", "pacsvault exchange share list"),
        ("List the links to one study, including inactive ones", "pacsvault exchange share list 1.2.840.1 --all"),
    ]))]
    List {
        /// List only the links to this study
        #[arg(value_name = "UID")]
        study: Option<Uid>,
        /// Include links that recently expired or were revoked
        #[arg(long)]
        all: bool,
    },
    /// Revoke share links
    ///
    /// Revocation also applies to recipients who have the link open. It cannot be undone; create a
    /// new link instead.
    #[command(after_help = examples(&[
        ("Revoke one link", "pacsvault exchange share revoke 5be1c0de7a90f3b2"),
        ("Revoke all links to a study", "pacsvault exchange share revoke --study 1.2.840.1"),
    ]))]
    Revoke {
        /// Link IDs, as shown by `pacsvault exchange share list`
        #[arg(value_name = "ID", required_unless_present = "study")]
        ids: Vec<String>,
        /// Revoke all links to this study
        #[arg(long, value_name = "UID", conflicts_with = "ids")]
        study: Option<Uid>,
    },
}

#[derive(Debug, Args)]
pub struct Create {
    /// Study Instance UID
    #[arg(value_name = "UID")]
    pub study: Uid,
    /// Description of the recipient, which is stored encrypted
    #[arg(long, value_name = "TEXT")]
    pub recipient: String,
    /// Lifetime of the link, up to 90d
    #[arg(long, value_name = "DURATION", default_value = "14d", value_parser = parse_lifetime)]
    pub expires_in: Duration,
    /// Allow the recipient to download the DICOM files
    #[arg(long)]
    pub download: bool,
    /// Protect the link with an access code, which you give to the recipient separately, for
    /// example by phone
    #[arg(long)]
    pub require_code: bool,
    /// Share only these series (comma-separated)
    #[arg(long, value_name = "UID", value_delimiter = ',')]
    pub series: Vec<Uid>,
    /// URL at which the recipient reaches a gateway's web endpoint
    #[arg(long, value_name = "URL", env = "PACSVAULT_GATEWAY_URL", value_parser = parse_gateway_url)]
    pub gateway: String,
}

fn parse_lifetime(text: &str) -> Result<Duration, String> {
    let lifetime = parse_duration(text).ok();
    let is_allowed = |lifetime: &Duration| {
        !lifetime.is_zero() && *lifetime <= Duration::from_millis(DURATION_MS_MAX)
    };
    lifetime
        .filter(is_allowed)
        .ok_or_else(|| "expected a duration of up to 90d, such as 30m, 12h or 14d".to_owned())
}

pub(crate) fn parse_gateway_url(text: &str) -> Result<String, String> {
    let url = text.trim_end_matches('/');
    let is_origin = url
        .split_once("://")
        .is_some_and(|(_, host)| !host.contains(['/', '?', '#', ' ']));
    if is_origin && is_safe_url(url) {
        return Ok(url.to_owned());
    }
    Err(
        "expected https://HOST or https://HOST:PORT; http is allowed only for 127.0.0.1:PORT"
            .to_owned(),
    )
}
