//! Enrolls the nodes without join tokens, as Kubernetes approves the certificate requests of kubelets.
//!
//! The pods of a StatefulSet share one template, so they cannot each mount their own Secret.
//! Instead, an init container generates the node's key on its data volume, and reports the digest of
//! the public key as its termination message. Only the pod's kubelet can set that message. The
//! controller admits the key for the pod's name, site and role. The host CA then issues and renews
//! the certificate, as for any other enrolled host.

use std::{collections::BTreeMap, fs, path::Path};

use pacsvault_admin::kubernetes::node_name;
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::command::GovernanceCommand,
    ids::Digest,
    layout::Layout,
    wire::v1::{self, HostRole, host_command},
};
use pacsvault_security::{
    Identity, Role, TrustStore, enrollment::parse_chain, identity::key_digest,
    pki::generate_node_key,
};
use serde_json::Value;

use crate::{
    Config, Error,
    api::{Api, INIT_CONTAINER, Kind, name_of},
    bootstrap::is_member,
    rollout::NODE_SELECTOR,
    secrets::keys::{read_file, write_file},
    state::State,
};

const TERMINATION_MESSAGE_PATH: &str = "/dev/termination-log";

/// Generates the key and the certificate request of the node `name` at the paths in `files`, unless
/// they exist, and reports the key to Kubernetes. `hosts` are the DNS names of the node.
///
/// # Errors
///
/// Fails if a name is invalid, or if a file cannot be read or written.
pub fn create_key(
    files: &pacsvault_client::Config,
    name: &str,
    hosts: &[String],
) -> Result<(), Error> {
    let exists = |path: &Path| {
        path.try_exists()
            .map_err(Error::io(format!("read {}", path.display())))
    };
    // A key is reported only after both files are durable, so a lone file can be replaced.
    if !exists(&files.key)? || !exists(&files.cert)? {
        if exists(&files.cert)? {
            fs::remove_file(&files.cert)
                .map_err(Error::io("remove the certificate of the lost key"))?;
        }
        let cluster = TrustStore::parse(&read_file(&files.ca)?, "ca.pem")?.cluster();
        let request = generate_node_key(&Identity::new(cluster, Role::Node, name)?, hosts)?;
        write_file(&files.key, &request.key_pem)?;
        write_file(&files.cert, &request.certificate_pem)?;
    }
    let digest = key_digest(&parse_chain(&read_file(&files.cert)?)?)?;
    fs::write(TERMINATION_MESSAGE_PATH, digest.to_string())
        .map_err(Error::io("write the termination message"))
}

/// Admits the keys that the pods report, or requests two-person approval for that.
pub(crate) async fn admit_nodes(
    api: &impl Api,
    client: &Client,
    config: &Config,
    layout: &Layout,
) -> Result<(), Error> {
    let state = State::load(api).await?;
    let mut result = Ok(());
    for (record, host) in reported_hosts(config, &api.list(Kind::Pod, NODE_SELECTOR).await?) {
        let name = host.name.clone();
        let is_own = |other: &String| other.starts_with(&format!("{name} "));
        // A catalog that was restored from a backup can lack a recorded admission.
        if state.nodes.contains(&record) && is_member(layout, &name) {
            continue;
        }
        if !state.nodes.contains(&record) && state.nodes.iter().any(is_own) {
            // The removal would revoke the new key. Only an object store node can rejoin without one.
            let has_bucket = config
                .sites
                .iter()
                .any(|site| site.object_store && site.name.as_str() == host.site);
            if is_member(layout, &name) && !has_bucket {
                result = Err(Error::Admission(format!(
                    "{name} has lost its data volume; run `pacsvault node remove {name} --lost` first"
                )));
                continue;
            }
            State::update(api, |state| state.nodes.retain(|other| !is_own(other))).await?;
        }
        match admit(client, host).await {
            Ok(()) => State::update(api, |state| state.nodes.extend([record.clone()])).await?,
            Err(error) => result = Err(error),
        }
    }
    result
}

async fn admit(client: &Client, host: v1::Host) -> Result<(), Error> {
    let command = GovernanceCommand::Host(host_command::Kind::Admit(host));
    let result = client.governance().execute_or_request(command.into()).await;
    result.map_err(|error| Error::Admission(error.to_string()))
}

/// Returns the configured nodes whose pods have reported a key, by their record in [`State::nodes`].
fn reported_hosts(config: &Config, pods: &[Value]) -> BTreeMap<String, v1::Host> {
    let mut hosts = BTreeMap::new();
    for site in &config.sites {
        let role = if site.witness {
            HostRole::Witness
        } else {
            HostRole::Node
        };
        for ordinal in 0..site.nodes {
            let name = node_name(&site.name, ordinal);
            if let Some(key) = pods
                .iter()
                .find(|pod| name_of(pod) == name)
                .and_then(reported_key)
            {
                let host = v1::Host {
                    name,
                    key: key.0.to_vec().into(),
                    role: role.into(),
                    site: site.name.to_string(),
                    ..Default::default()
                };
                hosts.insert(format!("{} {key}", host.name), host);
            }
        }
    }
    hosts
}

fn reported_key(pod: &Value) -> Option<Digest> {
    // Any kubelet can create a mirror pod with an unused name.
    if !pod["metadata"]["annotations"]["kubernetes.io/config.mirror"].is_null() {
        return None;
    }
    let containers = pod["status"]["initContainerStatuses"].as_array()?;
    let container = containers
        .iter()
        .find(|container| container["name"] == INIT_CONTAINER)?;
    container["state"]["terminated"]["message"]
        .as_str()?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_is_admitted_only_in_its_configured_role() -> Result<(), Error> {
        let config = Config::parse(
            r#"revision = "1"
            sites = [{name = "a", nodes = 2}, {name = "w", nodes = 1, witness = true}]"#,
        )?;
        let key = Digest::of(b"key").to_string();
        for (name, message, mirror, expected) in [
            ("pacsvault-a-1", key.as_str(), None, Some(HostRole::Node)),
            ("pacsvault-w-0", &key, None, Some(HostRole::Witness)),
            ("pacsvault-a-2", &key, None, None),
            ("pacsvault-a-1", &key, Some("hash"), None),
            ("pacsvault-a-1", "error: permission denied", None, None),
        ] {
            let container =
                json!({"name": INIT_CONTAINER, "state": {"terminated": {"message": message}}});
            let pod = json!({
                "metadata": {"name": name, "annotations": {"kubernetes.io/config.mirror": mirror}},
                "status": {"initContainerStatuses": [container]},
            });
            let role = reported_hosts(&config, &[pod])
                .values()
                .next()
                .map(v1::Host::role);
            assert_eq!(role, expected, "{name} {message} {mirror:?}");
        }
        Ok(())
    }
}
