//! Arguments of shares.

use std::time::Duration;

use clap::{Args, Subcommand};
use pacsvault_model::{catalog::govern::share::LASTS_MS_MAX, ids::Uid, policy::is_safe_url};

use super::values::parse_span;

/// Shares.
#[derive(Debug, Subcommand)]
pub enum Share {
    /// Make a link to the images that a study has now; it is printed once
    #[command(
        after_help = "Examples:\n  export PACSVAULT_GATEWAY_URL=https://images.example.org\n  pacsvault share create 1.2.840.1 --to 'Dr. Weber, second opinion' --purpose treatment\n  pacsvault share create 1.2.840.1 --to 'the patient' --for 30d --download --purpose patient-request\n  pacsvault share create 1.2.840.1 --to 'Dr. Weber' --series 1.2.840.1.3 --for 2h --code\n\nWhoever has the link sees the images and the patient's name, without signing in: send it as you would\nsend them. It needs the role curator. More is in docs/sharing.md."
    )]
    Create(Create),
    /// The shares in force, of the tenant or of one study
    #[command(
        after_help = "Examples:\n  pacsvault share list\n  pacsvault share list 1.2.840.1 --all\n\nA share is suspended while its study is deleted or shows somebody else. `pacsvault custody STUDY` tells\nwhen a link was used."
    )]
    List {
        /// Its UID
        study: Option<Uid>,
        /// Also those that have expired or were revoked lately
        #[arg(long)]
        all: bool,
    },
    /// End shares now, also for whoever has them open
    #[command(
        after_help = "Examples:\n  pacsvault share revoke 5be1c0de7a90f3b2\n  pacsvault share revoke --study 1.2.840.1\n\nIt cannot be taken back: make a new link."
    )]
    Revoke {
        /// As `share list` shows them
        #[arg(value_name = "ID", required_unless_present = "study")]
        ids: Vec<String>,
        /// All of this study
        #[arg(long, value_name = "UID", conflicts_with = "ids")]
        study: Option<Uid>,
    },
}

/// A new share.
#[derive(Debug, Args)]
pub struct Create {
    /// Its UID
    pub study: Uid,
    /// Who gets the link; it is stored encrypted
    #[arg(long, value_name = "RECIPIENT")]
    pub to: String,
    /// How long it opens: 90d at most
    #[arg(long = "for", value_name = "TIME", default_value = "14d", value_parser = parse_lasts)]
    pub lasts: Duration,
    /// Let them download the files, too
    #[arg(long)]
    pub download: bool,
    /// The link opens only with a code, which you tell them another way, such as by phone
    #[arg(long)]
    pub code: bool,
    /// Only these series
    #[arg(long, value_name = "UID", value_delimiter = ',')]
    pub series: Vec<Uid>,
    /// The address of a gateway's web port, as the recipient reaches it
    #[arg(long, value_name = "URL", env = "PACSVAULT_GATEWAY_URL", value_parser = parse_gateway)]
    pub gateway: String,
}

fn parse_lasts(text: &str) -> Result<Duration, String> {
    let lasts = match text.strip_suffix('d') {
        Some(days) => days.parse::<u32>().ok().map(|days| Duration::from_secs(u64::from(days) * 86_400)),
        // A number alone would be seconds, where days were meant.
        None => parse_span(text).ok().filter(|_| text.ends_with(char::is_alphabetic)),
    };
    let fits = |lasts: &Duration| !lasts.is_zero() && *lasts <= Duration::from_millis(LASTS_MS_MAX);
    lasts.filter(fits).ok_or_else(|| format!("{text:?} must be a time up to 90d, such as 30m, 12h or 14d"))
}

fn parse_gateway(text: &str) -> Result<String, String> {
    let address = text.trim_end_matches('/');
    let is_bare = address.split_once("://").is_some_and(|(_, host)| !host.contains(['/', '?', '#', ' ']));
    if is_bare && is_safe_url(address) {
        return Ok(address.to_owned());
    }
    Err(format!("{text:?} must read https://HOST or https://HOST:PORT; http is for 127.0.0.1:PORT only"))
}
