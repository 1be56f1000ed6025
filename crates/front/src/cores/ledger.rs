//! Keeps the counters of all cores of a service, so that no counter of the host falls while one core survives.
//!
//! Each core has an *account*, and sends it to its siblings once a second and for each `INFO`. Three rules keep the sum from falling:
//!
//! 1. The siblings keep the account of a core that has ended, and its next process inherits it.
//! 2. A core adds only the rises of its own counters. Those of a partition would otherwise leave with the partition.
//! 3. A core tells its siblings what it has shown to a client, and none shows less. They may have different last reports of a core
//!    that hangs.
//!
//! `CONFIG RESETSTAT` begins a new *period*. Every message names its period, so a core that has missed a reset makes up for it.

use keypact_node::internal::sorted::SortedMap;
use keypact_protocol::NodeId;
use serde::{Deserialize, Serialize};

use super::sheet::{Gauges, Key, Merge, MergedGauges, Sheet, Totals};

/// Identifies the service from its start until all of its cores have ended. The cores agree on the earliest that any of them knows.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Run {
    /// By the monotonic clock, which the processes of a machine share.
    pub(crate) started_ns: u64,
    pub(crate) id: String,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Account {
    /// A random number for each process.
    process: u64,
    /// What the core's earlier processes have counted.
    inherited: Totals,
    /// What this process has counted.
    counted: Totals,
}

impl Account {
    /// Takes from another copy of the same core's account what this process has to inherit.
    fn inherit(&mut self, other: &Account) {
        let mut earlier = other.inherited.clone();
        if other.process != self.process {
            earlier.add_all(&other.counted);
        }
        self.inherited.raise_to(&earlier);
    }
}

/// What is known about one period. A message has a part of it.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Books {
    period: u64,
    /// By the ids of their nodes.
    accounts: SortedMap<u64, Account>,
    /// The highest values that a client may have seen.
    shown: Totals,
}

impl Books {
    /// Goes on to a later period.
    fn advance(&mut self, period: u64) {
        self.period = period;
        self.shown.reset();
        for account in self.accounts.values_mut() {
            account.inherited.reset();
            account.counted.reset();
        }
    }

    /// Takes what the sibling `from` knows about the same period.
    fn merge(&mut self, own: NodeId, from: NodeId, other: &Books) {
        debug_assert_eq!(self.period, other.period, "counts of different periods do not mix");
        self.shown.raise_to(&other.shown);
        for (&core, received) in &other.accounts {
            match self.accounts.get_mut(&core) {
                Some(known) if core == own.0 => known.inherit(received),
                Some(known) if core == from.0 => {
                    let earlier = std::mem::replace(known, received.clone());
                    known.inherit(&earlier);
                }
                // Only a core itself can tell which of its processes is the later one.
                Some(_) => {}
                None => _ = self.accounts.insert(core, received.clone()),
            }
        }
    }
}

/// A message from one ledger to another.
#[derive(Serialize, Deserialize)]
pub(crate) struct Entry {
    run: Run,
    books: Books,
    /// The sender's gauges, if this is a report.
    gauges: Option<Gauges>,
}

/// What a core must do after an [`Entry`].
#[derive(Default)]
pub(crate) struct Consequences {
    /// The service's statistics were reset, and so must be this core's own.
    pub(crate) must_reset: bool,
    /// The sender is another process than before.
    pub(crate) has_restarted: bool,
    /// What the sender lacks.
    pub(super) reply: Option<Entry>,
}

/// The figures of a whole host at one moment.
pub(crate) struct HostFigures {
    pub(crate) run: Run,
    /// The counters and the peaks.
    pub(crate) totals: Totals,
    pub(crate) gauges: SortedMap<String, u64>,
}

impl HostFigures {
    pub(crate) fn get(&self, name: &str, merge: Merge) -> u64 {
        self.gauges.get(name).copied().unwrap_or_else(|| self.totals.get(&Key::of_field(name, merge)))
    }
}

pub(super) struct Ledger {
    own: NodeId,
    run: Run,
    books: Books,
    /// The period before, for an `INFO` that a reset has overtaken while it waited for the siblings.
    closed: Option<Books>,
    gauges: SortedMap<NodeId, Gauges>,
    /// This core's counters as they were last read.
    last_read: Totals,
}

impl Ledger {
    pub(super) fn new(own: NodeId, process: u64, run: Run) -> Ledger {
        let accounts = [(own.0, Account { process, ..Account::default() })].into();
        Ledger {
            own,
            run,
            books: Books { accounts, ..Books::default() },
            closed: None,
            gauges: SortedMap::new(),
            last_read: Totals::default(),
        }
    }

    pub(super) fn period(&self) -> u64 {
        self.books.period
    }

    /// Begins a later period. The caller resets this core's own statistics.
    pub(super) fn advance(&mut self, period: u64) {
        self.closed = Some(self.books.clone());
        self.books.advance(period);
        self.last_read.reset();
    }

    /// Takes this core's present figures, and returns the report for its siblings.
    pub(super) fn record(&mut self, sheet: Sheet) -> Entry {
        let account = self.books.accounts.get_mut(&self.own.0).expect("a ledger has its own account");
        for (key, number) in sheet.counters.iter() {
            account.counted.add(key.clone(), number.saturating_sub(self.last_read.get(key)));
        }
        let accounts = [(self.own.0, account.clone())].into();
        self.last_read = sheet.counters;
        self.gauges.insert(self.own, sheet.gauges.clone());
        // The receiver may have been silent when these were shown.
        let shown = self.books.shown.clone();
        let books = Books { period: self.books.period, accounts, shown };
        Entry { run: self.run.clone(), books, gauges: Some(sheet.gauges) }
    }

    pub(super) fn receive(&mut self, from: NodeId, entry: Entry) -> Consequences {
        let Entry { run, mut books, gauges } = entry;
        if run < self.run {
            self.run = run;
        }
        let must_reset = books.period > self.books.period;
        if must_reset {
            self.advance(books.period);
        }
        if let Some(closed) = self.closed.as_mut().filter(|closed| closed.period == books.period) {
            closed.merge(self.own, from, &books);
        }
        if books.period < self.books.period {
            books.advance(self.books.period);
        }
        let process_of = |books: &Books| books.accounts.get(&from.0).map(|account| account.process);
        let known_process = process_of(&self.books);
        self.books.merge(self.own, from, &books);
        let is_new = known_process != process_of(&self.books);
        let has_restarted = is_new && known_process.is_some();
        let lacks_inheritance = |(sent, known): (&Account, &Account)| sent.inherited != known.inherited;
        let is_behind =
            books.accounts.get(&from.0).zip(self.books.accounts.get(&from.0)).is_some_and(lacks_inheritance);
        // Only a report is answered, so that no two ledgers keep answering each other.
        let Some(gauges) = gauges else { return Consequences { must_reset, has_restarted, reply: None } };
        let is_first_report = self.gauges.insert(from, gauges).is_none();
        let needs_books = is_new || is_behind || is_first_report;
        let reply =
            needs_books.then(|| Entry { run: self.run.clone(), books: self.books.clone(), gauges: None });
        Consequences { must_reset, has_restarted, reply }
    }

    /// The host's figures for a client that has asked in `period`, and the entry that the siblings must get before that client's reply.
    pub(super) fn show(&mut self, period: u64, is_running: impl Fn(NodeId) -> bool) -> (HostFigures, Entry) {
        let running = self.gauges.iter().filter(|(core, _)| is_running(**core));
        let MergedGauges { numbers: gauges, peaks: mut totals } = MergedGauges::of(running.map(|(_, it)| it));
        let books = self.closed.as_mut().filter(|closed| closed.period == period).unwrap_or(&mut self.books);
        for account in books.accounts.values() {
            totals.add_all(&account.inherited);
            totals.add_all(&account.counted);
        }
        totals.raise_to(&books.shown);
        books.shown = totals.clone();
        let shown = Books { period: books.period, accounts: SortedMap::new(), shown: totals.clone() };
        let entry = Entry { run: self.run.clone(), books: shown, gauges: None };
        (HostFigures { run: self.run.clone(), totals, gauges }, entry)
    }
}

#[cfg(test)]
mod tests;
