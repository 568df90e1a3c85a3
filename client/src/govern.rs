//! The policy, what keeps studies, and changes that may need a second person.

use pacsvault_model::{
    catalog::{
        Command,
        govern::{Govern, approval},
    },
    ids::Digest,
    limits::COMMANDS_PER_ENTRY_MAX,
    wire::v1,
};
use pacsvault_ports::peer::{Call, Fault, accepted};

use crate::Client;

impl Client {
    /// Asks a question of `governance.proto`.
    ///
    /// # Errors
    /// It is denied, or nobody answers. So it is with all here.
    pub async fn ask<Q, A>(&self, question: Q) -> Result<A, Fault>
    where
        Box<Q>: Call<Reply = Box<A>>,
    {
        Ok(*self.coordinator().ask(Box::new(question)).await?)
    }

    /// The policy, and the holds and requests of this client's tenant.
    pub async fn overview(&self) -> Result<v1::OverviewReply, Fault> {
        self.ask(v1::OverviewRequest { tenant: self.config().tenant.to_string(), whole: false }).await
    }

    /// Passes the standings of all pages to `each`.
    pub async fn explain(
        &self,
        mut asked: v1::ExplainRequest,
        mut each: impl FnMut(v1::Standing),
    ) -> Result<(), Fault> {
        loop {
            let page = self.ask(asked.clone()).await?;
            page.standings.into_iter().for_each(&mut each);
            asked.page_token = page.next_page_token;
            if asked.page_token.is_empty() {
                return Ok(());
            }
        }
    }

    /// What is left of an erased study, on all pages together.
    pub async fn remains(&self, extent: &str) -> Result<v1::RemainsReply, Fault> {
        let mut all = v1::RemainsReply::default();
        loop {
            let page =
                self.ask(v1::RemainsRequest { extent: extent.to_owned(), page_token: all.next_page_token }).await?;
            let (records, opened) = (all.records + page.records, all.opened + page.opened);
            all = v1::RemainsReply {
                records,
                opened,
                shards: all.shards + page.shards,
                unheard: all.unheard + page.unheard,
                ..page
            };
            if all.next_page_token.is_empty() {
                return Ok(all);
            }
        }
    }

    /// Proposes commands in order. After a refusal no further entry is proposed.
    pub async fn carry_out(&self, commands: &[Command]) -> Result<(), Fault> {
        // The others may concern thousands of versions each: writes must come between them.
        let is_of_one_key = |command: &Command| match command {
            Command::Govern(govern) => matches!(**govern, Govern::Revert(..)),
            other => matches!(other, Command::Delete { .. }),
        };
        let runs = commands.chunk_by(|one, next| is_of_one_key(one) && is_of_one_key(next));
        for some in runs.flat_map(|run| run.chunks(COMMANDS_PER_ENTRY_MAX)) {
            accepted(&self.coordinator().propose(some.to_vec()).await?)?;
        }
        Ok(())
    }

    /// Asks for a second person's approval of commands. Answers the digests to approve: one for [`approval::COMMANDS_MAX`] commands.
    pub async fn request(&self, commands: &[Command]) -> Result<Vec<Digest>, Fault> {
        let mut digests = Vec::new();
        for some in commands.chunks(approval::COMMANDS_MAX) {
            self.carry_out(&[Govern::Request(some.to_vec()).into()]).await?;
            let asked = Some(v1::Commands { commands: some.iter().map(v1::Command::from).collect() });
            let own = v1::RequestRecord { asked, ..v1::RequestRecord::default() };
            let tenant = approval::tenant_of(&own).unwrap_or_else(|| self.config().tenant.clone()).to_string();
            let waiting = self.ask(v1::OverviewRequest { tenant, whole: false }).await?.requests;
            digests.extend(
                waiting
                    .iter()
                    .filter(|one| one.asked == own.asked)
                    .max_by_key(|one| one.until_millis)
                    .map(approval::digest),
            );
        }
        Ok(digests)
    }
}
