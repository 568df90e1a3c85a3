//! Sets the profiles that use object storage.
//!
//! These profiles are set after the initialization, because the catalog checks them against the
//! volumes of the nodes that have joined. The same code therefore serves a later upgrade that adds
//! an object store.
//!
//! # Invariants
//!
//! - Each definition is applied once, and no profile is deleted. Later decisions of an
//!   administrator therefore prevail, and two overlapping controllers do not undo each other's
//!   changes.
//! - The default profile refers to a pack profile only after that profile exists.

use pacsvault_client::Client;
use pacsvault_model::{
    catalog::Command,
    ids::ProfileName,
    layout::{DurabilityTarget, Failures, Media, Profile, profile::Code},
};
use pacsvault_ports::peer::RequestError;
use serde::Deserialize;

use crate::{Error, api::Api, state::State, text::parse_text};

/// The table `[object_storage]` of the controller's configuration.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    #[serde(default)]
    profiles: Vec<ProfileSettings>,
    /// The profile with which the instances of the default profile are packed.
    pack_profile: Option<PackProfile>,
}

#[derive(Debug, Deserialize)]
struct PackProfile(#[serde(deserialize_with = "parse_text")] ProfileName);

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ProfileSettings {
    #[serde(deserialize_with = "parse_text")]
    name: ProfileName,
    #[serde(deserialize_with = "parse_text")]
    code: Code,
    #[serde(deserialize_with = "parse_text")]
    durability_target: DurabilityTarget,
    media: MediaSetting,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum MediaSetting {
    Hybrid,
    ObjectStore,
    SingleProvider,
}

impl ProfileSettings {
    fn to_profile(&self) -> Profile {
        let (media, minimum_node_failures) = match self.media {
            MediaSetting::Hybrid => (Media::Hybrid, 1),
            MediaSetting::ObjectStore => (Media::ObjectStore, 1),
            MediaSetting::SingleProvider => (Media::SingleProvider, 0),
        };
        Profile {
            name: self.name.clone(),
            version: 1,
            code: self.code,
            durability_target: self.durability_target.clone(),
            minimum_durability: DurabilityTarget::single(Failures {
                sites: 0,
                nodes: minimum_node_failures,
            }),
            media,
            pack_profile: None,
        }
    }

    /// Identifies the definition in the state. Changing this format would set all profiles again.
    fn record(&self) -> String {
        let media = match self.media {
            MediaSetting::Hybrid => "hybrid",
            MediaSetting::ObjectStore => "object-store",
            MediaSetting::SingleProvider => "single-provider",
        };
        format!(
            "{}={}:{} media={media}",
            self.name, self.code, self.durability_target
        )
    }
}

/// The operations on the profiles of the cluster.
pub trait Profiles {
    async fn default_profile(&self) -> Result<Profile, Error>;
    async fn set_profile(&self, profile: Profile) -> Result<(), Error>;
}

impl Profiles for Client {
    async fn default_profile(&self) -> Result<Profile, Error> {
        // A cached layout could lack a recent change to the profile, which would then be undone.
        let layout = self.coordinator().linearizable_layout().await?;
        let profile = layout.profiles.get(&layout.default_profile).cloned();
        profile.ok_or_else(|| Error::Profile {
            name: layout.default_profile.to_string(),
            reason: "it does not exist".to_owned(),
        })
    }

    async fn set_profile(&self, profile: Profile) -> Result<(), Error> {
        let name = profile.name.to_string();
        let failed = |error: RequestError| Error::Profile {
            name,
            reason: error.to_string(),
        };
        let command = Command::SetProfile {
            profile,
            make_default: false,
        };
        let result = self.governance().execute_or_request(command).await;
        result.map_err(failed)
    }
}

/// Applies the configured definitions that have not been applied before.
///
/// # Errors
///
/// Fails while the cluster cannot meet the durability target of a profile, for example because an
/// object store node has not registered its volume yet. The caller should try again.
pub async fn ensure_profiles(
    api: &impl Api,
    cluster: &impl Profiles,
    settings: &Settings,
) -> Result<(), Error> {
    if settings.profiles.is_empty() {
        return Ok(());
    }
    let applied = State::load(api).await?.profiles;
    for profile in &settings.profiles {
        let record = profile.record();
        if !applied.contains(&record) {
            cluster.set_profile(profile.to_profile()).await?;
            save_record(api, &record).await?;
        }
    }
    if let Some(PackProfile(name)) = &settings.pack_profile {
        let record = format!("default pack-profile={name}");
        if !applied.contains(&record) {
            let mut default = cluster.default_profile().await?;
            default.pack_profile = Some(name.clone());
            cluster.set_profile(default).await?;
            save_record(api, &record).await?;
        }
    }
    Ok(())
}

async fn save_record(api: &impl Api, record: &str) -> Result<(), Error> {
    tracing::info!("set profile: {record}");
    State::update(api, |state| {
        state.profiles.insert(record.to_owned());
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;
    use crate::{Config, api::fake::FakeApi};

    const CONFIG: &str = r#"
        revision = "1"
        sites = []
        init = {sites = [2, 2], witness = true}
        [object_storage]
        pack_profile = "hybrid"
        profiles = [{name = "hybrid", code = "2+1", durability_target = "1 site", media = "hybrid"}]
    "#;

    struct FakeProfiles {
        default: Profile,
        rejects_changes: Cell<bool>,
        changes: RefCell<Vec<Profile>>,
    }

    impl FakeProfiles {
        fn new(config: &Config) -> Result<Self, Error> {
            let init = config.init.as_ref().expect("settings for initialization");
            Ok(Self {
                default: init.profiles()?.remove(0),
                rejects_changes: Cell::new(false),
                changes: RefCell::default(),
            })
        }
    }

    impl Profiles for FakeProfiles {
        async fn default_profile(&self) -> Result<Profile, Error> {
            Ok(self.default.clone())
        }

        async fn set_profile(&self, profile: Profile) -> Result<(), Error> {
            if self.rejects_changes.get() {
                return Err(Error::NotInitialized);
            }
            self.changes.borrow_mut().push(profile);
            Ok(())
        }
    }

    #[tokio::test]
    async fn default_profile_gains_only_the_pack_profile() -> Result<(), Error> {
        let config = Config::parse(CONFIG)?;
        let cluster = FakeProfiles::new(&config)?;
        ensure_profiles(&FakeApi::default(), &cluster, &config.object_storage).await?;
        let changes = cluster.changes.take();
        assert_eq!(changes[0].media, Media::Hybrid);
        let expected = Profile {
            pack_profile: Some(changes[0].name.clone()),
            ..cluster.default
        };
        assert_eq!(changes[1..], [expected]);
        Ok(())
    }

    #[tokio::test]
    async fn only_changed_definitions_are_applied_again() -> Result<(), Error> {
        let api = FakeApi::default();
        let old = Config::parse(CONFIG)?;
        let new = Config::parse(&CONFIG.replace("2+1", "4+2"))?;
        let cluster = FakeProfiles::new(&old)?;
        ensure_profiles(&api, &cluster, &old.object_storage).await?;
        cluster.changes.take();
        ensure_profiles(&api, &cluster, &new.object_storage).await?;
        // The previous controller keeps running until the new one is ready.
        ensure_profiles(&api, &cluster, &old.object_storage).await?;
        let changes = cluster.changes.take();
        let codes = Vec::from_iter(changes.iter().map(|profile| profile.code.to_string()));
        assert_eq!(codes, ["4+2"]);
        Ok(())
    }

    #[tokio::test]
    async fn rejected_profile_is_set_in_a_later_pass() -> Result<(), Error> {
        let api = FakeApi::default();
        let config = Config::parse(CONFIG)?;
        let cluster = FakeProfiles::new(&config)?;
        cluster.rejects_changes.set(true);
        let result = ensure_profiles(&api, &cluster, &config.object_storage).await;
        assert!(result.is_err());
        cluster.rejects_changes.set(false);
        ensure_profiles(&api, &cluster, &config.object_storage).await?;
        assert_eq!(cluster.changes.take().len(), 2);
        Ok(())
    }
}
