//! Tests the catalog history and the rewind. Each change adds a volume to node 1.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use pacsvault_catalog::Survivors;
use pacsvault_consensus::{
    Error, Options,
    rewind::{self, Report, Request, RewindPoint},
};
use pacsvault_model::{
    catalog::Command,
    ids::{NodeId, VolumeId, WallMillis},
};
use pacsvault_ports::{
    crash::{self, CROSSED, tags_in},
    env::Env,
    peer::Freshness,
};
use pacsvault_simdisk::kv::{FailureTiming, SimKvDirectory};
use tokio::time::sleep;

use crate::support::{TestCluster, WINDOW, init_commands, join, name, site};

const SECOND: Duration = Duration::from_secs(1);

fn short_log(options: &mut Options) {
    options.snapshot_every = 5;
    options.log_keep = 2;
}

async fn start_cluster(size: u8) -> TestCluster {
    let mut cluster = TestCluster::new(short_log);
    cluster.histories = (1..=size.into())
        .map(|id| (id, SimKvDirectory::default()))
        .collect();
    let first = cluster.start(1).await;
    first.initialize().await.expect("a new cluster");
    first.propose_own(init_commands()).await.expect("applied");
    cluster.grow(size.into(), size.into()).await;
    cluster
}

/// Makes a change, and returns a time between it and the next change.
async fn change(cluster: &TestCluster) -> Option<WallMillis> {
    let command = Command::AddVolume {
        node: NodeId(1),
        volume: VolumeId(u128::from(cluster.env.wall().0).to_be_bytes()),
        capacity_bytes: 1 << 30,
    };
    cluster.replica(1).propose_own(vec![command]).await.ok()?;
    let time = cluster.env.wall();
    sleep(SECOND).await;
    Some(time)
}

async fn changes(cluster: &TestCluster, count: usize) -> Vec<WallMillis> {
    let mut times = Vec::new();
    for _ in 0..count {
        times.push(change(cluster).await.expect("acked"));
    }
    times
}

/// Cuts the power of all nodes, ends their timelines and discards their replicas.
async fn shut_down(cluster: &mut TestCluster) {
    for id in Vec::from_iter(cluster.histories.keys().copied()) {
        cluster.crash(id, id).await;
        let log = cluster.nodes.remove(&id).expect("a node").log.open();
        cluster
            .history(id)
            .begin_timeline(Some(log.as_ref()))
            .expect("written");
    }
}

fn find(cluster: &TestCluster, id: u64, to: WallMillis) -> Option<RewindPoint> {
    rewind::find(&cluster.history(id), to).expect("readable")
}

fn request(cluster: &TestCluster, to: WallMillis) -> Request {
    let mut request = Request {
        to,
        points: Vec::new(),
        survivors: Survivors::default(),
        shards: Default::default(),
    };
    for id in cluster.histories.keys().copied() {
        let node_name = name(id).parse().expect("a name");
        request
            .points
            .extend(find(cluster, id, to).map(|point| (node_name, site(id), point)));
        if let Command::JoinNode(node) = join(id, u8::try_from(id).expect("small")) {
            request.survivors.nodes.insert(NodeId(id), node);
        }
    }
    request
}

fn rewind_first_node(cluster: &mut TestCluster, request: Request) -> Result<Report, Error> {
    let history = cluster.history(1);
    let options = cluster.options(1, 1);
    let node = cluster.node(1);
    rewind::rewind(
        &history,
        options,
        request,
        node.log.open(),
        node.state.open(),
    )
}

/// Rewinds and starts the cluster. Returns the number of changes that it then has.
async fn rewind_cluster(cluster: &mut TestCluster, to: WallMillis) -> usize {
    let request = request(cluster, to);
    let report = rewind_first_node(cluster, request).expect("rewound");
    assert!(report.gaps.is_empty(), "{report:?}");
    let ids = Vec::from_iter(cluster.histories.keys().copied());
    for id in &ids {
        cluster.start(*id).await;
    }
    let all_vote = |cluster: &TestCluster| {
        cluster.leader().is_some() && cluster.replica(1).status().voters.len() == ids.len()
    };
    cluster.wait_until("all nodes vote", all_vote).await;
    cluster.wait_until_converged().await;
    cluster.replica(1).layout().expect("a layout").volumes.len()
}

#[tokio::test(start_paused = true)]
async fn rewind_reaches_any_timeline() {
    let mut cluster = start_cluster(3).await;
    let first = changes(&cluster, 20).await;
    let old_index = cluster.replica(1).status().applied;
    shut_down(&mut cluster).await;
    assert_eq!(rewind_cluster(&mut cluster, first[2]).await, 3);
    assert!(cluster.replica(1).status().applied > old_index);

    let second = changes(&cluster, 3).await;
    shut_down(&mut cluster).await;
    assert_eq!(rewind_cluster(&mut cluster, second[1]).await, 5);

    shut_down(&mut cluster).await;
    assert_eq!(rewind_cluster(&mut cluster, first[17]).await, 18);
}

#[tokio::test(start_paused = true)]
async fn snapshot_keeps_earlier_history() {
    let mut cluster = start_cluster(3).await;
    let before = changes(&cluster, 2).await[0];
    cluster.stop(3).await;
    let missed = changes(&cluster, 20).await[5];
    cluster.start(3).await;
    cluster.wait_until_converged().await;
    let after = changes(&cluster, 2).await[0];
    shut_down(&mut cluster).await;

    let complete = find(&cluster, 1, before).expect("a point");
    let partial = find(&cluster, 3, before).expect("a point");
    assert_eq!(partial.digest, complete.digest);
    assert!(partial.later_entries < complete.later_entries);
    assert_eq!(find(&cluster, 3, missed), None);
    let digest = |id| find(&cluster, id, after).expect("a point").digest;
    assert_eq!(digest(3), digest(1));
    assert_ne!(digest(3), complete.digest);
}

#[tokio::test(start_paused = true)]
async fn rewind_requires_agreement_of_two_sites() {
    let mut cluster = start_cluster(3).await;
    let to = changes(&cluster, 2).await[0];
    shut_down(&mut cluster).await;
    let mut assert_rejected = |expected: &str, edit: fn(&mut Request)| {
        let mut request = request(&cluster, to);
        edit(&mut request);
        let error = rewind_first_node(&mut cluster, request).expect_err(expected);
        assert!(error.to_string().contains(expected), "{error}");
        assert!(cluster.node(1).state.content().is_empty());
    };
    assert_rejected("two sites", |request| request.points.truncate(1));
    assert_rejected("different catalogs", |request| {
        request.points[2].2.digest.0 = [0; 32]
    });
    assert_rejected("on node-3", |request| {
        request.points[2].2.later_entries += 1
    });
}

#[tokio::test(start_paused = true)]
async fn only_run_time_expires_history() {
    let mut cluster = start_cluster(1).await;
    let to = changes(&cluster, 2).await[0];
    cluster.crash(1, 0).await;
    sleep(WINDOW * 2).await;
    cluster.histories[&1]
        .mount()
        .remove("local")
        .expect("removed");
    cluster.set_clock(1, 3_600_000);
    for (run_time, is_kept) in [(WINDOW - SECOND * 3, true), (WINDOW / 4, false)] {
        cluster.start(1).await;
        sleep(run_time).await;
        cluster.stop(1).await;
        assert_eq!(find(&cluster, 1, to).is_some(), is_kept);
        cluster.set_clock(1, -3_600_000);
    }
    assert!(cluster.history(1).young_after() > to);
    assert!(cluster.histories[&1].mount().list().expect("listed").len() <= 17);
}

#[tokio::test(start_paused = true)]
async fn history_has_no_gap_after_a_crash() {
    for tag in tags_in(include_str!("../../src/history.rs")) {
        for occurrence in 1..=3 {
            let mut cluster = start_cluster(1).await;
            let mut times = changes(&cluster, 2).await;
            let node = cluster.node(1);
            let stores = [node.log.clone(), node.state.clone()];
            let directory = cluster.histories[&1].clone();
            let hits = Arc::new(AtomicU64::new(0));
            let counter = hits.clone();
            let hook = crash::install_hook(move |name| {
                if name == tag && counter.fetch_add(1, Ordering::SeqCst) + 1 == occurrence {
                    stores.iter().for_each(|store| store.crash(occurrence));
                    directory.crash(occurrence + 1);
                }
            });
            let mut last_note = None;
            while hits.load(Ordering::SeqCst) < occurrence {
                let note = times.len().to_be_bytes().to_vec();
                let history = cluster.replica(1).history().expect("a window");
                if history
                    .add_note(note.clone())
                    .is_ok_and(|is_added| is_added)
                {
                    last_note = Some(note);
                }
                times.extend(change(&cluster).await);
            }
            drop(hook);
            cluster.crash(1, occurrence).await;
            let mut notes = Vec::new();
            let visited = cluster
                .history(1)
                .visit_notes(|note| notes.push(note.to_vec()));
            visited.expect("the notes are readable");
            assert!(last_note.is_none_or(|last| notes.contains(&last)), "{tag}");
            cluster
                .start(1)
                .await
                .wait(Freshness::Linearizable)
                .await
                .expect("a leader");
            changes(&cluster, 1).await;
            shut_down(&mut cluster).await;
            let kept = times.len().saturating_sub(30);
            assert_eq!(
                rewind_cluster(&mut cluster, times[kept]).await,
                kept + 1,
                "{tag}"
            );
            cluster.stop(1).await;
        }
        println!("{CROSSED}{tag}");
    }
}

#[tokio::test(start_paused = true)]
async fn crashed_rewind_must_be_repeated() {
    let mut cluster = start_cluster(1).await;
    let to = changes(&cluster, 2).await[0];
    shut_down(&mut cluster).await;
    cluster.node(1).log.fail_at(0, FailureTiming::Before);
    let request = request(&cluster, to);
    assert!(rewind_first_node(&mut cluster, request).is_err());
    cluster.crash(1, 0).await;
    println!("{CROSSED}rewind.1");
    assert!(matches!(
        cluster.try_start_as(1, 1).await,
        Err(Error::ForeignData(_))
    ));
    shut_down(&mut cluster).await;
    assert_eq!(rewind_cluster(&mut cluster, to).await, 1);
}
