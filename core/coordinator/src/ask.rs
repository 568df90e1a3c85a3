//! Putting a request to the catalog: whom to ask, when to ask one more, and what the answers of several mean together.
//!
//! A node that gives no answer costs at most the patience of the request ([`patience`]), not its deadline: then the next
//! node is asked too, and the first answer counts. A try that was overtaken runs on until it ends, so that a silent
//! node is known the next time.
//!
//! **Invariants.** Every request is safe to repeat; only one that is safe to repeat at the same time is overtaken. At most
//! [`AT_ONCE_MAX`] tries of one request are waited for. No fault of a try is definite while another may have been, or may
//! yet be, carried out. A request that changes nothing has no outcome to be unsure of.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{
    StreamExt,
    channel::oneshot,
    future::{Either, select},
    stream::FuturesUnordered,
};
use pacsvault_model::{
    catalog::Command,
    layout::{Node, NodeState},
    wire::EncodedCommand,
};
use pacsvault_ports::{
    BoxFuture,
    env::{MonoTime, SharedEnv},
    peer::{Call, Class, ErrorCode, Peer, Reply, Request, RequestError, Target, answer_to},
    trail::Trail,
};

use crate::{
    cluster_state::{Known, target_of},
    options::Options,
    repeat::worth_repeating,
};

/// Pause between two rounds of asking every node.
const ROUND_PAUSE: Duration = Duration::from_millis(100);
/// How long a node that did not serve is asked after all others: longer than asking a whole site of them in turn.
const UNSERVED_FOR: Duration = Duration::from_secs(30);
/// How long a node that was overtaken is asked after all others: about an election. It may only have waited for one.
const OVERTAKEN_FOR: Duration = Duration::from_secs(2);
/// How long nodes may all say that they are no members before that is believed: longer than a join takes.
const JOINING_MAX: Duration = Duration::from_secs(3);
/// How long all nodes that answer may say that nobody leads before that is believed. They say so only after a longer silence than an
/// election takes; but all machines may just have woken.
const LEADERLESS_MAX: Duration = Duration::from_secs(3);
/// Tries of one request waited for at once: two silent nodes and one that answers, without burdening a slow cluster
/// more than threefold.
const AT_ONCE_MAX: usize = 3;

/// The reply to a request that may have been sent more than once.
pub struct Answer<T> {
    pub reply: T,
    /// Another try may have been carried out too.
    pub doubtful: bool,
}

/// Sends requests to the catalog, and tracks which nodes serve them.
pub struct CatalogClient {
    options: Options,
    pub env: SharedEnv,
    pub peer: Arc<dyn Peer>,
    known: Arc<Mutex<Known>>,
}

impl CatalogClient {
    pub fn new(options: Options, env: SharedEnv, peer: Arc<dyn Peer>, known: Arc<Mutex<Known>>) -> Self {
        Self { options, env, peer, known }
    }

    /// Locks the cached view of the cluster.
    pub fn known(&self) -> std::sync::MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Asks nodes until one answers, round after round until the operation deadline.
    pub async fn ask<C: Call>(self: &Arc<Self>, call: C) -> Result<C::Reply, RequestError> {
        Ok(self.ask_told(call).await?.reply)
    }

    /// As [`CatalogClient::ask`], and says whether another try may have been carried out too.
    pub async fn ask_told<C: Call>(self: &Arc<Self>, call: C) -> Result<Answer<C::Reply>, RequestError> {
        self.ask_either(call.clone(), call).await
    }

    /// As [`CatalogClient::ask_told`], with `later` instead of `first` once the patience ran out or a replica is behind. Both
    /// ask the same thing, `later` with lower demands.
    pub async fn ask_either<C: Call>(self: &Arc<Self>, first: C, later: C) -> Result<Answer<C::Reply>, RequestError> {
        let (first, later) = (first.request(), later.request());
        let Answer { reply, doubtful } = self.ask_any(&first, &later).await?;
        Ok(Answer { reply: answer_to::<C>(reply, first.only_reads())?, doubtful })
    }

    async fn ask_any(self: &Arc<Self>, first: &Request, later: &Request) -> Result<Answer<Reply>, RequestError> {
        let began = self.env.now().0;
        let mut asking = Asking {
            client: self,
            first,
            later,
            end: began + self.options.operation_deadline,
            patience: patience(&self.options, first),
            impatient: false,
            doubtful: false,
            last: RequestError::new(
                Class::Retry,
                ErrorCode::NoKnownNodes,
                "cannot connect to the cluster: no node address is known; configure at least one endpoint",
            ),
            codes: BTreeSet::new(),
            calls: FuturesUnordered::new(),
            waiting: Vec::new(),
        };
        loop {
            if let Some(answer) = asking.round().await? {
                return Ok(answer);
            }
            let now = self.env.now().0;
            if hopeless(&asking.codes, now.saturating_sub(began)) {
                let mut last = asking.last.clone();
                if last.code == ErrorCode::UntrustedCertificate {
                    last.class = Class::Reject;
                }
                return Err(asking.definite(last));
            }
            if now + ROUND_PAUSE >= asking.end {
                return Err(asking.gave_up());
            }
            self.env.sleep(ROUND_PAUSE).await;
        }
    }

    /// Nodes to put a question of the catalog to, best first: the one that answered last, then [`CatalogClient::in_order`]. A change
    /// goes to who leads, for anybody else would pass it on; but not one that waits for one node alone, as that may fall silent.
    pub fn targets(&self, request: &Request) -> VecDeque<Target> {
        let known = self.known();
        let is_hasty = patience(&self.options, request).is_some();
        let leader = known.leader.iter().filter(|_| is_hasty && matches!(request, Request::Propose(_)));
        let nearer = if is_hasty && self.env.now() >= known.far_until { self.nearer(&known) } else { Vec::new() };
        let first = leader.cloned().chain(nearer).chain(known.preferred.clone()).collect();
        self.in_order(&known, first, |node| node.state != NodeState::Removed).into()
    }

    /// The healthy nodes of the own site, while a node of another one has answered last: it was the first endpoint, or stood in.
    fn nearer(&self, known: &Known) -> Vec<Target> {
        let (Some(site), Some(last), Some((layout, _))) = (&self.options.site, &known.preferred, &known.layout) else {
            return Vec::new();
        };
        let is_far = layout.nodes.values().any(|node| node.address == last.address && node.site != *site);
        let is_well = |node: &&Node| node.state == NodeState::Up && !known.suspects.contains(node.id);
        layout.nodes.values().filter(|node| is_far && node.site == *site).filter(is_well).map(target_of).collect()
    }

    /// `first`, then the nodes that `may` be asked, own site first and suspects last, then the seeds. Whoever did not serve lately
    /// comes after all others, the one that failed longest ago first.
    pub fn in_order(&self, known: &Known, first: Vec<Target>, may: impl Fn(&Node) -> bool) -> Vec<Target> {
        let mut targets = first;
        if let Some((layout, _)) = &known.layout {
            let mut nodes: Vec<_> = layout.nodes.values().filter(|node| may(node)).collect();
            nodes.sort_by_key(|node| {
                (known.suspects.contains(node.id), Some(&node.site) != self.options.site.as_ref(), node.id)
            });
            targets.extend(nodes.into_iter().map(target_of));
        }
        targets.extend(self.options.seeds.iter().cloned());
        let mut met = BTreeSet::new();
        targets.retain(|target| met.insert(target.address.clone()));
        let now = self.env.now();
        targets.sort_by_key(|target| known.suspects.asked_last(&target.address, now));
        targets
    }

    /// `target` did not serve a request: others are asked first for a while. A refusal that any node would give is an answer,
    /// and no reason to leave one that may be the only way.
    pub fn note_unserved(&self, target: &Target, fault: &RequestError) {
        if matches!(fault.class, Class::Reject | Class::NotFound) {
            return;
        }
        let mut known = self.known();
        let known = &mut *known;
        for held in [&mut known.preferred, &mut known.leader] {
            held.take_if(|held| held == target);
        }
        if worth_repeating(fault.class)
            && ![ErrorCode::ReplicaLagging, ErrorCode::SearchUnavailable].contains(&fault.code)
        {
            known.suspects.ask_last(&target.address, MonoTime(self.env.now().0 + UNSERVED_FOR));
        }
    }

    /// `target` answered, and before those that are still waited for.
    fn note_answer(&self, request: &Request, target: Target, waiting: &[Target]) {
        let mut known = self.known();
        let now = self.env.now();
        known.reached = Some(target.clone());
        if request.only_reads()
            && known.layout.is_some()
            && now >= known.far_until
            && known.preferred.as_ref() == Some(&target)
        {
            known.far_until = MonoTime(now.0 + UNSERVED_FOR);
        }
        // Who makes changes may be far away: questions go on to somebody near.
        if request.only_reads() && (waiting.is_empty() || known.preferred.is_none()) {
            known.preferred = Some(target);
        }
        let until = MonoTime(now.0 + OVERTAKEN_FOR);
        for overtaken in waiting {
            known.suspects.ask_last(&overtaken.address, until);
        }
    }
}

/// One request on its way.
struct Asking<'a> {
    client: &'a Arc<CatalogClient>,
    first: &'a Request,
    later: &'a Request,
    /// When the operation deadline is over.
    end: Duration,
    /// After so long one more node is asked; never when absent.
    patience: Option<Duration>,
    /// `later` is asked from now on.
    impatient: bool,
    /// A try that ended may have been carried out.
    doubtful: bool,
    last: RequestError,
    /// Of the faults of this round.
    codes: BTreeSet<ErrorCode>,
    calls: FuturesUnordered<BoxFuture<'static, (Target, Result<Reply, RequestError>)>>,
    /// Who is asked by `calls`.
    waiting: Vec<Target>,
}

impl Asking<'_> {
    /// Asks every node once. `None`: none answered, and nobody is waited for any more.
    async fn round(&mut self) -> Result<Option<Answer<Reply>>, RequestError> {
        let mut targets = self.client.targets(self.first);
        self.codes.clear();
        self.ask_next(&mut targets)?;
        loop {
            let one_more = self.patience.filter(|_| !targets.is_empty() && self.calls.len() < AT_ONCE_MAX);
            let ended = match one_more {
                None => self.calls.next().await,
                Some(patience) => match select(self.calls.next(), self.client.env.sleep(patience)).await {
                    Either::Left((ended, _)) => ended,
                    Either::Right(((), _)) => {
                        pacsvault_model::sometimes!("recovery: one more node asked while the first is silent");
                        self.impatient = true;
                        self.ask_next(&mut targets)?;
                        continue;
                    }
                },
            };
            let Some((target, result)) = ended else { return Ok(None) };
            self.waiting.retain(|waiting| *waiting != target);
            match result {
                Ok(reply) => {
                    if self.doubtful && matches!(reply, Reply::Propose(_)) {
                        pacsvault_model::sometimes!("recovery: unknown outcome settled by asking again");
                    }
                    self.client.note_answer(self.first, target, &self.waiting);
                    return Ok(Some(Answer { reply, doubtful: self.in_doubt() }));
                }
                Err(fault) => {
                    self.judge(fault)?;
                    self.ask_next(&mut targets)?;
                }
            }
        }
    }

    /// Begins a try at the next node, if there is one. It runs on by itself when it is overtaken.
    fn ask_next(&mut self, targets: &mut VecDeque<Target>) -> Result<(), RequestError> {
        let Some(target) = targets.pop_front() else { return Ok(()) };
        let left = self.end.saturating_sub(self.client.env.now().0);
        if left.is_zero() {
            return Err(self.gave_up());
        }
        let request = if self.impatient { self.later } else { self.first };
        let deadline = self.client.options.catalog_deadline.min(left);
        let call = self.client.peer.call(&target, request.clone(), deadline);
        let (done, answer) = oneshot::channel();
        let (client, asked) = (self.client.clone(), target.clone());
        self.client.env.spawn(Box::pin(Trail::current().follow(async move {
            let result = call.await;
            match &result {
                Ok(_) => client.known().suspects.served(&asked.address),
                Err(fault) => client.note_unserved(&asked, fault),
            }
            // The answer of another may have come first.
            let _ = done.send(result);
        })));
        self.waiting.push(target.clone());
        // It may have been sent.
        self.calls.push(Box::pin(async move {
            let stopping = || {
                RequestError::new(
                    Class::Unknown,
                    ErrorCode::ShuttingDown,
                    "this process is shutting down; retry through another node or gateway",
                )
            };
            (target, answer.await.unwrap_or_else(|_| Err(stopping())))
        }));
        Ok(())
    }

    /// Ends the operation if the fault is the same wherever one asks.
    fn judge(&mut self, fault: RequestError) -> Result<(), RequestError> {
        match fault.class {
            Class::Unknown => self.doubtful |= !self.first.only_reads(),
            Class::Retry | Class::Exhausted => {}
            Class::Reject | Class::NotFound | Class::Corrupt => return Err(self.definite(fault)),
            // An answer that nobody understands says nothing about what was done.
            Class::Bug => {
                self.doubtful |= !self.first.only_reads();
                return Err(self.definite(fault));
            }
        }
        self.impatient |= fault.code == ErrorCode::ReplicaLagging;
        self.codes.insert(fault.code);
        // That nobody leads says more than that one node is away.
        if (self.last.code, fault.code) != (ErrorCode::NoLeader, ErrorCode::NodeUnreachable) {
            self.last = fault;
        }
        Ok(())
    }

    fn in_doubt(&self) -> bool {
        self.doubtful || !(self.waiting.is_empty() || self.first.only_reads())
    }

    /// `fault`, if it is about the operation and not only about one of its tries.
    fn definite(&self, fault: RequestError) -> RequestError {
        if self.in_doubt() { in_doubt(&fault) } else { fault }
    }

    fn gave_up(&self) -> RequestError {
        let (seconds, last) = (self.client.options.operation_deadline.as_secs(), &self.last);
        if self.in_doubt() {
            let text = format!(
                "the outcome of the request is unknown after {seconds} s: {last}; it is safe to retry with the same \
                 content"
            );
            RequestError::new(Class::Unknown, ErrorCode::UnknownOutcome, text)
        } else {
            let text = format!(
                "no node completed the request within {seconds} s: {last}; check the cluster with `pacsvault status`"
            );
            RequestError::new(Class::Retry, ErrorCode::Unavailable, text)
        }
    }
}

/// How long to wait for one node alone. Of changes only those are put to two nodes at once that name all they change:
/// content by its attempt, deletions by version.
fn patience(options: &Options, request: &Request) -> Option<Duration> {
    match request {
        Request::Lookup(_) | Request::Layout(_) | Request::Access(_) => Some(options.lookup_patience),
        Request::List(_)
        | Request::Find(_)
        | Request::Locate(_)
        | Request::ListBuckets(_)
        | Request::ListObjects(_)
        | Request::ListUploads(_)
        | Request::FindKeyPair(_) => Some(options.change_patience),
        Request::Propose(proposal) => {
            let named = |command: &EncodedCommand| {
                matches!(
                    command.command(),
                    Command::Commit(_)
                        | Command::Put(_)
                        | Command::Stage(_)
                        | Command::Settle(_)
                        | Command::Delete { version: Some(_), .. }
                )
            };
            proposal.commands.iter().all(named).then_some(options.change_patience)
        }
        _ => None,
    }
}

/// A whole round was refused, every node that answered for the same reason, and asking again will not help.
fn hopeless(codes: &BTreeSet<ErrorCode>, asked_for: Duration) -> bool {
    let only = |code: ErrorCode| codes.len() == 1 && codes.contains(&code);
    // A node that is being let in says that it is no member, but not for long.
    let leaderless = codes.contains(&ErrorCode::NoLeader)
        && codes.iter().all(|code| [ErrorCode::NoLeader, ErrorCode::NodeUnreachable].contains(code));
    only(ErrorCode::UntrustedCertificate)
        || only(ErrorCode::SearchUnavailable)
        || only(ErrorCode::KeysUnavailable)
        || (only(ErrorCode::NotMember) && asked_for >= JOINING_MAX)
        || (leaderless && asked_for >= LEADERLESS_MAX)
}

/// The fault of a try, when another try of the same request may be carried out.
pub fn in_doubt(fault: &RequestError) -> RequestError {
    let text = format!(
        "the outcome of the request is unknown: one attempt failed, but another may have succeeded: {fault}; it is \
         safe to retry with the same content"
    );
    RequestError::new(Class::Unknown, ErrorCode::UnknownOutcome, text)
}
