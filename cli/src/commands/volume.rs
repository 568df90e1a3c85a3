//! The `volume` commands, which drain, fence and unfence volumes.

use std::time::Duration;

use pacsvault_cli_args::{Target, Undrain, Volume};
use pacsvault_client::{Client, status::ClusterView};
use pacsvault_model::{ids::VolumeId, layout::VolumeState};
use pacsvault_ports::peer::{ErrorCode, Freshness};

use super::shared::drain;
use crate::{context::Context, failure::Failure, output::report_done};

/// How long `node volume unfence` waits for the volume to return to service. The node checks the volume
/// every five seconds, and the leader then requires the volume to remain stable for a further
/// period.
const UNFENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// The interval at which `node volume unfence` polls the layout.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub async fn run(context: &Context, command: Volume) -> Result<(), Failure> {
    match command {
        Volume::Drain { volume, options } => {
            drain::drain(context, options.for_target(Target::Volume(volume))).await
        }
        Volume::Undrain { volume } => {
            drain::undrain(
                context,
                Undrain {
                    target: Target::Volume(volume),
                },
            )
            .await
        }
        Volume::Fence {
            volume,
            yes: _,
            force,
        } => fence(context, &context.connect()?, volume, force).await,
        Volume::Unfence { volume } => unfence(context, &context.connect()?, volume).await,
    }
}

/// Takes a volume out of service.
async fn fence(
    context: &Context,
    client: &Client,
    volume: VolumeId,
    force: bool,
) -> Result<(), Failure> {
    client.admin().fence_volume(volume, force).await?;
    let text = "Fenced the volume. Its shards are being moved to other volumes. Repair may still \
                read from the disk, so keep it attached until `pacsvault storage repair status` shows \
                that repair is idle and nothing is waiting.";
    report_done(context.out, text)
}

/// Unfences a volume, and waits until it is back in service, its node fences it again, or
/// `UNFENCE_TIMEOUT` expires. A timeout is not an error.
async fn unfence(context: &Context, client: &Client, volume: VolumeId) -> Result<(), Failure> {
    let reported_reason = |view: &ClusterView| {
        let volumes = view
            .nodes
            .iter()
            .filter_map(|node| node.status.as_ref().ok())
            .flat_map(|status| &status.volumes);
        volumes
            .filter(|status| status.volume == volume)
            .map(|status| status.reason.clone())
            .next()
    };
    if reported_reason(&client.admin().status().await).is_none() {
        let text = format!("cannot unfence volume {volume}: no reachable node serves it");
        return Err(Failure::new(ErrorCode::UnknownVolume, text)
            .with_hint("mount its disk and start its node, then try again"));
    }
    client.admin().unfence_volume(volume).await?;
    let started_at = std::time::Instant::now();
    while started_at.elapsed() < UNFENCE_TIMEOUT {
        let layout = client.coordinator().call(Freshness::Linearizable).await?;
        match layout.volumes.get(&volume).map(|entry| entry.state) {
            Some(VolumeState::Up | VolumeState::ReadOnly) => {
                return report_done(
                    context.out,
                    "Unfenced the volume. It is back in service, and its shards are available \
                     again.",
                );
            }
            // The node has checked the volume and fenced it again.
            Some(VolumeState::Fenced) => {
                let reason = reported_reason(&client.admin().status().await).unwrap_or_default();
                let text = format!("volume {volume} was fenced again by its node: {reason}");
                let hint = "keep the node running, and follow docs/runbooks/volume-down.md";
                return Err(Failure::new(ErrorCode::VolumeFenced, text).with_hint(hint));
            }
            Some(VolumeState::Down) | None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
    report_done(
        context.out,
        "Unfenced the volume. Its node is still verifying it; `pacsvault status` shows when it is \
         up.",
    )
}
