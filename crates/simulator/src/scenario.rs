//! Runs a scenario over many seeds and aggregates the results.

use std::ops::{ControlFlow, Range};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::trace::catch;
use crate::world::{Printer, Setup, World};
use crate::{Clients, Counters, FaultCounts, Observer, Process, Random, Tally, TraceHash, Violation};

/// A recipe for randomized simulations: the system under test, its workload and its checks.
pub trait Scenario: Sync {
    /// The system under test.
    type Process: Process;
    /// The workload.
    type Clients: Clients<Self::Process>;
    /// The cluster-wide invariant checks.
    type Observer: Observer<Self::Process>;

    /// Returns the scenario's name for `keypact sim --scenario`.
    fn name(&self) -> &'static str;

    /// Builds the setup for one seed. All random choices must come from `random`.
    fn setup(&self, random: &mut Random) -> Setup<Self::Process, Self::Clients, Self::Observer>;

    /// Runs additional checks, such as a linearizability checker, after `world` has finished without a
    /// violation. Returns how many histories were checked. The default checks nothing.
    ///
    /// # Errors
    /// The violated property.
    fn judge(
        &self,
        world: &World<Self::Process, Self::Clients, Self::Observer>,
    ) -> Result<Judged, Violation> {
        let _ = world;
        Ok(Judged::default())
    }

    /// Adds coverage counters that follow from the finished `world` as a whole.
    #[doc(hidden)]
    fn count_run(
        &self,
        world: &World<Self::Process, Self::Clients, Self::Observer>,
        counters: &mut Counters,
    ) {
        let _ = (world, counters);
    }

    /// Returns the coverage counters that must be nonzero after many seeds. Reports list them even at 0.
    fn sometimes(&self) -> &'static [&'static str] {
        &[]
    }
}

/// Counts of the histories that a scenario passed to a checker without finding a violation.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Judged {
    /// The histories found valid.
    pub right: u64,
    /// The histories on which the checker reached its limits without a verdict.
    pub undecided: u64,
}

impl Judged {
    /// Returns a count of `histories` valid histories and no undecided ones.
    #[must_use]
    pub const fn all_right(histories: u64) -> Judged {
        Judged { right: histories, undecided: 0 }
    }
}

impl core::ops::AddAssign for Judged {
    fn add_assign(&mut self, other: Judged) {
        self.right += other.right;
        self.undecided += other.undecided;
    }
}

/// A seed whose run ended in a violation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// The seed, which reproduces the failure with [`run_seed`] on the same code.
    pub seed: u64,
    /// The first violation in the run.
    pub violation: Violation,
}

/// The aggregated results of one or more seeds.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// The number of seeds run.
    pub seeds: u64,
    /// The total simulated time, in nanoseconds.
    pub simulated_ns: u64,
    /// The number of peer messages that reached a running process.
    pub delivered: u64,
    /// The number of input batches that processes handled.
    pub steps: u64,
    /// The client operations, by outcome.
    pub operations: Tally,
    /// The injected faults, by kind.
    pub faults: FaultCounts,
    /// The coverage counters.
    pub sometimes: Counters,
    /// The histories that [`Scenario::judge`] checked.
    pub histories: Judged,
    /// The failed seeds, in ascending order.
    pub failures: Vec<Failure>,
    /// A hash of all the seeds' traces, independent of the order in which they ran.
    pub trace_hash: u64,
}

impl Report {
    /// Adds the counts, failures and trace hash of `other` to this report.
    pub fn merge(&mut self, other: &Report) {
        self.seeds += other.seeds;
        self.simulated_ns += other.simulated_ns;
        self.delivered += other.delivered;
        self.steps += other.steps;
        self.operations.ok += other.operations.ok;
        self.operations.failed += other.operations.failed;
        self.operations.unknown += other.operations.unknown;
        self.faults.merge(&other.faults);
        self.sometimes.merge(&other.sometimes);
        self.histories += other.histories;
        self.failures.extend(other.failures.iter().cloned());
        self.failures.sort_by_key(|failure| failure.seed);
        self.trace_hash = self.trace_hash.wrapping_add(other.trace_hash);
    }

    /// Returns those of `names` whose coverage counter is 0 or absent.
    #[must_use]
    pub fn never(&self, names: &[&'static str]) -> Vec<&'static str> {
        names.iter().copied().filter(|name| self.sometimes.of(name) == 0).collect()
    }
}

/// These seeds are *siblings*: each thousand has the setup of one lower seed, with other schedules and faults.
const SIBLINGS: Range<u64> = 1_000_000_000_000..1_000_100_000_000;
const SIBLINGS_PER_SETUP: u64 = 1_000;

/// The seed whose setup this one uses. For 1,000,000,943,017 that is 943.
fn setup_seed(seed: u64) -> u64 {
    if SIBLINGS.contains(&seed) { (seed - SIBLINGS.start) / SIBLINGS_PER_SETUP } else { seed }
}

/// Runs and checks `scenario` for one seed. If `printer` is given, it receives a line for every event. A
/// violation or a panic in the run is returned as a [`Failure`] in the report.
#[must_use]
pub fn run_seed<S: Scenario>(scenario: &S, seed: u64, printer: Option<Printer>) -> Report {
    let setup = scenario.setup(&mut Random::new(setup_seed(seed) ^ 0x5bd1_e995_7b93_15c7));
    let mut world = World::new(setup, seed);
    if let Some(printer) = printer {
        world.print_to(printer);
    }
    let mut report = Report { seeds: 1, ..Report::default() };
    let verdict = world.run().and_then(|()| {
        catch(|| scenario.judge(&world)).unwrap_or_else(|panic| Err(Violation::new("no-panic", panic)))
    });
    match verdict {
        Ok(histories) => report.histories = histories,
        Err(violation) => report.failures.push(Failure { seed, violation }),
    }
    report.simulated_ns = world.now_ns();
    report.delivered = world.delivered();
    report.steps = world.steps();
    report.operations = world.clients().tally();
    report.faults = world.faults().clone();
    report.sometimes = world.counters().clone();
    scenario.count_run(&world, &mut report.sometimes);
    for name in scenario.sometimes() {
        report.sometimes.add(name, 0);
    }
    let mut hash = TraceHash::default();
    hash.add(seed);
    hash.add(world.trace_hash());
    report.trace_hash = hash.value();
    report
}

/// Runs the seeds `first..first + count` on `threads` threads, and returns the merged report.
///
/// `each` receives every seed's report as it finishes. If it returns `Break`, no further seeds start, but
/// those already running are still included.
pub fn run_seeds<S: Scenario>(
    scenario: &S,
    first: u64,
    count: u64,
    threads: usize,
    each: impl FnMut(&Report) -> ControlFlow<()> + Send,
) -> Report {
    let next = AtomicU64::new(0);
    let ended = AtomicBool::new(false);
    let shared = Mutex::new((Report::default(), each));
    std::thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            scope.spawn(|| {
                while !ended.load(Ordering::Relaxed) {
                    let offset = next.fetch_add(1, Ordering::Relaxed);
                    if offset >= count {
                        return;
                    }
                    let report = run_seed(scenario, first.wrapping_add(offset), None);
                    let mut shared = shared.lock().expect("no thread panics while holding the lock");
                    let (total, each) = &mut *shared;
                    total.merge(&report);
                    if each(&report).is_break() {
                        ended.store(true, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    shared.into_inner().expect("every thread has ended").0
}

#[cfg(test)]
mod tests {
    use super::setup_seed;

    #[test]
    fn a_thousand_siblings_share_the_setup_of_one_seed() {
        let seeds = [943, 1_000_000_943_000, 1_000_000_943_999, 1_000_000_944_000, 1_000_100_000_000];
        assert_eq!(seeds.map(setup_seed), [943, 943, 943, 944, 1_000_100_000_000]);
    }
}
