//! Entries on their way to one follower: when the next append is sent, and how many are under way.
//!
//! To a near follower one append travels at a time, and what comes meanwhile goes with the next. To a far one several do, so that an
//! entry takes one round trip and not the rest of another besides. Who nobody waits for is sent less often ([`crate::followers`]).
//!
//! **Invariants.**
//! - Answers reach openraft in the order of their appends, and end with the first that is no full success.
//! - openraft takes a success for the answer to every append that it has made up to the same entry, and the time of the newest one for
//!   when this node still led. Fresh reads rely on that. So a success is not told once a later append without entries was made.
//! - A conflict counts only for an append that was sent when all before it were answered: another one may have overtaken them.
//! - At most [`UNDER_WAY_MAX`] appends are under way, with [`UNDER_WAY_BYTES_MAX`] and one append more.

use std::{collections::VecDeque, future::pending, pin::pin, time::Duration};

use futures::{
    Stream, StreamExt,
    future::{Either, select},
    stream::{self, FuturesOrdered},
};
use openraft::{
    AsyncRuntime, EntryPayload, OptionalSend,
    base::{BoxFuture, BoxStream},
    raft::{AppendEntriesRequest, AppendEntriesResponse, StreamAppendResult},
};
use pacsvault_ports::{env::MonoTime, peer::RequestError};

use crate::{
    followers::Waiter,
    network::{Client, last_of},
    types::{Entry, LogId, Types},
};

/// How long a follower may lack what nobody waits for: entries, or the news that they are committed.
pub(crate) const LAG: Duration = Duration::from_millis(25);
/// Entries wait so long for the answer to those before them. Within a site it comes sooner.
const PIPELINE_AFTER: Duration = Duration::from_millis(5);
/// One append each [`PIPELINE_AFTER`] for a round trip of 160 ms.
const UNDER_WAY_MAX: usize = 32;
/// With so many bytes under way the next append waits: their deadlines run while they share the link. It is 10 MB/s at 100 ms.
const UNDER_WAY_BYTES_MAX: usize = 1 << 20;

type Append<R> = AppendEntriesRequest<Types<R>>;
type Answer<R> = Result<AppendEntriesResponse<Types<R>>, RequestError>;

/// An append that is under way.
struct Sent<R: AsyncRuntime> {
    append: Append<R>,
    at: MonoTime,
    bytes: usize,
    /// Others were under way when it was sent.
    may_overtake: bool,
    /// A later one was made that ends at the same entry.
    is_superseded: bool,
}

enum Event<R: AsyncRuntime> {
    Answered(Answer<R>),
    Made(Append<R>),
    Lingered,
    InputEnded,
}

struct Pipeline<R: AsyncRuntime> {
    client: Client,
    /// openraft's limit for one call.
    ttl: Duration,
    /// `None` once it has ended.
    input: Option<BoxStream<'static, Append<R>>>,
    /// One without entries, and until when it waits for one with some. It only tells of a commit, and the next one does that, too.
    lingering: Option<(Append<R>, MonoTime)>,
    sent: VecDeque<Sent<R>>,
    /// One for each of `sent`.
    answers: FuturesOrdered<BoxFuture<'static, Answer<R>>>,
    /// When the log was last sent up to its end.
    caught_up: Option<MonoTime>,
    /// The commit that was told last, and when.
    told: Option<(Option<LogId>, MonoTime)>,
}

/// Sends `input` to the follower of `client`. An answer may stand for several appends.
pub(crate) fn replicate<R: AsyncRuntime>(
    client: Client,
    input: impl Stream<Item = Append<R>> + OptionalSend + Unpin + 'static,
    ttl: Duration,
) -> BoxStream<'static, Result<StreamAppendResult<Types<R>>, RequestError>> {
    let pipeline = Pipeline::new(client, Box::pin(input), ttl);
    Box::pin(stream::unfold(Some(pipeline), |pipeline| async move {
        let mut pipeline = pipeline?;
        let (append, answer) = pipeline.next_answer().await?;
        let goes_on = matches!(answer, Ok(AppendEntriesResponse::Success));
        let answer = answer.map(|answer| answer.into_stream_result(append.prev_log_id, last_of(&append)));
        Some((answer, goes_on.then_some(pipeline)))
    }))
}

fn bytes_of(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(data) => data.0.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

impl<R: AsyncRuntime> Pipeline<R> {
    fn new(client: Client, input: BoxStream<'static, Append<R>>, ttl: Duration) -> Self {
        let (sent, answers) = (VecDeque::new(), FuturesOrdered::new());
        Self { client, ttl, input: Some(input), lingering: None, sent, answers, caught_up: None, told: None }
    }

    /// Sends what is due until the oldest append is answered; `None` when there is nothing more to send.
    async fn next_answer(&mut self) -> Option<(Append<R>, Answer<R>)> {
        while self.input.is_some() || !self.sent.is_empty() {
            match self.next_event().await {
                Event::Answered(answer) => {
                    if let Some(told) = self.answered(answer) {
                        return Some(told);
                    }
                }
                Event::Made(append) => self.take(append),
                Event::Lingered => self.send_lingering(),
                Event::InputEnded => {
                    self.input = None;
                    self.send_lingering();
                }
            }
        }
        None
    }

    /// openraft makes an append when it is asked for one, of all entries that there are by then.
    async fn next_event(&mut self) -> Event<R> {
        let pause = self.pause();
        let newest = self.sent.back().and_then(|sent| sent.append.entries.last()).map(|entry| entry.log_id.index);
        let lingers_until = self.lingering.as_ref().map(|(_, until)| until.0);
        let Self { client: Client { net, .. }, input, answers, .. } = self;
        let answered = async {
            let Some(answer) = answers.next().await else { return pending().await };
            Event::Answered(answer)
        };
        let made = async {
            let Some((input, pause)) = input.as_mut().zip(pause) else { return pending().await };
            if !pause.is_zero() {
                net.env.sleep(pause).await;
            }
            // Asked now, openraft might make one without entries, and the answer to those under way could not be told.
            if let Some(newest) = newest {
                net.log.beyond(newest).await;
            }
            input.next().await.map_or(Event::InputEnded, Event::Made)
        };
        let lingered = async {
            let Some(until) = lingers_until else { return pending().await };
            net.env.sleep(until.saturating_sub(net.env.now().0)).await;
            Event::Lingered
        };
        match select(pin!(answered), select(pin!(made), pin!(lingered))).await {
            Either::Left((event, _)) | Either::Right((Either::Left((event, _)) | Either::Right((event, _)), _)) => {
                event
            }
        }
    }

    fn take(&mut self, append: Append<R>) {
        let until = self.lingering.take().map_or(MonoTime(self.client.net.env.now().0 + LAG), |(_, until)| until);
        if append.entries.is_empty() {
            self.sent.back_mut().into_iter().for_each(|sent| sent.is_superseded = true);
            // Readers wait for it; and to whom nobody waits for, it comes late already.
            if self.entries_sent().next().is_none() && self.client.waiter() == Waiter::Writers {
                self.lingering = Some((append, until));
                return;
            }
        }
        self.send(append);
    }

    fn send_lingering(&mut self) {
        if let Some((append, _)) = self.lingering.take() {
            self.send(append);
        }
    }

    /// How long the next append has to wait; `None`: for an answer.
    fn pause(&self) -> Option<Duration> {
        let bytes: usize = self.sent.iter().map(|sent| sent.bytes).sum();
        if self.sent.len() >= UNDER_WAY_MAX || bytes >= UNDER_WAY_BYTES_MAX {
            return None;
        }
        let pipelined = self.entries_sent().next_back().map(|at| at.0 + PIPELINE_AFTER);
        let gathered = self.caught_up.filter(|_| self.client.waiter() == Waiter::Nobody).map(|at| at.0 + LAG);
        Some(pipelined.max(gathered).unwrap_or_default().saturating_sub(self.client.net.env.now().0))
    }

    /// When the appends with entries were sent that are under way, oldest first.
    fn entries_sent(&self) -> impl DoubleEndedIterator<Item = MonoTime> {
        self.sent.iter().filter(|sent| !sent.append.entries.is_empty()).map(|sent| sent.at)
    }

    /// The least time for an answer. A follower answers in order, so what is sent behind entries needs as long as they do.
    fn deadline(&self) -> Duration {
        if self.sent.is_empty() { self.ttl } else { self.ttl.max(self.client.net.append_deadline) }
    }

    fn send(&mut self, mut append: Append<R>) {
        let net = self.client.net.clone();
        let at = net.env.now();
        append.leader_commit = self.commit_to_tell(&append, at);
        if let Some(last) = append.entries.last() {
            self.caught_up = (last.log_id.index >= net.log.last_index()).then_some(at);
            net.followers().owes(self.client.to, self.entries_sent().next().or(Some(at)));
        }
        self.answers.push_back(self.client.append(&append, self.deadline()));
        let (bytes, may_overtake) = (append.entries.iter().map(bytes_of).sum(), !self.sent.is_empty());
        self.sent.push_back(Sent { append, at, bytes, may_overtake, is_superseded: false });
    }

    /// A follower applies at each news of a commit, and many entries at once cost less. So news wait while later ones are sure to come.
    fn commit_to_tell(&mut self, append: &Append<R>, now: MonoTime) -> Option<LogId> {
        let more_follow = append.entries.last().is_some_and(|last| Some(last.log_id) > append.leader_commit);
        match self.told {
            Some((told, at)) if more_follow && now.0 < at.0 + LAG && self.client.waiter() != Waiter::Readers => told,
            Some(_) | None => self.told.insert((append.leader_commit, now)).0,
        }
    }

    /// Sends `first` and all behind it again, as one: they have met the same gap, and could overtake each other once more.
    fn send_again(&mut self, mut first: Sent<R>) {
        pacsvault_model::sometimes!("recovery: append that overtook another sent again");
        for later in self.sent.drain(..) {
            first.append.entries.extend(later.append.entries);
            first.append.leader_commit = later.append.leader_commit;
            (first.bytes, first.is_superseded) = (first.bytes + later.bytes, later.is_superseded);
        }
        self.answers = FuturesOrdered::from_iter([self.client.append(&first.append, self.deadline())]);
        self.sent.push_back(Sent { may_overtake: false, ..first });
    }

    /// What openraft is to be told of the answer to the oldest append.
    fn answered(&mut self, answer: Answer<R>) -> Option<(Append<R>, Answer<R>)> {
        let sent = self.sent.pop_front().expect("one for each answer");
        if sent.may_overtake && matches!(answer, Ok(AppendEntriesResponse::Conflict)) {
            self.send_again(sent);
            return None;
        }
        let (Sent { append, at, is_superseded, .. }, is_success) =
            (sent, matches!(answer, Ok(AppendEntriesResponse::Success)));
        let Client { net, to, .. } = &self.client;
        if let Ok(answer) = &answer {
            self.client.note_held(&append, answer);
        }
        let mut followers = net.followers();
        if !is_success {
            followers.failed(*to);
        } else if !append.entries.is_empty() {
            followers.answered(*to, net.env.now().0.saturating_sub(at.0));
            followers.owes(*to, self.entries_sent().next());
        }
        (!(is_success && is_superseded)).then_some((append, answer))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use bytes::Bytes;
    use openraft::network::RaftNetworkFactory;
    use openraft_rt_tokio::TokioRuntime;
    use pacsvault_ports::peer::{Peer, Reply, Request, Target};

    use super::*;
    use crate::{
        autopilot::tests::replica_with,
        messages::{self, Answered, Appended, Ask, Envelope},
        raft_network::Factory,
        rows::{read, stored},
        types::{Member, Vote, log_id},
    };

    type Answers = Vec<AppendEntriesResponse<Types<TokioRuntime>>>;

    /// A follower that has these answers to appends, last first, and notes how many entries each had.
    struct Follower(Mutex<(Answers, Vec<usize>)>);

    impl Peer for Follower {
        fn call(&self, _: &Target, request: Request, _: Duration) -> BoxFuture<'static, Result<Reply, RequestError>> {
            let Request::Raft(message) = request else { return Box::pin(pending()) };
            let answered = if let Some(Ask::Append(append)) = read::<Envelope>(message).expect("ours").ask {
                let (answers, got) = &mut *self.0.lock().expect("no panic");
                got.push(append.entries.len());
                let Some(answer) = answers.pop() else { return Box::pin(pending()) };
                Answered::Appended(Appended::new(&answer))
            } else {
                Answered::Held(Default::default())
            };
            let answer = messages::Answer { answered: Some(answered), ..Default::default() };
            Box::pin(std::future::ready(Ok(Reply::Raft(Bytes::from(stored(&answer))))))
        }
    }

    /// Sends appends of the entries in these ranges, all before any answer. Answers up to where success is told, and what the follower got.
    async fn told(ranges: &[(u64, u64)], mut answers: Answers) -> (Vec<u64>, Vec<usize>) {
        answers.reverse();
        let follower = Arc::new(Follower(Mutex::new((answers, Vec::new()))));
        let mut factory = Factory(replica_with(follower.clone()).await.net.clone());
        let client = RaftNetworkFactory::<Types<TokioRuntime>>::new_client(&mut factory, 2, &Member::default()).await;
        let mut pipeline = Pipeline::<TokioRuntime>::new(client, Box::pin(stream::empty()), Duration::from_secs(1));
        for &(after, last) in ranges {
            let entries =
                (after + 1..=last).map(|index| Entry { log_id: log_id(1, index), payload: EntryPayload::Blank });
            let (vote, prev_log_id) = (Vote::new_committed(1, 1), Some(log_id(1, after)));
            pipeline.take(Append { vote, prev_log_id, entries: entries.collect(), leader_commit: None });
        }
        let mut successes = Vec::new();
        while let Some((append, Ok(AppendEntriesResponse::Success))) = pipeline.next_answer().await {
            successes.extend(last_of(&append).map(|last| last.index));
        }
        (successes, follower.0.lock().expect("no panic").1.clone())
    }

    #[tokio::test]
    async fn an_old_answer_does_not_stand_for_a_later_append_that_got_none() {
        use AppendEntriesResponse::Success;
        assert_eq!(told(&[(1, 2), (2, 3), (3, 3)], vec![Success, Success]).await.0, [2]);
        assert_eq!(told(&[(1, 2), (2, 3), (3, 3)], vec![Success, Success, Success]).await.0, [2, 3]);
    }

    #[tokio::test]
    async fn appends_that_overtook_another_are_sent_again_as_one() {
        use AppendEntriesResponse::{Conflict, Success};
        let (successes, got) = told(&[(1, 2), (2, 3), (3, 4)], vec![Success, Conflict, Success, Success]).await;
        assert_eq!((successes, got.last()), (vec![2, 4], Some(&2)));
        assert_eq!(told(&[(1, 2)], vec![Conflict, Success]).await, (vec![], vec![1]), "a true conflict is told");
    }
}
