//! The `profile` commands and `study set-profile`.

use pacsvault_cli_args::Profile;
use pacsvault_model::{
    ids::{ProfileName, Uid},
    layout::{Layout, Profile as Kept},
};
use pacsvault_view::json;
use serde_json::json;

use crate::{context::Context, failure::Failure, output::table};

/// Lists the profiles, or defines one.
pub async fn run(context: &Context, command: Profile) -> Result<(), Failure> {
    let client = context.connect()?;
    match command {
        Profile::List => {
            let layout = client.layout().await?;
            if context.out.json {
                layout.profiles.values().for_each(|it| context.out.value(&json::profile(it, &layout)));
            } else {
                context.out.say(profiles_table(&layout));
            }
            Ok(())
        }
        Profile::Set { profile, default } => {
            client.admin().set_profile(profile.0, default).await?;
            context.out.either(&json!({"done": true}), || "Saved the profile. It applies to new writes.".to_owned());
            Ok(())
        }
    }
}

/// Assigns a profile to a study, or clears the assignment.
pub async fn set_study_profile(context: &Context, study: Uid, profile: Option<ProfileName>) -> Result<(), Failure> {
    let client = context.connect()?;
    let layout = client.layout().await?;
    if let Some(unknown) = profile.as_ref().filter(|name| !layout.profiles.contains_key(name)) {
        let names: Vec<&str> = layout.profiles.keys().map(|name| name.as_str()).collect();
        let text = format!("profile {unknown} does not exist");
        return Err(Failure::usage(text).hint(format!("available profiles: {}", names.join(", "))));
    }
    client.admin().set_study_profile(study.clone(), profile.clone()).await?;
    let value = json!({"study": study.as_str(), "profile": profile.as_ref().map(|name| name.as_str())});
    context.out.either(&value, || match profile {
        Some(name) => format!("Assigned profile {name} to study {study}. It will be re-encoded in the background."),
        None => format!("Cleared the profile assignment of study {study}. Its data keeps its current encoding."),
    });
    Ok(())
}

fn profiles_table(layout: &Layout) -> String {
    let row = |it: &Kept| {
        let default = if it.name == layout.default_profile { "yes" } else { "" };
        let (name, version, code) = (it.name.to_string(), it.version.to_string(), it.code.to_string());
        vec![
            name,
            version,
            code,
            it.durability_target.to_string(),
            it.minimum_durability.to_string(),
            default.to_owned(),
        ]
    };
    let rows: Vec<Vec<String>> = layout.profiles.values().map(row).collect();
    table(&["PROFILE", "VERSION", "ERASURE CODE", "DURABILITY TARGET", "MINIMUM DURABILITY", "DEFAULT"], &rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resolve::cluster::tests::layout;

    #[test]
    fn profiles_are_listed_with_what_they_promise() {
        let layout = layout();
        let text = profiles_table(&layout);
        assert!(text.contains("standard") && text.contains("2+1") && text.contains("any one node"), "{text}");
        assert_eq!(json::profile(&layout.profiles[&layout.default_profile], &layout)["default"], true);
    }
}
