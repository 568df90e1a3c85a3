//! The `profile` commands and `study set-profile`, which define storage profiles and assign them to
//! studies.

use pacsvault_cli_args::{MediaArg, Profile};
use pacsvault_model::{
    catalog::Command,
    ids::{ProfileName, Uid},
    layout::{
        DurabilityTarget, Failures, Layout, Media, Profile as StorageProfile, Topology,
        plan::check_achievable,
    },
};
use pacsvault_view::json;
use serde_json::{Value, json};

use super::shared::{destructive::execute_or_request_approval, write_outage};
use crate::{
    context::Context,
    failure::Failure,
    output::{Listing, Report, Row, report_done},
};

const NO_FAILURE: Failures = Failures { sites: 0, nodes: 0 };

pub async fn run(context: &Context, command: Profile) -> Result<(), Failure> {
    let client = context.connect()?;
    match command {
        Profile::List => {
            let layout = client.layout().await?;
            let mut listing = Listing::new(context.out);
            for profile in layout.profiles.values() {
                listing.push(&ProfileRow {
                    profile,
                    layout: &layout,
                });
            }
            listing.finish(&[
                "PROFILE",
                "VERSION",
                "ERASURE CODE",
                "DURABILITY TARGET",
                "MINIMUM DURABILITY",
                "MEDIA",
                "PACK PROFILE",
                "DEFAULT",
            ]);
            Ok(())
        }
        Profile::Set {
            profile,
            default,
            allow_write_outage,
            media,
            accept_single_provider,
            pack_profile,
        } => {
            let mut profile = StorageProfile {
                media: select_media(media, accept_single_provider)?,
                pack_profile,
                ..profile.0
            };
            if !profile.media.uses_disks() && profile.durability_target.failures() == [NO_FAILURE] {
                profile.minimum_durability = DurabilityTarget::single(NO_FAILURE);
            }
            let layout = client.coordinator().linearizable_layout().await?;
            let topology = Topology::after_drain(&layout);
            // The catalog rejects an unachievable profile with a more specific error.
            if profile.can_store(false)
                && !allow_write_outage
                && check_achievable(&profile, &topology).is_ok()
            {
                write_outage::check_profile(&profile, &topology)?;
            }
            let command = Command::SetProfile {
                profile,
                make_default: default,
            };
            execute_or_request_approval(context, &client, &[command]).await?;
            report_done(context.out, "Saved the profile. It applies to new writes.")
        }
    }
}

fn select_media(media: MediaArg, accept_single_provider: bool) -> Result<Media, Failure> {
    match (media, accept_single_provider) {
        (MediaArg::Disks, false) => Ok(Media::Disks),
        (MediaArg::Hybrid, false) => Ok(Media::Hybrid),
        (MediaArg::ObjectStore, false) => Ok(Media::ObjectStore),
        (MediaArg::ObjectStore, true) => Ok(Media::SingleProvider),
        (MediaArg::Disks | MediaArg::Hybrid, true) => Err(Failure::usage(
            "--accept-single-provider requires --media object-store",
        )),
    }
}

/// Assigns a profile to a study, or clears the assignment.
pub async fn set_study_profile(
    context: &Context,
    study: Uid,
    profile: Option<ProfileName>,
) -> Result<(), Failure> {
    let client = context.connect()?;
    // A lagging replica may not know a profile that the previous command has just added.
    let layout = client.coordinator().linearizable_layout().await?;
    if let Some(unknown_name) = profile
        .as_ref()
        .filter(|name| !layout.profiles.contains_key(name))
    {
        let names: Vec<&str> = layout.profiles.keys().map(|name| name.as_str()).collect();
        let text = format!("profile {unknown_name} does not exist");
        return Err(
            Failure::usage(text).with_hint(format!("available profiles: {}", names.join(", ")))
        );
    }
    client
        .admin()
        .set_study_profile(study.clone(), profile.clone())
        .await?;
    context.out.print(&ProfileAssignment { study, profile });
    Ok(())
}

struct ProfileRow<'a> {
    profile: &'a StorageProfile,
    layout: &'a Layout,
}

impl Row for ProfileRow<'_> {
    fn json(&self) -> Value {
        json::profile(self.profile, self.layout)
    }

    fn cells(&self) -> Vec<String> {
        let profile = self.profile;
        let default = if profile.name == self.layout.default_profile {
            "yes"
        } else {
            ""
        };
        vec![
            profile.name.to_string(),
            profile.version.to_string(),
            profile.code.to_string(),
            profile.durability_target.to_string(),
            profile.minimum_durability.to_string(),
            profile.media.name().to_owned(),
            profile
                .pack_profile
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
            default.to_owned(),
        ]
    }
}

/// The profile that is now assigned to a study, if any.
struct ProfileAssignment {
    study: Uid,
    profile: Option<ProfileName>,
}

impl Report for ProfileAssignment {
    fn json(&self) -> Value {
        json!({"study": self.study.as_str(), "profile": self.profile.as_ref().map(|name| name.as_str())})
    }

    fn text(&self) -> String {
        let Self { study, profile } = self;
        match profile {
            Some(name) => format!(
                "Assigned profile {name} to study {study}. It will be re-encoded in the \
                 background."
            ),
            None => format!(
                "Cleared the profile assignment of study {study}. Its data keeps its current \
                 encoding."
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resolve::cluster::tests::sample_layout;

    #[test]
    fn profile_row_shows_code_and_durability_target() {
        let layout = sample_layout();
        let row = ProfileRow {
            profile: &layout.profiles[&layout.default_profile],
            layout: &layout,
        };
        let text = row.cells().join("  ");
        assert!(
            text.contains("standard") && text.contains("2+1") && text.contains("any one node"),
            "{text}"
        );
        assert_eq!(row.json()["default"], true);
    }
}
