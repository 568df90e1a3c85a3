//! Verifies nodes and receipts with the cluster's CA certificates.
//!
//! A certificate names its holder with the URI `pacsvault://CLUSTER/ROLE/NAME`. The client checks the
//! role instead of the host name, so it can reach a node at any address.

use std::{error::Error as StdError, sync::Arc, time::Duration};

use pacsvault_api::{Receipt, SignedReceipt};
use prost::Message;
use rustls::{
    ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{self, WebPkiSupportedAlgorithms, aws_lc_rs},
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject};
use webpki::{EndEntityCert, KeyUsage};

use crate::{builder::Builder, error::Error};

const SIGNATURE_PREFIX: &[u8] = b"pacsvault receipt v1\0";

type Failure = Box<dyn StdError>;

/// Verifies a signed receipt offline with the CA certificates in `ca_pem`, and returns its contents.
/// The signer's certificate must have been valid at the time of the receipt, and may have expired since.
///
/// # Errors
/// Returns [`Error::Receipt`] unless a node or a gateway of the receipt's cluster has signed it.
pub fn verify_receipt(signed_receipt: &[u8], ca_pem: &[u8]) -> Result<Receipt, Error> {
    let verify = || -> Result<Receipt, Failure> {
        let signed = SignedReceipt::decode(signed_receipt)?;
        if signed.format != 1 {
            return Err("unknown signature format".into());
        }
        let [1, encoded @ ..] = &signed.payload[..] else {
            return Err("unknown payload format".into());
        };
        let receipt = Receipt::decode(encoded)?;
        let chain = Vec::from_iter(
            signed
                .chain
                .iter()
                .map(|der| CertificateDer::from(&der[..])),
        );
        let (leaf, intermediates) = chain.split_first().ok_or("no certificate")?;
        let signed_at = Duration::from_millis(receipt.signed_millis.unwrap_or(receipt.time_millis));
        let signer = Trust::new(ca_pem)?.identify(
            leaf,
            intermediates,
            UnixTime::since_unix_epoch(signed_at),
        )?;
        let cluster = u128::from_be_bytes(receipt.cluster[..].try_into()?);
        let may_sign = ["node", "gateway"]
            .iter()
            .any(|role| signer == format!("{cluster:032x}/{role}/{}", receipt.coordinator));
        if !may_sign {
            return Err(format!("{signer} may not sign it").into());
        }
        let message = [SIGNATURE_PREFIX, &signed.payload].concat();
        EndEntityCert::try_from(leaf)?.verify_signature(
            webpki::aws_lc_rs::ECDSA_P256_SHA256,
            &message,
            &signed.signature,
        )?;
        Ok(receipt)
    };
    verify().map_err(|error| Error::Receipt(error.to_string()))
}

/// Checks that the nodes would accept the client's certificate now, and returns its chain. In TLS 1.3,
/// their refusal is indistinguishable from a broken connection.
pub(crate) fn client_chain(config: &Builder) -> Result<Vec<CertificateDer<'static>>, Failure> {
    let chain: Vec<_> =
        CertificateDer::pem_slice_iter(&config.certificate_pem).collect::<Result<_, _>>()?;
    let (leaf, intermediates) = chain.split_first().ok_or("no client certificate")?;
    let identity = Trust::new(&config.ca_pem)?.identify(leaf, intermediates, UnixTime::now());
    identity.map_err(|error| {
        format!("the client certificate has expired or belongs to another cluster: {error}")
    })?;
    Ok(chain)
}

pub(crate) fn tls_config(builder: &Builder) -> Result<ClientConfig, Failure> {
    let mut config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Trust::new(&builder.ca_pem)?))
        .with_client_auth_cert(
            client_chain(builder)?,
            PrivateKeyDer::from_pem_slice(&builder.key_pem)?,
        )?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

#[derive(Debug)]
struct Trust {
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Trust {
    fn new(ca_pem: &[u8]) -> Result<Self, Failure> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(ca_pem) {
            roots.add(certificate?)?;
        }
        if roots.is_empty() {
            return Err("no CA certificate".into());
        }
        Ok(Self {
            roots,
            algorithms: aws_lc_rs::default_provider().signature_verification_algorithms,
        })
    }

    /// Verifies a chain, and returns its holder as `CLUSTER/ROLE/NAME`.
    fn identify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        time: UnixTime,
    ) -> Result<String, Failure> {
        let leaf = EndEntityCert::try_from(leaf)?;
        leaf.verify_for_usage(
            self.algorithms.all,
            &self.roots.roots,
            intermediates,
            time,
            KeyUsage::client_auth(),
            None,
            None,
        )?;
        let identity = leaf
            .valid_uri_names()
            .find_map(|uri| uri.strip_prefix("pacsvault://"));
        Ok(identity
            .ok_or("the certificate has no pacsvault identity")?
            .to_owned())
    }
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match self.identify(leaf, intermediates, now) {
            Ok(identity) if identity.split('/').nth(1) == Some("node") => {
                Ok(ServerCertVerified::assertion())
            }
            Ok(identity) => Err(rustls::Error::General(format!("{identity} is not a node"))),
            Err(error) => Err(rustls::Error::General(format!("untrusted node: {error}"))),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
