//! Runs [`steps::complete`] without a runtime: it pauses at each effect until the simulation replies.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use lakebed_controller_core::steps::{self, Effects};
use lakebed_placement::reconcile::{Completion, Step};
use lakebed_placement::{Call, Command, Intent, Observed};
use lakebed_types::TimelineId;
use lakebed_types::fence::FencingToken;

pub enum Failure {
    Refused,
    Fenced(FencingToken),
    TimedOut,
}

impl steps::Failure for Failure {
    fn issued_token(&self) -> Option<FencingToken> {
        match self {
            Failure::Fenced(token) => Some(*token),
            _ => None,
        }
    }

    fn may_still_arrive(&self) -> bool {
        matches!(self, Failure::TimedOut)
    }
}

pub type Reply = Result<Vec<TimelineId>, Failure>;

pub enum Effect {
    AwaitBackup,
    Call(Call, FencingToken),
    Propose(Command),
    ConfirmLeadership,
    Finish(Step, Completion<Failure>),
}

#[derive(Default)]
struct Mailbox {
    effect: Cell<Option<Effect>>,
    reply: Cell<Option<Reply>>,
    observed: Rc<RefCell<Observed>>,
}

impl Mailbox {
    async fn request(&self, effect: Effect) -> Reply {
        self.effect.set(Some(effect));
        std::future::poll_fn(|_| self.reply.take().map_or(Poll::Pending, Poll::Ready)).await
    }
}

impl Effects for Mailbox {
    type Error = Failure;

    async fn await_backup(&self) -> Result<(), Failure> {
        self.request(Effect::AwaitBackup).await.map(drop)
    }

    async fn prepare(&self, _: &Intent) -> Result<(), Failure> {
        Ok(())
    }

    async fn call(&self, call: &Call, token: FencingToken) -> Reply {
        self.request(Effect::Call(call.clone(), token)).await
    }

    async fn propose(&self, command: Command) -> Result<(), Failure> {
        self.request(Effect::Propose(command)).await.map(drop)
    }

    async fn leads(&self) -> bool {
        self.request(Effect::ConfirmLeadership).await.is_ok()
    }

    fn observe(&self, change: impl FnOnce(&mut Observed)) {
        change(&mut self.observed.borrow_mut());
    }
}

pub struct Task {
    future: Pin<Box<dyn Future<Output = Effect>>>,
    mailbox: Rc<Mailbox>,
}

impl Task {
    pub fn new(step: Step, observed: Rc<RefCell<Observed>>) -> Task {
        let mailbox = Rc::new(Mailbox {
            observed,
            ..Mailbox::default()
        });
        Task {
            mailbox: mailbox.clone(),
            future: Box::pin(async move {
                let completion = steps::complete(&*mailbox, &step).await;
                Effect::Finish(step, completion)
            }),
        }
    }

    /// Takes the reply to the last effect, and runs until the next one.
    pub fn resume(&mut self, reply: Option<Reply>) -> Effect {
        self.mailbox.reply.set(reply);
        match self.future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(finish) => finish,
            Poll::Pending => self.mailbox.effect.take().expect("an effect"),
        }
    }
}
