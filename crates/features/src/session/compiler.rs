//! Compiles the scripts that this node's clients send, and keeps their sources for `EVALSHA`.
//!
//! Compilation cannot be interrupted. A source that does not fit the turn's budget is compiled in a job, and its command starts afterwards.

use std::collections::VecDeque;

use bytes::Bytes;
use keypact_data::internal::{COMPILE_NS_PER_BYTE, Selects};
use keypact_data::script::{self, Digest, Engine};
use keypact_resp::ErrorReply;
use keypact_router::Services;
use keypact_shared::ids::SessionId;
use keypact_shared::jobs::{Lane, Output};
use keypact_support::sorted::{SortedMap, SortedSet};

use crate::command::tag;

/// The oldest script leaves the cache beyond either limit.
const MAX_CACHED_BYTES: usize = 64 << 20;
const MAX_CACHED_SCRIPTS: usize = 100_000;

/// What a job returns.
type Compiled = (Engine, Digest, Vec<u8>, Result<(), ErrorReply>);

#[derive(Default)]
pub(super) struct Compiler {
    sources: SortedMap<Digest, (Vec<u8>, Selects)>,
    order: VecDeque<Digest>,
    bytes: usize,
    flush_mark: Option<Bytes>,
    /// The digest of the source that was last asked for, which is usually asked for again.
    latest: Option<Digest>,
    /// The connections that wait for each job.
    compiling: SortedMap<Digest, SortedSet<SessionId>>,
    /// The source that a job has just found faulty, for the commands that waited for it.
    rejected: Option<(Digest, ErrorReply)>,
}

impl Compiler {
    pub(super) fn len(&self) -> usize {
        self.sources.len()
    }

    pub(super) fn source(&self, digest: &[u8]) -> Option<&[u8]> {
        self.find(digest).map(|(source, _)| source)
    }

    pub(super) fn find(&self, digest: &[u8]) -> Option<(&[u8], Selects)> {
        self.sources.get(digest).map(|(source, selects)| (&source[..], *selects))
    }

    /// Empties the cache if the mark of the last `SCRIPT FLUSH` has changed.
    pub(super) fn follow_flushes(&mut self, mark: Option<&Bytes>) {
        if mark != self.flush_mark.as_ref() {
            let compiling = core::mem::take(&mut self.compiling);
            *self = Compiler { flush_mark: mark.cloned(), compiling, ..Compiler::default() };
        }
    }

    fn digest(&mut self, source: &[u8]) -> Digest {
        let known = self.latest.filter(|latest| self.source(latest) == Some(source));
        *self.latest.insert(known.unwrap_or_else(|| script::digest(source)))
    }

    /// Whether [`Compiler::cache`] may be called for this source now. If not, [`Compiler::on_compiled`] names the connection later.
    pub(super) fn admits(&mut self, cx: &mut Services<'_>, session: SessionId, source: &[u8]) -> bool {
        let digest = self.digest(source);
        if let Some(waiting) = self.compiling.get_mut(&digest) {
            waiting.insert(session);
            return false;
        }
        let cost_ns = source.len() as u64 * COMPILE_NS_PER_BYTE;
        if self.sources.contains_key(&digest)
            || self.rejection(&digest).is_some()
            || cx.jobs_mut().admit_inline(cost_ns)
        {
            return true;
        }
        self.compiling.insert(digest, SortedSet::from([session]));
        let mut engine = cx.borrow_engine();
        let source = source.to_vec();
        cx.submit_job(tag::COMPILER, Lane::Compilation, cost_ns, move || -> Compiled {
            let result = engine.load_script(&digest, &source);
            (engine, digest, source, result)
        });
        false
    }

    /// Returns the connections that waited.
    pub(super) fn on_compiled(&mut self, cx: &mut Services<'_>, output: Output) -> SortedSet<SessionId> {
        let (engine, digest, source, result): Compiled = output.take();
        cx.return_engine(engine);
        match result {
            Ok(()) => _ = self.insert(digest, source),
            Err(error) => self.rejected = Some((digest, error)),
        }
        self.compiling.remove(&digest).unwrap_or_default()
    }

    fn rejection(&self, digest: &Digest) -> Option<&ErrorReply> {
        self.rejected.as_ref().filter(|(rejected, _)| rejected == digest).map(|(_, error)| error)
    }

    /// Compiles a script, unless it is known, and keeps it.
    pub(super) fn cache(
        &mut self,
        cx: &mut Services<'_>,
        source: &[u8],
    ) -> Result<(Digest, Selects), ErrorReply> {
        let digest = self.digest(source);
        if let Some(error) = self.rejection(&digest) {
            return Err(error.clone());
        }
        if let Some((_, selects)) = self.sources.get(&digest) {
            return Ok((digest, *selects));
        }
        let mut engine = cx.borrow_engine();
        let result = engine.load_script(&digest, source);
        cx.return_engine(engine);
        result?;
        Ok((digest, self.insert(digest, source.to_vec())))
    }

    fn insert(&mut self, digest: Digest, source: Vec<u8>) -> Selects {
        if let Some((_, selects)) = self.sources.get(&digest) {
            return *selects;
        }
        let selects = Selects::of(&source);
        self.bytes += source.len();
        self.sources.insert(digest, (source, selects));
        self.order.push_back(digest);
        while (self.bytes > MAX_CACHED_BYTES || self.order.len() > MAX_CACHED_SCRIPTS)
            && let Some(oldest) = self.order.pop_front()
        {
            self.bytes -= self.sources.remove(&oldest).map_or(0, |(source, _)| source.len());
        }
        assert!(self.order.len() == self.sources.len(), "each cached script has one place in the order");
        selects
    }
}
