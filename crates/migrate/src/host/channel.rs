//! Channels between the host's threads, each with one sender. The methods are those of the standard library.
#![allow(clippy::disallowed_methods, reason = "this wraps the standard library's channels")]

pub(crate) use std::sync::mpsc::RecvTimeoutError;
use std::sync::mpsc::{self, SendError, TryRecvError, TrySendError};
use std::time::Duration;

use super::{Event, simulation};

/// Happens whenever one end of a channel takes a step, or is dropped.
#[derive(Clone, Default)]
struct Activity(Event);

impl Drop for Activity {
    fn drop(&mut self) {
        self.0.signal();
    }
}

enum Queue<T> {
    Unbounded(mpsc::Sender<T>),
    Bounded(mpsc::SyncSender<T>),
}

pub(crate) struct Sender<T>(Queue<T>, Activity);

pub(crate) struct Receiver<T>(mpsc::Receiver<T>, Activity);

pub(crate) fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let ((sender, receiver), activity) = (mpsc::channel(), Activity::default());
    (Sender(Queue::Unbounded(sender), activity.clone()), Receiver(receiver, activity))
}

pub(crate) fn sync_channel<T>(bound: usize) -> (Sender<T>, Receiver<T>) {
    assert!(
        bound > 0,
        "a simulated receiver is never inside the real channel, so a message needs room there"
    );
    let ((sender, receiver), activity) = (mpsc::sync_channel(bound), Activity::default());
    (Sender(Queue::Bounded(sender), activity.clone()), Receiver(receiver, activity))
}

impl<T> Sender<T> {
    pub(crate) fn send(&self, mut message: T) -> Result<(), SendError<T>> {
        let Activity(event) = &self.1;
        match (&self.0, simulation()) {
            (Queue::Unbounded(sender), _) => sender.send(message)?,
            (Queue::Bounded(sender), None) => sender.send(message)?,
            (Queue::Bounded(sender), Some(simulation)) => loop {
                match sender.try_send(message) {
                    Ok(()) => break,
                    Err(TrySendError::Full(returned)) => message = returned,
                    Err(TrySendError::Disconnected(returned)) => return Err(SendError(returned)),
                }
                simulation.wait(Some(event), None);
            },
        }
        event.signal();
        Ok(())
    }
}

impl<T> Receiver<T> {
    fn try_recv(&self) -> Result<T, TryRecvError> {
        self.0.try_recv().inspect(|_| self.1.0.signal())
    }

    fn receive(&self, timeout: Option<Duration>) -> Result<T, RecvTimeoutError> {
        let Some(simulation) = simulation() else {
            return timeout.map_or_else(|| Ok(self.0.recv()?), |timeout| self.0.recv_timeout(timeout));
        };
        let deadline = timeout.map(|timeout| simulation.now() + timeout);
        loop {
            match self.try_recv() {
                Ok(message) => return Ok(message),
                Err(TryRecvError::Disconnected) => return Err(RecvTimeoutError::Disconnected),
                Err(_) if deadline.is_some_and(|deadline| deadline <= simulation.now()) => {
                    return Err(RecvTimeoutError::Timeout);
                }
                Err(_) => simulation.wait(Some(&self.1.0), deadline),
            }
        }
    }

    pub(crate) fn recv_timeout(&self, timeout: Duration) -> Result<T, RecvTimeoutError> {
        self.receive(Some(timeout))
    }

    pub(crate) fn try_iter(&self) -> impl Iterator<Item = T> {
        std::iter::from_fn(|| self.try_recv().ok())
    }
}

/// Waits for each message, and ends once the sender is dropped.
impl<T> Iterator for Receiver<T> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        self.receive(None).ok()
    }
}
