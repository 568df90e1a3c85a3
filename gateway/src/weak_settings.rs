//! Finds the settings of this gateway that weaken security, and reports them to the nodes for
//! `pacsvault security check`.
//!
//! # Invariants
//!
//! - The size of a report does not grow with the number of peers.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use futures::future::join_all;
use pacsvault_client::{Client, target_of};
use pacsvault_model::config::{ClusterConfig, Peer};
use pacsvault_model::wire::v1::Severity;
use pacsvault_model::{layout::NodeState, wire::v1};
use pacsvault_ports::peer::{PeerExt, RequestError};
use pacsvault_security::weak_settings::WeakSettings;
use tokio::time::timeout;

use crate::{config::Config, gateway::Gateway};

const REPORT_INTERVAL: Duration = Duration::from_secs(30);
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of peers that one finding names.
const NAMED_PEERS_MAX: usize = 20;

/// Reports to every node immediately, after each change of the configuration, and periodically.
/// Never returns.
pub async fn report_periodically(gateway: Arc<Gateway>) {
    let instance = gateway.host.instance();
    let mut updates = gateway.monitor.config();
    loop {
        let mut found = find(&gateway.host, &gateway.config());
        check_keyring(&mut found, &gateway.client);
        let report = v1::ReportGatewaySettingsRequest {
            instance: instance.clone(),
            settings: found.into_vec(),
        };
        if let Err(error) = send(&gateway.client, report).await {
            tracing::warn!(%error, "cannot report the gateway's settings for `pacsvault security check`; will retry");
        }
        // A change and the end of the interval have the same effect.
        let _ = timeout(REPORT_INTERVAL, updates.changed()).await;
    }
}

/// Sends `report` to every node. Succeeds if any node has received it.
async fn send(
    client: &Client,
    report: v1::ReportGatewaySettingsRequest,
) -> Result<(), RequestError> {
    let layout = client.coordinator().recent_layout().await?;
    let nodes = layout.nodes.values();
    let requests = nodes
        .filter(|node| node.state != NodeState::Removed)
        .map(|node| {
            let target = target_of(node);
            let request = Box::new(report.clone());
            async move { client.peer().invoke(&target, request, REPORT_TIMEOUT).await }
        });
    let results = join_all(requests).await.into_iter();
    results
        .map(|result| result.map(drop))
        .reduce(Result::or)
        .unwrap_or(Ok(()))
}

fn find(host: &Config, current: &ClusterConfig) -> WeakSettings {
    let mut found = WeakSettings::default();
    found.check_ca_key(&host.cluster.ca);
    if host.dicom.listen.is_some() || host.dicom.listen_tls.is_some() || host.hl7.is_enabled() {
        check_peers(&mut found, current);
    }
    if let Some(listen) = host.dicom.listen {
        let remedy = "move the peers to dicom.listen_tls, remove dicom.listen, and restart the \
                      gateway";
        check_plaintext_listener(&mut found, "dicom", listen, remedy);
    }
    if let Some(listen) = host.hl7.listen {
        let remedy = "move the peers to hl7.listen_tls, remove hl7.listen, and restart the gateway";
        check_plaintext_listener(&mut found, "hl7", listen, remedy);
    }
    if let Some(web) = &host.web {
        found.check_http_access("web", &web.access);
        if web.tls.is_none() {
            let remedy = "set web.tls, and restart the gateway";
            check_plaintext_listener(&mut found, "web", web.listen, remedy);
        }
        if current
            .web
            .allowed_origins
            .iter()
            .any(|origin| origin == "*")
        {
            found.add(
                Severity::Medium,
                "web-any-origin",
                "scripts from every website may send requests to DICOMweb",
                "replace \"*\" in web.allowed_origins with the origins of your viewers",
            );
        }
    }
    if let Some(s3) = &host.s3 {
        found.check_trusted_proxies("s3", &s3.trusted_proxies);
        if s3.tls.is_none() {
            let remedy = "set s3.tls, and restart the gateway";
            check_plaintext_listener(&mut found, "s3", s3.listen, remedy);
        }
        if current.s3.allow_signature_v2 {
            found.add(
                Severity::Medium,
                "s3-signature-v2",
                "Signature Version 2 is accepted, which does not sign all parts of a request",
                "switch the clients to Signature Version 4, and unset s3.allow_signature_v2",
            );
        }
    }
    found
}

fn check_plaintext_listener(
    found: &mut WeakSettings,
    table: &str,
    listen: SocketAddr,
    remedy: &str,
) {
    if !listen.ip().is_loopback() {
        found.add(
            Severity::Medium,
            &format!("{table}-unencrypted"),
            &format!("{table}.listen accepts patient data in plaintext on {listen}"),
            remedy,
        );
    }
}

fn check_peers(found: &mut WeakSettings, config: &ClusterConfig) {
    let default_rights = &config.dicom.default_allow;
    if !default_rights.is_empty() {
        let names: Vec<&str> = default_rights.iter().map(|right| right.as_str()).collect();
        found.add(
            Severity::High,
            "dicom-unlisted-peers",
            &format!(
                "any system that can connect may use these operations: {}",
                names.join(", ")
            ),
            "run `pacsvault gateway peer add` for each system, and unset dicom.default_allow",
        );
    }
    let lacks_certificate = |peer: &Peer| !peer.allow.is_empty() && !peer.requires_certificate();
    let has_any_address = |peer: &Peer| peer.source_addresses.is_unrestricted();
    if let Some(peers) = peers_where(config, |peer| {
        lacks_certificate(peer) && has_any_address(peer)
    }) {
        found.add(
            Severity::High,
            "dicom-peer-any-address",
            &format!("any system that can connect may use these AE titles: {peers}"),
            "set the source_addresses of each peer to its own addresses",
        );
    }
    if let Some(peers) = peers_where(config, |peer| {
        lacks_certificate(peer) && !has_any_address(peer)
    }) {
        found.add(
            Severity::Low,
            "dicom-peer-without-certificate",
            &format!("these peers are identified only by their network address: {peers}"),
            "set certificate_name or certificate_sha256 for each peer that supports TLS",
        );
    }
    if let Some(peers) = peers_where(config, |peer| {
        peer.tls_ca.is_none() && peer.address.as_deref().is_some_and(is_remote)
    }) {
        found.add(
            Severity::Medium,
            "dicom-destination-unencrypted",
            &format!("the gateway neither authenticates nor encrypts its connections to: {peers}"),
            "enable TLS on each peer, set its tls_ca",
        );
    }
}

fn check_keyring(found: &mut WeakSettings, client: &Client) {
    match client.coordinator().keyring() {
        Ok(keyring) if keyring.tenants().is_none() => found.add(
            Severity::Medium,
            "gateway-complete-keyring",
            "the gateway has the keys of every tenant",
            "run `pacsvault security key restrict TENANT --out keyring.toml` for the tenants that the \
             gateway serves, install the file as its keyring, and restart the gateway",
        ),
        Err(_) => found.add(
            Severity::Medium,
            "gateway-keyring-unavailable",
            "the gateway's keyring is not available, so it could not be examined",
            "restore the connection to the key provider, and run the check again",
        ),
        Ok(_) => {}
    }
}

/// Returns a list of the AE titles of the peers that meet `condition`, if there are any.
fn peers_where(config: &ClusterConfig, condition: impl Fn(&Peer) -> bool) -> Option<String> {
    let mut ae_titles = config
        .peers
        .values()
        .filter(|peer| condition(peer))
        .map(|peer| peer.ae_title.as_str());
    let named: Vec<&str> = ae_titles.by_ref().take(NAMED_PEERS_MAX).collect();
    match ae_titles.count() {
        _ if named.is_empty() => None,
        0 => Some(named.join(", ")),
        others => Some(format!("{} and {others} more", named.join(", "))),
    }
}

/// Returns whether `HOST:PORT` may be on another host.
fn is_remote(address: &str) -> bool {
    !address
        .parse::<SocketAddr>()
        .is_ok_and(|address| address.ip().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::load_with_cluster;

    const WEAK: &str = r#"
        [dicom]
        listen = "0.0.0.0:104"

                        [web]
        listen = "127.0.0.1:8042"
        allow_anonymous = true

        [s3]
        listen = "0.0.0.0:9000"
            "#;

    const STRONG: &str = r#"
        [dicom]
        listen_tls = "0.0.0.0:2762"
        tls = { cert = "tls.crt", key = "tls.key", client_ca = "modalities.pem" }

                [web]
        listen = "0.0.0.0:8042"
        tls = { cert = "tls.crt", key = "tls.key" }
    "#;

    fn checks(host: &str, document: &serde_json::Value) -> Vec<String> {
        let host = load_with_cluster(host).expect("the file is valid");
        let config = ClusterConfig::from_document(document).expect("the configuration is valid");
        find(&host, &config)
            .into_vec()
            .into_iter()
            .map(|setting| setting.check)
            .collect()
    }

    #[test]
    fn only_weak_settings_are_reported() {
        let strong = serde_json::json!({"peers": {"CT1": {
            "allow": "store",
            "address": "ct1.example.org:2762",
            "certificate_name": "ct1.example.org",
            "tls_ca": "-----BEGIN CERTIFICATE-----",
        }}});
        let weak = serde_json::json!({
            "dicom": {"default_allow": "store"},
            "s3": {"allow_signature_v2": true},
            "peers": {
                "CT1": {"allow": "store", "address": "10.1.7.11:104"},
                "MR1": {"allow": "store", "source_addresses": "0.0.0.0/0"},
            },
        });
        assert!(checks(STRONG, &strong).is_empty());
        assert_eq!(
            checks(WEAK, &weak),
            [
                "dicom-unlisted-peers",
                "dicom-peer-any-address",
                "dicom-peer-without-certificate",
                "dicom-destination-unencrypted",
                "dicom-unencrypted",
                "web-anonymous",
                "s3-unencrypted",
                "s3-signature-v2",
            ]
        );
    }
}
