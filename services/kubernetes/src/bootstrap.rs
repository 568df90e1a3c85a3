//! Initializes the cluster, applies its configuration and grants the configured roles.
//!
//! # Invariants
//!
//! - A cluster that has been recorded is never initialized again. Otherwise, a loss of all volumes
//!   would produce an empty archive that appears healthy.
//! - The cluster is recorded before any role is granted, and therefore before it stores any data.
//! - Each role is granted once and never revoked, so later decisions of an administrator prevail.

use std::{sync::Arc, time::Duration};

use pacsvault_admin::{
    discovery::{self, Discovery},
    grants::grant_roles,
};
use pacsvault_client::{Client, cluster_config};
use pacsvault_model::{
    catalog::command::GovernanceCommand,
    ids::ClusterId,
    layout::{Layout, NodeState},
    policy::Policy,
    text::list_text,
    wire::v1,
};
use pacsvault_ports::peer::{ErrorCode, InitCluster, PeerExt, RequestError, Target};
use pacsvault_runtime::wall_now;

use crate::{Config, Error, api::Api, config::InitSettings, state::State};

const INIT_TIMEOUT: Duration = Duration::from_secs(60);
const NAMED_NODES_MAX: usize = 10;

/// The state of the cluster, as the nodes report it.
pub enum Observation {
    Initialized(Arc<Layout>),
    /// Some nodes respond, and none of them is a member of a cluster.
    Empty,
}

/// The operations on the pacsvault cluster.
pub trait Cluster {
    fn id(&self) -> ClusterId;
    async fn observe(&self) -> Result<Observation, Error>;
    /// Initializes the cluster if all sites with disks confirm that none exists.
    async fn initialize(&self, settings: &InitSettings) -> Result<(), Error>;
    async fn grant(&self, grants: &[v1::Grant]) -> Result<(), Error>;
}

impl Cluster for Client {
    fn id(&self) -> ClusterId {
        self.credentials().cluster()
    }

    async fn observe(&self) -> Result<Observation, Error> {
        let view = self.admin().status().await;
        let statuses = Vec::from_iter(
            view.nodes
                .iter()
                .filter_map(|node| node.status.as_ref().ok()),
        );
        if !statuses.is_empty() && statuses.iter().all(|status| status.node.is_none()) {
            return Ok(Observation::Empty);
        }
        Ok(Observation::Initialized(view.layout?))
    }

    async fn initialize(&self, settings: &InitSettings) -> Result<(), Error> {
        let first_node = Target {
            address: self.config().endpoints[0].clone(),
            name: None,
        };
        let profiles = settings.profiles()?;
        // The chart lists witnesses last. A new one cannot respond until the cluster certifies it.
        let witnesses = self
            .config()
            .endpoints
            .get(settings.sites.len()..)
            .unwrap_or_default();
        let discovery =
            discovery::wait(self, &first_node.address, witnesses, Duration::ZERO).await?;
        if discovery == Discovery::ClusterExists {
            return Ok(());
        }
        let request = InitCluster {
            profiles,
            client_time: Some(wall_now()),
            development_policy: false,
        };
        match self.peer().invoke(&first_node, request, INIT_TIMEOUT).await {
            Ok(joined) => tracing::info!("initialized cluster {}", joined.cluster),
            Err(error) if error.code == ErrorCode::AlreadyMember => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    async fn grant(&self, grants: &[v1::Grant]) -> Result<(), Error> {
        let failed = |error: RequestError| Error::Grant(error.to_string());
        let request = v1::GetOverviewRequest {
            tenant: self.config().tenant.to_string(),
            full_policy: true,
        };
        let overview = self.call(request).await.map_err(failed)?;
        let old = overview.policy.unwrap_or_default();
        let mut new = old.clone();
        for grant in grants {
            grant_roles(&mut new, grant);
        }
        if new == old {
            return Ok(());
        }
        // The catalog rejects the command if the policy has changed since it was read.
        let policy = Policy::try_from(new).map_err(|error| Error::Grant(error.to_string()))?;
        let commands = [GovernanceCommand::SetPolicy(policy).into()];
        self.governance().execute(&commands).await.map_err(failed)
    }
}

/// Returns the layout of the cluster, and initializes the cluster first if that is allowed.
pub async fn ensure_initialized(
    api: &impl Api,
    cluster: &impl Cluster,
    config: &Config,
) -> Result<Arc<Layout>, Error> {
    let state = State::load(api).await?;
    state.check_cluster(cluster.id())?;
    let is_recorded = state.cluster.is_some();
    if !is_recorded && let Some(init) = &config.init {
        cluster.initialize(init).await?;
    }
    let layout = match cluster.observe().await? {
        Observation::Initialized(layout) => layout,
        Observation::Empty if is_recorded => return Err(Error::ClusterLost),
        Observation::Empty => return Err(Error::NotInitialized),
    };
    if !is_recorded {
        State::update(api, |state| state.cluster = Some(cluster.id().to_string())).await?;
    }
    Ok(layout)
}

/// Grants the configured roles that have not been granted before.
pub async fn ensure_granted(
    api: &impl Api,
    cluster: &impl Cluster,
    config: &Config,
) -> Result<(), Error> {
    let state = State::load(api).await?;
    let mut pending = Vec::new();
    let mut records = Vec::new();
    for grant in &config.grants {
        let mut missing = grant.clone();
        missing
            .roles
            .retain(|role| !state.grants.contains(&grant_record(grant, role)));
        records.extend(missing.roles.iter().map(|role| grant_record(grant, role)));
        if !missing.roles.is_empty() {
            pending.push(missing);
        }
    }
    if pending.is_empty() {
        return Ok(());
    }
    cluster.grant(&pending).await?;
    tracing::info!("granted roles: {}", records.join(", "));
    State::update(api, |state| state.grants.extend(records.clone())).await
}

/// Applies the cluster configuration if the values have changed since it was last applied.
pub async fn ensure_configured(
    api: &impl Api,
    client: &Client,
    config: &Config,
) -> Result<(), Error> {
    let Some(declared) = &config.cluster_config else {
        return Ok(());
    };
    let digest = blake3::hash(declared.document.to_string().as_bytes()).to_string();
    if State::load(api).await?.config == digest {
        return Ok(());
    }
    cluster_config::update(client, |draft| {
        draft.apply(&declared.document, &declared.manager)
    })
    .await?;
    tracing::info!("applied the cluster configuration");
    State::update(api, |state| state.config.clone_from(&digest)).await
}

/// Checks that all configured nodes have joined. They do not have to be up.
pub fn check_members(layout: &Layout, config: &Config) -> Result<(), Error> {
    let missing = Vec::from_iter(config.node_names().filter(|name| !is_member(layout, name)));
    if missing.is_empty() {
        return Ok(());
    }
    Err(Error::NodesMissing(list_text(missing, NAMED_NODES_MAX)))
}

pub fn is_member(layout: &Layout, name: &str) -> bool {
    layout
        .nodes
        .values()
        .any(|node| node.name.as_str() == name && node.state != NodeState::Removed)
}

/// Identifies a granted role in the state. Changing this format would repeat all grants.
fn grant_record(grant: &v1::Grant, role: &str) -> String {
    let suffix = if grant.unattended { " unattended" } else { "" };
    format!("{} {role} tenant={}{suffix}", grant.subject, grant.tenant)
}

#[cfg(test)]
mod tests {
    use std::{
        cell::{Cell, RefCell},
        collections::BTreeMap,
    };

    use pacsvault_model::ids::LayoutVersion;

    use super::*;
    use crate::api::fake::FakeApi;

    const CONFIG: &str = r#"
        revision = "1"
        sites = []
        init = {sites = [2, 2, 2]}
        grants = [{subject = "ae/CT1", tenant = "main", roles = ["writer"]}]
    "#;

    #[derive(Default)]
    struct FakeCluster {
        is_initialized: Cell<bool>,
        roles: RefCell<Vec<String>>,
    }

    impl Cluster for FakeCluster {
        fn id(&self) -> ClusterId {
            ClusterId([1; 16])
        }

        async fn observe(&self) -> Result<Observation, Error> {
            if !self.is_initialized.get() {
                return Ok(Observation::Empty);
            }
            Ok(Observation::Initialized(Arc::new(Layout {
                cluster: self.id(),
                version: LayoutVersion(1),
                cluster_version: 1,
                key_generation: 0,
                nodes: BTreeMap::new(),
                volumes: BTreeMap::new(),
                profiles: BTreeMap::new(),
                default_profile: "standard".parse().expect("a valid name"),
            })))
        }

        async fn initialize(&self, _settings: &InitSettings) -> Result<(), Error> {
            self.is_initialized.set(true);
            Ok(())
        }

        async fn grant(&self, grants: &[v1::Grant]) -> Result<(), Error> {
            let roles = grants.iter().flat_map(|grant| grant.roles.clone());
            self.roles.borrow_mut().extend(roles);
            Ok(())
        }
    }

    #[tokio::test]
    async fn lost_cluster_is_not_initialized_again() -> Result<(), Error> {
        let api = FakeApi::default();
        let config = Config::parse(CONFIG)?;
        ensure_initialized(&api, &FakeCluster::default(), &config).await?;
        let result = ensure_initialized(&api, &FakeCluster::default(), &config).await;
        assert!(matches!(result, Err(Error::ClusterLost)));
        Ok(())
    }

    #[tokio::test]
    async fn initialization_can_be_disabled() -> Result<(), Error> {
        let mut config = Config::parse(CONFIG)?;
        config.init = None;
        let result =
            ensure_initialized(&FakeApi::default(), &FakeCluster::default(), &config).await;
        assert!(matches!(result, Err(Error::NotInitialized)));
        Ok(())
    }

    #[tokio::test]
    async fn revoked_role_is_not_granted_again() -> Result<(), Error> {
        let api = FakeApi::default();
        let cluster = FakeCluster::default();
        let mut config = Config::parse(CONFIG)?;
        ensure_granted(&api, &cluster, &config).await?;
        assert_eq!(cluster.roles.take(), ["writer"]);
        config.grants[0].roles.push("reader".to_owned());
        ensure_granted(&api, &cluster, &config).await?;
        assert_eq!(cluster.roles.take(), ["reader"]);
        Ok(())
    }
}
