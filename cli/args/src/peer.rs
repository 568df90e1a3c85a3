//! Arguments of `pacsvault gateway peer`.

use clap::{Arg, ArgMatches, Args, FromArgMatches, Subcommand};
use pacsvault_model::config::{self, Field, Section};

use crate::examples::examples;

#[derive(Debug, Subcommand)]
pub enum Peer {
    /// Add a DICOM or HL7 system to all gateways
    ///
    /// The peer belongs to the tenant that `--tenant` selects. It needs no separate grant.
    #[command(after_help = examples(&[
        ("Add a modality", "pacsvault gateway peer add CT1 --address 10.1.7.11:104 --allow store,commit"),
        ("Add a system that only receives studies", "pacsvault gateway peer add VIEWER --address viewer.example.org:104"),
        (
            "Add a hospital information system",
            "pacsvault gateway peer add HIS --source-addresses 10.1.9.4 \\\n  --hl7-application ADMISSIONS --allow update,merge",
        ),
    ]))]
    Add {
        /// AE title. For a system that only sends HL7 messages, any name of up to 16 characters
        name: String,
        #[command(flatten)]
        settings: PeerSettings,
    },
    /// Change the settings of a peer
    ///
    /// To return a setting to its default, run `pacsvault cluster config unset peers.NAME.SETTING`.
    #[command(after_help = examples(&[
        ("Let a modality query", "pacsvault gateway peer set CT1 --allow store,commit,query"),
        ("Turn a setting off", "pacsvault gateway peer set CT1 --accept-private=false"),
    ]))]
    Set {
        /// AE title
        name: String,
        #[command(flatten)]
        settings: PeerSettings,
    },
    /// List the peers with their state, and the recent unknown callers
    #[command(after_help = examples(&[("List all peers", "pacsvault gateway peer list")]))]
    List,
    /// Show the settings, the last success and the recent failures of a peer
    ///
    /// Each gateway reports what it has observed since it started.
    #[command(after_help = examples(&[("Find out why a scanner cannot send", "pacsvault gateway peer show CT1")]))]
    Show {
        /// AE title of a peer or of an unknown caller
        name: String,
    },
    /// Send a C-ECHO to a peer from every gateway
    #[command(after_help = examples(&[("Test the connection", "pacsvault gateway peer echo CT1")]))]
    Echo {
        /// AE title
        name: String,
    },
    /// Remove a peer and its rights. Its studies are kept
    #[command(after_help = examples(&[("Retire a modality", "pacsvault gateway peer remove CT1")]))]
    Remove {
        /// AE title
        name: String,
    },
}

/// The names and values of the given settings. The options are derived from the peer record.
#[derive(Debug)]
pub struct PeerSettings(pub Vec<(&'static str, String)>);

impl Args for PeerSettings {
    fn augment_args(command: clap::Command) -> clap::Command {
        command.args(options().map(|field| {
            let option = Arg::new(field.name)
                .long(&*field.name.replace('_', "-").leak())
                .help(field.description.trim_end_matches('.'));
            match field.kind {
                "boolean" => option
                    .value_name("BOOL")
                    .num_args(0..=1)
                    .require_equals(true)
                    .default_missing_value("true"),
                "list" => option.value_name("LIST"),
                _ if field.name == "tls_ca" => option.value_name("FILE"),
                _ => option.value_name(&*field.name.to_uppercase().leak()),
            }
        }))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for PeerSettings {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given =
            |field: Field| Some((field.name, matches.get_one::<String>(field.name)?.clone()));
        Ok(Self(options().filter_map(given).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// `--tenant` is a global option.
fn options() -> impl Iterator<Item = Field> {
    config::Peer::default()
        .fields()
        .into_iter()
        .filter(|field| field.name != "tenant")
}
