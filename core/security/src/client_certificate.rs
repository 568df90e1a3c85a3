//! Reads the names in a certificate that was issued outside the cluster, such as that of a
//! modality.

use x509_parser::{extensions::GeneralName, parse_x509_certificate};

/// Returns the names that the certificate `der` identifies: its DNS names or, only if it has none,
/// the common name of its subject (RFC 6125 §6.4.4). A malformed certificate has no names, and
/// several common names are ignored, because a CA may have validated only one of them.
///
/// This function does not verify the certificate.
pub fn names(der: &[u8]) -> Vec<String> {
    let Ok((_, certificate)) = parse_x509_certificate(der) else {
        return Vec::new();
    };
    let Ok(alternative_names) = certificate.subject_alternative_name() else {
        return Vec::new();
    };
    let mut dns_names = Vec::new();
    for name in alternative_names
        .iter()
        .flat_map(|extension| &extension.value.general_names)
    {
        match name {
            GeneralName::DNSName(name) => dns_names.push((*name).to_owned()),
            GeneralName::Invalid(..) => return Vec::new(),
            _ => {}
        }
    }
    if !dns_names.is_empty() {
        return dns_names;
    }
    let common_names: Vec<_> = certificate.subject().iter_common_name().collect();
    match common_names[..] {
        [name] => name.as_str().map(str::to_owned).into_iter().collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;

    fn names_of(common_name: &str, dns_names: &[&str]) -> Vec<String> {
        let dns_names: Vec<String> = dns_names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(dns_names).expect("valid names");
        params
            .distinguished_name
            .push(DnType::CommonName, common_name);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        names(params.self_signed(&key).expect("a certificate").der())
    }

    /// A CA that validates only DNS names may sign any common name that the requester chooses.
    #[test]
    fn common_name_is_used_only_without_dns_names() {
        assert_eq!(names_of("CT1", &[]), ["CT1"]);
        assert_eq!(names_of("CT1", &["mr2.example.org"]), ["mr2.example.org"]);
    }

    #[test]
    fn malformed_certificate_has_no_names() {
        assert!(names(b"not a certificate").is_empty());
    }
}
