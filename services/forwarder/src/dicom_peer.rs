//! Sends the outgoing view of a study to a DICOM peer with C-STORE.
//!
//! The instances that the peer has confirmed are remembered for some days, so a retry or a late
//! arrival sends only the others. Losing these records causes only duplicates.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use pacsvault_client::{
    Client, OutgoingView,
    dicom::{attribute_value, tags},
};
use pacsvault_model::catalog::CommittedVersion;
use pacsvault_remote::{
    DEFAULT_TIMEOUT, DimseSettings, Format, RemoteArchive, RemoteError, Sender, TlsOptions,
};
use pacsvault_runtime::wall_now;

use crate::{
    config::DicomConfig,
    error::DeliveryError,
    state::{Fingerprint, Outcome, State},
    study::{Contents, Study},
};

const DEFAULT_LOCAL_AE_TITLE: &str = "PACSVAULT";
/// The number of confirmed instances that are recorded with one sync.
const INSTANCES_PER_SYNC: usize = 100;
/// A failure ends the attempt if the peer has confirmed no instance for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(10 * 60);

pub(crate) struct DicomPeer {
    archive: RemoteArchive,
    /// The AE titles with which the peer stores studies.
    ae_titles: Vec<String>,
    /// Identifies the route and its destination. A new destination has received nothing.
    identity: String,
}

impl DicomPeer {
    pub fn new(route: &str, config: &DicomConfig) -> Result<Self, RemoteError> {
        let local_ae_title = config.local_ae_title.as_deref();
        let archive = RemoteArchive::dimse(DimseSettings {
            address: config.address.clone(),
            called_ae_title: config.ae_title.clone(),
            calling_ae_title: local_ae_title.unwrap_or(DEFAULT_LOCAL_AE_TITLE).to_owned(),
            tls: TlsOptions {
                ca: config.ca.clone(),
                cert: config.cert.clone(),
                key: config.key.clone(),
            },
            timeout: DEFAULT_TIMEOUT,
        })?;
        let mut ae_titles = config.aliases.clone();
        ae_titles.push(config.ae_title.clone());
        Ok(Self {
            archive,
            ae_titles,
            identity: format!("{route}\0{}\0{}", config.address, config.ae_title),
        })
    }

    /// Sends the instances that the peer has not confirmed yet. If the peer rejects an instance,
    /// the others are still sent.
    pub async fn send(&self, study: &Study<'_>, state: &State) -> Result<Outcome, DeliveryError> {
        let Contents {
            instances,
            view,
            writers,
        } = study.contents().await?;
        let upstream = upstream_writers(writers.iter().map(String::as_str), &self.ae_titles);
        let mut instances = Vec::from_iter(instances);
        instances.retain(|instance| upstream.contains(instance.origin.on_behalf_of.as_str()));
        let mut unsent = Vec::new();
        // Earlier confirmations are recorded again, so that they outlast any number of retries.
        let mut confirmed = Vec::new();
        for &instance in &instances {
            let fingerprint = self.fingerprint(instance, view);
            if state.was_sent(&fingerprint)? {
                confirmed.push(fingerprint);
            } else {
                unsent.push((instance, fingerprint));
            }
        }
        if unsent.is_empty() {
            return Ok(Outcome::Skipped);
        }
        let formats = BTreeSet::from_iter(unsent.iter().map(|(instance, _)| format_of(instance)));
        let mut sender = self.archive.sender(formats);
        let mut unsent_count = unsent.len();
        let mut first_error = None;
        let mut last_progress = Instant::now();
        for (instance, fingerprint) in unsent {
            let sending = send_instance(study.client, &mut sender, instance, view);
            if let Err(error) = self.archive.as_recipient(sending).await {
                let is_final = affects_all_instances(&error);
                first_error.get_or_insert(error);
                if is_final || last_progress.elapsed() > STALL_TIMEOUT {
                    break;
                }
                continue;
            }
            unsent_count -= 1;
            last_progress = Instant::now();
            confirmed.push(fingerprint);
            if confirmed.len() >= INSTANCES_PER_SYNC {
                state.record_sent(&confirmed, wall_now())?;
                confirmed.clear();
            }
        }
        state.record_sent(&confirmed, wall_now())?;
        sender.finish().await;
        match first_error {
            None => Ok(Outcome::Delivered),
            Some(error) => Err(DeliveryError::Incomplete {
                unsent_count,
                total_count: instances.len(),
                first_cause: Box::new(error),
            }),
        }
    }

    fn fingerprint(&self, instance: &CommittedVersion, view: &OutgoingView) -> Fingerprint {
        let name = format!("{}\0{}", self.identity, instance.key());
        // The content ID is not in the state directory, so the hash does not reveal the attributes.
        let mut content = blake3::Hasher::new_keyed(&instance.commit.content_id.0);
        for attribute in view.edit(instance).iter().flat_map(|edit| &edit.values) {
            content.update(format!("{}={}\0", attribute.tag, attribute.value).as_bytes());
        }
        Fingerprint {
            instance: blake3::hash(name.as_bytes()).into(),
            content: content.finalize().into(),
        }
    }
}

/// Returns the writers whose instances a peer receives, given the writer of each instance from the
/// oldest to the newest. They are those that wrote to the study before the peer first did.
///
/// A study thus never returns to its source. Omitting only the peer's own instances would not be
/// enough, because two peers could then respond to each other's results forever.
fn upstream_writers<'a>(
    writers: impl IntoIterator<Item = &'a str>,
    peer_ae_titles: &[String],
) -> BTreeSet<&'a str> {
    let is_peer = |writer: &str| {
        let ae_title = writer.strip_prefix("ae/");
        peer_ae_titles
            .iter()
            .any(|own| ae_title == Some(own.as_str()))
    };
    writers
        .into_iter()
        .take_while(|writer| !is_peer(writer))
        .collect()
}

async fn send_instance(
    client: &Client,
    sender: &mut Sender,
    instance: &CommittedVersion,
    view: &OutgoingView,
) -> Result<(), DeliveryError> {
    let file = client.read_instance(view, instance).await?;
    sender.send(file).await?;
    Ok(())
}

fn affects_all_instances(error: &DeliveryError) -> bool {
    matches!(error, DeliveryError::Peer(error) if error.affects_all_requests())
        || matches!(error, DeliveryError::Cluster(error) if error.is_denial())
}

fn format_of(instance: &CommittedVersion) -> Format {
    let value = |tag| attribute_value(instance.attributes(), tag).to_owned();
    Format {
        sop_class: value(tags::SOP_CLASS_UID),
        transfer_syntax: value(tags::TRANSFER_SYNTAX_UID),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instances_never_flow_back() {
        let writers = ["ae/CT", "ae/A", "ae/B", "ae/CT", "ae/A"];
        let upstream_of =
            |peer: &str| Vec::from_iter(upstream_writers(writers, &[peer.to_owned()]));
        assert!(upstream_of("CT").is_empty());
        assert_eq!(upstream_of("A"), ["ae/CT"]);
        assert_eq!(upstream_of("B"), ["ae/A", "ae/CT"]);
        assert_eq!(upstream_of("PACS"), ["ae/A", "ae/B", "ae/CT"]);
    }
}
