//! Protobuf conversions for health reports, what-if results, drain plans, heartbeats and repair
//! tasks.

use std::collections::BTreeMap;

use super::{
    InvalidField, Parsed,
    command::{move_messages, parse_moves},
    copy_bytes,
    layout::{failure_set_messages, parse_volume_state},
    parse, parse_all, parse_fixed, parse_text, parse_u8, required, v1,
};
use crate::{
    health::{
        Cause, FailureScenario, QuarantinedStripe, RedundancyMargin, SpaceLimits, StripeTotals,
        Task, TotalsByMargin,
        report::{
            DrainPlan, Health, Heartbeat, RepairOutcome, ScrubStatus, ServedVolume, StopDecision,
            VolumeHealth, WhatIf, WriteImpact,
        },
    },
    ids::{Incarnation, LayoutVersion, NodeId, StripeIndex, VolumeId, WallMillis, WriteId},
    limits::SHARDS_MAX,
};

impl From<RedundancyMargin> for v1::Redundancy {
    fn from(margin: RedundancyMargin) -> Self {
        match margin {
            RedundancyMargin::Unreadable => Self {
                failures_tolerated: None,
            },
            RedundancyMargin::Tolerates(failures) => Self {
                failures_tolerated: Some(failures.into()),
            },
        }
    }
}

impl TryFrom<v1::Redundancy> for RedundancyMargin {
    type Error = InvalidField;
    fn try_from(message: v1::Redundancy) -> Parsed<Self> {
        Ok(match message.failures_tolerated {
            None => Self::Unreadable,
            Some(failures) => Self::Tolerates(parse_u8("failures_tolerated", failures)?),
        })
    }
}

impl From<Cause> for v1::RepairCause {
    fn from(cause: Cause) -> Self {
        match cause {
            Cause::Repair => Self::Repair,
            Cause::Misplaced => Self::Misplaced,
            Cause::Drain => Self::Drain,
            Cause::Rebalance => Self::Rebalance,
        }
    }
}

fn parse_cause(field: &str, number: i32) -> Parsed<Cause> {
    match v1::RepairCause::try_from(number) {
        Ok(v1::RepairCause::Repair) => Ok(Cause::Repair),
        Ok(v1::RepairCause::Misplaced) => Ok(Cause::Misplaced),
        Ok(v1::RepairCause::Drain) => Ok(Cause::Drain),
        Ok(v1::RepairCause::Rebalance) => Ok(Cause::Rebalance),
        Ok(v1::RepairCause::Unspecified) | Err(_) => Err(InvalidField::new(
            field,
            "must be REPAIR, MISPLACED, DRAIN or REBALANCE",
        )),
    }
}

impl From<StripeTotals> for v1::StripeTotals {
    fn from(
        StripeTotals {
            stripes,
            content_bytes,
            shard_bytes,
        }: StripeTotals,
    ) -> Self {
        Self {
            stripes,
            content_bytes,
            shard_bytes,
        }
    }
}

impl From<v1::StripeTotals> for StripeTotals {
    fn from(
        v1::StripeTotals {
            stripes,
            content_bytes,
            shard_bytes,
        }: v1::StripeTotals,
    ) -> Self {
        Self {
            stripes,
            content_bytes,
            shard_bytes,
        }
    }
}

fn parse_totals(field: &str, message: Option<v1::StripeTotals>) -> Parsed<StripeTotals> {
    required(field, message).map(StripeTotals::from)
}

fn parse_totals_by_margin(messages: Vec<v1::RedundancyTotals>) -> Parsed<TotalsByMargin> {
    let mut by_margin = BTreeMap::new();
    for message in messages {
        let margin: RedundancyMargin = parse("by_redundancy.redundancy", message.redundancy)?;
        if by_margin
            .insert(
                margin,
                parse_totals("by_redundancy.totals", message.totals)?,
            )
            .is_some()
        {
            return Err(InvalidField::new(
                "by_redundancy",
                format!("contains {margin} more than once"),
            ));
        }
    }
    Ok(TotalsByMargin(by_margin))
}

fn totals_by_margin_messages(by_margin: &TotalsByMargin) -> Vec<v1::RedundancyTotals> {
    let message = |(margin, totals): (&RedundancyMargin, &StripeTotals)| v1::RedundancyTotals {
        redundancy: Some((*margin).into()),
        totals: Some((*totals).into()),
    };
    by_margin.0.iter().map(message).collect()
}

impl From<&ScrubStatus> for v1::ScrubStatus {
    fn from(status: &ScrubStatus) -> Self {
        Self {
            histogram: status.histogram.to_vec(),
            oldest_millis: status.oldest.map(|oldest| oldest.0),
            corrupt: status.corrupt,
            verified: status.verified,
            manual: status.manual,
        }
    }
}

/// Parses the scrub status of a volume. An absent message means that the sender has no status, and
/// yields the default value.
pub fn parse_scrub_status(message: Option<v1::ScrubStatus>) -> Parsed<ScrubStatus> {
    let Some(message) = message else {
        return Ok(ScrubStatus::default());
    };
    let histogram = if message.histogram.is_empty() {
        [0; 7]
    } else {
        message.histogram.try_into().map_err(|_| {
            InvalidField::new("scrub.histogram", "must be empty or contain 7 numbers")
        })?
    };
    Ok(ScrubStatus {
        histogram,
        oldest: message.oldest_millis.map(WallMillis),
        corrupt: message.corrupt,
        verified: message.verified,
        manual: message.manual,
    })
}

impl From<&QuarantinedStripe> for v1::QuarantinedStripe {
    fn from(quarantined: &QuarantinedStripe) -> Self {
        Self {
            write_id: copy_bytes(&quarantined.write_id.0),
            stripe: quarantined.stripe.0,
            reason: quarantined.reason.clone(),
            since_millis: quarantined.since.0,
            layout_version: quarantined.layout.0,
            scope: quarantined
                .scope
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
        }
    }
}

impl TryFrom<v1::QuarantinedStripe> for QuarantinedStripe {
    type Error = InvalidField;
    fn try_from(message: v1::QuarantinedStripe) -> Parsed<Self> {
        Ok(Self {
            write_id: WriteId(parse_fixed("write_id", &message.write_id)?),
            stripe: StripeIndex(message.stripe),
            reason: message.reason,
            since: WallMillis(message.since_millis),
            scope: (!message.scope.is_empty())
                .then(|| super::parse_text("scope", &message.scope))
                .transpose()?,
            layout: LayoutVersion(message.layout_version),
        })
    }
}

impl From<&VolumeHealth> for v1::VolumeHealth {
    fn from(volume: &VolumeHealth) -> Self {
        Self {
            volume: copy_bytes(&volume.volume.0),
            catalog_bytes: volume.catalog_bytes,
            used_bytes: volume.used_bytes,
            free_bytes: volume.free_bytes,
            scrub: Some((&volume.scrub).into()),
        }
    }
}

impl TryFrom<v1::VolumeHealth> for VolumeHealth {
    type Error = InvalidField;
    fn try_from(message: v1::VolumeHealth) -> Parsed<Self> {
        Ok(Self {
            volume: VolumeId(parse_fixed("volume", &message.volume)?),
            catalog_bytes: message.catalog_bytes,
            used_bytes: message.used_bytes,
            free_bytes: message.free_bytes,
            scrub: parse_scrub_status(message.scrub)?,
        })
    }
}

impl From<&Health> for v1::HealthResponse {
    fn from(health: &Health) -> Self {
        let pending = health
            .pending
            .iter()
            .map(|(cause, totals)| v1::RepairTotals {
                cause: v1::RepairCause::from(*cause).into(),
                totals: Some((*totals).into()),
            });
        Self {
            leader: health.leader.0,
            layout_version: health.layout.0,
            format: health.cluster_version,
            by_redundancy: totals_by_margin_messages(&health.by_margin),
            below_target: Some(health.below_target.into()),
            lowest_redundancy: health.lowest_margin.map(v1::Redundancy::from),
            sites_down: health.sites_down.iter().map(ToString::to_string).collect(),
            pending: pending.collect(),
            in_progress: health.in_progress,
            rate_bytes_per_s: health.rate_bytes_per_s,
            done_stripes: health.done_stripes,
            done_bytes: health.done_bytes,
            wan_bytes: health.wan_bytes,
            eta_s: health.eta_s,
            blocked_reasons: health.blocked_reasons.clone(),
            quarantined: health
                .quarantined
                .iter()
                .map(v1::QuarantinedStripe::from)
                .collect(),
            quarantined_total: health.quarantined_total,
            nodes: health.nodes.clone(),
            volumes: health.volumes.iter().map(v1::VolumeHealth::from).collect(),
            lease: health.lease.map(v1::DisruptionLease::from),
        }
    }
}

impl TryFrom<v1::HealthResponse> for Health {
    type Error = InvalidField;
    fn try_from(message: v1::HealthResponse) -> Parsed<Self> {
        let pending = message.pending.into_iter();
        let pending = pending.map(|entry| {
            Ok((
                parse_cause("pending.cause", entry.cause)?,
                parse_totals("pending.totals", entry.totals)?,
            ))
        });
        Ok(Self {
            leader: NodeId(message.leader),
            layout: LayoutVersion(message.layout_version),
            cluster_version: message.format,
            by_margin: parse_totals_by_margin(message.by_redundancy)?,
            below_target: parse_totals("below_target", message.below_target)?,
            lowest_margin: message
                .lowest_redundancy
                .map(RedundancyMargin::try_from)
                .transpose()
                .map_err(|error| error.within("lowest_redundancy"))?,
            sites_down: message
                .sites_down
                .iter()
                .map(|site| parse_text("sites_down", site))
                .collect::<Parsed<_>>()?,
            pending: pending.collect::<Parsed<_>>()?,
            in_progress: message.in_progress,
            rate_bytes_per_s: message.rate_bytes_per_s,
            done_stripes: message.done_stripes,
            done_bytes: message.done_bytes,
            wan_bytes: message.wan_bytes,
            eta_s: message.eta_s,
            blocked_reasons: message.blocked_reasons,
            quarantined: parse_all("quarantined", message.quarantined)?,
            quarantined_total: message.quarantined_total,
            nodes: message.nodes,
            volumes: parse_all("volumes", message.volumes)?,
            lease: message.lease.map(Into::into),
        })
    }
}

impl From<&StopDecision> for v1::OkToStopResponse {
    fn from(decision: &StopDecision) -> Self {
        match decision {
            StopDecision::Granted => Self {
                granted: true,
                reason: String::new(),
            },
            StopDecision::Deferred(reason) => Self {
                granted: false,
                reason: reason.clone(),
            },
        }
    }
}

impl TryFrom<v1::OkToStopResponse> for StopDecision {
    type Error = InvalidField;
    fn try_from(message: v1::OkToStopResponse) -> Parsed<Self> {
        Ok(if message.granted {
            Self::Granted
        } else {
            Self::Deferred(message.reason)
        })
    }
}

impl From<&FailureScenario> for v1::FailureScenario {
    fn from(scenario: &FailureScenario) -> Self {
        Self {
            sites: scenario.sites.iter().map(ToString::to_string).collect(),
            nodes: scenario.nodes.iter().map(|node| node.0).collect(),
            volumes: scenario
                .volumes
                .iter()
                .map(|volume| copy_bytes(&volume.0))
                .collect(),
        }
    }
}

impl TryFrom<v1::FailureScenario> for FailureScenario {
    type Error = InvalidField;
    /// Rejects an empty scenario.
    fn try_from(message: v1::FailureScenario) -> Parsed<Self> {
        if message.sites.is_empty() && message.nodes.is_empty() && message.volumes.is_empty() {
            return Err(InvalidField::new(
                "",
                "must contain at least one site, node or volume",
            ));
        }
        let volumes = message
            .volumes
            .iter()
            .map(|volume| Ok(VolumeId(parse_fixed("volumes", volume)?)));
        Ok(Self {
            sites: message
                .sites
                .iter()
                .map(|site| parse_text("sites", site))
                .collect::<Parsed<_>>()?,
            nodes: message.nodes.into_iter().map(NodeId).collect(),
            volumes: volumes.collect::<Parsed<_>>()?,
        })
    }
}

impl From<&WriteImpact> for v1::WriteImpact {
    fn from(impact: &WriteImpact) -> Self {
        Self {
            profile: impact.profile.to_string(),
            durability: failure_set_messages(&impact.durability),
            meets_target: impact.meets_target,
            reason: impact.reason.clone(),
        }
    }
}

impl TryFrom<v1::WriteImpact> for WriteImpact {
    type Error = InvalidField;
    fn try_from(message: v1::WriteImpact) -> Parsed<Self> {
        Ok(Self {
            profile: parse_text("profile", &message.profile)?,
            durability: parse_all("durability", message.durability)?,
            meets_target: message.meets_target,
            reason: message.reason,
        })
    }
}

impl From<&WhatIf> for v1::WhatIfResponse {
    fn from(what_if: &WhatIf) -> Self {
        Self {
            scenario: Some((&what_if.scenario).into()),
            nodes_lost: what_if.nodes_lost.iter().map(|node| node.0).collect(),
            by_redundancy: totals_by_margin_messages(&what_if.by_margin),
            meets_target: Some(what_if.meets_target.into()),
            below_target: Some(what_if.below_target.into()),
            all_readable: what_if.all_readable,
            quorum: what_if.quorum,
            voters_remaining: what_if.voters.0,
            voters: what_if.voters.1,
            writes: what_if.writes.iter().map(v1::WriteImpact::from).collect(),
            rebuild: Some(what_if.rebuild.into()),
            urgent_bytes: what_if.urgent_bytes,
            shortfall_bytes: what_if.shortfall_bytes,
            wan_bytes: what_if.wan_bytes,
            repair_s: what_if.repair_s,
            rate_bytes_per_s: what_if.rate_bytes_per_s,
            single_providers: what_if
                .single_providers
                .iter()
                .map(ToString::to_string)
                .collect(),
        }
    }
}

impl TryFrom<v1::WhatIfResponse> for WhatIf {
    type Error = InvalidField;
    fn try_from(message: v1::WhatIfResponse) -> Parsed<Self> {
        Ok(Self {
            scenario: parse("scenario", message.scenario)?,
            nodes_lost: message.nodes_lost.into_iter().map(NodeId).collect(),
            by_margin: parse_totals_by_margin(message.by_redundancy)?,
            meets_target: parse_totals("meets_target", message.meets_target)?,
            below_target: parse_totals("below_target", message.below_target)?,
            all_readable: message.all_readable,
            quorum: message.quorum,
            voters: (message.voters_remaining, message.voters),
            writes: parse_all("writes", message.writes)?,
            single_providers: message
                .single_providers
                .iter()
                .map(|site| super::parse_text("single_providers", site))
                .collect::<Parsed<_>>()?,
            rebuild: parse_totals("rebuild", message.rebuild)?,
            urgent_bytes: message.urgent_bytes,
            shortfall_bytes: message.shortfall_bytes,
            wan_bytes: message.wan_bytes,
            repair_s: message.repair_s,
            rate_bytes_per_s: message.rate_bytes_per_s,
        })
    }
}

impl From<&DrainPlan> for v1::DrainPlanResponse {
    fn from(plan: &DrainPlan) -> Self {
        Self {
            target: Some(plan.target.into()),
            volumes: plan
                .volumes
                .iter()
                .map(|volume| copy_bytes(&volume.0))
                .collect(),
            safe: plan.safe,
            reasons: plan.reasons.clone(),
            moves: Some(plan.moves.into()),
            free_elsewhere_bytes: plan.free_elsewhere_bytes,
            duration_s: plan.duration_s,
            rate_bytes_per_s: plan.rate_bytes_per_s,
            empty: plan.empty,
            removal_risks: plan.removal_risks.clone(),
        }
    }
}

impl TryFrom<v1::DrainPlanResponse> for DrainPlan {
    type Error = InvalidField;
    fn try_from(message: v1::DrainPlanResponse) -> Parsed<Self> {
        let volumes = message
            .volumes
            .iter()
            .map(|volume| Ok(VolumeId(parse_fixed("volumes", volume)?)));
        Ok(Self {
            target: parse("target", message.target)?,
            volumes: volumes.collect::<Parsed<_>>()?,
            safe: message.safe,
            reasons: message.reasons,
            moves: parse_totals("moves", message.moves)?,
            free_elsewhere_bytes: message.free_elsewhere_bytes,
            duration_s: message.duration_s,
            rate_bytes_per_s: message.rate_bytes_per_s,
            empty: message.empty,
            removal_risks: message.removal_risks,
        })
    }
}

impl From<SpaceLimits> for v1::SpaceLimits {
    fn from(limits: SpaceLimits) -> Self {
        Self {
            reserve_bytes: limits.reserve_bytes,
            file_system: limits.file_system,
            file_system_free_bytes: limits.file_system_free_bytes,
            reclaimable_bytes: limits.reclaimable_bytes,
            retained_bytes: limits.retained_bytes,
            history_bytes: limits.history_bytes,
        }
    }
}

impl From<v1::SpaceLimits> for SpaceLimits {
    fn from(limits: v1::SpaceLimits) -> Self {
        Self {
            reserve_bytes: limits.reserve_bytes,
            file_system: limits.file_system,
            file_system_free_bytes: limits.file_system_free_bytes,
            reclaimable_bytes: limits.reclaimable_bytes,
            retained_bytes: limits.retained_bytes,
            history_bytes: limits.history_bytes,
        }
    }
}

impl From<&Heartbeat> for v1::HeartbeatRequest {
    fn from(heartbeat: &Heartbeat) -> Self {
        let volume = |volume: &ServedVolume| v1::ServedVolume {
            volume: copy_bytes(&volume.volume.0),
            state: v1::VolumeState::from(volume.state).into(),
            shards: volume.shards,
            used_bytes: volume.used_bytes,
            free_bytes: volume.free_bytes,
            limits: Some(volume.limits.into()),
            scrub: Some((&volume.scrub).into()),
            stalled: volume.stalled,
        };
        Self {
            node: heartbeat.node.0,
            incarnation: copy_bytes(&heartbeat.incarnation.0),
            process_start_millis: heartbeat.process_started_at.0,
            volumes: heartbeat.volumes.iter().map(volume).collect(),
            tasks: heartbeat.tasks,
        }
    }
}

impl TryFrom<v1::HeartbeatRequest> for Heartbeat {
    type Error = InvalidField;
    fn try_from(message: v1::HeartbeatRequest) -> Parsed<Self> {
        let volumes = message.volumes.into_iter().map(|volume| {
            Ok(ServedVolume {
                volume: VolumeId(parse_fixed("volumes.volume", &volume.volume)?),
                state: parse_volume_state("volumes.state", volume.state)?,
                shards: volume.shards,
                used_bytes: volume.used_bytes,
                free_bytes: volume.free_bytes,
                limits: volume.limits.unwrap_or_default().into(),
                scrub: parse_scrub_status(volume.scrub).map_err(|error| error.within("volumes"))?,
                stalled: volume.stalled,
            })
        });
        Ok(Self {
            node: NodeId(message.node),
            incarnation: Incarnation(parse_fixed("incarnation", &message.incarnation)?),
            process_started_at: WallMillis(message.process_start_millis),
            volumes: volumes.collect::<Parsed<_>>()?,
            tasks: message.tasks,
        })
    }
}

impl From<&Task> for v1::RepairRequest {
    fn from(task: &Task) -> Self {
        Self {
            write_id: copy_bytes(&task.write_id.0),
            stripe: task.stripe.0,
            expected: task
                .expected
                .iter()
                .map(|volume| copy_bytes(&volume.0))
                .collect(),
            persisted: task.persisted,
            moves: move_messages(&task.moves),
            cause: v1::RepairCause::from(task.cause).into(),
            redundancy: Some(task.margin.into()),
            write_bytes: task.write_bytes,
        }
    }
}

impl TryFrom<v1::RepairRequest> for Task {
    type Error = InvalidField;
    /// Checks that the task moves at least one shard, and that each moved shard is in the placement
    /// and appears only once.
    fn try_from(message: v1::RepairRequest) -> Parsed<Self> {
        let count = message.expected.len();
        if !(2..=SHARDS_MAX).contains(&count) {
            return Err(InvalidField::new(
                "expected",
                format!("must contain 2 to {SHARDS_MAX} volumes, got {count}"),
            ));
        }
        let expected = message
            .expected
            .iter()
            .map(|volume| Ok(VolumeId(parse_fixed("expected", volume)?)));
        let expected = expected.collect::<Parsed<Vec<_>>>()?;
        if u64::from(message.persisted) >> count != 0 {
            return Err(InvalidField::new(
                "persisted",
                "has bits set for shards that are not in the placement",
            ));
        }
        let moves = parse_moves(&message.moves)?;
        let mut seen = 0_u64;
        for (shard, _) in &moves {
            if usize::from(shard.0) >= count || seen >> shard.0 & 1 == 1 {
                return Err(InvalidField::new(
                    "moves.shard",
                    "must refer to shards in the placement, without duplicates",
                ));
            }
            seen |= 1 << shard.0;
        }
        if moves.is_empty() {
            return Err(InvalidField::new(
                "moves",
                "must contain at least one shard",
            ));
        }
        Ok(Self {
            write_id: WriteId(parse_fixed("write_id", &message.write_id)?),
            stripe: StripeIndex(message.stripe),
            expected,
            persisted: message.persisted,
            moves,
            cause: parse_cause("cause", message.cause)?,
            margin: parse("redundancy", message.redundancy)?,
            write_bytes: message.write_bytes,
        })
    }
}

impl From<&RepairOutcome> for v1::RepairReply {
    fn from(outcome: &RepairOutcome) -> Self {
        let message = match outcome.clone() {
            RepairOutcome::Relocated {
                written_bytes,
                read_bytes,
                wan_bytes,
            } => v1::repair_reply::Outcome::Relocated(v1::Relocated {
                written_bytes,
                read_bytes,
                wan_bytes,
            }),
            RepairOutcome::Outdated => v1::repair_reply::Outcome::Outdated(true),
            RepairOutcome::Irreparable(reason) => v1::repair_reply::Outcome::Irreparable(reason),
        };
        Self {
            outcome: Some(message),
        }
    }
}

impl TryFrom<v1::RepairReply> for RepairOutcome {
    type Error = InvalidField;
    fn try_from(message: v1::RepairReply) -> Parsed<Self> {
        Ok(match required("outcome", message.outcome)? {
            v1::repair_reply::Outcome::Relocated(cost) => Self::Relocated {
                written_bytes: cost.written_bytes,
                read_bytes: cost.read_bytes,
                wan_bytes: cost.wan_bytes,
            },
            v1::repair_reply::Outcome::Outdated(true) => Self::Outdated,
            v1::repair_reply::Outcome::Outdated(false) => {
                return Err(InvalidField::new("outdated", "must be true when set"));
            }
            v1::repair_reply::Outcome::Irreparable(reason) => Self::Irreparable(reason),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::ShardIndex;

    fn invalid_field<T: std::fmt::Debug>(parsed: Parsed<T>) -> String {
        parsed.expect_err("the message is rejected").field
    }

    #[test]
    fn validation_error_names_the_invalid_field() {
        assert_eq!(
            invalid_field(RedundancyMargin::try_from(v1::Redundancy {
                failures_tolerated: Some(300)
            })),
            "failures_tolerated"
        );
        assert_eq!(invalid_field(parse_cause("cause", 0)), "cause");
        assert_eq!(invalid_field(parse_cause("cause", 9)), "cause");
        assert_eq!(
            invalid_field(FailureScenario::try_from(v1::FailureScenario::default())),
            ""
        );
        let short = v1::FailureScenario {
            volumes: vec![copy_bytes(b"short")],
            ..v1::FailureScenario::default()
        };
        assert_eq!(invalid_field(FailureScenario::try_from(short)), "volumes");
        let duplicate = v1::RedundancyTotals {
            redundancy: Some(v1::Redundancy {
                failures_tolerated: Some(1),
            }),
            totals: Some(v1::StripeTotals::default()),
        };
        assert_eq!(
            invalid_field(parse_totals_by_margin(vec![duplicate, duplicate])),
            "by_redundancy"
        );
    }

    fn task() -> Task {
        Task {
            write_id: WriteId([1; 16]),
            stripe: StripeIndex(7),
            expected: (0..6).map(|number| VolumeId([number; 16])).collect(),
            persisted: 0b10_1111,
            moves: vec![
                (ShardIndex(4), VolumeId([9; 16])),
                (ShardIndex(0), VolumeId([8; 16])),
            ],
            cause: Cause::Misplaced,
            margin: RedundancyMargin::Tolerates(0),
            write_bytes: 99,
        }
    }

    #[test]
    fn repair_tasks_round_trip() {
        for margin in [RedundancyMargin::Unreadable, RedundancyMargin::Tolerates(3)] {
            let sent = Task { margin, ..task() };
            assert_eq!(Task::try_from(v1::RepairRequest::from(&sent)), Ok(sent));
        }
    }

    #[test]
    fn inconsistent_repair_task_is_rejected() {
        let valid = v1::RepairRequest::from(&task());
        let shard_move = |shard| v1::ShardMove {
            shard,
            volume: copy_bytes(&[9; 16]),
        };
        for (invalid, field) in [
            (
                v1::RepairRequest {
                    moves: vec![],
                    ..valid.clone()
                },
                "moves",
            ),
            (
                v1::RepairRequest {
                    moves: vec![shard_move(1), shard_move(1)],
                    ..valid.clone()
                },
                "moves.shard",
            ),
            (
                v1::RepairRequest {
                    moves: vec![shard_move(6)],
                    ..valid.clone()
                },
                "moves.shard",
            ),
            (
                v1::RepairRequest {
                    moves: vec![shard_move(70)],
                    ..valid.clone()
                },
                "moves.shard",
            ),
            (
                v1::RepairRequest {
                    moves: vec![shard_move(300)],
                    ..valid.clone()
                },
                "moves.shard",
            ),
            (
                v1::RepairRequest {
                    persisted: 1 << 6,
                    ..valid.clone()
                },
                "persisted",
            ),
            (
                v1::RepairRequest {
                    expected: vec![copy_bytes(&[1; 16])],
                    ..valid.clone()
                },
                "expected",
            ),
            (
                v1::RepairRequest {
                    redundancy: None,
                    ..valid.clone()
                },
                "redundancy",
            ),
            (v1::RepairRequest { cause: 0, ..valid }, "cause"),
        ] {
            assert_eq!(invalid_field(Task::try_from(invalid)), field);
        }
    }
}
