//! Opens the data directory of a stopped member for a recovery command.

use anyhow::Context;
use pacsvault_consensus::Options;
use pacsvault_service::Registry;

use crate::{config::Config, credentials, identity::IdentityFile};

/// A member of a cluster that cannot start while this value exists.
pub(crate) struct StoppedMember {
    pub(crate) identity: IdentityFile,
    /// The options of the member's replica.
    pub(crate) options: Options,
}

impl StoppedMember {
    /// Fails if the node is running or has never been a member.
    pub(crate) fn open(config: &Config) -> anyhow::Result<Self> {
        let cluster = credentials::load(config)?.cluster();
        let identity = IdentityFile::open_existing(&config.data_dir, &config.name, cluster)?;
        let membership = identity
            .load()?
            .context("this node has never been a member of a cluster")?;
        let options = Options::new(
            membership.node,
            cluster,
            identity.incarnation()?,
            config.name.clone(),
            config.site.clone(),
            config.advertise.clone(),
        );
        Ok(Self { identity, options })
    }
}
