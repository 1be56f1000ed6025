//! The host's threads. The functions are those of the standard library.
#![allow(clippy::disallowed_methods, reason = "this wraps the operating system's threads")]

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::thread;
use std::time::Duration;

use super::{Event, simulation, within};

pub fn sleep(duration: Duration) {
    match simulation() {
        Some(simulation) => simulation.wait(None, Some(simulation.now() + duration)),
        None => thread::sleep(duration),
    }
}

/// The end of a thread, if that is simulated. The real thread outlives it by a moment.
#[derive(Clone)]
struct End(Option<Event>);

impl End {
    fn has_happened(&self) -> Option<bool> {
        self.0.as_ref().map(|event| event.count() > 0)
    }

    fn wait(&self) {
        while let (Some(false), Some(simulation)) = (self.has_happened(), simulation()) {
            simulation.wait(self.0.as_ref(), None);
        }
    }
}

/// Makes `body` a thread of the current simulation, if there is one.
fn adopt<T>(body: impl FnOnce() -> T + Send) -> (End, impl FnOnce() -> T + Send) {
    let simulated = simulation().map(|simulation| (simulation.add_thread(), Event::default(), simulation));
    let end = End(simulated.as_ref().map(|(_, end, _)| end.clone()));
    (end, move || {
        let Some((thread, end, simulation)) = simulated else { return body() };
        let run = AssertUnwindSafe(|| {
            simulation.begin_thread(thread);
            body()
        });
        let result = within(simulation.clone(), || catch_unwind(run));
        if let Err(panic) = &result {
            simulation.abort(&**panic);
        }
        end.signal();
        simulation.end_thread(thread);
        result.unwrap_or_else(|panic| resume_unwind(panic))
    })
}

pub struct JoinHandle<T>(thread::JoinHandle<T>, End);

pub fn spawn<T: Send + 'static>(body: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let (end, body) = adopt(body);
    JoinHandle(thread::spawn(body), end)
}

impl<T> JoinHandle<T> {
    pub(crate) fn is_finished(&self) -> bool {
        self.1.has_happened().unwrap_or_else(|| self.0.is_finished())
    }

    pub(crate) fn join(self) -> thread::Result<T> {
        self.1.wait();
        self.0.join()
    }
}

pub(crate) struct Scope<'scope, 'env> {
    threads: &'scope thread::Scope<'scope, 'env>,
    ends: RefCell<Vec<End>>,
}

pub(crate) fn scope<'env, T>(body: impl for<'scope> FnOnce(&Scope<'scope, 'env>) -> T) -> T {
    thread::scope(|threads| {
        let scope = Scope { threads, ends: RefCell::default() };
        // The real scope waits for its threads, which a simulation must therefore have ended or killed.
        let result = catch_unwind(AssertUnwindSafe(|| body(&scope))).unwrap_or_else(|panic| {
            simulation().inspect(|simulation| simulation.abort(&*panic));
            resume_unwind(panic)
        });
        scope.ends.take().iter().for_each(End::wait);
        result
    })
}

pub(crate) struct ScopedJoinHandle<'scope, T>(thread::ScopedJoinHandle<'scope, T>, End);

impl<'scope> Scope<'scope, '_> {
    pub(crate) fn spawn<T: Send + 'scope>(
        &self,
        body: impl FnOnce() -> T + Send + 'scope,
    ) -> ScopedJoinHandle<'scope, T> {
        let (end, body) = adopt(body);
        self.ends.borrow_mut().push(end.clone());
        ScopedJoinHandle(self.threads.spawn(body), end)
    }
}

impl<T> ScopedJoinHandle<'_, T> {
    pub(crate) fn is_finished(&self) -> bool {
        self.1.has_happened().unwrap_or_else(|| self.0.is_finished())
    }

    pub(crate) fn join(self) -> thread::Result<T> {
        self.1.wait();
        self.0.join()
    }
}
