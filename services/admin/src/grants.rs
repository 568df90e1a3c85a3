//! Edits the grants of an access policy.

use pacsvault_model::wire::v1;

/// Adds the roles of `granted` that its subject does not have yet. A role that is already granted
/// for unattended use remains so until it is revoked.
pub fn grant_roles(policy: &mut v1::Policy, granted: &v1::Grant) {
    let mut missing = granted.clone();
    for grant in &policy.grants {
        if (&grant.subject, &grant.tenant) == (&granted.subject, &granted.tenant)
            && (grant.unattended || !granted.unattended)
        {
            missing.roles.retain(|role| !grant.roles.contains(role));
        }
    }
    if !missing.roles.is_empty() {
        revoke_roles(policy, &missing);
        policy.grants.push(missing);
    }
}

/// Removes the roles of `revoked` from the grants with the same subject and tenant, and drops
/// grants that become empty.
pub fn revoke_roles(policy: &mut v1::Policy, revoked: &v1::Grant) {
    for grant in policy
        .grants
        .iter_mut()
        .filter(|grant| (&grant.subject, &grant.tenant) == (&revoked.subject, &revoked.tenant))
    {
        grant.roles.retain(|role| !revoked.roles.contains(role));
    }
    policy.grants.retain(|grant| !grant.roles.is_empty());
}
