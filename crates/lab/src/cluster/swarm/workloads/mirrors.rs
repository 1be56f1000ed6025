//! Readers that copy whole keyspaces from their change feeds, with the keys of all other workloads. Client 0 adds writes of every type.
//! Some readers are named, so that a drop of one of their keyspaces closes it first. In some seeds all readers are *watchers*: they block
//! at the same node for only some keys, so that they share one read. Where feeds are small, the other readers are named and slow, and
//! so get their changes from the nodes' disks.
//!
//! | property | must hold |
//! |---|---|
//! | `mirror-accepts` | Redis would accept each change |
//! | `gap-has-cause` | `FEEDLOST` needs a fault of the cache since the reader began; `FEEDGAP` needs that, small feeds, a fault of a scanned replica, or a request that has since started one of its feeds again |
//! | `mirror-equals-store` | finally the mirror equals a fresh scan; so do its times, unless wrong clocks caused a rebase before the upgrade |

use keypact_checker::internal::Mirror;
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value};
use keypact_simulator::{Random, SECOND_NS, Violation};

use crate::clients::{self, Answer, Span, Workload, require, unexpected};
use crate::cluster::feeds::change::{Change, each, parse, received};
use crate::cluster::feeds::commands::{BLOCK_MS, Generation};
use crate::cluster::history::items;
use crate::cluster::swarm::stage::{Class, Keyspace, SCAN_LEASE_NS, Shared, Site, Stage, think_ns};
use crate::exemptions::Exemption;

type Client<'a> = clients::Client<'a, ()>;

/// The readers follow this client.
const WRITER: usize = 0;
const FIRST_READER: usize = 1;
const READERS: usize = 2;
/// The node at which watchers meet.
const WATCHED_NODE: NodeId = NodeId(1);
/// A scan hides an expired key before the feed has its removal, so the two may differ for this long without a change.
const SETTLE_NS: u64 = 8 * SECOND_NS;
/// The size of the values that make a small feed overflow.
const FILLER_BYTES: usize = 1_500;
const PATTERNS: [&str; 3] = ["*[0-3]", "*[a-m4-6]", "*[^0-3a-m]"];

/// A scan in progress.
struct Scan {
    cursor: String,
    mirror: Mirror,
    /// When its first page was last asked for.
    began_ns: u64,
}

impl Scan {
    fn is_at_start(&self) -> bool {
        self.cursor == "0"
    }
}

#[derive(Default)]
struct Reader {
    /// The names of its keyspaces, separated by commas. Empty before it starts.
    keyspaces: String,
    sites: Vec<Site>,
    /// When it last asked for the first page of its copy.
    began_ns: u64,
    is_named: bool,
    /// It falls behind what the feeds hold in memory. A name of its own makes the nodes keep the rest on disk.
    slow_name: Option<String>,
    /// After its scan, it reads nothing until the faults and operations have ended.
    is_paused: bool,
    /// The `MATCH` option of a watcher, or nothing.
    filter: String,
    scan: Option<Scan>,
    /// The cursor of the feed, and the keys before it.
    copy: Option<(String, Mirror)>,
    /// The result of a later scan, which the copy must equal if the feed has nothing more.
    audit: Option<Mirror>,
    differs_since_ns: Option<u64>,
    is_finished: bool,
}

fn apply(mirror: &mut Mirror, changes: &[Change]) -> Result<(), Violation> {
    for change in changes {
        let result = mirror.apply(&change.keyspace, change.key.as_deref(), &change.operation, &change.values);
        if let Err(error) = result {
            return Err(Violation::new("mirror-accepts", format!("{change:?} is refused, because {error}")));
        }
    }
    Ok(())
}

impl Reader {
    fn start(stage: &Stage, index: usize, is_watcher: bool, random: &mut Random) -> Reader {
        let all = (0..stage.keyspaces.len()).map(|at| stage.site(at));
        let mut sites: Vec<Site> =
            all.filter(|site| stage.keyspace(*site).class != Class::Convergent).collect();
        let count = if is_watcher {
            // Watchers often have the same keyspaces, and of those only `default` is sure to exist.
            random.pick(&[1, 3, 3])
        } else {
            random.shuffle(&mut sites);
            random.pick(&[1, 2, 3, 8])
        };
        sites.truncate(count);
        let names: Vec<&str> = sites.iter().map(|site| &*stage.keyspace(*site).name).collect();
        let is_slow = stage.has_small_feeds && !is_watcher;
        let is_named = random.chance(150_000);
        let is_paused = is_slow && random.chance(600_000);
        let filter = if is_watcher { format!("MATCH {}", random.pick(&PATTERNS)) } else { String::new() };
        let mut reader = Reader {
            keyspaces: names.join(","),
            sites,
            is_named,
            slow_name: is_slow.then(|| format!("slow{index}")),
            is_paused,
            filter,
            ..Reader::default()
        };
        reader.begin_scan();
        reader
    }

    fn begin_scan(&mut self) {
        self.scan = Some(Scan { cursor: "0".to_owned(), mirror: Mirror::default(), began_ns: 0 });
    }

    /// Only the reply to the last command counts.
    fn commands(&self, random: &mut Random) -> Vec<String> {
        match (&self.scan, &self.copy) {
            (Some(scan), _) => self.scan_commands(scan, random),
            (None, Some((cursor, _))) => self.read_commands(cursor, random),
            (None, None) => unreachable!("a reader begins with a scan"),
        }
    }

    fn scan_commands(&self, scan: &Scan, random: &mut Random) -> Vec<String> {
        let Reader { keyspaces, filter, .. } = self;
        let is_first_call = self.copy.is_none() && scan.is_at_start();
        if is_first_call && let Some(name) = &self.slow_name {
            return vec![
                format!("FEED SAVE {keyspaces} {name} $"),
                format!("FEED SCAN {keyspaces} 0 COUNT 20"),
            ];
        }
        let count = random.pick(&[20, 1_000]);
        vec![format!("FEED SCAN {keyspaces} {} {filter} COUNT {count}", scan.cursor)]
    }

    fn read_commands(&self, cursor: &str, random: &mut Random) -> Vec<String> {
        let Reader { keyspaces, filter, .. } = self;
        if let Some(name) = &self.slow_name {
            let count = random.pick(&[3, 20, 1_000]);
            return vec![
                format!("FEED SAVE {keyspaces} {name} {cursor}"),
                format!("FEED READ {keyspaces} {cursor} COUNT {count}"),
            ];
        }
        let mut commands = Vec::new();
        if self.is_named && random.chance(300_000) {
            commands.push(format!("FEED SAVE {keyspaces} mirror {cursor}"));
        }
        let is_watcher = !filter.is_empty();
        let block = if is_watcher {
            format!("BLOCK {BLOCK_MS}")
        } else if random.chance(500_000) {
            "BLOCK 100".to_owned()
        } else {
            String::new()
        };
        commands.push(format!("FEED READ {keyspaces} {cursor} {filter} {block}"));
        commands
    }

    fn failed(&mut self, error: &ErrorReply, call: Span, stage: &Stage) -> Result<(), Violation> {
        let any = |fits: fn(&Keyspace) -> bool| self.sites.iter().any(|site| fits(stage.keyspace(*site)));
        // The reader keeps its names through a swap.
        let mut sites = Vec::new();
        if any(Keyspace::is_swapped) {
            let swapped = (0..stage.keyspaces.len()).filter(|at| stage.keyspaces[*at].is_swapped());
            sites.extend(swapped.map(|at| stage.site(at)));
        }
        sites.extend(&self.sites);
        if stage.explains(error, &sites, call) {
            return Ok(());
        }
        let faults = &stage.faults;
        let scope = stage.scope(&sites, call.node);
        let reading = Span { sent_ns: self.began_ns, ..call };
        let mut is_asynchronous = || {
            sites.retain(|site| stage.keyspace(*site).class == Class::Cache);
            let may_have_failed_over =
                !sites.is_empty() && faults.has_disturbed(&stage.scope(&sites, None), reading);
            Exemption::AsynchronousFeed.applies(may_have_failed_over)
        };
        let has_cause = match &*error.code {
            "NOFEED" => {
                Exemption::MissingFeed.applies(any(|each| each.may_have_left))
                    || Exemption::WithoutCatalog.applies(faults.has_disturbed(&scope, call))
            }
            "FEEDGAP" => {
                let is_interrupted = self.scan.as_ref().is_some_and(|scan| {
                    call.now_ns >= scan.began_ns + SCAN_LEASE_NS
                        || faults.may_have_interrupted(&scope, Span { sent_ns: scan.began_ns, ..call })
                });
                Exemption::RestartedFeed.applies(faults.may_have_restarted_feed(&scope, reading))
                    || Exemption::FeedOverflow.applies(stage.has_small_feeds)
                    || Exemption::InterruptedScan.applies(is_interrupted)
                    || is_asynchronous()
            }
            "FEEDLOST" => is_asynchronous(),
            _ => return Err(stage.unexplained(error, &sites, call)),
        };
        require(has_cause, "gap-has-cause", || format!("{error:?} for {}", self.keyspaces))?;
        *self = Reader::default();
        Ok(())
    }

    fn scanned(&mut self, mut scan: Scan, reply: &Value) -> Result<(), Violation> {
        let Some([cursor, changes, feed_cursor]) = items(reply) else { return Err(unexpected(reply)) };
        let changes: Vec<Change> = each(changes, Change::decode).ok_or_else(|| unexpected(reply))?;
        apply(&mut scan.mirror, &changes)?;
        // Only the last page has a cursor of the feed.
        match parse(feed_cursor) {
            None => {
                scan.cursor = parse(cursor).ok_or_else(|| unexpected(reply))?;
                self.scan = Some(scan);
            }
            Some(_) if self.copy.is_some() => self.audit = Some(scan.mirror),
            Some(cursor) => self.copy = Some((cursor, scan.mirror)),
        }
        Ok(())
    }

    fn read(&mut self, reply: &Value, client: &Client<'_>, stage: &mut Stage) -> Result<(), Violation> {
        let (cursor, mirror) = self.copy.as_mut().expect("it reads after its first scan");
        let Some([next, transactions]) = items(reply) else { return Err(unexpected(reply)) };
        let transactions: Option<Vec<Vec<Change>>> =
            each(transactions, |changes| each(changes, Change::decode));
        let transactions = transactions.ok_or_else(|| unexpected(reply))?;
        *cursor = parse(next).ok_or_else(|| unexpected(reply))?;
        for changes in &transactions {
            apply(mirror, changes)?;
        }
        stage.counters.add("change-mirrored", transactions.len() as u64);
        // A change outdates the audit, so it is taken in any case.
        let audit = self.audit.take();
        if !transactions.is_empty() || !client.is_healed() {
            self.differs_since_ns = None;
            return Ok(());
        }
        if let Some(audit) = audit {
            let since_ns = *self.differs_since_ns.get_or_insert(client.now_ns);
            let is_early = client.now_ns < since_ns + SETTLE_NS;
            let mut difference = mirror.difference(&audit);
            if Exemption::OldFeedTimes.applies(difference.is_some() && stage.has_unrecorded_rebase) {
                difference = mirror.without_times().difference(&audit.without_times());
            }
            self.is_finished = difference.is_none();
            stage.counters.add(clients::HISTORY_CHECKED, self.is_finished.into());
            stage.counters.add("mirror-compared", self.is_finished.into());
            let is_allowed = self.is_finished || Exemption::ExpiryNotInFeed.applies(is_early);
            require(is_allowed, "mirror-equals-store", || {
                stage.with_clocks(&difference.unwrap_or_default())
            })?;
        }
        self.begin_scan();
        Ok(())
    }
}

pub(in crate::cluster::swarm) struct Mirrors {
    stage: Shared,
    generation: Generation,
    readers: [Reader; READERS],
    has_watchers: bool,
}

impl Mirrors {
    pub(in crate::cluster::swarm) fn new(stage: Shared, random: &mut Random) -> Mirrors {
        let has_watchers = random.chance(300_000);
        Mirrors { stage, generation: Generation::default(), readers: Default::default(), has_watchers }
    }
}

impl Workload for Mirrors {
    type Purpose = ();

    fn clients(&self) -> usize {
        FIRST_READER + READERS
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let stage = self.stage.borrow();
        let commands = if client.index != WRITER {
            let reader = &mut self.readers[client.index - FIRST_READER];
            if reader.is_paused && reader.scan.is_none() && !client.is_healed() {
                return;
            }
            if reader.keyspaces.is_empty() {
                *reader = Reader::start(&stage, client.index, self.has_watchers, client.random);
            }
            if let Some(scan) = &mut reader.scan
                && scan.is_at_start()
            {
                scan.began_ns = client.now_ns;
                if reader.copy.is_none() {
                    reader.began_ns = client.now_ns;
                }
            }
            reader.commands(client.random)
        } else if stage.has_small_feeds && client.random.chance(600_000) {
            let keyspace = client.random.pick(&["default", "s1", "s2"]);
            let number = client.random.below(40);
            vec![format!("SET {keyspace}:filler{number} {:0FILLER_BYTES$}", client.now_ns)]
        } else {
            self.generation.draw(client.random)
        };
        // The first node may be down for good, so a watcher also tries the others.
        if self.has_watchers && client.index != WRITER && client.random.chance(500_000) {
            if client.node() != Some(WATCHED_NODE) {
                client.connect(WATCHED_NODE);
            }
        } else {
            client.connect_anywhere(200_000);
        }
        stage.call(client, 0, (), &commands, BLOCK_MS);
    }

    fn answered(&mut self, client: &mut Client<'_>, (): (), answer: Answer) -> Result<(), Violation> {
        if client.index == WRITER {
            return Ok(());
        }
        let reader = &mut self.readers[client.index - FIRST_READER];
        let stage = &mut *self.stage.borrow_mut();
        let reply = received(answer.last());
        if let Value::Error(error) = &reply {
            return reader.failed(error, answer.span(), stage);
        }
        match reader.scan.take() {
            Some(scan) => reader.scanned(scan, &reply),
            None => reader.read(&reply, client, stage),
        }
    }

    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        if client.index == WRITER {
            let longest_ms = if self.stage.borrow().has_small_feeds { 20 } else { 100 };
            return think_ns(client, longest_ms).filter(|_| !client.is_healed());
        }
        let reader = &self.readers[client.index - FIRST_READER];
        if reader.is_finished {
            None
        } else if reader.scan.is_some() && reader.differs_since_ns.is_none() {
            think_ns(client, 30)
        } else if reader.slow_name.is_some() && !client.is_healed() {
            think_ns(client, 1_500)
        } else if self.has_watchers && !client.is_healed() {
            think_ns(client, 30)
        } else {
            Some(client.random.between(1, SECOND_NS / 3))
        }
    }

    fn unfinished(&self) -> Option<String> {
        let reader = self.readers.iter().find(|reader| !reader.is_finished)?;
        Some(format!("the end of the feeds of {}", reader.keyspaces))
    }
}
