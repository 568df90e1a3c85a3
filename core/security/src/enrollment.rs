//! Join tokens, and the TLS settings of the connection on which a host requests a certificate.
//!
//! On that connection, each side proves only that it holds a private key. The server uses the key of
//! the host CA, which the token pins, so a witness cannot collect tokens. The client uses the key
//! that it wants certified, so the secret of a used token is worthless to anyone else.

use std::sync::Arc;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use pacsvault_model::{
    ids::{Digest, WallMillis},
    wire::v1,
};
use prost::Message;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, ServerConfig,
    SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::verify_tls13_signature,
    server::danger::{ClientCertVerified, ClientCertVerifier},
    version::TLS13,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject};

pub use crate::identity::{Chain, parse_chain};
use crate::{
    Credentials, Error, Role, Signer, TrustStore,
    endorsement::{has_signed, signed_bytes, to_chain, token_key},
    identity::{extract_public_key, key_digest},
    pki::{HostAuthority, IssuedCertificate, random_bytes},
    tls::{config_error, provider, tls12_unsupported},
};

/// The ALPN identifier that selects enrollment on a node's gRPC port.
pub const ALPN: &[u8] = b"pacsvault-enroll/1";
const TOKEN_PREFIX: &str = "pv1.";
const CHECKSUM_BYTES: usize = 4;

/// Generates a token with `terms`. Returns its text, and its record for the catalog.
///
/// # Errors
///
/// Returns [`Error::Crypto`] if no random bytes are available.
pub fn create_token(
    operator: &Credentials,
    mut terms: v1::JoinTerms,
    authority: Digest,
    endpoints: Vec<String>,
) -> Result<(String, v1::JoinTokenRecord), Error> {
    let secret = random_bytes::<16>()?;
    terms.secret_digest = Digest::of(&Digest::of(&secret).0).0.to_vec().into();
    let seed = random_bytes::<32>()?;
    terms.token_key = token_key(&seed).into();
    let token = v1::JoinToken {
        seed: seed.to_vec().into(),
        secret: secret.to_vec().into(),
        authority: authority.0.to_vec().into(),
        role: terms.role,
        endpoints,
    };
    let record = v1::JoinTokenRecord {
        signature: Signer::for_any_role(operator)?
            .sign_prefixed(&signed_bytes(&terms))
            .into(),
        chain: operator
            .chain()
            .iter()
            .map(|der| der.to_vec().into())
            .collect(),
        terms: Some(terms),
        ..Default::default()
    };
    let mut bytes = token.encode_to_vec();
    bytes.extend_from_slice(&Digest::of(&bytes).0[..CHECKSUM_BYTES]);
    Ok((
        format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes)),
        record,
    ))
}

/// Returns `None` if `text` is not a complete token.
pub fn parse_token(text: &str) -> Option<v1::JoinToken> {
    let bytes = URL_SAFE_NO_PAD
        .decode(text.trim().strip_prefix(TOKEN_PREFIX)?)
        .ok()?;
    let (token, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
    v1::JoinToken::decode(token)
        .ok()
        .filter(|_| Digest::of(token).0.starts_with(checksum))
}

/// Returns the terms of a token, and the subject of the operator who has signed them for `secret`.
///
/// # Errors
///
/// Fails if the signature is invalid or is not that of an operator.
pub fn verify_token(
    record: &v1::JoinTokenRecord,
    secret: &[u8],
    trust: &TrustStore,
    now: WallMillis,
) -> Result<(v1::JoinTerms, String), Error> {
    let chain = to_chain(&record.chain);
    let signer = trust.verify(&chain, now)?;
    let terms = record.terms.clone().unwrap_or_default();
    if signer.role != Role::Operator
        || terms.secret_digest != Digest::of(&Digest::of(secret).0).0[..]
        || !has_signed(&extract_public_key(&chain[0])?, &terms, &record.signature)
    {
        return Err(Error::Untrusted {
            reason: "no operator has signed the join token".to_owned(),
        });
    }
    Ok((terms, format!("operator/{}", signer.name)))
}

/// Builds the configuration that accepts any client that holds the key of its certificate.
///
/// # Errors
///
/// Fails if the file of the host CA is malformed.
pub fn server_config(authority: &HostAuthority) -> Result<Arc<ServerConfig>, Error> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(|error| config_error(&error))?
        .with_client_cert_verifier(Arc::new(KeyVerifier { pinned: None }))
        .with_single_cert(parse_chain(&authority.pem)?, parse_key(&authority.pem)?)
        .map_err(|error| config_error(&error))?;
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Builds the configuration of a host. Without a `pinned` key, the server is not authenticated.
///
/// # Errors
///
/// Fails if the certificate or the key is malformed.
pub fn client_config(
    host: &IssuedCertificate,
    pinned: Option<Digest>,
) -> Result<Arc<ClientConfig>, Error> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(|error| config_error(&error))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(KeyVerifier { pinned }))
        .with_client_auth_cert(
            parse_chain(&host.certificate_pem)?,
            parse_key(&host.key_pem)?,
        )
        .map_err(|error| config_error(&error))?;
    config.alpn_protocols = vec![ALPN.to_vec()];
    Ok(Arc::new(config))
}

fn parse_key(pem: &str) -> Result<PrivateKeyDer<'static>, Error> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|error| config_error(&error))
}

/// Verifies the possession of a key, but not the certificate that contains it.
#[derive(Debug)]
struct KeyVerifier {
    pinned: Option<Digest>,
}

/// The methods that both verifier traits have.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Err(tls12_unsupported())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            verify_tls13_signature(
                message,
                certificate,
                signed,
                &provider().signature_verification_algorithms,
            )
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ECDSA_NISTP256_SHA256]
        }
    };
}

impl ServerCertVerifier for KeyVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.pinned.is_some() && self.pinned != key_digest(std::slice::from_ref(end_entity)).ok()
        {
            return Err(CertificateError::UnknownIssuer.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for KeyVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use v1::HostRole;

    use super::*;
    use crate::{
        Authority, Identity, endorsement,
        pki::{CertificateRequest, generate_host_key},
    };

    #[test]
    fn host_ca_creates_a_person_only_with_the_token_of_an_operator() -> Result<(), Error> {
        let now = pacsvault_runtime::wall_now();
        let root = Authority::generate(now)?;
        let authority = root.generate_host_authority(now)?;
        let load =
            |chain: &str, key: &str| Credentials::from_pem(root.certificate_pem(), chain, key, now);
        // Certifies a new key as `subject`, with a token of `creator` for `bob` in `role`. A thief
        // has the catalog's record of the token, and the signature of the genuine key.
        let enroll = |creator: &Credentials, role: HostRole, subject: (Role, &str), is_thief| {
            let terms = v1::JoinTerms {
                role: role.into(),
                name: "bob".to_owned(),
                ..Default::default()
            };
            let (text, record) = create_token(creator, terms, Digest::of(b""), Vec::new())?;
            let token = parse_token(&text).expect("a complete token");
            let holder = generate_host_key(None)?;
            let request = parse_chain(&holder.certificate_pem)?.remove(0);
            let key = extract_public_key(&request)?;
            let signature = endorsement::sign_key(&token, if is_thief { b"other" } else { &key });
            let chain = authority.certify(
                &Identity::new(root.cluster(), subject.0, subject.1)?,
                &request,
                endorsement::of_holder(&record, &key, &signature).as_ref(),
                now,
                Duration::from_secs(60),
            )?;
            load(&chain, &holder.key_pem)
        };
        let first = root.certify(&CertificateRequest {
            role: Role::Operator,
            name: "admin",
            hosts: &[],
            now,
            days: 1,
        })?;
        let first = load(&first.certificate_pem, &first.key_pem)?;
        let bob = (Role::Operator, "bob");
        let second = enroll(&first, HostRole::Operator, bob, false)?;
        let auditor = enroll(&second, HostRole::Auditor, (Role::Auditor, "bob"), false)?;
        let node = enroll(&first, HostRole::Node, (Role::Node, "any"), true)?;
        for (attack, creator, role, subject, is_thief) in [
            ("stolen token", &first, HostRole::Operator, bob, true),
            (
                "other name",
                &first,
                HostRole::Operator,
                (Role::Operator, "admin"),
                false,
            ),
            ("other role", &first, HostRole::Backup, bob, false),
            (
                "token of an auditor",
                &auditor,
                HostRole::Operator,
                bob,
                false,
            ),
            ("token of a node", &node, HostRole::Operator, bob, false),
        ] {
            assert!(
                enroll(creator, role, subject, is_thief).is_err(),
                "{attack}"
            );
        }
        let (text, record) = create_token(&node, Default::default(), Digest::of(b""), Vec::new())?;
        let token = parse_token(&text).expect("a complete token");
        assert!(verify_token(&record, &token.secret, node.trust(), now).is_err());
        Ok(())
    }
}
