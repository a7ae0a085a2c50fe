//! How a serving thread hears of what others have for its clients: once for all that is ready together.
//!
//! To wake a task from another thread is a call of the kernel, and tasks that are woken so run one by one, each
//! followed by a write to its socket. Those that their own thread wakes run in a row, and what they say on one
//! connection leaves in one write.

use super::action::Answer;
use super::mailbox::Mailbox;
use crate::io::yield_now;
use crate::types::ApiError;
use std::sync::Arc;
use tokio::sync::{Notify, oneshot};

/// Clients work on the first answers of a batch while the others are made. Measured with 100 on one connection: an
/// eighth more puts a second than with all at once.
const ANSWERS_IN_A_ROW: usize = 16;

pub type Bell = Mailbox<Ring>;
pub type AnswerSender = oneshot::Sender<Result<Answer, ApiError>>;

pub enum Ring {
    /// A watch stream has something to send.
    Stream(Arc<Notify>),
    Answer(AnswerSender, Result<Answer, ApiError>),
}

impl Ring {
    fn deliver(self) {
        match self {
            Ring::Stream(stream) => stream.notify_one(),
            // Whoever asked may have gone.
            Ring::Answer(sender, answer) => drop(sender.send(answer)),
        }
    }
}

/// Wakes those whom the bell rings for, for as long as it runs.
pub async fn attend(bell: &Bell) {
    let mut rung = Vec::new();
    loop {
        bell.filled().await;
        bell.take(&mut rung);
        let mut answers = 0;
        for ring in rung.drain(..) {
            answers += usize::from(matches!(ring, Ring::Answer(..)));
            ring.deliver();
            if answers == ANSWERS_IN_A_ROW {
                answers = 0;
                yield_now().await;
            }
        }
    }
}

/// Who is to be woken, by thread; those that no thread wakes itself come without a bell.
#[derive(Default)]
#[must_use]
pub struct Woken(Vec<(Option<Arc<Bell>>, Vec<Ring>)>);

impl Woken {
    pub fn add(&mut self, bell: Option<&Arc<Bell>>, ring: Ring) {
        let which = bell.map(Arc::as_ptr);
        match self.0.iter_mut().find(|(other, _)| other.as_ref().map(Arc::as_ptr) == which) {
            Some((_, rings)) => rings.push(ring),
            None => self.0.push((bell.cloned(), vec![ring])),
        }
    }

    pub fn wake(&mut self) {
        for (bell, rings) in self.0.drain(..) {
            match bell {
                Some(bell) => bell.send_all(rings),
                None => rings.into_iter().for_each(Ring::deliver),
            }
        }
    }
}
