//! Maintenance windows: periods in which hosts are expected to be out of service.

use std::{fmt, str::FromStr, time::Duration};

use serde_json::Value;

use super::schema::SettingValue;
use crate::{
    ids::{Date, NodeName, SiteName, WallMillis},
    layout::Node,
};

/// One day, with an allowance for the clock of the client.
const WINDOW_MAX: Duration = Duration::from_secs(86_400 + 600);

/// The hosts that a window covers. It is written as `site/NAME`, `node/NAME` or `gateway/NAME`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MaintenanceTarget {
    /// The nodes and the gateways of a site.
    Site(SiteName),
    Node(NodeName),
    /// The gateways with this name in their certificate.
    Gateway(String),
}

impl MaintenanceTarget {
    pub fn covers_node(&self, node: &Node) -> bool {
        match self {
            Self::Site(site) => node.site == *site,
            Self::Node(name) => node.name == *name,
            Self::Gateway(_) => false,
        }
    }

    /// `name` has the form `CERTIFICATE@INSTANCE`.
    pub fn covers_gateway(&self, name: &str, site: &str) -> bool {
        match self {
            Self::Site(own) => own.as_str() == site,
            Self::Node(_) => false,
            Self::Gateway(own) => own == name || name.split('@').next() == Some(own),
        }
    }
}

impl FromStr for MaintenanceTarget {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let target = match text.split_once('/') {
            Some(("site", name)) => name.parse().ok().map(Self::Site),
            Some(("node", name)) => name.parse().ok().map(Self::Node),
            Some(("gateway", name)) if !name.is_empty() => Some(Self::Gateway(name.to_owned())),
            _ => None,
        };
        target.ok_or("expected site/NAME, node/NAME or gateway/NAME")
    }
}

impl fmt::Display for MaintenanceTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Site(name) => write!(f, "site/{name}"),
            Self::Node(name) => write!(f, "node/{name}"),
            Self::Gateway(name) => write!(f, "gateway/{name}"),
        }
    }
}

/// A target and the end of its maintenance. It is written as `TARGET=TIME`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MaintenanceWindow {
    pub target: MaintenanceTarget,
    pub until: WallMillis,
}

impl MaintenanceWindow {
    /// Returns the time that is left, or `None` if the window is not open. A window opens no
    /// earlier than a day before its end, so that a wrong date cannot silence a host for years.
    pub fn remaining(&self, now: WallMillis) -> Option<Duration> {
        let remaining = Duration::from_millis(self.until.0.saturating_sub(now.0));
        (!remaining.is_zero() && remaining <= WINDOW_MAX).then_some(remaining)
    }
}

impl fmt::Display for MaintenanceWindow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.target, Date(self.until))
    }
}

impl SettingValue for MaintenanceWindow {
    const KIND: &'static str = "text";

    fn from_json(value: &Value) -> Result<Self, String> {
        let text = String::from_json(value)?;
        let (target, until) = text.rsplit_once('=').ok_or("expected TARGET=TIME")?;
        Ok(Self {
            target: target.parse()?,
            until: until.parse::<Date>()?.0,
        })
    }

    fn to_json(&self) -> Value {
        self.to_string().into()
    }
}
