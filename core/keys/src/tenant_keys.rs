//! One level of the key hierarchy that has a separate key for each tenant.

use std::collections::BTreeMap;

use pacsvault_model::ids::Tenant;

use crate::{Error, secret::Secret};

/// The source of one key for each tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TenantKeys {
    /// The secret from which the key of any tenant is derived.
    All(Secret),
    /// The derived keys of some tenants. They reveal nothing about the keys of other tenants.
    Named(BTreeMap<Tenant, Secret>),
}

impl TenantKeys {
    /// Returns the key of `tenant`, or [`Error::MissingTenant`].
    pub(crate) fn key_of(&self, tenant: &Tenant) -> Result<Secret, Error> {
        match self {
            Self::All(parent) => Ok(parent.derive("tenant", tenant.as_str().as_bytes())),
            Self::Named(keys) => keys
                .get(tenant)
                .cloned()
                .ok_or_else(|| Error::MissingTenant {
                    tenant: tenant.clone(),
                }),
        }
    }

    /// Returns the secret from which all keys are derived, or [`Error::Restricted`].
    pub(crate) fn parent(&self) -> Result<&Secret, Error> {
        match self {
            Self::All(parent) => Ok(parent),
            Self::Named(_) => Err(Error::Restricted),
        }
    }

    /// Derives a key that only a holder of all these keys can compute.
    pub(crate) fn derive(&self, purpose: &str) -> Secret {
        match self {
            Self::All(parent) => parent.derive(purpose, &[]),
            Self::Named(keys) => keys.values().fold(Secret::new([0; 32]), |derived, key| {
                key.derive(purpose, derived.expose())
            }),
        }
    }

    /// Returns the tenants that have a key, or `None` if every tenant has one.
    pub(crate) fn tenants(&self) -> Option<Vec<&Tenant>> {
        match self {
            Self::All(_) => None,
            Self::Named(keys) => Some(keys.keys().collect()),
        }
    }

    /// Returns only the keys of `tenants`, or [`Error::MissingTenant`].
    pub(crate) fn restrict_to(&self, tenants: &[Tenant]) -> Result<Self, Error> {
        let keys = tenants
            .iter()
            .map(|tenant| Ok((tenant.clone(), self.key_of(tenant)?)));
        keys.collect::<Result<_, Error>>().map(Self::Named)
    }
}
