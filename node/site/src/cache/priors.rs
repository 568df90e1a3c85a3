//! Prefetches the other studies of a patient for whom a study has arrived in this site.
//!
//! The cache has no keys, so it uses the pseudonyms that the leader assigns when it evaluates the
//! retention of a study. An arrival waits here until that has happened.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_catalog::{objects, patients, retention};
use pacsvault_model::{
    catalog::{Error, View},
    ids::ObjectScope,
    wire::v1,
};
use pacsvault_ports::peer::{Class, RequestError};
use parking_lot::Mutex;

use crate::cache::{contents::Contents, router::forward_warm};

/// How long an arrival is remembered. Further instances within this time start no new prefetch.
const ARRIVAL_LIFETIME: Duration = Duration::from_secs(600);
const ARRIVALS_MAX: usize = 4_096;
/// The number of a patient's studies among which the newest are chosen.
const CANDIDATES_MAX: usize = 1_024;

struct Arrival {
    expires_at: Duration,
    is_prefetched: bool,
}

pub(crate) struct Prefetcher {
    prior_count: usize,
    arrivals: Mutex<BTreeMap<ObjectScope, Arrival>>,
}

impl Prefetcher {
    pub(crate) fn new(prior_count: usize) -> Self {
        Self {
            prior_count,
            arrivals: Mutex::default(),
        }
    }

    pub(crate) fn record_arrival(&self, study: ObjectScope, now: Duration) {
        let mut arrivals = self.arrivals.lock();
        if self.prior_count > 0 && arrivals.len() < ARRIVALS_MAX {
            arrivals.entry(study).or_insert(Arrival {
                expires_at: now + ARRIVAL_LIFETIME,
                is_prefetched: false,
            });
        }
    }

    /// Requests the priors of every arrival whose patient is known.
    pub(crate) async fn run_once(&self, contents: &Contents) {
        for study in self.waiting(contents.host.env.now().0) {
            if let Err(error) = self.prefetch(contents, &study).await {
                tracing::debug!(code = %error.code, "cannot prefetch prior studies yet");
            }
        }
    }

    fn waiting(&self, now: Duration) -> Vec<ObjectScope> {
        let mut arrivals = self.arrivals.lock();
        arrivals.retain(|_, arrival| arrival.expires_at > now);
        let waiting = arrivals
            .iter()
            .filter(|(_, arrival)| !arrival.is_prefetched);
        waiting.map(|(study, _)| study.clone()).collect()
    }

    async fn prefetch(&self, contents: &Contents, study: &ObjectScope) -> Result<(), RequestError> {
        let arrived = study.clone();
        let Some(priors) = contents
            .query(move |view| priors_of(view, &arrived))
            .await?
        else {
            return Ok(());
        };
        for prior in priors.into_iter().take(self.prior_count) {
            let request = v1::WarmCacheRequest {
                study: prior.to_string(),
                site: contents.host.site.to_string(),
                check_only: false,
                forwarded: false,
            };
            // A prior that is too large or has just been deleted does not affect the others.
            if let Err(error) = forward_warm(&contents.host, request).await
                && !matches!(error.class, Class::Reject | Class::NotFound)
            {
                return Err(error);
            }
        }
        if let Some(arrival) = self.arrivals.lock().get_mut(study) {
            arrival.is_prefetched = true;
        }
        Ok(())
    }
}

/// Returns the other studies of the patient of `study` and of merged patients, newest first.
/// Returns `None` if the patient is not known yet.
fn priors_of(view: &dyn View, study: &ObjectScope) -> Result<Option<Vec<ObjectScope>>, Error> {
    let pseudonyms = retention::retention(view, study)?.patients;
    if pseudonyms.is_empty() {
        return Ok(None);
    }
    let mut candidates = Vec::new();
    for pseudonym in &pseudonyms {
        let Ok(patient) = <[u8; 16]>::try_from(&pseudonym[..]) else {
            continue;
        };
        for alias in patients::group(view, &study.tenant, &patient)? {
            let limit = CANDIDATES_MAX.saturating_sub(candidates.len());
            candidates.extend(patients::own_studies(view, &study.tenant, &alias, limit)?);
        }
    }
    let mut dated = Vec::new();
    for candidate in candidates {
        if candidate != *study && objects::object_count(view, &candidate)? > 0 {
            dated.push((
                retention::retention(view, &candidate)?.dated_millis,
                candidate,
            ));
        }
    }
    dated.sort();
    dated.dedup();
    Ok(Some(
        dated.into_iter().rev().map(|(_, prior)| prior).collect(),
    ))
}
