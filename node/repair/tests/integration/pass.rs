//! Tests of the cost of a planning pass and the accuracy of survey totals.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use crate::support::{START, TestCluster, catalog, fast_config, node_id};
use pacsvault_model::{
    health::report::RepairOutcome,
    ids::{LogIndex, WallMillis},
    layout::NodeState,
};
use pacsvault_planner::survey::{stripe_totals, survey_with_aggregates};
use pacsvault_repair::{
    pass::{BatchRequest, CatalogSurvey, PlanningPass, SurveyInputs, read_stripes},
    task_queue::{Priority, READY_PER_WORKER_MAX, TaskQueue},
};

const STRIPES: u64 = 9_000;
const NOW: Duration = Duration::from_secs(1);

#[tokio::test]
async fn pass_with_single_worker_examines_each_stripe_at_most_twice() {
    let cluster = TestCluster::new(true);
    let write_ids: Vec<_> = (1..=STRIPES)
        .map(|number| cluster.store(number, catalog::ALL))
        .collect();
    let mut layout = (*cluster.layout()).clone();
    layout.nodes.get_mut(&node_id(4)).unwrap().state = NodeState::Down;
    let down_node = &layout.nodes[&node_id(4)];
    let sibling = layout
        .nodes
        .values()
        .find(|node| node.site == down_node.site && node.id != down_node.id)
        .unwrap()
        .id;
    let layout = Arc::new(layout);
    let heartbeat_ages = BTreeMap::from([(node_id(4), Duration::from_secs(3_600))]);
    let inputs = SurveyInputs {
        layout: layout.clone(),
        heartbeat_ages,
        spaces: BTreeMap::new(),
        config: fast_config(),
        catalog_time: WallMillis(START),
        wall_time: WallMillis(START),
    };
    let state = cluster.catalog().state.clone();
    let catalog_survey = Arc::new(CatalogSurvey::new(&state, inputs, LogIndex(1)).unwrap());
    let mut pass = PlanningPass::new(catalog_survey.clone(), None);
    let mut queue = TaskQueue::new(8);
    let mut examined = 0;
    let mut repaired = BTreeSet::new();
    for assignment_id in 0.. {
        // Start a new pass in the middle of the stripe group. It must resume where the old pass
        // stopped.
        if assignment_id == 300 {
            pass = PlanningPass::new(catalog_survey.clone(), Some(pass));
        }
        let mut batches = 0;
        while let Some(mut request) = BatchRequest::for_queue(&queue, &pass, &layout, NOW) {
            let batch = pass.plan_batch(&state, &mut request).unwrap();
            examined += batch.examined();
            queue.add(batch.tasks);
            batches += 1;
            assert!(batches < 20, "planning makes no progress");
        }
        assert!(
            queue
                .ready_by_worker(&layout, Priority::Move)
                .values()
                .all(|ready| *ready <= READY_PER_WORKER_MAX)
        );
        let Some(assignment) = queue.assign_next(assignment_id, NOW, &layout) else {
            break;
        };
        assert_eq!(
            assignment.worker, sibling,
            "the only eligible worker is the other node in the same site"
        );
        assert!(repaired.insert(assignment.task.write_id));
        let relocated = RepairOutcome::Relocated {
            written_bytes: 1,
            read_bytes: 1,
            wan_bytes: 0,
        };
        queue.finish(assignment_id, NOW, &Ok(relocated));
    }
    assert!(pass.is_finished());
    assert_eq!(repaired, write_ids.iter().copied().collect());
    let examined_max = usize::try_from(2 * STRIPES).unwrap() + 1_000;
    assert!(
        examined <= examined_max,
        "{examined} stripes examined for {STRIPES} tasks"
    );
}

#[tokio::test]
async fn aggregated_stripes_give_same_survey_totals() {
    let cluster = TestCluster::new(true);
    for number in 1..=20 {
        cluster.store(
            number,
            if number % 2 == 0 {
                catalog::ALL
            } else {
                0b01_1111
            },
        );
    }
    let heartbeat_ages = BTreeMap::new();
    let spaces = BTreeMap::new();
    let inputs = SurveyInputs {
        layout: cluster.layout(),
        heartbeat_ages,
        spaces,
        config: fast_config(),
        catalog_time: WallMillis(START),
        wall_time: WallMillis(START),
    };
    let state = cluster.catalog().state.clone();
    let (groups, incomplete) = read_stripes(&state).unwrap();
    assert_eq!(incomplete.len(), 10);
    let aggregates: Vec<_> = incomplete
        .iter()
        .map(|state| (state.clone(), stripe_totals(state)))
        .collect();
    let individual = survey_with_aggregates(&groups, &incomplete, &[], &inputs.planner_input());
    let aggregated = survey_with_aggregates(&groups, &[], &aggregates, &inputs.planner_input());
    assert_eq!(
        (&individual.by_margin, &individual.pending),
        (&aggregated.by_margin, &aggregated.pending)
    );
    assert_eq!(
        (individual.below_target, individual.lowest_margin),
        (aggregated.below_target, aggregated.lowest_margin)
    );
    assert_eq!((individual.work.len(), aggregated.work.len()), (10, 0));
    assert_eq!(
        CatalogSurvey::new(&state, inputs, LogIndex(1))
            .unwrap()
            .survey,
        individual
    );
}
