//! The commands of one group, and the callers that wait for their outcomes.
//!
//! A group is applied as a whole, but its callers have different deadlines. Each caller gets a result or an error by
//! its own deadline, while the other callers continue to wait.

use std::pin::pin;
use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use tallykeep_machine::{Command, Operation, Outcome};
use tallykeep_primitives::error::{Error, Result};
use tallykeep_trace::RequestSpan;

use super::Pending;

/// The commands of a group, and the callers that wait for their outcomes.
pub(super) struct Callers {
    commands: Arc<Vec<Command>>,
    /// The encoding of each command.
    pub(super) encoded: Vec<Vec<u8>>,
    /// The caller of each command, in the order of the commands. `None` for a caller that already has its result.
    waiting: Vec<Option<Caller>>,
    began: Instant,
    /// The leader to which the group was sent, if it is known.
    pub(super) leader: Option<u64>,
}

/// The outcome of a command, with the command.
pub(super) type Reply = Result<(Outcome, Proposed)>;

struct Caller {
    reply: oneshot::Sender<Reply>,
    deadline: Instant,
    traced: Option<RequestSpan>,
}

/// A command that has its outcome. It is shared with its group, so that a caller needs no copy to explain a rejection.
#[derive(Debug)]
pub struct Proposed {
    commands: Arc<Vec<Command>>,
    position: usize,
}

impl Proposed {
    /// Returns the command's operations.
    pub fn operations(&self) -> &[Operation] {
        self.commands[self.position].operations()
    }
}

impl Callers {
    pub(super) fn new(group: Vec<Pending>) -> Self {
        let mut commands = Vec::with_capacity(group.len());
        let mut waiting = Vec::with_capacity(group.len());
        let mut encoded = Vec::with_capacity(group.len());
        for Pending { command, bytes, reply, deadline, traced, .. } in group {
            commands.push(command);
            encoded.push(bytes);
            waiting.push(Some(Caller { reply, deadline, traced }));
        }
        Self { commands: Arc::new(commands), encoded, waiting, began: Instant::now(), leader: None }
    }

    pub(super) fn commands(&self) -> Arc<Vec<Command>> {
        self.commands.clone()
    }

    /// Awaits `step`. Callers whose deadlines pass in the meantime get the error from `on_timeout`.
    ///
    /// # Errors
    /// The error from `on_timeout`, once no caller is waiting.
    pub(super) async fn wait_with_deadlines<T>(
        &mut self,
        step: impl Future<Output = T>,
        on_timeout: fn() -> Error,
    ) -> Result<T> {
        let mut step = pin!(step);
        loop {
            let deadlines = self.waiting.iter().flatten().map(|caller| caller.deadline);
            let next = deadlines.min().ok_or_else(on_timeout)?;
            match timeout_at(next, step.as_mut()).await {
                Ok(done) => return Ok(done),
                Err(_) => self.fail_timed_out(on_timeout),
            }
        }
    }

    /// Removes the commands whose callers are no longer waiting. Must not be called if the group may already have been
    /// applied: a retry would return the stored outcomes, which would no longer line up with the commands.
    ///
    /// # Errors
    /// The error from `on_timeout` if no command is left.
    pub(super) fn drop_abandoned(&mut self, on_timeout: fn() -> Error) -> Result<()> {
        self.fail_timed_out(on_timeout);
        if self.waiting.iter().any(Option::is_none) {
            let mut waits = self.waiting.iter().map(Option::is_some);
            Arc::make_mut(&mut self.commands).retain(|_| waits.next().unwrap_or_default());
            let mut waits = self.waiting.iter().map(Option::is_some);
            self.encoded.retain(|_| waits.next().unwrap_or_default());
            self.waiting.retain(Option::is_some);
        }
        if self.waiting.is_empty() { Err(on_timeout()) } else { Ok(()) }
    }

    /// Sends each waiting caller the outcome of its command, or the error.
    pub(super) fn reply_all(&mut self, result: Result<Vec<Outcome>>) {
        let expected = self.waiting.len();
        let result = result.and_then(|outcomes| {
            if outcomes.len() == expected {
                return Ok(outcomes);
            }
            let message = "a group has the wrong number of outcomes";
            tracing::error!(expected, got = outcomes.len(), "{message}");
            Err(Error::internal(message))
        });
        match result {
            Ok(outcomes) => {
                for (position, outcome) in outcomes.into_iter().enumerate() {
                    self.reply_to(position, Ok(outcome));
                }
            }
            Err(error) => (0..expected).for_each(|one| self.reply_to(one, Err(error.clone()))),
        }
    }

    fn fail_timed_out(&mut self, on_timeout: fn() -> Error) {
        let now = Instant::now();
        for position in 0..self.waiting.len() {
            let is_over = |caller: &Caller| caller.deadline <= now || caller.reply.is_closed();
            if self.waiting[position].as_ref().is_some_and(is_over) {
                self.reply_to(position, Err(on_timeout()));
            }
        }
    }

    fn reply_to(&mut self, position: usize, result: Result<Outcome>) {
        let Some(Caller { reply, traced, .. }) = self.waiting[position].take() else { return };
        if let Some(traced) = traced {
            // Before the reply, because the request's span may end with it.
            let ended = Instant::now().into_std();
            traced.add_child("commit", self.began.into_std(), ended, self.leader);
        }
        let proposed = || Proposed { commands: self.commands(), position };
        // The receiver is gone if the client has disconnected.
        let _ = reply.send(result.map(|outcome| (outcome, proposed())));
    }
}

/// Returns the error for a request that has spent all of its time waiting behind other requests.
pub(super) fn queue_timeout_error() -> Error {
    Error::overloaded("the request timed out in this node's queue")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::sleep;

    use tallykeep_primitives::error::Code;

    use super::*;

    /// Creates one caller for each timeout in `seconds`. Returns the callers, and a receiver for
    /// each caller's result.
    fn group(seconds: &[u64]) -> (Callers, Vec<oneshot::Receiver<Reply>>) {
        let since = Instant::now();
        let pending = (0..).zip(seconds).map(|(version, seconds)| {
            let (reply, receiver) = oneshot::channel();
            let deadline = since + Duration::from_secs(*seconds);
            let command = Command::Raise { version };
            (
                Pending { bytes: command.encode(), command, reply, since, deadline, traced: None },
                receiver,
            )
        });
        let (group, receivers) = pending.unzip();
        (Callers::new(group), receivers)
    }

    #[tokio::test(start_paused = true)]
    async fn callers_that_share_a_proposal_each_time_out_at_their_own_deadline() {
        let (mut callers, receivers) = group(&[4, 1, 2]);
        let began = Instant::now();
        let results = receivers.into_iter().map(|receiver| async move {
            let result = receiver.await.unwrap().map(|(outcome, _)| outcome);
            (began.elapsed().as_secs(), result.map_err(|error| error.code))
        });
        let results = tokio::spawn(futures_util::future::join_all(results));
        let outcomes = callers
            .wait_with_deadlines(sleep(Duration::from_secs(3)), Error::unknown_outcome)
            .await
            .map(|()| vec![Outcome::Done; 3]);
        callers.reply_all(outcomes);
        let unknown = Err(Code::UnknownOutcome);
        let expected = [(3, Ok(Outcome::Done)), (1, unknown.clone()), (2, unknown)];
        assert_eq!(results.await.unwrap(), expected);
    }

    #[tokio::test(start_paused = true)]
    async fn a_proposal_times_out_at_the_latest_deadline_of_its_callers() {
        let (mut callers, receivers) = group(&[1, 2, 3]);
        let began = Instant::now();
        let never =
            callers.wait_with_deadlines(std::future::pending::<()>(), Error::unknown_outcome);
        assert_eq!(never.await, Err(Error::unknown_outcome()));
        assert_eq!(began.elapsed().as_secs(), 3);
        drop(receivers);
        assert!(callers.drop_abandoned(Error::unknown_outcome).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn commands_whose_callers_stopped_waiting_are_removed_from_the_proposal() {
        let (mut callers, mut receivers) = group(&[2, 1, 2, 2]);
        // Dropping the receiver simulates a client that has disconnected.
        drop(receivers.remove(3));
        let nothing_done = || Error::unavailable("no leader");
        callers
            .wait_with_deadlines(sleep(Duration::from_millis(1500)), nothing_done)
            .await
            .unwrap();
        callers.drop_abandoned(nothing_done).unwrap();
        let left = [Command::Raise { version: 0 }, Command::Raise { version: 2 }];
        assert_eq!(*callers.commands(), left);
        assert_eq!(callers.encoded, left.each_ref().map(Command::encode));
        callers.reply_all(Ok(vec![Outcome::Done, Outcome::Raised { version: 2 }]));
        let results = futures_util::future::join_all(receivers).await;
        let results: Vec<_> =
            results.into_iter().map(|result| result.unwrap().map(|(outcome, _)| outcome)).collect();
        let late = Err(nothing_done());
        assert_eq!(results, [Ok(Outcome::Done), late, Ok(Outcome::Raised { version: 2 })]);
    }
}
