//! A complete configuration, and its validation.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_dicom::ae_title::validate_ae_title;
use prost::Message;
use serde_json::{Value, json};

use super::{
    gateways::{DicomConfig, Peer, S3Config, TenantConfig, WebConfig},
    nodes::{
        CertificatesConfig, ErasureConfig, GcConfig, HealingConfig, IsolationConfig, PackingConfig,
    },
    schema::{Field, Section, require},
};
use crate::{
    encoding::{InvalidField, Parsed, v1},
    ids::{Digest, Tenant},
    layout::Layout,
};

const NODE_TABLES: [&str; 6] = [
    "certificates",
    "healing",
    "packing",
    "isolation",
    "gc",
    "erasure",
];
const GATEWAY_TABLES: [&str; 3] = ["dicom", "web", "s3"];
/// The maximum encoded size, which allows about 2,500 peers.
const CONFIG_BYTES_MAX: usize = 512 << 10;
/// In a list of differences, a longer value is replaced by its digest.
const SHOWN_VALUE_BYTES_MAX: usize = 256;

/// The effective value of every setting.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClusterConfig {
    pub healing: HealingConfig,
    pub packing: PackingConfig,
    pub isolation: IsolationConfig,
    pub gc: GcConfig,
    pub certificates: CertificatesConfig,
    pub erasure: ErasureConfig,
    pub dicom: DicomConfig,
    pub web: WebConfig,
    pub s3: S3Config,
    pub tenants: BTreeMap<Tenant, TenantConfig>,
    /// The peers by AE title.
    pub peers: BTreeMap<String, Peer>,
    /// The record from which the other fields are derived.
    pub stored: v1::Configuration,
}

/// A change, which is validated when it is applied.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ConfigChange(pub v1::ChangeConfig);

impl Eq for ConfigChange {}

impl ConfigChange {
    /// Returns the keys that the change sets or removes.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        let set = self.0.set.iter().map(|setting| &setting.key);
        set.chain(&self.0.unset).map(String::as_str)
    }

    /// Returns whether the change concerns peers, and nothing else.
    pub fn is_about_peers(&self) -> bool {
        self.keys().next().is_some() && self.keys().all(|key| peer_name(key).is_some())
    }
}

impl ClusterConfig {
    /// Returns the result of `change`, with the version and the time of `self`.
    ///
    /// # Errors
    ///
    /// Fails if the result is invalid, or if the change names a site or a profile that `layout`
    /// lacks.
    pub fn changed(&self, change: &ConfigChange, layout: &Layout) -> Parsed<Self> {
        let changed_keys: BTreeSet<&str> = change.keys().collect();
        let mut stored = self.stored.clone();
        stored
            .settings
            .retain(|setting| !changed_keys.contains(setting.key.as_str()));
        stored.settings.extend_from_slice(&change.0.set);
        let config = Self::try_from(stored)?;
        // A site that has been removed since it was named must not prevent other changes.
        let mut problems = config.missing_references(layout).into_iter();
        match problems.find(|(key, _)| changed_keys.contains(key.as_str())) {
            Some((key, problem)) => Err(InvalidField::new(key, problem)),
            None => Ok(config),
        }
    }

    /// Returns the key and a description of each setting that names something that `layout` lacks.
    pub fn missing_references(&self, layout: &Layout) -> Vec<(String, String)> {
        let mut problems = Vec::new();
        if let Some(site) = &self.healing.preferred_leader_site
            && layout.nodes.values().all(|node| node.site != *site)
        {
            problems.push((
                "healing.preferred_leader_site".to_owned(),
                format!("the cluster has no site {site}"),
            ));
        }
        for (name, peer) in &self.peers {
            if let Some(profile) = &peer.profile
                && !layout.profiles.contains_key(profile)
            {
                problems.push((
                    format!("peers.{name}.profile"),
                    format!("the cluster has no profile {profile}"),
                ));
            }
        }
        problems
    }

    /// Returns the settings for DICOMweb clients and for DIMSE callers without a record.
    pub fn unlisted_peer(&self, tenant: &Tenant) -> Peer {
        let mut peer = Peer {
            allow: self.dicom.default_allow.clone(),
            tenant: tenant.clone(),
            ..Peer::default()
        };
        peer.inherit(&self.dicom, &self.tenants);
        peer
    }

    /// Returns the peer of `tenant` that a subject such as `ae/CT1` names.
    pub fn peer_of(&self, subject: &str, tenant: &Tenant) -> Option<&Peer> {
        self.peers
            .get(subject.strip_prefix("ae/")?)
            .filter(|peer| peer.tenant == *tenant)
    }

    /// Returns the key, the declaration and the effective value of every setting.
    pub fn describe(mut self) -> Vec<(String, Field, Value)> {
        let mut tables: Vec<String> = NODE_TABLES
            .iter()
            .chain(&GATEWAY_TABLES)
            .map(ToString::to_string)
            .collect();
        tables.extend(self.tenants.keys().map(|name| format!("tenants.{name}")));
        tables.extend(self.peers.keys().map(|name| format!("peers.{name}")));
        let mut rows = Vec::new();
        for table in tables {
            let section = self.section(&table).expect("the table exists");
            for field in section.fields() {
                rows.push((
                    format!("{table}.{}", field.name),
                    field,
                    section.get(field.name),
                ));
            }
        }
        rows
    }

    /// Returns the values that have been set, in the form that [`Draft::apply`](super::Draft::apply)
    /// accepts.
    pub fn document(&self) -> Value {
        let mut document = json!({});
        for setting in &self.stored.settings {
            let (table, name) = split_key(&setting.key);
            let table = table
                .splitn(2, '.')
                .fold(&mut document, |parent, part| &mut parent[part]);
            table[name] = serde_json::from_str(&setting.value).unwrap_or_default();
        }
        document
    }

    /// Returns the removed (`-`) and the added (`+`) values, ordered by key.
    pub fn differences(&self, new: &Self) -> Vec<String> {
        let [old, new] = [self, new].map(|config| {
            BTreeSet::from_iter(
                config
                    .stored
                    .settings
                    .iter()
                    .map(|setting| (&setting.key, &setting.value)),
            )
        });
        let mut changes: Vec<_> = old.difference(&new).map(|entry| ('-', entry)).collect();
        changes.extend(new.difference(&old).map(|entry| ('+', entry)));
        changes.sort_by_key(|(_, (key, _))| *key);
        let mut lines = Vec::new();
        for (sign, (key, value)) in changes {
            lines.push(if value.len() <= SHOWN_VALUE_BYTES_MAX {
                format!("{sign} {key} = {value}")
            } else {
                format!("{sign} {key} = (digest {})", Digest::of(value.as_bytes()))
            });
        }
        lines
    }

    /// Describes the differences that can stop a client that works now: each changed or removed
    /// peer, and each other value that affects access and is replaced or removed.
    pub fn disruptions(&self, new: &Self) -> BTreeSet<String> {
        let [old_values, new_values] = [self, new].map(|config| {
            let settings = config.stored.settings.iter();
            BTreeSet::from_iter(settings.map(|setting| (&setting.key, &setting.value)))
        });
        let mut disruptions = BTreeSet::new();
        for entry @ (key, _) in old_values.symmetric_difference(&new_values) {
            disruptions.extend(match peer_name(key) {
                Some(peer) if !self.peers.contains_key(peer) => None,
                Some(peer) if new.peers.contains_key(peer) => Some(format!("change peer {peer}")),
                Some(peer) => Some(format!("remove peer {peer}")),
                None => (affects_access(key) && old_values.contains(entry))
                    .then(|| format!("change {key}")),
            });
        }
        disruptions
    }

    /// Returns the tenants to which the peers in `change` belong before and after it, or `None`
    /// unless it is a valid change of peers only.
    ///
    /// A change that is based on a later version could affect other tenants, and also yields `None`.
    pub fn tenants_of_peers(
        &self,
        change: &ConfigChange,
        layout: &Layout,
    ) -> Option<BTreeSet<Tenant>> {
        let new = self.changed(change, layout).ok()?;
        let mut tenants = BTreeSet::new();
        for key in change.keys() {
            let name = peer_name(key)?;
            let records = [self, &new].map(|config| config.peers.get(name));
            tenants.extend(
                records
                    .into_iter()
                    .flatten()
                    .map(|peer| peer.tenant.clone()),
            );
        }
        (change.0.base_version <= self.stored.version && !tenants.is_empty()).then_some(tenants)
    }

    /// Returns the stored record without the peers and the settings of the tenants that fail
    /// `is_visible`.
    pub fn stored_for(&self, is_visible: impl Fn(&Tenant) -> bool) -> v1::Configuration {
        let peers = self.peers.iter();
        let peers = peers.map(|(name, peer)| (format!("peers.{name}"), &peer.tenant));
        let tenants = self.tenants.keys();
        let tenants = tenants.map(|tenant| (format!("tenants.{tenant}"), tenant));
        let hidden = peers
            .chain(tenants)
            .filter(|(_, tenant)| !is_visible(tenant));
        let hidden = BTreeSet::from_iter(hidden.map(|(table, _)| table));
        let mut stored = self.stored.clone();
        stored
            .settings
            .retain(|setting| !hidden.contains(split_key(&setting.key).0));
        stored
    }

    /// Sets one field, and returns the canonical form of its value.
    pub(super) fn assign(&mut self, key: &str, value: &Value) -> Parsed<String> {
        let invalid = |problem: String| InvalidField::new(key, problem);
        let (table, name) = split_key(key);
        let section = self.section(table).map_err(invalid)?;
        section.set(name, value).map_err(invalid)?;
        Ok(section.get(name).to_string())
    }

    /// Returns a table, and creates it if it belongs to a new tenant or peer.
    fn section(&mut self, table: &str) -> Result<&mut dyn Section, String> {
        if let Some(name) = table.strip_prefix("tenants.") {
            let tenant = name.parse::<Tenant>().map_err(|error| error.to_string())?;
            return Ok(self.tenants.entry(tenant).or_default());
        }
        if let Some(name) = table.strip_prefix("peers.") {
            validate_ae_title(name)?;
            // The title becomes the subject of a grant.
            require(
                !name.contains('*'),
                "the AE title of a peer cannot contain *",
            )?;
            let peer = self.peers.entry(name.to_owned()).or_default();
            name.clone_into(&mut peer.ae_title);
            return Ok(peer);
        }
        Ok(match table {
            "healing" => &mut self.healing,
            "packing" => &mut self.packing,
            "isolation" => &mut self.isolation,
            "certificates" => &mut self.certificates,
            "gc" => &mut self.gc,
            "erasure" => &mut self.erasure,
            "dicom" => &mut self.dicom,
            "web" => &mut self.web,
            "s3" => &mut self.s3,
            _ => return Err("unknown setting; see `pacsvault cluster config get --all`".to_owned()),
        })
    }
}

impl TryFrom<v1::Configuration> for ClusterConfig {
    type Error = InvalidField;

    fn try_from(mut stored: v1::Configuration) -> Parsed<Self> {
        let mut config = Self::default();
        stored
            .settings
            .sort_by(|left, right| left.key.cmp(&right.key));
        stored
            .settings
            .dedup_by(|left, right| left.key == right.key);
        for setting in &mut stored.settings {
            let value = serde_json::from_str(&setting.value).unwrap_or_default();
            setting.value = config.assign(&setting.key, &value)?;
        }
        if stored
            .settings
            .iter()
            .map(Message::encoded_len)
            .sum::<usize>()
            > CONFIG_BYTES_MAX
        {
            return Err(InvalidField::new(
                "configuration",
                format!("exceeds the limit of {CONFIG_BYTES_MAX} bytes"),
            ));
        }
        config.stored = stored;
        config.healing.derive_timeouts();
        config
            .healing
            .validate()
            .map_err(|problem| InvalidField::new("healing", problem))?;
        for (name, peer) in &mut config.peers {
            peer.inherit(&config.dicom, &config.tenants);
            peer.validate()
                .map_err(|problem| InvalidField::new(format!("peers.{name}"), problem))?;
        }
        Ok(config)
    }
}

/// Splits a key into its table and the name of the setting. An AE title can contain periods.
pub(super) fn split_key(key: &str) -> (&str, &str) {
    key.rsplit_once('.').unwrap_or(("", key))
}

/// Returns the AE title of the peer to which a setting belongs.
pub(super) fn peer_name(key: &str) -> Option<&str> {
    split_key(key).0.strip_prefix("peers.")
}

/// Returns whether a setting can change who reaches patient data, or to which patient it belongs.
pub fn affects_access(key: &str) -> bool {
    !NODE_TABLES.contains(&split_key(key).0)
}
