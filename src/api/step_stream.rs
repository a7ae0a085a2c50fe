//! Builds a stream from a state and an async step function.
//!
//! The step runs only while the stream is polled. A response stream therefore needs no task or
//! channel of its own, and a client that does not read blocks only itself.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::codegen::tokio_stream::Stream;

type Step<T, S> = Pin<Box<dyn Future<Output = Option<(T, S)>> + Send>>;

pub struct Unfold<T, S, F> {
    step: F,
    /// The state between two steps. It is `None` while a step is running.
    state: Option<S>,
    running: Option<Step<T, S>>,
}

/// Creates a stream in which `step` turns a state into an item and the next state. The stream ends
/// when `step` returns `None`.
pub fn unfold<T, S, F, Fut>(state: S, step: F) -> Unfold<T, S, impl FnMut(S) -> Step<T, S>>
where
    F: Fn(S) -> Fut,
    Fut: Future<Output = Option<(T, S)>> + Send + 'static,
{
    let step = move |state| Box::pin(step(state)) as Step<T, S>;
    Unfold { step, state: Some(state), running: None }
}

impl<T, S, F> Stream for Unfold<T, S, F>
where
    S: Unpin,
    F: FnMut(S) -> Step<T, S> + Unpin,
{
    type Item = T;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let this = self.get_mut();
        if let Some(state) = this.state.take() {
            this.running = Some((this.step)(state));
        }
        let Some(running) = &mut this.running else { return Poll::Ready(None) };
        let outcome = std::task::ready!(running.as_mut().poll(cx));
        this.running = None;
        Poll::Ready(outcome.map(|(item, state)| {
            this.state = Some(state);
            item
        }))
    }
}

/// Flattens a stream of batches into a stream of single items.
pub struct Flat<T, S> {
    items: VecDeque<T>,
    steps: S,
}

pub fn flat<T, S>(steps: S) -> Flat<T, S> {
    Flat { items: VecDeque::new(), steps }
}

impl<T: Unpin, E, S: Stream<Item = Result<VecDeque<T>, E>> + Unpin> Stream for Flat<T, S> {
    type Item = Result<T, E>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<T, E>>> {
        loop {
            if let Some(item) = self.items.pop_front() {
                return Poll::Ready(Some(Ok(item)));
            }
            match std::task::ready!(Pin::new(&mut self.steps).poll_next(cx)) {
                Some(Ok(items)) => self.items = items,
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::codegen::tokio_stream::StreamExt as _;

    #[test]
    fn counts_and_stays_ended() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime.block_on(async {
            let mut stream =
                unfold(0, |n| async move { if n < 3 { Some((n * 10, n + 1)) } else { None } });
            let mut seen = Vec::new();
            while let Some(item) = stream.next().await {
                seen.push(item);
            }
            assert_eq!(seen, [0, 10, 20]);
            assert_eq!(stream.next().await, None);

            let step = |n| async move {
                let items = (0..n).collect::<VecDeque<i32>>();
                Some((if n < 3 { Ok(items) } else { Err("over") }, n + 1))
            };
            let flat: Vec<_> = flat(unfold(0, step)).take(4).collect().await;
            assert_eq!(flat, [Ok(0), Ok(0), Ok(1), Err("over")]);
        });
    }
}
