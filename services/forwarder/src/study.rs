//! Reads the current state of the study that an event refers to.
//!
//! All reads are linearizable. A lagging replica could make a filter reject the event permanently.

use std::{collections::BTreeSet, str::FromStr};

use pacsvault_client::{
    Class, Client, Freshness, ObjectKey, OutgoingView, Tenant, Uid,
    dicom::{attribute_value, tags},
    feed::{Event, EventKind},
    labels,
};
use pacsvault_imaging::open::listing::{Intent, Selection, apply_view, open_study};
use pacsvault_model::{catalog::CommittedVersion, ids::StudyLabel};
use tokio::sync::OnceCell;

use crate::error::DeliveryError;

/// A study during one attempt. For a `stored` event, it has only the instance or series of the event.
pub(crate) struct Study<'a> {
    pub client: &'a Client,
    pub event: &'a Event,
    tenant: Tenant,
    uid: Uid,
    contents: OnceCell<Contents>,
}

/// The instances that other systems can see, and the outgoing view that covers them.
pub(crate) struct Contents {
    pub instances: Vec<CommittedVersion>,
    pub view: OutgoingView,
    /// The writer of each instance, including the hidden ones, from the oldest to the newest.
    pub writers: Vec<String>,
}

impl<'a> Study<'a> {
    pub fn new(client: &'a Client, event: &'a Event) -> Result<Self, DeliveryError> {
        Ok(Self {
            client,
            event,
            tenant: parse(&event.tenant)?,
            uid: parse(&event.study)?,
            contents: OnceCell::new(),
        })
    }

    pub async fn labels(&self) -> Result<BTreeSet<StudyLabel>, DeliveryError> {
        let labels = labels::of_study(self.client, &self.tenant, &self.uid).await?;
        if labels.is_empty() {
            // The search index also reports no labels for a study that it cannot decrypt.
            self.contents().await?;
        }
        Ok(labels)
    }

    /// Returns whether one of `ae_titles` has stored an instance.
    pub async fn has_sender(&self, ae_titles: &[String]) -> Result<bool, DeliveryError> {
        let is_listed = |sender: &str| ae_titles.iter().any(|ae_title| ae_title == sender);
        let is_in_event = self
            .event
            .calling_ae_titles
            .iter()
            .any(|sender| is_listed(sender));
        if is_in_event || self.event.kind == EventKind::Stored {
            return Ok(is_in_event);
        }
        // The event lacks the senders of later instances, and of those that predate the feed.
        let writers = &self.contents().await?.writers;
        Ok(writers
            .iter()
            .filter_map(|writer| writer.strip_prefix("ae/"))
            .any(is_listed))
    }

    pub async fn has_modality(&self, modalities: &[String]) -> Result<bool, DeliveryError> {
        Ok(self.contents().await?.instances.iter().any(|instance| {
            let modality = attribute_value(instance.attributes(), tags::MODALITY);
            modalities
                .iter()
                .any(|listed| listed.eq_ignore_ascii_case(modality))
        }))
    }

    pub async fn contents(&self) -> Result<&Contents, DeliveryError> {
        self.contents.get_or_try_init(|| self.load()).await
    }

    async fn load(&self) -> Result<Contents, DeliveryError> {
        let (mut instances, view) = self.open().await?;
        instances.sort_by_key(|instance| (instance.time, instance.index));
        let writers = instances
            .iter()
            .map(|instance| instance.origin.on_behalf_of.clone())
            .collect();
        instances.retain(|instance| !view.hides(instance));
        if instances.iter().any(|instance| instance.details.is_none()) {
            return Err(DeliveryError::Undecrypted);
        }
        Ok(Contents {
            instances,
            view,
            writers,
        })
    }

    /// Returns the instances of the event, including the hidden ones.
    async fn open(&self) -> Result<(Vec<CommittedVersion>, OutgoingView), DeliveryError> {
        let Event {
            kind,
            series,
            instance,
            ..
        } = self.event;
        let series = series.as_deref().filter(|_| *kind == EventKind::Stored);
        if let Some((series, instance)) = series.zip(instance.as_deref()) {
            let found = self.look_up(series, instance).await?;
            let mut visible = found.clone();
            let view = apply_view(self.client, &self.tenant, &self.uid, &mut visible).await?;
            return Ok((found, view));
        }
        let series = series.map(parse).transpose()?;
        let selection = Selection {
            tenant: &self.tenant,
            study: &self.uid,
            series: series.as_ref(),
        };
        let study = open_study(self.client, selection, Intent::Inspect).await?;
        Ok(([study.instances, study.hidden].concat(), study.view))
    }

    async fn look_up(
        &self,
        series: &str,
        instance: &str,
    ) -> Result<Vec<CommittedVersion>, DeliveryError> {
        let key: ObjectKey = parse(&format!("{}/{}/{series}/{instance}", self.tenant, self.uid))?;
        let lookup = self
            .client
            .lookup_with_freshness(&key, None, Freshness::Linearizable);
        match lookup.await {
            Ok(version) => Ok(vec![version]),
            Err(error) if error.class == Class::NotFound => Ok(Vec::new()),
            Err(error) => Err(error.into()),
        }
    }
}

fn parse<T: FromStr>(text: &str) -> Result<T, DeliveryError> {
    text.parse().map_err(|_| DeliveryError::InvalidIdentifier)
}
