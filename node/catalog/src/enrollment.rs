//! The commands that create and redeem join tokens, and that admit hosts.
//!
//! # Invariants
//!
//! - A token admits one key under one name. Repeating its redemption has no effect.
//! - The name of a person or a program is bound to another key only with two-person approval or in
//!   a policy reset.

use pacsvault_model::{
    catalog::hosts::{CLIENT_ROLES, describe, principal, role_name},
    ids::{Digest, SiteName, Tenant, VolumeId},
    layout::{Node, NodeState},
    origin::Principal,
    policy::Policy,
    wire::{
        InvalidField, encode_framed, parse_fixed, parse_text,
        v1::{self, HostRole, host_command::Kind},
    },
};

use crate::{
    access::Access,
    approval,
    audit::AuditEvent,
    context::{CommandError, not_allowed},
    gateways, hosts, node_keys, state,
    tables::{Table, scan_messages},
    txn::Txn,
};

const TOKENS_MAX: usize = 256;
/// Seven days, with an allowance for the clock of the client.
const TOKEN_LIFETIME_MAX_MILLIS: u64 = 7 * 86_400_000 + 600_000;
/// The roles with which a gateway can serve every right of a peer.
const GATEWAY_ROLES: [&str; 3] = ["reader", "writer", "reconciler"];

pub(crate) fn apply(
    txn: &mut Txn<'_, '_>,
    access: &mut Access,
    command: &Kind,
) -> Result<(), CommandError> {
    let has_effect = match command {
        Kind::CreateToken(record) => {
            approval::check_cluster_change(txn, "creating a join token")?;
            create_token(txn, record)?
        }
        Kind::RevokeTokens(_) => {
            delete_tokens(txn, u64::MAX)?;
            true
        }
        Kind::RevokeToken(id) => {
            txn.overlay.delete(Table::JoinToken.key(&[id]));
            true
        }
        Kind::Admit(host) => admit(txn, host)?,
        Kind::Redeem(request) => redeem(txn, access, request)?,
        Kind::Confirm(host) => {
            confirm(txn, host)?;
            false
        }
    };
    if has_effect {
        txn.record(AuditEvent::new("enroll", None, describe(command)));
    }
    Ok(())
}

fn admit(txn: &mut Txn<'_, '_>, host: &v1::Host) -> Result<bool, CommandError> {
    parse_fixed::<32>("key", &host.key).map_err(rejected)?;
    let principal = principal_of(host.role(), &host.name)?;
    let admitted = match hosts::get(txn.overlay, &principal)? {
        Some(old) if old.key == host.key && old.endorsement == host.endorsement => {
            return Ok(false);
        }
        Some(old) if old.key == host.key => v1::Host {
            endorsement: host.endorsement.clone(),
            ..old
        },
        old => {
            approval::check_cluster_change(txn, "admitting a host")?;
            if old.is_some_and(|old| CLIENT_ROLES.contains(&old.role())) {
                require_rebinding_approval(txn, &principal)?;
            }
            host.clone()
        }
    };
    txn.overlay
        .put(hosts::row_key(&principal), encode_framed(&admitted));
    Ok(true)
}

fn require_rebinding_approval(
    txn: &Txn<'_, '_>,
    principal: &Principal,
) -> Result<(), CommandError> {
    let operation = format!("binding the name {principal} to another key");
    Ok(approval::require(txn, &operation)?)
}

/// Records the state of a host. It never moves backward, because confirmations can be reordered.
fn confirm(txn: &mut Txn<'_, '_>, confirmed: &v1::Host) -> Result<(), CommandError> {
    let principal = principal_of(confirmed.role(), &confirmed.name)?;
    let host = hosts::get(txn.overlay, &principal)?.filter(|host| host.key == confirmed.key);
    if let (Some(mut host), Some(new)) = (host, confirmed.state) {
        let state = host.state.get_or_insert_default();
        state.trust_serial = state.trust_serial.max(new.trust_serial);
        state.key_generation = state.key_generation.max(new.key_generation);
        host.endorsement = confirmed.endorsement.clone().or(host.endorsement);
        txn.overlay
            .put(hosts::row_key(&principal), encode_framed(&host));
    }
    Ok(())
}

/// Returns the terms of a valid token.
pub(crate) fn check_token(
    txn: &Txn<'_, '_>,
    record: &v1::JoinTokenRecord,
) -> Result<v1::JoinTerms, CommandError> {
    let terms = record.terms.clone().unwrap_or_default();
    let now = txn.context.time.0;
    parse_fixed::<32>("secret_digest", &terms.secret_digest).map_err(rejected)?;
    if CLIENT_ROLES.contains(&terms.role()) {
        principal_of(terms.role(), &terms.name)?;
    } else {
        parse_text::<SiteName>("site", &terms.site).map_err(rejected)?;
    }
    for tenant in &terms.tenants {
        parse_text::<Tenant>("tenants", tenant).map_err(rejected)?;
    }
    if terms.role() == HostRole::Unspecified
        || !(now..now + TOKEN_LIFETIME_MAX_MILLIS).contains(&terms.expires_millis)
    {
        return Err(refusal(
            "a join token must have a role, and must expire within 7 days",
        ));
    }
    Ok(terms)
}

/// Returns the present holder of the name in a client's token.
fn named_host(txn: &Txn<'_, '_>, terms: &v1::JoinTerms) -> Result<Option<v1::Host>, CommandError> {
    if !CLIENT_ROLES.contains(&terms.role()) {
        return Ok(None);
    }
    let principal = principal_of(terms.role(), &terms.name)?;
    Ok(hosts::get(txn.overlay, &principal)?)
}

/// Replaces all tokens with those of a policy reset, which [`check_token`] has accepted. The names in
/// them lose their keys at once, because the reset unblocks them.
pub(crate) fn replace_tokens(
    txn: &mut Txn<'_, '_>,
    records: &[v1::JoinTokenRecord],
) -> Result<(), CommandError> {
    delete_tokens(txn, u64::MAX)?;
    for record in records {
        if let Some(mut host) = named_host(txn, &check_token(txn, record)?)? {
            host.key = hosts::NO_KEY.to_vec().into();
            let key = hosts::row_key(&principal_of(host.role(), &host.name)?);
            txn.overlay.put(key, encode_framed(&host));
        }
        create_token(txn, record)?;
    }
    Ok(())
}

fn create_token(txn: &mut Txn<'_, '_>, record: &v1::JoinTokenRecord) -> Result<bool, CommandError> {
    let terms = check_token(txn, record)?;
    let now = txn.context.time.0;
    let key = Table::JoinToken.key(&[&terms.secret_digest]);
    let existing = all_terms(txn)?;
    if existing
        .iter()
        .any(|other| other.secret_digest == terms.secret_digest)
    {
        return Ok(false);
    }
    if existing
        .iter()
        .filter(|other| other.expires_millis > now)
        .count()
        >= TOKENS_MAX
    {
        return Err(refusal(
            "there are too many join tokens; run `pacsvault cluster host revoke-tokens`",
        ));
    }
    let replaced = named_host(txn, &terms)?;
    if let Some(host) = &replaced {
        require_rebinding_approval(txn, &principal_of(host.role(), &host.name)?)?;
    }
    let record = v1::JoinTokenRecord {
        replaced_key: replaced.map(|host| host.key).unwrap_or_default(),
        ..record.clone()
    };
    delete_tokens(txn, now)?;
    txn.overlay.put(key, encode_framed(&record));
    Ok(true)
}

fn redeem(
    txn: &mut Txn<'_, '_>,
    access: &mut Access,
    request: &v1::RedeemJoinToken,
) -> Result<bool, CommandError> {
    let mut record = hosts::token(txn.overlay, &request.proof)?.unwrap_or_default();
    let terms = record.terms.clone().unwrap_or_default();
    if terms.expires_millis <= txn.context.time.0 {
        return Err(refusal("the join token has expired"));
    }
    let host = v1::Host {
        name: request.name.clone(),
        key: request.key.clone(),
        role: terms.role,
        site: terms.site.clone(),
        ..Default::default()
    };
    match &record.host {
        Some(first) if *first == host => return Ok(false),
        Some(first) => {
            return Err(refusal(&format!(
                "the join token was already used by {}",
                first.name
            )));
        }
        None => {}
    }
    let principal = principal_of(host.role(), &host.name)?;
    if CLIENT_ROLES.contains(&terms.role()) {
        let bound_key = named_host(txn, &terms)?.map(|host| host.key);
        if host.name != terms.name || bound_key.unwrap_or_default() != record.replaced_key {
            return Err(refusal(&format!(
                "{principal} has been enrolled with another join token"
            )));
        }
    } else if let Some(node) = former_installation(txn, &host, &request.volume)? {
        check_reinstallation(txn, &host, node)?;
    } else if is_name_taken(txn, &principal)? {
        return Err(refusal(&format!(
            "the name {principal} is in use or has grants; choose another one with --name, or \
             give a reinstalled node its former disks"
        )));
    }
    if terms.role() == HostRole::Gateway {
        // The end of a recovery replaces the policy, and would drop the grants.
        if let Some(reason) = state::recovery_blocker(txn.overlay)? {
            return Err(refusal(&reason));
        }
        let mut policy = txn.policy.message().clone();
        let subject = principal.to_string();
        policy.grants.retain(|grant| grant.subject != subject);
        policy
            .grants
            .extend(terms.tenants.iter().map(|tenant| v1::Grant {
                subject: subject.clone(),
                tenant: tenant.clone(),
                roles: GATEWAY_ROLES.map(str::to_owned).to_vec(),
                unattended: false,
            }));
        access.set_policy(txn, &Policy::try_from(policy).map_err(rejected)?)?;
    }
    let enrolled = v1::Host {
        endorsement: request.endorsement.clone(),
        state: Some(v1::HostState {
            trust_serial: 0,
            key_generation: request.key_generation,
        }),
        ..host.clone()
    };
    txn.overlay
        .put(hosts::row_key(&principal), encode_framed(&enrolled));
    record.host = Some(host);
    txn.overlay.put(
        Table::JoinToken.key(&[&terms.secret_digest]),
        encode_framed(&record),
    );
    Ok(true)
}

/// Returns the member of which `host` is a new installation: the owner of its `volume`, or the
/// witness or object store node with its name, which has no disks.
fn former_installation<'a>(
    txn: &'a Txn<'_, '_>,
    host: &v1::Host,
    volume: &[u8],
) -> Result<Option<&'a Node>, CommandError> {
    let is_same =
        |node: &&Node| node.name.as_str() == host.name && node.state != NodeState::Removed;
    if volume.is_empty() {
        let member = txn.layout.nodes.values().find(is_same);
        return Ok(member.filter(|node| host.role() != HostRole::Gateway && !node.roles.storage));
    }
    let volume = VolumeId(parse_fixed("volume", volume).map_err(rejected)?);
    match txn.layout.node_of(volume).filter(is_same) {
        None => Err(refusal(
            "the disks belong to another cluster or to a removed node; erase them only if you no \
             longer need their data",
        )),
        owner => Ok(owner),
    }
}

/// Checks that `host` may replace the key of `owner`.
fn check_reinstallation(
    txn: &Txn<'_, '_>,
    host: &v1::Host,
    owner: &Node,
) -> Result<(), CommandError> {
    let name = &host.name;
    let role = if owner.roles.stores_shards() {
        HostRole::Node
    } else {
        HostRole::Witness
    };
    if host.role() != role || host.site != owner.site.as_str() {
        return Err(refusal(&format!(
            "this host is a new installation of {name}, which needs a token for {}@{}",
            role_name(role),
            owner.site
        )));
    }
    if txn
        .policy
        .is_blocked(&principal_of(role, name)?.to_string())
    {
        return Err(refusal(&format!("node {name} is blocked")));
    }
    if matches!(owner.state, NodeState::Up | NodeState::Suspect) {
        return Err(refusal(&format!(
            "node {name} is still in service; try again when the cluster has marked it as down"
        )));
    }
    Ok(())
}

/// A host can take over the name of a removed node, or of an enrolled gateway that has shut down.
fn is_name_taken(txn: &Txn<'_, '_>, principal: &Principal) -> Result<bool, CommandError> {
    for name in gateways::all(txn.overlay)?.keys() {
        if *principal == Principal::Gateway(name.certificate().to_owned())
            && gateways::running(txn.overlay, name)?.is_some()
        {
            return Ok(true);
        }
    }
    // A host that has just enrolled may not have started yet.
    for record in all_tokens(txn)? {
        if let (Some(host), Some(terms)) = (record.host, record.terms)
            && terms.expires_millis > txn.context.time.0
            && let Principal::Node(name) = principal
            && principal_of(host.role(), &host.name)? == *principal
            && !node_keys::is_revoked(
                txn.overlay,
                txn.layout,
                name,
                Digest(parse_fixed("key", &host.key).map_err(rejected)?),
            )?
        {
            return Ok(true);
        }
    }
    let subject = principal.to_string();
    let has_grants = txn
        .policy
        .message()
        .grants
        .iter()
        .any(|grant| grant.subject == subject);
    let holder = hosts::get(txn.overlay, principal)?;
    if holder.map_or(has_grants, |host| host.role() == HostRole::Application) {
        return Ok(true);
    }
    let mut members = txn
        .layout
        .nodes
        .values()
        .filter(|node| node.state != NodeState::Removed);
    Ok(txn.policy.is_blocked(&subject)
        || members.any(|node| *principal == Principal::Node(node.name.clone())))
}

fn principal_of(role: HostRole, name: &str) -> Result<Principal, CommandError> {
    principal(role, name).ok_or_else(|| refusal("the name must be a DNS label"))
}

fn all_tokens(txn: &Txn<'_, '_>) -> Result<Vec<v1::JoinTokenRecord>, CommandError> {
    Ok(scan_messages(
        txn.overlay,
        Table::JoinToken.key(&[]),
        usize::MAX,
    )?)
}

fn all_terms(txn: &Txn<'_, '_>) -> Result<Vec<v1::JoinTerms>, CommandError> {
    Ok(all_tokens(txn)?
        .into_iter()
        .filter_map(|record| record.terms)
        .collect())
}

pub(crate) fn delete_tokens(
    txn: &mut Txn<'_, '_>,
    expired_by_millis: u64,
) -> Result<(), CommandError> {
    for terms in all_terms(txn)? {
        if terms.expires_millis <= expired_by_millis {
            txn.overlay
                .delete(Table::JoinToken.key(&[&terms.secret_digest]));
        }
    }
    Ok(())
}

fn refusal(reason: &str) -> CommandError {
    not_allowed(reason.to_owned()).into()
}

fn rejected(error: InvalidField) -> CommandError {
    refusal(&error.to_string())
}
