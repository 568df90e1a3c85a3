//! Each proposal: which role its commands need, and whose they are.
//!
//! **Invariants.** Only a token puts a person into an origin. Asking for approval, and giving it, need all that the commands themselves need.

use pacsvault_catalog::{approval, objects};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, Outcome, Rejection,
        command::{Govern, Rewrap, Wrapped},
        recovery,
        tiering::Step,
    },
    documents::{CORRECTION, DELETE_MARKER, SERIES_INDEX, correction_of, is_disposable},
    ids::{Extent, ObjectKey, VersionNumber},
    origin::{PERSON, Principal},
    policy::{Need, Within, key_pair::S3, kind_of},
    wire::{Invalid, Proposal},
};
use pacsvault_ports::peer::{Reply, Request, RequestError, rejected};

use crate::{Error, buckets, denied, guard::Asking, rules};

/// Who proposes a command of governance.
#[derive(PartialEq, Eq)]
enum Source {
    /// A node makes it, and passes it to the leader.
    Node,
    /// Whoever has the role, through any node.
    Anybody,
    /// Whoever has the role, at the leader.
    AtLeader,
    /// The leader, which does not come this way.
    Nobody,
}

fn source(command: &Command) -> Source {
    let govern = match command {
        Command::Govern(govern) => govern,
        Command::Bucket(change) if buckets::loosens(&change.kind) => return Source::AtLeader,
        _ => return Source::Anybody,
    };
    match **govern {
        Govern::Record(_) | Govern::Retain { .. } | Govern::Hold(..) | Govern::Emergency(..) => Source::Node,
        Govern::Report(_) => Source::Anybody,
        Govern::Restore(_) | Govern::Revert(..) | Govern::Decline(_) => Source::Anybody,
        Govern::SetPolicy(_)
        | Govern::Release(..)
        | Govern::Purge(_)
        | Govern::Erase(_)
        | Govern::Recover(_)
        | Govern::Resume(_)
        | Govern::Request(_)
        | Govern::Approve(_) => Source::AtLeader,
        Govern::Share(_) => Source::Node,
        Govern::Unshare(..) => Source::Anybody,
        Govern::Tick(..) => Source::Nobody,
        Govern::Tier(_, Step::Freeze | Step::Recall) => Source::Anybody,
        Govern::Tier(_, Step::Cool | Step::Arrive(..)) => Source::Nobody,
    }
}

fn dated_study(command: &Command) -> Option<&Extent> {
    let Command::Govern(govern) = command else { return None };
    if let Govern::Retain { extent, .. } = &**govern { Some(extent) } else { None }
}

impl Asking<'_> {
    pub(crate) async fn propose(&self, mut proposal: Proposal) -> Result<Reply, Error> {
        self.require_within(Need::STATUS.to("modify"), Within::Anywhere, None).await?;
        let has = |wanted| proposal.iter().any(|command| source(command) == wanted);
        let (from_node, at_leader) = (matches!(self.caller, Principal::Node(_)), has(Source::AtLeader));
        let is_forwarded = from_node && self.actor.is_none();
        if has(Source::Nobody) || (at_leader && from_node) || (has(Source::Node) && !is_forwarded) {
            return Err(denied(format!("{} cannot submit this catalog change", self.caller)));
        }
        let is_of_key_pair = self.asker.door.as_deref().is_some_and(|door| kind_of(door) == S3)
            && proposal.iter().all(|command| matches!(command, Command::Bucket(_)));
        if at_leader && matches!(self.caller, Principal::Gateway(_)) && self.asker.person.is_none() && !is_of_key_pair {
            return Err(denied(
                "a gateway certificate alone cannot perform this operation; run `pacsvault auth login`, or use an \
                 operator certificate",
            ));
        }
        let dated: Vec<Extent> = proposal.iter().filter_map(dated_study).cloned().collect();
        // Who has keys takes nobody's word for what rules say.
        if !dated.is_empty() && self.governance.parts.keys.to_read().is_ok() {
            if dated.len() < proposal.commands.len() {
                return Err(denied("retention dates cannot be submitted together with other catalog changes"));
            }
            let is_done = Box::pin(self.governance.assess(dated)).await?;
            let outcome =
                if is_done { Outcome::Done } else { Outcome::Rejected(Rejection::Changed("the keyring".to_owned())) };
            return Ok(Reply::Propose(vec![outcome; proposal.commands.len()]));
        }
        for command in proposal.iter() {
            match command {
                Command::Rewrap(rewrap) => self.check_rewrap(rewrap)?,
                Command::Commit(seal) => self.check_index(seal)?,
                Command::Stage(stage) => self.check_index(&stage.seal)?,
                _ => {}
            }
        }
        if is_forwarded {
            return self.pass(Request::Propose(proposal)).await;
        }
        if proposal.iter().any(|command| matches!(command, Command::Govern(_))) {
            Box::pin(self.governance.confirm()).await?;
        }
        let mut needs = Vec::new();
        proposal.iter().try_for_each(|command| self.needs(command, &mut needs))?;
        needs.dedup();
        for (need, about) in &needs {
            self.require(*need, about.as_ref()).await?;
        }
        proposal.origin.principal = self.asker.principal.clone();
        match self.asker.behind() {
            Some(subject) => proposal.origin.on_behalf_of.clone_from(subject),
            None if proposal.origin.on_behalf_of.starts_with(PERSON) => {
                return Err(denied("acting on behalf of a user/ subject requires that user's token"));
            }
            None => {}
        }
        if !at_leader {
            return self.pass(Request::Propose(proposal)).await;
        }
        let outcomes = self.governance.replica()?.propose_local(proposal).await;
        let told = |fault: RequestError| RequestError {
            message: format!("this operation must be sent directly to the leader: {fault}"),
            ..fault
        };
        Ok(Reply::Propose(outcomes.map_err(told)?))
    }

    /// Adds what `command` needs, and what of; `None` is the cluster.
    fn needs(&self, command: &Command, needs: &mut Vec<(Need, Option<Extent>)>) -> Result<(), Error> {
        let need = match command {
            Command::Commit(seal) => (self.to_seal(seal), Some(Extent::of(&seal.key))),
            Command::Stage(stage) => (self.to_seal(&stage.seal), Some(Extent::of(&stage.seal.key))),
            Command::Put(put) if put.seal.media_type == DELETE_MARKER => {
                (Need::DELETE, Some(Extent::of(&put.seal.key)))
            }
            Command::Put(put) => (Need::STORE, Some(Extent::of(&put.seal.key))),
            Command::Bucket(change) => {
                needs.extend(buckets::needs(&change.kind).into_iter().map(|need| (need, Some(change.extent.clone()))));
                return Ok(());
            }
            Command::Settle(settle) => (Need::of("store", &["writer", "curator"]), Some(Extent::of(&settle.key))),
            Command::Delete { key, version } => (self.to_delete(key, *version)?, Some(Extent::of(key))),
            Command::SetStudyProfile { tenant, .. } => (Need::OPERATE, Some(Extent::all(tenant))),
            Command::SetNodeState { .. } | Command::SetVolumeState { .. } => (Need::CONTROL, None),
            Command::Rewrap(_) if self.governance.parts.keys.to_read().is_err() => (Need::CONTROL, None),
            Command::Govern(govern) => match &**govern {
                Govern::SetPolicy(policy) => {
                    policy.message().tenants.iter().try_for_each(|tenant| rules::check(&tenant.retention_rules))?;
                    if policy.admit(&self.asker).is_err() {
                        return Err(
                            Invalid::new("blocked", "you cannot block yourself; another operator must do it").into()
                        );
                    }
                    (Need::CONTROL.to("set-policy"), None)
                }
                Govern::Release(extent, _) => (Need::DELETE.to("release"), Some(extent.clone())),
                Govern::Erase(extent) => (Need::DELETE.to("erase"), Some(extent.clone())),
                Govern::Restore(extent) => (Need::CURATE.to("restore"), Some(extent.clone())),
                Govern::Revert(key, _) => (Need::CURATE.to("restore"), Some(Extent::of(key))),
                Govern::Purge(extent) => (Need::CONTROL.to("purge"), Some(extent.clone())),
                Govern::Tier(study, Step::Freeze) => (Need::OPERATE.to("tier"), Some(study.clone())),
                Govern::Tier(study, Step::Recall) => {
                    (Need::of("tier", &["reader", "curator", "operator"]), Some(study.clone()))
                }
                Govern::Resume(tenant) => (Need::CONTROL.to("resume-deletions"), Some(Extent::all(tenant))),
                Govern::Unshare(study, _) => (Need::CURATE.to("revoke-share"), Some(study.clone())),
                Govern::Recover(step) => {
                    if let recovery::Step::End(policy) = step {
                        policy.message().tenants.iter().try_for_each(|tenant| rules::check(&tenant.retention_rules))?;
                    }
                    (Need::CONTROL.to("recover"), None)
                }
                Govern::Report(report) if report.message().retired => (Need::OPERATE.to("retire"), None),
                Govern::Report(_) => (Need::REPORT, None),
                Govern::Request(commands) => {
                    pacsvault_model::catalog::approval::check(commands).map_err(|why| rejected(&why))?;
                    return commands.iter().try_for_each(|command| self.needs(command, needs));
                }
                Govern::Approve(digest) | Govern::Decline(digest) => {
                    let request = approval::request(self.governance.view()?.as_ref(), *digest)?;
                    let request = request.ok_or_else(|| denied(format!("approval request {digest} is not pending")))?;
                    return pacsvault_model::catalog::approval::commands(&request)?
                        .iter()
                        .try_for_each(|command| self.needs(command, needs));
                }
                _ => return Err(denied("only nodes can submit this catalog change")),
            },
            _ => (Need::OPERATE, None),
        };
        needs.push(need);
        Ok(())
    }

    fn to_seal(&self, seal: &CommitRecord) -> Need {
        let study = seal.key.study().filter(|_| seal.key.document().is_some());
        let correction = |study| {
            Some(self.governance.parts.keys.to_read().ok()?.catalog_key(&correction_of(&seal.key.tenant, study)))
        };
        let corrects = seal.media_type == CORRECTION || study.and_then(correction).as_ref() == Some(&seal.key);
        if corrects { Need::CURATE.to("correct") } else { Need::STORE }
    }

    /// Writers clear away what is disposable, version by version.
    fn to_delete(&self, key: &ObjectKey, version: Option<VersionNumber>) -> Result<Need, Error> {
        if version.is_none() || self.may(Need::DELETE, Within::of(&Extent::of(key))) {
            return Ok(Need::DELETE);
        }
        let view = self.governance.view()?;
        // One that is gone already is judged as the newer one.
        let newer = objects::lookup(view.as_ref(), key, None)?.filter(|newest| Some(newest.version) > version);
        let found = objects::lookup(view.as_ref(), key, version)?.or(newer);
        Ok(if found.is_some_and(|it| is_disposable(&it.commit.media_type)) { Need::STORE } else { Need::DELETE })
    }

    /// A gateway writes the index of a series seconds after it has seen the images. By then their study may be erased, and the index
    /// would bring its patient back.
    fn check_index(&self, seal: &CommitRecord) -> Result<(), Error> {
        let is_index = seal.media_type == SERIES_INDEX && seal.key.document().is_some();
        if is_index && objects::objects_in(self.governance.view()?.as_ref(), &Extent::of(&seal.key))? == 0 {
            return Err(rejected(&Rejection::NotAllowed(
                "cannot store a series index for a study that has no objects".to_owned(),
            ))
            .into());
        }
        Ok(())
    }

    /// Nonsense in the place of a key would be a deletion. A node with keys can tell.
    fn check_rewrap(&self, rewrap: &Rewrap) -> Result<(), Error> {
        let Ok(keyring) = self.governance.parts.keys.to_read() else { return Ok(()) };
        let is_same = match &rewrap.what {
            Wrapped::Shared(it) => {
                keyring.shared(&it.tenant, &it.study, &rewrap.after)?
                    == keyring.shared(&it.tenant, &it.study, &rewrap.before)?
            }
            Wrapped::Key(instance) => {
                let found = objects::by_instance(self.governance.view()?.as_ref(), *instance)?;
                let Some(mut found) = found.filter(|found| found.deleted.is_none()) else { return Ok(()) };
                found.commit.encryption.key = rewrap.after.clone();
                keyring.details(&found.commit).map(|_| true)?
            }
        };
        if is_same { Ok(()) } else { Err(denied("the rewrapped value does not match the original")) }
    }
}
