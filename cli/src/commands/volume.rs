//! The `volume` commands.

use std::time::Duration;

use pacsvault_cli_args::{Target, Undrain, Volume};
use pacsvault_client::{Client, status::ClusterView};
use pacsvault_model::{ids::VolumeId, layout::VolumeState};
use pacsvault_ports::peer::{ErrorCode, Freshness};

use super::shared::drain;
use crate::{context::Context, failure::Failure, output::done};

/// How long a volume that returns is waited for. Its node looks every five seconds, and the leader wants it steady for some more.
const RETURN_WITHIN: Duration = Duration::from_secs(60);

/// Pause between two looks at it.
const LOOK_EVERY: Duration = Duration::from_millis(500);

pub async fn run(context: &Context, command: Volume) -> Result<(), Failure> {
    match command {
        Volume::Drain { volume, options } => drain::drain(context, options.for_target(Target::Volume(volume))).await,
        Volume::Undrain { volume } => drain::undrain(context, Undrain { target: Target::Volume(volume) }).await,
        Volume::Fence { volume, yes: _ } => fence(context, &context.connect()?, volume).await,
        Volume::Unfence { volume } => unfence(context, &context.connect()?, volume).await,
    }
}

/// Takes a volume out of service.
async fn fence(context: &Context, client: &Client, volume: VolumeId) -> Result<(), Failure> {
    client.admin().fence_volume(volume).await?;
    let text = "Fenced the volume. Its shards are being moved to other volumes. Repair may still read from the disk, \
                so keep it attached until `pacsvault repair status` shows that repair is idle and nothing is waiting.";
    done(context.out, text)
}

/// Lets a volume return and waits for its node's judgement.
async fn unfence(context: &Context, client: &Client, volume: VolumeId) -> Result<(), Failure> {
    let said = |view: &ClusterView| {
        let volumes = view.nodes.iter().filter_map(|node| node.answer.as_ref().ok()).flat_map(|status| &status.volumes);
        volumes.filter(|one| one.volume == volume).map(|one| one.reason.clone()).next()
    };
    if said(&client.admin().status().await).is_none() {
        let text = format!("cannot unfence volume {volume}: no reachable node serves it");
        return Err(
            Failure::failed(ErrorCode::UnknownVolume, text).hint("mount its disk and start its node, then try again")
        );
    }
    client.admin().unfence_volume(volume).await?;
    let began = std::time::Instant::now();
    while began.elapsed() < RETURN_WITHIN {
        let layout = client.coordinator().ask(Freshness::Linearizable).await?;
        match layout.volumes.get(&volume).map(|known| known.state) {
            Some(VolumeState::Up | VolumeState::ReadOnly) => {
                return done(
                    context.out,
                    "Unfenced the volume. It is back in service, and its shards are available again.",
                );
            }
            // Its node has found out what it had to say.
            Some(VolumeState::Fenced) => {
                let why = said(&client.admin().status().await).unwrap_or_default();
                let text = format!("volume {volume} was fenced again by its node: {why}");
                let hint =
                    "restart the node so that it reopens the volume; if the volume fails again, replace its disk";
                return Err(Failure::failed(ErrorCode::VolumeFenced, text).hint(hint));
            }
            Some(VolumeState::Away) | None => tokio::time::sleep(LOOK_EVERY).await,
        }
    }
    done(context.out, "Unfenced the volume. Its node is still verifying it; `pacsvault status` shows when it is up.")
}
