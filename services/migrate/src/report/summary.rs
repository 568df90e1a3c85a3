//! The totals and the overall result of a run.

use pacsvault_runtime::wall_now;
use pacsvault_view::text::{count_text, time_text};
use serde::{Deserialize, Serialize};

use crate::{
    error::Error,
    outcome::{GapKind, SearchGap, StudyCounts},
    state::{Description, State},
};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    pub migration: Description,
    /// Whether there are studies, all are complete, and no gap of the search is a failure.
    pub is_complete: bool,
    pub started_millis: u64,
    pub finished_millis: u64,
    pub passes: u32,
    pub studies: StudyCounts,
    /// The number of studies in the scope, which the operator has obtained from the source.
    pub expected_studies: Option<u64>,
    pub source_instances: u64,
    /// The instances that are known to be missing. It is `None` instead of 0 if there may be others.
    pub missing_instances: Option<u64>,
    pub hidden_instances: u64,
    pub vanished_instances: u64,
    pub studies_with_warnings: u64,
    /// The studies for which no count by the source confirms the list of instances.
    pub studies_without_count: u64,
    pub search_gaps: Vec<SearchGap>,
}

impl Summary {
    pub(crate) fn collect(state: &State, expected_studies: Option<u64>) -> Result<Self, Error> {
        let run = state.run()?;
        let migration = state.description()?;
        let studies = state.counts()?;
        let mut search_gaps = state.gaps()?;
        if state.has_pass_changed_anything()? {
            search_gaps.push(SearchGap {
                kind: GapKind::SourceChanging,
                query: migration.scope.clone(),
            });
        }
        let mut summary = Self {
            migration,
            is_complete: false,
            started_millis: run.started_millis,
            finished_millis: wall_now().0,
            passes: run.pass,
            studies,
            expected_studies,
            source_instances: 0,
            missing_instances: None,
            hidden_instances: 0,
            vanished_instances: 0,
            studies_with_warnings: 0,
            studies_without_count: 0,
            search_gaps,
        };
        let mut found_count = 0;
        let mut missing_count = 0;
        state.for_each_outcome(|study| {
            // A study that has left the source must not make up for one that was not found.
            found_count += u64::from(study.source_instances > 0);
            summary.source_instances += study.source_instances;
            missing_count += study.missing.len() as u64;
            summary.hidden_instances += study.hidden_instances;
            summary.vanished_instances += study.vanished_instances.len() as u64;
            summary.studies_with_warnings += u64::from(!study.store_warnings.is_empty());
            summary.studies_without_count += u64::from(!study.is_count_confirmed);
            Ok(())
        })?;
        if expected_studies == Some(found_count) {
            summary.search_gaps.retain(|gap| !gap.kind.is_unverified());
        } else if expected_studies.is_some() {
            summary.search_gaps.push(SearchGap {
                kind: GapKind::TotalMismatch,
                query: summary.migration.scope.clone(),
            });
        }
        summary.is_complete =
            studies.total > 0 && studies.complete == studies.total && summary.knows_all_studies();
        summary.missing_instances =
            (missing_count > 0 || summary.knows_all_instances()).then_some(missing_count);
        Ok(summary)
    }

    /// Returns whether there is evidence that every study in the scope was found.
    pub fn knows_all_studies(&self) -> bool {
        !self.search_gaps.iter().any(|gap| gap.kind.is_failure())
    }

    fn knows_all_instances(&self) -> bool {
        self.is_complete || (self.knows_all_studies() && self.studies_without_count == 0)
    }

    /// Returns the overall result as a sentence.
    pub fn verdict(&self) -> &'static str {
        if self.studies.total == 0 {
            "The source returned no studies."
        } else if self.studies.complete < self.studies.total {
            "The migration is not complete."
        } else if !self.is_complete {
            "The migration is unverified: the source may have studies that were not found."
        } else if self.caveats().is_empty() {
            "Every study in the scope is complete."
        } else {
            "Every study that was found is complete, but the source may have more data."
        }
    }

    /// Returns the labels and values that describe the run to a reader.
    pub fn facts(&self) -> [(&'static str, String); 7] {
        let [source, destination] = self.migration.source_and_destination();
        let StudyCounts {
            total,
            complete,
            incomplete,
            different,
            ..
        } = self.studies;
        let mut studies = format!(
            "{total} in total, {complete} complete, {incomplete} incomplete, {different} different"
        );
        if let Some(expected) = self.expected_studies {
            studies += &format!("; the operator expected {expected}");
        }
        let missing = match self.missing_instances {
            Some(count) if self.knows_all_instances() => count.to_string(),
            Some(count) => format!("at least {count}"),
            None => "an unknown number".to_owned(),
        };
        let instances = format!("{} found, {missing} missing", self.source_instances);
        [
            ("Source", source),
            ("Destination", destination),
            ("Scope", self.migration.scope.clone()),
            ("Studies", studies),
            ("Instances", instances),
            ("Started", time_text(self.started_millis)),
            ("Finished", time_text(self.finished_millis)),
        ]
    }

    /// Describes each reason why the source may have data that is not reported as missing.
    pub fn caveats(&self) -> Vec<String> {
        let describe =
            |gap: &SearchGap| format!("Search for {}: {}", gap.query, gap.kind.description());
        let mut caveats = Vec::from_iter(self.search_gaps.iter().map(describe));
        if self.studies_without_count > 0 {
            caveats.push(format!(
                "For {} of the studies, the source did not report a matching number of instances, so \
                 the list of instances is unconfirmed.",
                self.studies_without_count
            ));
        }
        if self.vanished_instances > 0 {
            caveats.push(format!(
                "The source no longer lists {} that could not be copied.",
                count_text(self.vanished_instances, "instance")
            ));
        }
        if self.studies_with_warnings > 0 {
            caveats.push(format!(
                "For {} of the studies, the destination may have changed or discarded attributes.",
                self.studies_with_warnings
            ));
        }
        caveats
    }
}
