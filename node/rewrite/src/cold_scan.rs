//! Finds the studies that match a cold tier rule, and marks them as cooling. That gives them another
//! preferred profile, so the survey finds them due for re-encoding.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_catalog::{access, cold_rules, objects, tiering};
use pacsvault_model::{
    catalog::{
        Command, Error, View, command::GovernanceCommand, query::ListScope, tiering::TierTransition,
    },
    ids::{LogIndex, ObjectScope, Tenant, WallMillis},
    wire::v1,
};

/// The most studies that one step examines.
const PAGE_STUDIES: usize = 128;
/// The scan of a tenant waits while this many of its studies are cooling.
const COOLING_MAX: u64 = 256;
/// How many times a tenant is scanned per period of a rule, within the limits on the scan interval.
/// The period is the longer of the rule's idle period and its minimum age.
const SCANS_PER_PERIOD: u64 = 100;
const SCAN_INTERVAL_MIN: Duration = Duration::from_secs(2);
const SCAN_INTERVAL_MAX: Duration = Duration::from_secs(3_600);
/// The scan interval for a rule that has only modalities or labels.
const SCAN_INTERVAL_WITHOUT_PERIOD: Duration = Duration::from_secs(300);
/// The least pause after a scan for each of its full pages, which keeps the average cost of scanning
/// independent of the number of studies.
const PAUSE_PER_PAGE: Duration = Duration::from_secs(5);
/// The time within which a queued study is normally assessed, even if the leader has no keys.
const ASSESSMENT_TIME: Duration = Duration::from_secs(60);

#[derive(Clone, Default)]
pub(crate) struct ColdScan {
    /// The policy version to which `tenants` applies.
    policy_version: u64,
    tenants: BTreeMap<Tenant, Progress>,
    /// The first study that awaits assessment, and the time since which it has been the first.
    unassessed: (Option<(ObjectScope, LogIndex)>, Duration),
}

#[derive(Clone, Default)]
struct Progress {
    /// Whether all studies have been checked at least once under the current policy.
    has_completed: bool,
    token: Vec<u8>,
    full_pages: u32,
    not_before: Duration,
}

impl ColdScan {
    /// Checks one page of one tenant's studies. The catalog rejects a returned command if its study
    /// no longer matches.
    pub(crate) fn step(
        &mut self,
        view: &dyn View,
        time: WallMillis,
        now: Duration,
    ) -> Result<Vec<Command>, Error> {
        let policy = access::policy(view)?;
        self.observe_unassessed(cold_rules::first_unassessed(view, &policy)?, now);
        if self.policy_version != policy.message().version {
            self.policy_version = policy.message().version;
            self.tenants.clear();
        }
        for settings in &policy.message().tenants {
            if policy.has_cold_rules(&settings.name)
                && let Ok(tenant) = settings.name.parse()
            {
                self.tenants.entry(tenant).or_default();
            }
        }
        let next = self
            .tenants
            .iter_mut()
            .min_by_key(|(_, scan)| scan.not_before);
        let Some((tenant, scan)) = next.filter(|(_, scan)| scan.not_before <= now) else {
            return Ok(Vec::new());
        };
        scan.not_before = now + SCAN_INTERVAL_MIN;
        if tiering::totals(view, Some(tenant))?.cooling >= COOLING_MAX {
            return Ok(Vec::new());
        }
        let rules = policy.cold_rules(tenant.as_str());
        let page = objects::list(view, tenant, &ListScope::Studies, &scan.token, PAGE_STUDIES)?;
        let studies = page.collections.into_iter().map(|row| ObjectScope {
            tenant: tenant.clone(),
            collection: Some(row.collection),
        });
        let matches = tiering::filter_matching(view, studies.collect(), &rules, time)?;
        scan.token = page.next_page_token;
        scan.not_before = now;
        if scan.token.is_empty() {
            let pause = PAUSE_PER_PAGE * std::mem::take(&mut scan.full_pages);
            scan.not_before += scan_interval(&rules, !scan.has_completed).max(pause);
            scan.has_completed = true;
        } else {
            scan.full_pages += 1;
        }
        let cool =
            |(study, rule)| GovernanceCommand::Tier(study, TierTransition::Cool(rule)).into();
        Ok(matches.into_iter().map(cool).collect())
    }

    pub(crate) fn has_due_page(&self, now: Duration) -> bool {
        self.tenants.values().any(|scan| scan.not_before <= now)
    }

    pub(crate) fn delay_reason(&self, now: Duration) -> Option<String> {
        let (first, since) = &self.unassessed;
        let (study, _) = first.as_ref()?;
        (now >= *since + ASSESSMENT_TIME).then(|| {
            format!(
                "cold tier rules by age or modality cannot be evaluated for study {study}, and \
                 possibly others, until a node that has the keyring has read its attributes"
            )
        })
    }

    fn observe_unassessed(&mut self, first: Option<(ObjectScope, LogIndex)>, now: Duration) {
        if self.unassessed.0 != first {
            self.unassessed = (first, now);
        }
    }
}

/// Returns the pause after a complete scan of a tenant that has `rules`.
fn scan_interval(rules: &[v1::ColdRule], is_first_scan: bool) -> Duration {
    let interval = |rule: &v1::ColdRule| {
        let period_s = rule.after_s.max(rule.older_than_s);
        let regular = period_s.map_or(SCAN_INTERVAL_WITHOUT_PERIOD, |period_s| {
            Duration::from_millis(u64::from(period_s) * 1_000 / SCANS_PER_PERIOD)
        });
        // A new rule can queue all studies for assessment, in which case the first scan skips them.
        if is_first_scan && cold_rules::needs_assessment(rule) {
            regular.min(ASSESSMENT_TIME)
        } else {
            regular
        }
    };
    let shortest = rules.iter().map(interval).min();
    shortest
        .unwrap_or(SCAN_INTERVAL_MAX)
        .clamp(SCAN_INTERVAL_MIN, SCAN_INTERVAL_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stalled_assessment_is_a_delay_reason() {
        let tenant: Tenant = "main".parse().expect("the name is valid");
        let study = ObjectScope::for_study(&tenant, "1.2".parse().expect("the UID is valid"));
        let mut scan = ColdScan::default();
        for (queued_at, seconds, is_delayed) in [
            (Some(1), 100, false),
            // The study is still being received, so it was queued again.
            (Some(2), 160, false),
            (Some(2), 219, false),
            (Some(2), 220, true),
            (None, 221, false),
            (None, 999, false),
        ] {
            let first = queued_at.map(|index| (study.clone(), LogIndex(index)));
            scan.observe_unassessed(first, Duration::from_secs(seconds));
            let reason = scan.delay_reason(Duration::from_secs(seconds));
            assert_eq!(reason.is_some(), is_delayed, "after {seconds} s");
        }
    }
}
