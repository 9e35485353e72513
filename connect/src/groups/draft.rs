//! Serves the [`Command`]s of other groups, as drafts of their two-phase commits.
//!
//! Guards: a command runs only at a confirmed leader with exactly the slots that it names (law 18).

use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::time::Duration;

use corering_groups::{CallError, CallResult, Draft, GroupId, Groups, Leader, Participant, Transaction};

use super::part::Part;
use super::pieces::{self, Pieces};
use super::{Command, Commands, Group, decode, unavailable};
use crate::engine::prepared::{Decision, Prepare};
use crate::engine::runtime::{Executor, LocalFuture};
use crate::engine::wire::Wire;
use crate::engine::{self, Pending, UpdateResults};
use crate::server::open_transactions::OpenTransactions;
use crate::server::session::Encoded;
use crate::status::corering_status::*;
use crate::{Error, Result};

/// Follows each reply, whose own last byte could be taken for the mark of a piece.
const END: u8 = 0;

/// Runs one command in each of some groups, all at once.
pub(super) async fn send(txn: &mut Transaction, commands: Vec<(GroupId, Vec<u8>)>) -> Result<Vec<Encoded>> {
    let replies = pieces::run(txn, commands).await?;
    replies.iter().map(|reply| decode(reply.strip_suffix(&[END]).ok_or_else(Error::malformed)?)).collect()
}

/// Adds these commands to those of another participant.
#[derive(Clone)]
pub struct Drafts {
    groups: Weak<Groups>,
    leader: Weak<Leader>,
    commands: Arc<dyn Commands>,
    transactions: Arc<OpenTransactions>,
    other: Arc<dyn Participant>,
}

impl Drafts {
    pub fn new(Group { groups, leader, commands, transactions }: Group, other: impl Participant + 'static) -> Drafts {
        Drafts {
            groups: Arc::downgrade(&groups),
            leader: Arc::downgrade(&leader),
            commands,
            transactions,
            other: Arc::new(other),
        }
    }

    fn group(&self) -> engine::Result<Group> {
        let (groups, leader) = self.groups.upgrade().zip(self.leader.upgrade()).ok_or(engine::Error::Closed)?;
        Ok(Group { groups, leader, commands: Arc::clone(&self.commands), transactions: Arc::clone(&self.transactions) })
    }
}

impl Participant for Drafts {
    fn new_draft(&self) -> Box<dyn Draft> {
        self.other.new_draft()
    }

    fn new_draft_for(&self, command: &[u8]) -> Box<dyn Draft> {
        if !Command::is_one(pieces::start_of(command)) {
            return self.other.new_draft();
        }
        Box::new(PartDraft {
            drafts: self.clone(),
            part: None,
            pieces: Pieces::default(),
            results: UpdateResults::default(),
            publishes_events: false,
            footprint: Default::default(),
        })
    }
}

struct PartDraft {
    drafts: Drafts,
    part: Option<Part>,
    pieces: Pieces,
    results: UpdateResults,
    publishes_events: bool,
    footprint: corering_groups::Footprint,
}

impl PartDraft {
    async fn receive(&mut self, bytes: &[u8], executor: &dyn Executor) -> Encoded {
        let whole = match self.pieces.receive(bytes) {
            ControlFlow::Continue(whole) => whole,
            ControlFlow::Break(reply) => return Ok(reply),
        };
        let command = Command::from_wire(&whole).ok_or_else(Error::malformed)?;
        let mut reply = self.execute(command, executor).await?.to_wire();
        reply.push(END);
        Ok(self.pieces.send(reply))
    }

    /// The outer error ends the transaction, and the inner one only fails the command.
    async fn execute(&mut self, command: Command<'_>, executor: &dyn Executor) -> Result<Encoded> {
        let group = self.drafts.group()?;
        group.client().let_in().await?;
        let result = match command {
            Command::Step { slots, .. } | Command::Query { slots, .. } if slots != group.slots() => {
                return Err(unavailable());
            }
            Command::Query { query, .. } => group.answer(query, executor).await,
            Command::Step { context, step, .. } => {
                let part = match &mut self.part {
                    Some(part) => part,
                    none => {
                        let mut tx = group.client().begin(context.options.clone())?;
                        tx.adopt(corering_groups::UNIDENTIFIED, Duration::ZERO);
                        none.insert(Part::new(tx))
                    }
                };
                self.publishes_events = context.publishes_events;
                let step = Wire::from_wire(step).ok_or_else(Error::malformed)?;
                if !context.options.read_only {
                    super::footprint::add_step(&mut self.footprint, &step, &*group.commands);
                }
                part.run(&group, &context, step, executor).await
            }
        };
        let has_ended = self.part.as_ref().is_some_and(|part| !part.tx.is_open());
        match result {
            Err(error) if has_ended || matches!(error.status, CORERING_ERROR_CLOSED | CORERING_ERROR_POISONED) => {
                Err(error)
            }
            result => Ok(result),
        }
    }
}

impl Draft for PartDraft {
    fn run<'a>(&'a mut self, command: &'a [u8], executor: &'a dyn Executor) -> LocalFuture<'a, CallResult> {
        Box::pin(async move { Ok(self.receive(command, executor).await?) })
    }

    fn validate(&self) -> Pending<bool> {
        self.part.as_ref().map_or(Pending::ready(Ok(true)), |part| part.tx.validate_reads().then(|()| Ok(true)))
    }

    fn take_footprint(&mut self) -> corering_groups::Footprint {
        std::mem::take(&mut self.footprint)
    }

    fn prepare(&mut self, prepare: Prepare) -> LocalFuture<'_, CallResult<()>> {
        Box::pin(async move {
            let tx = &mut self.part.as_mut().ok_or(CallError::Conflict)?.tx;
            self.results = tx.update_results();
            Ok(tx.prepare_part(prepare).await.map(drop).map_err(Error::from)?)
        })
    }

    fn report(&self) -> Vec<u8> {
        self.results.get().to_vec().to_wire()
    }

    fn commit(self: Box<Self>, name: Vec<u8>) -> LocalFuture<'static, engine::Result<()>> {
        Box::pin(async move {
            let Group { leader, commands, .. } = self.drafts.group()?;
            let commands = self.publishes_events.then_some(commands);
            let resolved = leader
                .client
                .resolve(name, Decision::Commit, move |tx| commands.as_ref().map(|it| it.events(tx)).transpose());
            resolved.await?.value.into_iter().flatten().for_each(|publish| publish());
            Ok(())
        })
    }
}
