//! Health, what-if, drain plans, signs of life and tasks of repair.

use std::collections::BTreeMap;

use super::{
    Invalid, Parsed,
    command::{moves, moves_messages},
    fixed,
    layout::{failures_messages, volume_state},
    parse, parse_all, raw, required, small, text, v1,
};
use crate::{
    health::{
        ByTier, Cause, Loss, Quarantined, Sums, Task, Tier,
        report::{
            Done, DrainPlan, Health, Heartbeat, MayStop, ScrubAge, ServedVolume, VolumeHealth, WhatIf, WritesUnder,
        },
    },
    ids::{Incarnation, LayoutVersion, NodeId, StripeIndex, VolumeId, WallMillis, WriteId},
    limits::SHARDS_MAX,
};

impl From<Tier> for v1::Redundancy {
    fn from(tier: Tier) -> Self {
        match tier {
            Tier::Unreadable => Self { failures_tolerated: None },
            Tier::Distance(survived) => Self { failures_tolerated: Some(survived.into()) },
        }
    }
}

impl TryFrom<v1::Redundancy> for Tier {
    type Error = Invalid;
    fn try_from(message: v1::Redundancy) -> Parsed<Self> {
        Ok(match message.failures_tolerated {
            None => Self::Unreadable,
            Some(survived) => Self::Distance(small("failures_tolerated", survived)?),
        })
    }
}

impl From<Cause> for v1::RepairCause {
    fn from(cause: Cause) -> Self {
        match cause {
            Cause::Repair => Self::Repair,
            Cause::Respread => Self::Misplaced,
            Cause::Drain => Self::Drain,
            Cause::Rebalance => Self::Rebalance,
        }
    }
}

fn cause(field: &str, number: i32) -> Parsed<Cause> {
    match v1::RepairCause::try_from(number) {
        Ok(v1::RepairCause::Repair) => Ok(Cause::Repair),
        Ok(v1::RepairCause::Misplaced) => Ok(Cause::Respread),
        Ok(v1::RepairCause::Drain) => Ok(Cause::Drain),
        Ok(v1::RepairCause::Rebalance) => Ok(Cause::Rebalance),
        Ok(v1::RepairCause::Unspecified) | Err(_) => {
            Err(Invalid::new(field, "must be REPAIR, MISPLACED, DRAIN or REBALANCE"))
        }
    }
}

impl From<Sums> for v1::StripeTotals {
    fn from(Sums { stripes, content_bytes, shard_bytes }: Sums) -> Self {
        Self { stripes, content_bytes, shard_bytes }
    }
}

impl From<v1::StripeTotals> for Sums {
    fn from(v1::StripeTotals { stripes, content_bytes, shard_bytes }: v1::StripeTotals) -> Self {
        Self { stripes, content_bytes, shard_bytes }
    }
}

fn sums(field: &str, message: Option<v1::StripeTotals>) -> Parsed<Sums> {
    required(field, message).map(Sums::from)
}

fn by_tier(messages: Vec<v1::RedundancyTotals>) -> Parsed<ByTier> {
    let mut by_tier = BTreeMap::new();
    for message in messages {
        let tier: Tier = parse("by_redundancy.redundancy", message.redundancy)?;
        if by_tier.insert(tier, sums("by_redundancy.totals", message.totals)?).is_some() {
            return Err(Invalid::new("by_redundancy", format!("contains {tier} more than once")));
        }
    }
    Ok(ByTier(by_tier))
}

fn by_tier_messages(by_tier: &ByTier) -> Vec<v1::RedundancyTotals> {
    let message = |(tier, sums): (&Tier, &Sums)| v1::RedundancyTotals {
        redundancy: Some((*tier).into()),
        totals: Some((*sums).into()),
    };
    by_tier.0.iter().map(message).collect()
}

impl From<&ScrubAge> for v1::ScrubStatus {
    fn from(age: &ScrubAge) -> Self {
        Self {
            histogram: age.histogram.to_vec(),
            oldest_millis: age.oldest.map(|oldest| oldest.0),
            corrupt: age.damaged,
            verified: age.verified,
            manual: age.hurried,
        }
    }
}

/// Age of verification; unset when the sender does not know.
pub fn scrub_age(message: Option<v1::ScrubStatus>) -> Parsed<ScrubAge> {
    let Some(message) = message else { return Ok(ScrubAge::default()) };
    let histogram = if message.histogram.is_empty() {
        [0; 7]
    } else {
        message
            .histogram
            .try_into()
            .map_err(|_| Invalid::new("scrub.histogram", "must be empty or contain 7 numbers"))?
    };
    Ok(ScrubAge {
        histogram,
        oldest: message.oldest_millis.map(WallMillis),
        damaged: message.corrupt,
        verified: message.verified,
        hurried: message.manual,
    })
}

impl From<&Quarantined> for v1::QuarantinedStripe {
    fn from(it: &Quarantined) -> Self {
        Self {
            write_id: raw(&it.instance.0),
            stripe: it.stripe.0,
            reason: it.reason.clone(),
            since_millis: it.since.0,
            layout_version: it.layout.0,
        }
    }
}

impl TryFrom<v1::QuarantinedStripe> for Quarantined {
    type Error = Invalid;
    fn try_from(message: v1::QuarantinedStripe) -> Parsed<Self> {
        Ok(Self {
            instance: WriteId(fixed("write_id", &message.write_id)?),
            stripe: StripeIndex(message.stripe),
            reason: message.reason,
            since: WallMillis(message.since_millis),
            layout: LayoutVersion(message.layout_version),
        })
    }
}

impl From<&VolumeHealth> for v1::VolumeHealth {
    fn from(volume: &VolumeHealth) -> Self {
        Self {
            volume: raw(&volume.volume.0),
            catalog_bytes: volume.catalog_bytes,
            used_bytes: volume.used_bytes,
            free_bytes: volume.free_bytes,
            scrub: Some((&volume.scrub).into()),
        }
    }
}

impl TryFrom<v1::VolumeHealth> for VolumeHealth {
    type Error = Invalid;
    fn try_from(message: v1::VolumeHealth) -> Parsed<Self> {
        Ok(Self {
            volume: VolumeId(fixed("volume", &message.volume)?),
            catalog_bytes: message.catalog_bytes,
            used_bytes: message.used_bytes,
            free_bytes: message.free_bytes,
            scrub: scrub_age(message.scrub)?,
        })
    }
}

impl From<&Health> for v1::HealthResponse {
    fn from(health: &Health) -> Self {
        let waiting = health.waiting.iter().map(|(cause, sums)| v1::RepairTotals {
            cause: v1::RepairCause::from(*cause).into(),
            totals: Some((*sums).into()),
        });
        Self {
            leader: health.leader.0,
            layout_version: health.layout.0,
            format: health.format,
            by_redundancy: by_tier_messages(&health.by_tier),
            below_target: Some(health.below_contract.into()),
            lowest_redundancy: health.worst.map(v1::Redundancy::from),
            sites_down: health.sites_away.iter().map(ToString::to_string).collect(),
            pending: waiting.collect(),
            in_progress: health.in_progress,
            rate_bytes_per_s: health.rate_bytes_per_s,
            done_stripes: health.done_stripes,
            done_bytes: health.done_bytes,
            wan_bytes: health.wan_bytes,
            eta_s: health.eta_s,
            blocked_reasons: health.held_back.clone(),
            quarantined: health.quarantined.iter().map(v1::QuarantinedStripe::from).collect(),
            quarantined_total: health.quarantined_total,
            nodes: health.nodes.clone(),
            volumes: health.volumes.iter().map(v1::VolumeHealth::from).collect(),
            lease: health.lease.map(v1::DisruptionLease::from),
        }
    }
}

impl TryFrom<v1::HealthResponse> for Health {
    type Error = Invalid;
    fn try_from(message: v1::HealthResponse) -> Parsed<Self> {
        let waiting = message.pending.into_iter();
        let waiting = waiting.map(|one| Ok((cause("pending.cause", one.cause)?, sums("pending.totals", one.totals)?)));
        Ok(Self {
            leader: NodeId(message.leader),
            layout: LayoutVersion(message.layout_version),
            format: message.format,
            by_tier: by_tier(message.by_redundancy)?,
            below_contract: sums("below_target", message.below_target)?,
            worst: message
                .lowest_redundancy
                .map(Tier::try_from)
                .transpose()
                .map_err(|error| error.within("lowest_redundancy"))?,
            sites_away: message.sites_down.iter().map(|site| text("sites_down", site)).collect::<Parsed<_>>()?,
            waiting: waiting.collect::<Parsed<_>>()?,
            in_progress: message.in_progress,
            rate_bytes_per_s: message.rate_bytes_per_s,
            done_stripes: message.done_stripes,
            done_bytes: message.done_bytes,
            wan_bytes: message.wan_bytes,
            eta_s: message.eta_s,
            held_back: message.blocked_reasons,
            quarantined: parse_all("quarantined", message.quarantined)?,
            quarantined_total: message.quarantined_total,
            nodes: message.nodes,
            volumes: parse_all("volumes", message.volumes)?,
            lease: message.lease.map(Into::into),
        })
    }
}

impl From<&MayStop> for v1::OkToStopResponse {
    fn from(answer: &MayStop) -> Self {
        match answer {
            MayStop::Yes => Self { granted: true, reason: String::new() },
            MayStop::NotYet(reason) => Self { granted: false, reason: reason.clone() },
        }
    }
}

impl TryFrom<v1::OkToStopResponse> for MayStop {
    type Error = Invalid;
    fn try_from(message: v1::OkToStopResponse) -> Parsed<Self> {
        Ok(if message.granted { Self::Yes } else { Self::NotYet(message.reason) })
    }
}

impl From<&Loss> for v1::FailureScenario {
    fn from(loss: &Loss) -> Self {
        Self {
            sites: loss.sites.iter().map(ToString::to_string).collect(),
            nodes: loss.nodes.iter().map(|node| node.0).collect(),
            volumes: loss.volumes.iter().map(|volume| raw(&volume.0)).collect(),
        }
    }
}

impl TryFrom<v1::FailureScenario> for Loss {
    type Error = Invalid;
    /// Nothing lost is a question without sense.
    fn try_from(message: v1::FailureScenario) -> Parsed<Self> {
        if message.sites.is_empty() && message.nodes.is_empty() && message.volumes.is_empty() {
            return Err(Invalid::new("", "must contain at least one site, node or volume"));
        }
        let volumes = message.volumes.iter().map(|volume| Ok(VolumeId(fixed("volumes", volume)?)));
        Ok(Self {
            sites: message.sites.iter().map(|site| text("sites", site)).collect::<Parsed<_>>()?,
            nodes: message.nodes.into_iter().map(NodeId).collect(),
            volumes: volumes.collect::<Parsed<_>>()?,
        })
    }
}

impl From<&WritesUnder> for v1::WriteImpact {
    fn from(writes: &WritesUnder) -> Self {
        Self {
            profile: writes.profile.to_string(),
            durability: failures_messages(&writes.survives),
            meets_target: writes.full,
            reason: writes.why.clone(),
        }
    }
}

impl TryFrom<v1::WriteImpact> for WritesUnder {
    type Error = Invalid;
    fn try_from(message: v1::WriteImpact) -> Parsed<Self> {
        Ok(Self {
            profile: text("profile", &message.profile)?,
            survives: parse_all("durability", message.durability)?,
            full: message.meets_target,
            why: message.reason,
        })
    }
}

impl From<&WhatIf> for v1::WhatIfResponse {
    fn from(what_if: &WhatIf) -> Self {
        Self {
            scenario: Some((&what_if.loss).into()),
            nodes_lost: what_if.nodes_lost.iter().map(|node| node.0).collect(),
            by_redundancy: by_tier_messages(&what_if.by_tier),
            meets_target: Some(what_if.within_contract.into()),
            below_target: Some(what_if.below_contract.into()),
            all_readable: what_if.all_readable,
            quorum: what_if.quorum,
            voters_remaining: what_if.voters.0,
            voters: what_if.voters.1,
            writes: what_if.writes.iter().map(v1::WriteImpact::from).collect(),
            rebuild: Some(what_if.rebuild_bytes.into()),
            urgent_bytes: what_if.urgent_bytes,
            wan_bytes: what_if.wan_bytes,
            repair_s: what_if.repair_s,
            rate_bytes_per_s: what_if.rate_bytes_per_s,
        }
    }
}

impl TryFrom<v1::WhatIfResponse> for WhatIf {
    type Error = Invalid;
    fn try_from(message: v1::WhatIfResponse) -> Parsed<Self> {
        Ok(Self {
            loss: parse("scenario", message.scenario)?,
            nodes_lost: message.nodes_lost.into_iter().map(NodeId).collect(),
            by_tier: by_tier(message.by_redundancy)?,
            within_contract: sums("meets_target", message.meets_target)?,
            below_contract: sums("below_target", message.below_target)?,
            all_readable: message.all_readable,
            quorum: message.quorum,
            voters: (message.voters_remaining, message.voters),
            writes: parse_all("writes", message.writes)?,
            rebuild_bytes: sums("rebuild", message.rebuild)?,
            urgent_bytes: message.urgent_bytes,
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
            volumes: plan.volumes.iter().map(|volume| raw(&volume.0)).collect(),
            safe: plan.safe,
            reasons: plan.reasons.clone(),
            moves: Some(plan.moves.into()),
            free_elsewhere_bytes: plan.free_elsewhere_bytes,
            duration_s: plan.takes_s,
            rate_bytes_per_s: plan.rate_bytes_per_s,
            empty: plan.empty,
        }
    }
}

impl TryFrom<v1::DrainPlanResponse> for DrainPlan {
    type Error = Invalid;
    fn try_from(message: v1::DrainPlanResponse) -> Parsed<Self> {
        let volumes = message.volumes.iter().map(|volume| Ok(VolumeId(fixed("volumes", volume)?)));
        Ok(Self {
            target: parse("target", message.target)?,
            volumes: volumes.collect::<Parsed<_>>()?,
            safe: message.safe,
            reasons: message.reasons,
            moves: sums("moves", message.moves)?,
            free_elsewhere_bytes: message.free_elsewhere_bytes,
            takes_s: message.duration_s,
            rate_bytes_per_s: message.rate_bytes_per_s,
            empty: message.empty,
        })
    }
}

impl From<&Heartbeat> for v1::HeartbeatRequest {
    fn from(beat: &Heartbeat) -> Self {
        let volume = |volume: &ServedVolume| v1::ServedVolume {
            volume: raw(&volume.volume.0),
            state: v1::VolumeState::from(volume.state).into(),
            shards: volume.shards,
            used_bytes: volume.used_bytes,
            free_bytes: volume.free_bytes,
            scrub: Some((&volume.scrub).into()),
        };
        Self {
            node: beat.node.0,
            incarnation: raw(&beat.incarnation.0),
            began_millis: beat.began.0,
            volumes: beat.volumes.iter().map(volume).collect(),
            tasks: beat.tasks,
            allowed_bytes_per_s: beat.allowed_bytes_per_s,
        }
    }
}

impl TryFrom<v1::HeartbeatRequest> for Heartbeat {
    type Error = Invalid;
    fn try_from(message: v1::HeartbeatRequest) -> Parsed<Self> {
        let volumes = message.volumes.into_iter().map(|volume| {
            Ok(ServedVolume {
                volume: VolumeId(fixed("volumes.volume", &volume.volume)?),
                state: volume_state("volumes.state", volume.state)?,
                shards: volume.shards,
                used_bytes: volume.used_bytes,
                free_bytes: volume.free_bytes,
                scrub: scrub_age(volume.scrub).map_err(|error| error.within("volumes"))?,
            })
        });
        Ok(Self {
            node: NodeId(message.node),
            incarnation: Incarnation(fixed("incarnation", &message.incarnation)?),
            began: WallMillis(message.began_millis),
            volumes: volumes.collect::<Parsed<_>>()?,
            tasks: message.tasks,
            allowed_bytes_per_s: message.allowed_bytes_per_s,
        })
    }
}

impl From<&Task> for v1::RepairRequest {
    fn from(task: &Task) -> Self {
        Self {
            instance: raw(&task.instance.0),
            stripe: task.stripe.0,
            expected: task.expected.iter().map(|volume| raw(&volume.0)).collect(),
            persisted: task.persisted,
            moves: moves_messages(&task.moves),
            cause: v1::RepairCause::from(task.cause).into(),
            tier: Some(task.tier.into()),
            write_bytes: task.write_bytes,
        }
    }
}

impl TryFrom<v1::RepairRequest> for Task {
    type Error = Invalid;
    /// A task moves at least one shard, each once, and only shards that its placement has.
    fn try_from(message: v1::RepairRequest) -> Parsed<Self> {
        let count = message.expected.len();
        if !(2..=SHARDS_MAX).contains(&count) {
            return Err(Invalid::new("expected", format!("must contain 2 to {SHARDS_MAX} volumes, got {count}")));
        }
        let expected = message.expected.iter().map(|volume| Ok(VolumeId(fixed("expected", volume)?)));
        let expected = expected.collect::<Parsed<Vec<_>>>()?;
        if u64::from(message.persisted) >> count != 0 {
            return Err(Invalid::new("persisted", "has bits set for shards that are not in the placement"));
        }
        let moves = moves(&message.moves)?;
        let mut seen = 0_u64;
        for (shard, _) in &moves {
            if usize::from(shard.0) >= count || seen >> shard.0 & 1 == 1 {
                return Err(Invalid::new("moves.shard", "must refer to shards in the placement, without duplicates"));
            }
            seen |= 1 << shard.0;
        }
        if moves.is_empty() {
            return Err(Invalid::new("moves", "must contain at least one shard"));
        }
        Ok(Self {
            instance: WriteId(fixed("write_id", &message.instance)?),
            stripe: StripeIndex(message.stripe),
            expected,
            persisted: message.persisted,
            moves,
            cause: cause("cause", message.cause)?,
            tier: parse("tier", message.tier)?,
            write_bytes: message.write_bytes,
        })
    }
}

impl From<&Done> for v1::RepairReply {
    fn from(done: &Done) -> Self {
        let ended = match done.clone() {
            Done::Relocated { written_bytes, read_bytes, wan_bytes } => {
                v1::repair_reply::Ended::Relocated(v1::Relocated { written_bytes, read_bytes, wan_bytes })
            }
            Done::Outdated => v1::repair_reply::Ended::Outdated(true),
            Done::Irreparable(why) => v1::repair_reply::Ended::Irreparable(why),
        };
        Self { ended: Some(ended) }
    }
}

impl TryFrom<v1::RepairReply> for Done {
    type Error = Invalid;
    fn try_from(message: v1::RepairReply) -> Parsed<Self> {
        Ok(match required("ended", message.ended)? {
            v1::repair_reply::Ended::Relocated(cost) => Self::Relocated {
                written_bytes: cost.written_bytes,
                read_bytes: cost.read_bytes,
                wan_bytes: cost.wan_bytes,
            },
            v1::repair_reply::Ended::Outdated(true) => Self::Outdated,
            v1::repair_reply::Ended::Outdated(false) => return Err(Invalid::new("outdated", "must be true when set")),
            v1::repair_reply::Ended::Irreparable(why) => Self::Irreparable(why),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::ShardIndex;

    fn violation<T: std::fmt::Debug>(parsed: Parsed<T>) -> String {
        parsed.expect_err("must be refused").field
    }

    #[test]
    fn what_is_malformed_is_named() {
        assert_eq!(violation(Tier::try_from(v1::Redundancy { failures_tolerated: Some(300) })), "failures_tolerated");
        assert_eq!(violation(cause("cause", 0)), "cause");
        assert_eq!(violation(cause("cause", 9)), "cause");
        assert_eq!(violation(Loss::try_from(v1::FailureScenario::default())), "");
        let short = v1::FailureScenario { volumes: vec![raw(b"short")], ..v1::FailureScenario::default() };
        assert_eq!(violation(Loss::try_from(short)), "volumes");
        let twice = v1::RedundancyTotals {
            redundancy: Some(v1::Redundancy { failures_tolerated: Some(1) }),
            totals: Some(v1::StripeTotals::default()),
        };
        assert_eq!(violation(by_tier(vec![twice, twice])), "by_redundancy");
    }

    fn task() -> Task {
        Task {
            instance: WriteId([1; 16]),
            stripe: StripeIndex(7),
            expected: (0..6).map(|number| VolumeId([number; 16])).collect(),
            persisted: 0b10_1111,
            moves: vec![(ShardIndex(4), VolumeId([9; 16])), (ShardIndex(0), VolumeId([8; 16]))],
            cause: Cause::Respread,
            tier: Tier::Distance(0),
            write_bytes: 99,
        }
    }

    #[test]
    fn tasks_come_back_as_they_were_sent() {
        for tier in [Tier::Unreadable, Tier::Distance(3)] {
            let sent = Task { tier, ..task() };
            assert_eq!(Task::try_from(v1::RepairRequest::from(&sent)), Ok(sent));
        }
    }

    #[test]
    fn a_task_that_contradicts_itself_is_refused() {
        let good = v1::RepairRequest::from(&task());
        let one = |shard| v1::ShardMove { shard, volume: raw(&[9; 16]) };
        for (bad, field) in [
            (v1::RepairRequest { moves: vec![], ..good.clone() }, "moves"),
            (v1::RepairRequest { moves: vec![one(1), one(1)], ..good.clone() }, "moves.shard"),
            (v1::RepairRequest { moves: vec![one(6)], ..good.clone() }, "moves.shard"),
            (v1::RepairRequest { moves: vec![one(70)], ..good.clone() }, "moves.shard"),
            (v1::RepairRequest { moves: vec![one(300)], ..good.clone() }, "moves.shard"),
            (v1::RepairRequest { persisted: 1 << 6, ..good.clone() }, "persisted"),
            (v1::RepairRequest { expected: vec![raw(&[1; 16])], ..good.clone() }, "expected"),
            (v1::RepairRequest { tier: None, ..good.clone() }, "tier"),
            (v1::RepairRequest { cause: 0, ..good }, "cause"),
        ] {
            assert_eq!(violation(Task::try_from(bad)), field);
        }
    }
}
