//! Tests of identities, credential files, TLS handshakes and signed receipts.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::{fs, os::unix::fs::PermissionsExt, sync::Arc};

use pacsvault_model::{
    ids::{ShardIndex, StripeIndex, WallMillis, WriteId},
    shard::ShardId,
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_security::{
    Authority, Credentials, Error, Identity, Role, SignedReceipt, Signer,
    credentials::CredentialPaths,
    expiry, peer_identity,
    pki::{AUTHORITY_DAYS, BACKDATED_DAYS, CertificateRequest},
    signature::{ReceiptClaim, verify_receipt},
    tls,
};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, ServerConfig, ServerConnection};
use rustls_pki_types::{CertificateDer, pem::PemObject};

const DAY_MS: u64 = 86_400_000;

fn now() -> WallMillis {
    let since_epoch = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap();
    WallMillis(u64::try_from(since_epoch.as_millis()).unwrap())
}

fn request(role: Role, name: &str) -> CertificateRequest<'_> {
    CertificateRequest {
        role,
        name,
        hosts: &[],
        now: now(),
        days: 30,
    }
}

fn credentials(authority: &Authority, role: Role, name: &str) -> Credentials {
    let issued = authority.certify(&request(role, name)).unwrap();
    Credentials::from_pem(
        authority.certificate_pem(),
        &issued.certificate_pem,
        &issued.key_pem,
        now(),
    )
    .unwrap()
}

fn authority() -> Authority {
    Authority::generate(now()).unwrap()
}

/// Returns the CA certificate, the certificate and the key of a node that claims a different
/// cluster but is signed by `authority`.
fn foreign_cluster_certificate(
    authority: &Authority,
    dir: &std::path::Path,
) -> (String, String, String) {
    // `Authority` issues certificates only for its own cluster, so this one is built manually.
    let key = rcgen::KeyPair::from_pem(&fs::read_to_string(dir.join("ca.key")).unwrap()).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(authority.certificate_pem(), &key).unwrap();
    let foreign_identity =
        Identity::new(pacsvault_model::ids::ClusterId([7; 16]), Role::Node, "a1").unwrap();
    let leaf_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.subject_alt_names = vec![rcgen::SanType::URI(
        foreign_identity.uri().try_into().unwrap(),
    )];
    let certificate = params.signed_by(&leaf_key, &issuer).unwrap();
    (
        authority.certificate_pem().to_owned(),
        certificate.pem(),
        leaf_key.serialize_pem(),
    )
}

fn certificate_with_uris(authority_dir: &std::path::Path, uris: &[&str]) -> Vec<u8> {
    let key = rcgen::KeyPair::from_pem(&fs::read_to_string(authority_dir.join("ca.key")).unwrap())
        .unwrap();
    let ca = fs::read_to_string(authority_dir.join("ca.pem")).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&ca, &key).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.subject_alt_names = uris
        .iter()
        .map(|uri| rcgen::SanType::URI((*uri).try_into().unwrap()))
        .collect();
    params
        .signed_by(
            &rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
            &issuer,
        )
        .unwrap()
        .der()
        .to_vec()
}

#[test]
fn identity_round_trips_through_certificate() {
    let authority = authority();
    for role in Role::ALL {
        let hosts = [
            "node.example".to_owned(),
            "127.0.0.1".to_owned(),
            "::1".to_owned(),
        ];
        let request = CertificateRequest {
            hosts: &hosts,
            ..request(role, "a1")
        };
        let pem = authority.certify(&request).unwrap().certificate_pem;
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let identity = Identity::from_certificate(&der).unwrap();
        assert_eq!(
            identity,
            Identity {
                cluster: authority.cluster(),
                role,
                name: "a1".to_owned()
            }
        );
        assert_eq!(
            peer_identity(&[der], authority.cluster()).unwrap(),
            identity
        );
    }
    assert!(matches!(
        peer_identity(&[], authority.cluster()),
        Err(Error::NoCertificate)
    ));
}

#[test]
fn certificate_without_exactly_one_valid_identity_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let cluster_id = Authority::create(dir.path(), now()).unwrap().cluster();
    let valid_uri = format!("pacsvault://{cluster_id}/node/a");
    let second_uri = format!("pacsvault://{cluster_id}/node/b");
    let parse_identity =
        |uris: &[&str]| Identity::from_certificate(&certificate_with_uris(dir.path(), uris));
    assert!(parse_identity(&[&valid_uri]).is_ok());
    assert!(
        parse_identity(&["spiffe://other/x", &valid_uri]).is_ok(),
        "URIs with other schemes must be ignored"
    );
    assert!(matches!(parse_identity(&[]), Err(Error::Identity { .. })));
    assert!(matches!(
        parse_identity(&[&valid_uri, &second_uri]),
        Err(Error::Identity { .. })
    ));
    assert!(matches!(
        parse_identity(&[&format!("pacsvault://{cluster_id}")]),
        Err(Error::Identity { .. })
    ));
    assert!(matches!(
        parse_identity(&[&format!("pacsvault://{cluster_id}/node/A_")]),
        Err(Error::Identity { .. })
    ));
    assert!(matches!(
        parse_identity(&["pacsvault://12/node/a"]),
        Err(Error::Identity { .. })
    ));
    let error = parse_identity(&[&format!("pacsvault://{cluster_id}/janitor/a")]).unwrap_err();
    assert!(matches!(error, Error::UnknownRole { .. }));
    assert!(
        error
            .to_string()
            .contains("the role node, gateway, operator, auditor or backup"),
        "{error}"
    );
    assert!(matches!(
        Identity::from_certificate(b"garbage"),
        Err(Error::Malformed { .. })
    ));
}

#[test]
fn reopened_ca_issues_certificates_without_overwriting_files() {
    let dir = tempfile::tempdir().unwrap();
    let created = Authority::create(dir.path(), now()).unwrap();
    let mode = |name: &str| {
        fs::metadata(dir.path().join(name))
            .unwrap()
            .permissions()
            .mode()
            & 0o777
    };
    assert_eq!(mode("ca.key"), 0o600);
    let error = Authority::create(dir.path(), now()).err().unwrap();
    assert!(matches!(error, Error::Exists { .. }), "{error}");
    let opened = Authority::open(dir.path()).unwrap();
    assert_eq!(opened.cluster(), created.cluster());

    let files = opened
        .issue(dir.path(), &request(Role::Node, "a1"))
        .unwrap();
    assert_eq!(files.certificate, dir.path().join("node-a1.pem"));
    assert_eq!(files.key, dir.path().join("node-a1.key"));
    assert_eq!(mode("node-a1.key"), 0o600);
    let original_key = fs::read(&files.key).unwrap();
    assert!(matches!(
        opened.issue(dir.path(), &request(Role::Node, "a1")),
        Err(Error::Exists { .. })
    ));
    assert_eq!(fs::read(&files.key).unwrap(), original_key);
    let partial_file_count = fs::read_dir(dir.path())
        .unwrap()
        .filter(|entry| entry.as_ref().unwrap().path().extension() == Some("part".as_ref()))
        .count();
    assert_eq!(partial_file_count, 0);

    let ca = dir.path().join("ca.pem");
    let paths = CredentialPaths {
        ca: &ca,
        certificate: &files.certificate,
        key: &files.key,
    };
    let loaded = Credentials::load(paths, now())
        .unwrap()
        .expect_node()
        .unwrap();
    assert_eq!(loaded.identity().to_string(), "node/a1");
    let missing = dir.path().join("node-zz.pem");
    let error = Credentials::load(
        CredentialPaths {
            certificate: &missing,
            ..paths
        },
        now(),
    )
    .unwrap_err();
    assert!(error.to_string().contains("node-zz.pem"), "{error}");
}

#[test]
fn invalid_certificate_parameters_are_rejected() {
    let authority = authority();
    assert!(matches!(
        authority.certify(&request(Role::Node, "Bad Name")),
        Err(Error::InvalidParameter { .. })
    ));
    assert!(matches!(
        authority.certify(&request(Role::Node, "../x")),
        Err(Error::InvalidParameter { .. })
    ));
    let hosts = ["host:7000".to_owned()];
    let with_port = CertificateRequest {
        hosts: &hosts,
        ..request(Role::Node, "a")
    };
    assert!(matches!(
        authority.certify(&with_port),
        Err(Error::InvalidParameter { .. })
    ));
    assert!(matches!(
        authority.certify(&CertificateRequest {
            days: 0,
            ..request(Role::Node, "a")
        }),
        Err(Error::InvalidParameter { .. })
    ));
}

#[test]
fn inconsistent_credentials_are_rejected_with_specific_errors() {
    let dir = tempfile::tempdir().unwrap();
    let local_ca = Authority::create(dir.path(), now()).unwrap();
    let foreign_ca = authority();
    let node = local_ca.certify(&request(Role::Node, "a1")).unwrap();
    let second = local_ca.certify(&request(Role::Node, "a2")).unwrap();
    let load = |ca: &str, certificate: &str, key: &str, at| {
        Credentials::from_pem(ca, certificate, key, at)
    };
    let ca = local_ca.certificate_pem();
    let certificate = &node.certificate_pem;
    let key = &node.key_pem;

    assert!(load(ca, certificate, key, now()).is_ok());
    assert!(matches!(
        load(ca, certificate, &second.key_pem, now()),
        Err(Error::KeyMismatch)
    ));
    assert!(matches!(
        load(foreign_ca.certificate_pem(), certificate, key, now()),
        Err(Error::ClusterMismatch { .. })
    ));
    let late = WallMillis(now().0 + 31 * DAY_MS);
    let error = load(ca, certificate, key, late).unwrap_err();
    assert!(
        matches!(
            error,
            Error::NotValidNow {
                problem: "expired",
                ..
            }
        ),
        "{error}"
    );
    let slow_clock = WallMillis(now().0 - (u64::from(BACKDATED_DAYS) - 1) * DAY_MS);
    assert!(
        load(ca, certificate, key, slow_clock).is_ok(),
        "backdating must tolerate a slow clock"
    );
    let early = WallMillis(now().0 - (u64::from(BACKDATED_DAYS) + 1) * DAY_MS);
    assert!(matches!(
        load(ca, certificate, key, early),
        Err(Error::NotValidNow { .. })
    ));
    assert!(matches!(
        load(ca, "no pem", key, now()),
        Err(Error::Malformed { .. })
    ));
    assert!(matches!(
        load(ca, certificate, "no pem", now()),
        Err(Error::Malformed { .. })
    ));
    assert!(matches!(
        load("no pem", certificate, key, now()),
        Err(Error::Malformed { .. })
    ));
    assert!(
        matches!(
            load(certificate, certificate, key, now()),
            Err(Error::Malformed { .. })
        ),
        "not a CA"
    );

    let (ca, certificate, key) = foreign_cluster_certificate(&local_ca, dir.path());
    let error = load(&ca, &certificate, &key, now()).unwrap_err();
    assert!(
        matches!(error, Error::ClusterMismatch { .. }),
        "same CA key, other cluster: {error}"
    );
}

#[test]
fn gateway_credentials_cannot_run_a_node() {
    let error = credentials(&authority(), Role::Gateway, "g")
        .expect_node()
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        "running a node requires a node certificate, but this certificate has the role gateway"
    );
}

#[test]
fn debug_output_omits_private_key() {
    assert!(!format!("{:?}", credentials(&authority(), Role::Node, "n")).contains("BEGIN"));
}

#[test]
fn expiry_warning_starts_early_and_persists_after_expiry() {
    let authority = authority();
    let after_days = |days: u32| WallMillis(now().0 + u64::from(days) * DAY_MS);
    // Warnings start 30 days before expiry, or when a third of the validity remains, whichever is
    // later. With 7 days of backdating, the 30-day certificate is valid for 37 days, so its
    // warnings start about 12 days before expiry.
    for (days, quiet_day, warning_day) in [(825, 794, 796), (30, 17, 18)] {
        let node = authority
            .certify(&CertificateRequest {
                days,
                ..request(Role::Node, "a1")
            })
            .unwrap();
        let ca = authority.certificate_pem();
        let node = Credentials::from_pem(ca, &node.certificate_pem, &node.key_pem, now()).unwrap();
        assert!(
            expiry::warnings(&node, after_days(quiet_day)).is_empty(),
            "{days} days"
        );
        let expired = (
            ErrorCode::CertificateExpired,
            "expired 2 days ago; peers reject it",
        );
        for (day, (code, expected_text)) in [
            (warning_day, (ErrorCode::CertificateExpiring, "expires in")),
            (days + 2, expired),
        ] {
            let warnings = expiry::warnings(&node, after_days(day));
            let [warning] = warnings.as_slice() else {
                panic!("one warning: {warnings:?}")
            };
            assert_eq!(warning.code, code);
            assert!(
                warning.message.contains("node/a1") && warning.message.contains(expected_text),
                "{warning:?}"
            );
        }
        assert!(
            !expiry::is_expired(&node, after_days(days - 1))
                && expiry::is_expired(&node, after_days(days + 1))
        );
        let late = expiry::warnings(&node, after_days(AUTHORITY_DAYS + 1));
        assert!(
            late.iter()
                .any(|warning| warning.message.contains("CA certificate")),
            "{late:?}"
        );
    }
}

#[test]
fn ca_rotation_does_not_interrupt_trust() {
    let dir = tempfile::tempdir().unwrap();
    let old_dir = dir.path().join("old");
    let new_dir = dir.path().join("new");
    let old = Authority::create(&old_dir, now()).unwrap();
    let new = old.create_successor(&new_dir, now()).unwrap();
    assert_eq!(new.cluster(), old.cluster());
    let both_cas = format!("{}{}", new.certificate_pem(), old.certificate_pem());
    let old_files = old.issue(&old_dir, &request(Role::Node, "a1")).unwrap();
    let old_pem = fs::read_to_string(&old_files.certificate).unwrap();
    let new_files = new.issue(&new_dir, &request(Role::Node, "a1")).unwrap();
    let new_pem = fs::read_to_string(&new_files.certificate).unwrap();

    let load = |ca: &str, pem: &str, key: &std::path::Path| {
        Credentials::from_pem(ca, pem, &fs::read_to_string(key).unwrap(), now())
    };
    let old_ca_pem = old.certificate_pem();
    let new_ca_pem = new.certificate_pem();
    // Members that trust both CAs can connect with any combination of old and new certificates.
    let members = [
        load(&both_cas, &old_pem, &old_files.key).unwrap(),
        load(&both_cas, &new_pem, &new_files.key).unwrap(),
    ];
    for (client, server) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let client = tls::client_config(&members[client], Some("a1")).unwrap();
        handshake(client, tls::server_config(&members[server]).unwrap()).unwrap();
    }
    assert!(
        matches!(
            load(new_ca_pem, &old_pem, &old_files.key),
            Err(Error::Untrusted { .. })
        ),
        "the old certificate must be rejected once the old CA is removed"
    );
    assert!(load(new_ca_pem, &new_pem, &new_files.key).is_ok());
    // Earlier receipts verify as long as the old CA certificate is available.
    let payload = b"receipt payload".to_vec();
    let signed = Signer::new(&members[0]).unwrap().sign_receipt(payload);
    let claim = ReceiptClaim {
        cluster: old.cluster(),
        coordinator: "a1",
        time: now(),
    };
    assert!(
        verify_receipt(&signed, &both_cas, claim).is_ok()
            && verify_receipt(&signed, old_ca_pem, claim).is_ok()
    );
    assert!(verify_receipt(&signed, new_ca_pem, claim).is_err());
    // A CA loads even if its `ca.pem` also contains the other CA's certificate.
    fs::write(new_dir.join("ca.pem"), format!("{old_ca_pem}{new_ca_pem}")).unwrap();
    assert_eq!(
        Authority::open(&new_dir).unwrap().certificate_pem().trim(),
        new_ca_pem.trim()
    );
    // CA certificates of two different clusters cannot be combined.
    let two_clusters = format!("{new_ca_pem}{}", authority().certificate_pem());
    assert!(matches!(
        load(&two_clusters, &new_pem, &new_files.key),
        Err(Error::ClusterMismatch { .. })
    ));
}

#[derive(Debug, PartialEq)]
enum Side {
    Client,
    Server,
}

/// Runs a handshake in memory. On failure, returns the side that rejected it and the error.
fn handshake(
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
) -> Result<(ClientConnection, ServerConnection), (Side, Box<rustls::Error>)> {
    let mut client = ClientConnection::new(client, tls::SERVER_NAME.try_into().unwrap()).unwrap();
    let mut server = ServerConnection::new(server).unwrap();
    for _ in 0..10 {
        let mut wire = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut wire).unwrap();
        }
        let mut bytes = wire.as_slice();
        while !bytes.is_empty() {
            server.read_tls(&mut bytes).unwrap();
            if let Err(error) = server.process_new_packets() {
                return Err((Side::Server, Box::new(error)));
            }
        }
        let mut wire = Vec::new();
        while server.wants_write() {
            server.write_tls(&mut wire).unwrap();
        }
        let mut bytes = wire.as_slice();
        while !bytes.is_empty() {
            client.read_tls(&mut bytes).unwrap();
            if let Err(error) = client.process_new_packets() {
                return Err((Side::Client, Box::new(error)));
            }
        }
    }
    assert!(!client.is_handshaking() && !server.is_handshaking());
    Ok((client, server))
}

fn client_rejection(client: Arc<ClientConfig>, server: Arc<ServerConfig>) -> String {
    let (side, error) = handshake(client, server)
        .map(|_| ())
        .expect_err("the handshake must fail");
    assert_eq!(side, Side::Client, "{error}");
    tls::rejection_reason(&error).unwrap_or_else(|| error.to_string())
}

fn server_rejection(client: Arc<ClientConfig>, server: Arc<ServerConfig>) -> String {
    let (side, error) = handshake(client, server)
        .map(|_| ())
        .expect_err("the handshake must fail");
    assert_eq!(side, Side::Server, "{error}");
    tls::rejection_reason(&error).unwrap_or_else(|| error.to_string())
}

#[test]
fn cluster_members_authenticate_each_other() {
    let authority = authority();
    let node = credentials(&authority, Role::Node, "a1");
    let server = tls::server_config(&node).unwrap();
    for role in Role::ALL {
        let peer = credentials(&authority, role, "p");
        let config = tls::client_config(&peer, Some("a1")).unwrap();
        // Even a client that offers to resume a session must present its certificate again.
        let mut config = Arc::unwrap_or_clone(config);
        config.resumption = rustls::client::Resumption::default();
        let config = Arc::new(config);
        for round in ["first", "second"] {
            let (client, server) = handshake(config.clone(), server.clone())
                .map_err(|(_, error)| error)
                .expect(round);
            assert_eq!(client.handshake_kind(), Some(HandshakeKind::Full));
            let identity =
                peer_identity(server.peer_certificates().unwrap(), authority.cluster()).unwrap();
            assert_eq!(&identity, peer.identity(), "{round}");
            let identity =
                peer_identity(client.peer_certificates().unwrap(), authority.cluster()).unwrap();
            assert_eq!(&identity, node.identity(), "{round}");
            assert_eq!(client.alpn_protocol(), Some(tls::ALPN_H2));
            assert_eq!(
                client.protocol_version(),
                Some(rustls::ProtocolVersion::TLSv1_3)
            );
            let suite = client.negotiated_cipher_suite().unwrap().suite();
            assert_eq!(suite, rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
        }
    }
}

#[test]
fn client_rejects_unexpected_node() {
    let authority = authority();
    let server = tls::server_config(&credentials(&authority, Role::Node, "a1")).unwrap();
    let client =
        tls::client_config(&credentials(&authority, Role::Node, "a2"), Some("a3")).unwrap();
    assert!(client_rejection(client, server).contains("expected a certificate for \"a3\""));
}

#[test]
fn peers_from_different_cluster_are_rejected() {
    let local_ca = authority();
    let foreign_ca = authority();
    let server = tls::server_config(&credentials(&foreign_ca, Role::Node, "a1")).unwrap();
    let client = tls::client_config(&credentials(&local_ca, Role::Node, "a2"), None).unwrap();
    assert!(client_rejection(client, server.clone()).contains("belongs to cluster"));

    // The server also rejects a foreign client that skips server verification.
    let insecure = insecure_client(Some(&operator_pem(&local_ca)));
    assert!(server_rejection(insecure, server).contains("belongs to cluster"));
}

#[test]
fn forged_identity_from_untrusted_ca_is_rejected() {
    // The certificate contains the correct cluster ID but is signed by an unrelated CA.
    let dir = tempfile::tempdir().unwrap();
    let local_ca = authority();
    Authority::create(dir.path(), now()).unwrap();
    let uri = Identity::new(local_ca.cluster(), Role::Node, "a1")
        .unwrap()
        .uri();
    let key =
        rcgen::KeyPair::from_pem(&fs::read_to_string(dir.path().join("ca.key")).unwrap()).unwrap();
    let ca = fs::read_to_string(dir.path().join("ca.pem")).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&ca, &key).unwrap();
    let leaf_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.subject_alt_names = vec![rcgen::SanType::URI(uri.try_into().unwrap())];
    let certificate = params.signed_by(&leaf_key, &issuer).unwrap();
    let error = Credentials::from_pem(
        local_ca.certificate_pem(),
        &certificate.pem(),
        &leaf_key.serialize_pem(),
        now(),
    );
    assert!(matches!(error, Err(Error::Untrusted { .. })), "{error:?}");

    let client = insecure_client(Some(&(certificate.pem(), leaf_key.serialize_pem())));
    let server = tls::server_config(&credentials(&local_ca, Role::Node, "a2")).unwrap();
    assert!(server_rejection(client, server).contains("not signed by this cluster's CA"));
}

#[test]
fn client_of_different_cluster_is_rejected_despite_same_ca_key() {
    let dir = tempfile::tempdir().unwrap();
    let local_ca = Authority::create(dir.path(), now()).unwrap();
    let (_, certificate, key) = foreign_cluster_certificate(&local_ca, dir.path());
    let client = insecure_client(Some(&(certificate, key)));
    let server = tls::server_config(&credentials(&local_ca, Role::Node, "a1")).unwrap();
    assert!(server_rejection(client, server).contains("belongs to cluster"));
}

#[test]
fn client_without_certificate_is_rejected() {
    let authority = authority();
    let node = credentials(&authority, Role::Node, "a1");
    let server = tls::server_config(&node).unwrap();
    assert!(
        server_rejection(insecure_client(None), server).contains("did not present a certificate")
    );
}

#[test]
fn gateway_cannot_impersonate_node() {
    let authority = authority();
    let gateway = credentials(&authority, Role::Gateway, "g1");
    assert!(matches!(
        tls::server_config(&gateway),
        Err(Error::WrongRole { .. })
    ));
    let issued = authority.certify(&request(Role::Gateway, "g1")).unwrap();
    let server = insecure_server(&issued.certificate_pem, &issued.key_pem);
    let client = tls::client_config(&credentials(&authority, Role::Node, "a1"), None).unwrap();
    assert!(client_rejection(client, server).contains("requires a node certificate"));
}

#[test]
fn non_tls_input_fails_without_panic() {
    let authority = authority();
    let config = tls::server_config(&credentials(&authority, Role::Node, "a1")).unwrap();
    let mut server = ServerConnection::new(config).unwrap();
    server
        .read_tls(&mut &b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"[..])
        .unwrap();
    assert!(server.process_new_packets().is_err());
}

fn operator_pem(authority: &Authority) -> (String, String) {
    let issued = authority.certify(&request(Role::Operator, "op")).unwrap();
    (issued.certificate_pem, issued.key_pem)
}

fn insecure_server(certificate: &str, key: &str) -> Arc<ServerConfig> {
    let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()];
    let key = rustls_pki_types::PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
    let builder = ServerConfig::builder_with_provider(tls::provider());
    let builder = builder
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap();
    Arc::new(
        builder
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap(),
    )
}

/// Returns a client that accepts any server and presents the certificate and key in `client_pem`,
/// if given.
fn insecure_client(client_pem: Option<&(String, String)>) -> Arc<ClientConfig> {
    #[derive(Debug)]
    struct AcceptAnyServer(Vec<rustls::SignatureScheme>);
    impl rustls::client::danger::ServerCertVerifier for AcceptAnyServer {
        fn verify_server_cert(
            &self,
            _: &CertificateDer<'_>,
            _: &[CertificateDer<'_>],
            _: &rustls_pki_types::ServerName<'_>,
            _: &[u8],
            _: rustls_pki_types::UnixTime,
        ) -> Result<rustls::client::danger::ServerCertVerified, rustls::Error> {
            Ok(rustls::client::danger::ServerCertVerified::assertion())
        }
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            Ok(rustls::client::danger::HandshakeSignatureValid::assertion())
        }
        fn verify_tls13_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            Ok(rustls::client::danger::HandshakeSignatureValid::assertion())
        }
        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            self.0.clone()
        }
    }
    let schemes = tls::provider()
        .signature_verification_algorithms
        .supported_schemes();
    let builder = ClientConfig::builder_with_provider(tls::provider());
    let builder = builder
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous();
    let builder = builder.with_custom_certificate_verifier(Arc::new(AcceptAnyServer(schemes)));
    let mut config = match client_pem {
        Some((certificate, key)) => {
            let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()];
            let key = rustls_pki_types::PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
            // A fixed resolver presents the certificate regardless of the server's CA hints.
            builder.with_client_cert_resolver(fixed_resolver(chain, key))
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![tls::ALPN_H2.to_vec()];
    Arc::new(config)
}

fn fixed_resolver(
    chain: Vec<CertificateDer<'static>>,
    key: rustls_pki_types::PrivateKeyDer<'static>,
) -> Arc<dyn rustls::client::ResolvesClientCert> {
    let key = tls::provider().key_provider.load_private_key(key).unwrap();
    Arc::new(rustls::sign::SingleCertAndKey::from(
        rustls::sign::CertifiedKey::new(chain, key),
    ))
}

fn claim(authority: &Authority) -> ReceiptClaim<'_> {
    ReceiptClaim {
        cluster: authority.cluster(),
        coordinator: "a1",
        time: now(),
    }
}

#[test]
fn receipt_verifies_offline_after_encoding_round_trip() {
    let authority = authority();
    let node = credentials(&authority, Role::Node, "a1");
    let signed = Signer::new(&node)
        .unwrap()
        .sign_receipt(b"payload".to_vec());
    let decoded = SignedReceipt::decode(&signed.encode()).unwrap();
    assert_eq!(decoded, signed);
    let signer = verify_receipt(&decoded, authority.certificate_pem(), claim(&authority)).unwrap();
    assert_eq!(&signer, node.identity());
}

#[test]
fn gateway_can_sign_receipts_but_auditor_cannot() {
    let authority = authority();
    assert!(Signer::new(&credentials(&authority, Role::Gateway, "g")).is_ok());
    assert!(matches!(
        Signer::new(&credentials(&authority, Role::Auditor, "x")),
        Err(Error::WrongRole { .. })
    ));
}

#[test]
fn receipt_time_must_be_within_certificate_validity() {
    let authority = authority();
    let signed = Signer::new(&credentials(&authority, Role::Node, "a1"))
        .unwrap()
        .sign_receipt(b"p".to_vec());
    let verify = |time| {
        verify_receipt(
            &signed,
            authority.certificate_pem(),
            ReceiptClaim {
                time,
                ..claim(&authority)
            },
        )
    };
    // Verification does not read the clock, so the result is the same after the certificate has
    // expired.
    assert!(verify(now()).is_ok());
    assert!(matches!(
        verify(WallMillis(now().0 + 40 * DAY_MS)),
        Err(Error::NotValidNow {
            problem: "expired",
            ..
        })
    ));
    assert!(matches!(
        verify(WallMillis(0)),
        Err(Error::NotValidNow { .. })
    ));
}

#[test]
fn altered_receipts_are_rejected() {
    let local_ca = authority();
    let foreign_ca = authority();
    let ca = local_ca.certificate_pem();
    let signed = Signer::new(&credentials(&local_ca, Role::Node, "a1"))
        .unwrap()
        .sign_receipt(b"payload".to_vec());
    let verify = |signed: &SignedReceipt| verify_receipt(signed, ca, claim(&local_ca));
    for position in 0..signed.payload.len() {
        let mut tampered = signed.clone();
        tampered.payload[position] ^= 1;
        assert!(matches!(verify(&tampered), Err(Error::BadSignature)));
    }
    for position in 0..signed.signature.len() {
        let mut tampered = signed.clone();
        tampered.signature[position] ^= 1;
        assert!(matches!(verify(&tampered), Err(Error::BadSignature)));
    }
    for position in 0..signed.chain[0].len() {
        let mut tampered = signed.clone();
        tampered.chain[0][position] ^= 1;
        assert!(
            verify(&tampered).is_err(),
            "byte {position} of the certificate"
        );
    }
    let other = Signer::new(&credentials(&local_ca, Role::Node, "a1")).unwrap();
    let swapped = SignedReceipt {
        chain: other.sign_receipt(vec![1]).chain,
        ..signed.clone()
    };
    assert!(
        matches!(verify(&swapped), Err(Error::BadSignature)),
        "a different certificate with the same name must not verify"
    );

    let wrong_name = Signer::new(&credentials(&local_ca, Role::Node, "b2"))
        .unwrap()
        .sign_receipt(b"payload".to_vec());
    assert!(matches!(verify(&wrong_name), Err(Error::WrongName { .. })));
    let foreign = Signer::new(&credentials(&foreign_ca, Role::Node, "a1"))
        .unwrap()
        .sign_receipt(b"payload".to_vec());
    assert!(matches!(
        verify(&foreign),
        Err(Error::ClusterMismatch { .. })
    ));
    let wrong_ca = verify_receipt(&signed, foreign_ca.certificate_pem(), claim(&local_ca));
    assert!(matches!(wrong_ca, Err(Error::ClusterMismatch { .. })));
    let no_chain = SignedReceipt {
        chain: vec![],
        ..signed
    };
    assert!(matches!(verify(&no_chain), Err(Error::NoCertificate)));
}

#[test]
fn receipt_with_operator_certificate_is_rejected() {
    // `Signer` rejects operator credentials, so the receipt is built manually.
    let authority = authority();
    let issued = authority.certify(&request(Role::Operator, "a1")).unwrap();
    let der = CertificateDer::from_pem_slice(issued.certificate_pem.as_bytes()).unwrap();
    let signed = SignedReceipt {
        payload: b"p".to_vec(),
        signature: vec![1],
        chain: vec![der.to_vec()],
    };
    let error =
        verify_receipt(&signed, authority.certificate_pem(), claim(&authority)).unwrap_err();
    assert!(matches!(error, Error::WrongRole { .. }), "{error}");
}

#[test]
fn invalid_receipt_files_are_rejected_with_specific_errors() {
    assert!(matches!(
        SignedReceipt::decode(b"\xff\xff"),
        Err(Error::Malformed { .. })
    ));
    assert!(matches!(
        SignedReceipt::decode(b""),
        Err(Error::Malformed { .. })
    ));
    let newer_format = [0x08, 0x02];
    assert!(matches!(
        SignedReceipt::decode(&newer_format),
        Err(Error::UnknownFormat { found: 2, known: 1 })
    ));
}

#[test]
fn receipt_format_1_is_stable() {
    let golden = SignedReceipt {
        payload: b"p".to_vec(),
        signature: b"s".to_vec(),
        chain: vec![b"c".to_vec()],
    };
    let bytes = [0x08, 1, 0x12, 1, b'p', 0x1a, 1, b's', 0x22, 1, b'c'];
    assert_eq!(golden.encode(), bytes);
    assert_eq!(SignedReceipt::decode(&bytes).unwrap(), golden);
}

#[test]
fn relay_permit_is_valid_only_for_its_shard_and_cluster() {
    let [authority, other_authority] = [(); 2].map(|()| Authority::generate(now()).unwrap());
    let signer = |authority, role| Signer::new(&credentials(authority, role, "one")).unwrap();
    let shard = |index| ShardId {
        write_id: WriteId([1; 16]),
        stripe: StripeIndex(0),
        shard: ShardIndex(index),
    };
    let gateway = signer(&authority, Role::Gateway);
    let node = signer(&authority, Role::Node);
    let permit = gateway.sign_relay_permit(shard(0));
    let issuer = |permit: &[u8], index| node.verify_relay_permit(permit, shard(index), now());
    assert_eq!(issuer(&permit, 0).as_ref(), Some(gateway.identity()));
    assert_eq!(issuer(&permit, 1), None);
    let foreign = signer(&other_authority, Role::Gateway).sign_relay_permit(shard(0));
    assert_eq!(issuer(&foreign, 0), None);
}
