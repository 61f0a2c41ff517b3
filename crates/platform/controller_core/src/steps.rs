//! Carries out one step of the [scheduler](lakebed_placement::reconcile): a call and the command that records it, or a command alone.

use lakebed_placement::reconcile::{Completion, Step};
use lakebed_placement::{Call, Command, Intent, Observed};
use lakebed_types::TimelineId;
use lakebed_types::fence::FencingToken;

/// Why an effect has failed.
pub trait Failure {
    /// The token that the node has issued instead of executing the call.
    fn issued_token(&self) -> Option<FencingToken>;
    /// Whether the node may yet execute the call.
    fn may_still_arrive(&self) -> bool;
}

/// The I/O of a step, which the controller supplies.
#[expect(async_fn_in_trait, reason = "a bound would break released implementations")]
pub trait Effects {
    /// See [`Failure`].
    type Error: Failure;
    /// Waits until no recovery can return to an earlier state.
    async fn await_backup(&self) -> Result<(), Self::Error>;
    /// Provides what the step needs beforehand, such as a tenant's key.
    async fn prepare(&self, intent: &Intent) -> Result<(), Self::Error>;
    /// Calls a node. Returns the timelines that it could not open.
    async fn call(&self, call: &Call, token: FencingToken) -> Result<Vec<TimelineId>, Self::Error>;
    /// Appends to the log.
    async fn propose(&self, command: Command) -> Result<(), Self::Error>;
    /// Asks a quorum whether this member still leads.
    async fn leads(&self) -> bool;
    /// Changes what the leader knows about the nodes.
    fn observe(&self, change: impl FnOnce(&mut Observed));
}

/// Runs a step to its end.
pub async fn complete<E: Effects>(effects: &E, step: &Step) -> Completion<E::Error> {
    let Err(error) = attempt(effects, step).await else {
        return Completion::Done;
    };
    // A deposed leader's calls would pass the fence with the new token.
    if let Some(token) = error.issued_token()
        && effects.leads().await
    {
        return Completion::Fenced(token);
    }
    match error.may_still_arrive() {
        true => Completion::Unanswered(error),
        false => Completion::Incomplete(error),
    }
}

async fn attempt<E: Effects>(effects: &E, step: &Step) -> Result<(), E::Error> {
    // A recovery from an older backup would look for what this deletes.
    if matches!(&step.intent, Intent::Call(call) if call.action.is_destructive()) {
        effects.await_backup().await?;
    }
    effects.prepare(&step.intent).await?;
    let call = match &step.intent {
        Intent::Propose(command) => return effects.propose(command.clone()).await,
        Intent::Call(call) => call,
    };
    let executed = effects.call(call, step.token()).await;
    let not_opened = executed.inspect_err(|_| effects.observe(|observed| observed.failed(call)))?;
    let mut command = None;
    effects.observe(|observed| command = observed.done(&call.clone().without(&not_opened)));
    match command {
        Some(command) => effects.propose(command).await,
        None => Ok(()),
    }
}
