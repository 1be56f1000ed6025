//! A new sequencer's view change: collects the log positions of a majority, and fetches the most advanced
//! log.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use keypact_protocol::{Context, Lsn, NodeId, Plant, Sink, planted};

use super::{Body, Entry, Sequencer, SequencerRole, Timer, Viewstamp};

/// The progress of a collection.
#[derive(Debug)]
pub(super) struct Collection {
    /// The last viewstamp of each member that has promised to reject older epochs. This member is included
    /// once its own promise is durable.
    holds: BTreeMap<NodeId, Viewstamp>,
    /// The member whose log is being fetched, chosen once a majority has answered.
    source: Option<NodeId>,
}

impl Collection {
    pub(super) fn assert_invariants(&self, members: usize) {
        assert!(self.holds.len() <= members, "each member answers once");
        assert!(self.source.is_none_or(|source| self.holds.contains_key(&source)), "a source has answered");
    }
}

impl Sequencer {
    /// Starts the view change of a newly assigned sequencer: asks every other member to reject older epochs
    /// and report the end of its log.
    pub(super) fn collect(&mut self, now_ns: u64, out: &mut impl Sink<Self>) {
        assert!(self.hard.sequencer == Some(self.config.id), "the assignment was recorded");
        assert!(self.disk.hard > Lsn::ZERO, "the promise was written");
        self.counters.collections += 1;
        self.state = SequencerRole::Collecting(Collection { holds: BTreeMap::new(), source: None });
        self.ask_members(out);
        out.set_timer(Timer::Heartbeat, now_ns.saturating_add(self.config.heartbeat_ns()));
    }

    fn ask_members(&mut self, out: &mut impl Sink<Self>) {
        let SequencerRole::Collecting(collection) = &self.state else { return };
        let silent = self.config.others().filter(|member| !collection.holds.contains_key(member));
        for member in silent.collect::<Vec<_>>() {
            // Not early: the assignment must be durable first, or a restart could collect twice in this
            // epoch.
            out.send(member, self.message(Body::Collect));
        }
    }

    /// Repeats the unanswered collect and fetch requests.
    pub(super) fn collect_again(&mut self, out: &mut impl Sink<Self>) {
        self.ask_members(out);
        self.fetch(out);
    }

    pub(super) fn on_collect(&mut self, from: NodeId, out: &mut impl Sink<Self>) {
        if self.is_installing() {
            // A snapshot may replace the log at any moment. The sequencer retries.
            return;
        }
        let last = self.log.last();
        assert!(last.epoch <= self.hard.epoch, "no entry is from a future epoch");
        // The gate holds this until the promise and the reported log are durable.
        out.send(from, self.message(Body::Holds { last }));
    }

    /// Counts this member's own answer once its promise and log are durable, like any other member's.
    ///
    /// With several members this is redundant: peers answer only after the promise is durable, because the
    /// request waits for it, and commits count only durable copies. It matters in a group of one, which could
    /// otherwise open an epoch, forget it in a crash, and open it again.
    pub(super) fn count_own_hold(&mut self, context: Context, out: &mut impl Sink<Self>) {
        let (id, last) = (self.config.id, self.log.last());
        let is_written = self.disk.durable >= self.disk.last_append && !self.is_installing();
        let SequencerRole::Collecting(collection) = &mut self.state else { return };
        if !is_written {
            return;
        }
        collection.holds.insert(id, last);
        self.choose(context, out);
    }

    pub(super) fn on_holds(
        &mut self,
        from: NodeId,
        last: Viewstamp,
        context: Context,
        out: &mut impl Sink<Self>,
    ) {
        // An answer that arrives after the collection has ended is not needed.
        let SequencerRole::Collecting(collection) = &mut self.state else { return };
        if last.epoch > self.hard.epoch {
            self.counters.refused_contradictions += 1;
            return;
        }
        assert!(from != self.config.id, "the local answer is counted separately");
        collection.holds.insert(from, last);
        self.choose(context, out);
    }

    /// Once a majority has answered, opens the epoch or fetches the most advanced of their logs. That log has
    /// every committed entry, because each commit was held by a majority and any two majorities intersect.
    fn choose(&mut self, context: Context, out: &mut impl Sink<Self>) {
        let majority = self.config.majority();
        assert!(majority * 2 > self.config.members.len(), "any two majorities intersect");
        let id = self.config.id;
        let SequencerRole::Collecting(collection) = &mut self.state else { return };
        let own = collection.holds.contains_key(&id);
        if !own || (collection.holds.len() < majority && !planted(Plant::OpensWithoutCollecting)) {
            return;
        }
        if planted(Plant::OpensWithoutCollecting) {
            return self.open_epoch(context, out);
        }
        let latest = collection.holds.values().max().copied().expect("a majority is not empty");
        assert!(latest >= self.log.last(), "the local log is not ahead of all answers");
        if latest == self.log.last() {
            // Log matching: equal last viewstamps imply equal logs.
            return self.open_epoch(context, out);
        }
        assert!(collection.holds.len() >= majority, "a majority has promised");
        let is_latest = |member: &NodeId| collection.holds.get(member) == Some(&latest);
        if !collection.source.as_ref().is_some_and(is_latest) {
            self.counters.fetches += 1;
            collection.source = collection.holds.keys().copied().find(|member| is_latest(member));
            // Nothing has been matched against the new source yet. Fetching from a position matched against
            // another source could conflict forever, and the epoch would never open.
            self.agreed = 0;
            self.fetch(out);
        }
    }

    fn fetch(&mut self, out: &mut impl Sink<Self>) {
        let SequencerRole::Collecting(Collection { source: Some(source), .. }) = &self.state else { return };
        // The logs are equal up to the committed or already matched position.
        let after = self.committed.max(self.agreed);
        assert!(*source != self.config.id, "the local log is not fetched");
        assert!(after >= self.log.base().position, "compacted entries are not fetched");
        // Early: a request makes no claim about the disk.
        out.send_early(*source, self.message(Body::Fetch { after }));
    }

    pub(super) fn on_fetch(&mut self, from: NodeId, after: u64, out: &mut impl Sink<Self>) {
        assert!(matches!(self.state, SequencerRole::Member), "only a follower answers a fetch");
        let base = self.log.base().position;
        let body = match self.log.at(after) {
            Some(prev) => {
                let entries = self.log.batch(after + 1, self.config.max_batch_bytes, u64::MAX);
                Body::Fetched { prev, entries }
            }
            None if after < base => Body::Compacted { base },
            None => {
                self.counters.refused_contradictions += 1;
                return;
            }
        };
        out.send(from, self.message(body));
    }

    pub(super) fn on_fetched(
        &mut self,
        from: NodeId,
        prev: Viewstamp,
        entries: Vec<Entry>,
        context: Context,
        out: &mut impl Sink<Self>,
    ) {
        let SequencerRole::Collecting(collection) = &self.state else { return };
        if collection.source != Some(from) || self.log.at(prev.position) != Some(prev) || self.is_installing()
        {
            return;
        }
        let Ok(end) = self.append_entries(prev, entries, out) else { return };
        assert!(end >= prev.position, "fetched entries follow `prev`");
        let progress = end > self.agreed;
        self.agreed = self.agreed.max(end);
        let SequencerRole::Collecting(collection) = &self.state else { return };
        let latest = collection.holds.values().max().copied();
        if latest == Some(self.log.last()) {
            self.open_epoch(context, out);
        } else if progress {
            self.fetch(out);
        }
    }

    /// Notes that the entries that this member needs are compacted. It keeps asking until the catalog assigns
    /// a more advanced member.
    pub(super) fn on_compacted(&mut self, from: NodeId, base: u64) {
        if let SequencerRole::Collecting(collection) = &self.state
            && collection.source == Some(from)
            && base > self.committed
        {
            self.counters.too_far_behind += 1;
        }
    }
}
