//! Holds commands back while the node's catalog may lack an acknowledged change.
//!
//! The node [decides](CatalogCheck). The check is made here because users are in the catalog too, so it must precede logins and permissions.
//!
//! No wait is endless. A command that sets its connection up cannot simply fail, so it is [dismissed](Passage::Dismiss) with its connection.

use keypact_data::Command;
use keypact_node::internal::sorted::SortedSet;
use keypact_node::internal::{CatalogCheck, CatalogVerdict};
use keypact_node::{Node, SessionId};

use crate::access::login::{Certainty, Login};
use crate::access::{Access, describes_node, is_served_while_joining};
use crate::connection::profile::Profile;
use crate::connection::{ArrivedInput, Connection};
use crate::host::Host;
use crate::users::permissions::check;
use crate::users::{Knowledge, Users};

const MS: u64 = 1_000_000;
/// Without a lease, the waiting commands are judged again at most this often. The node's own timers cause enough batches.
const REVIEW_NS: u64 = 20 * MS;
/// A wait lasts this much longer than `hold_ms`, so that the node's own refusal comes first. That one keeps the connection open.
const GRACE_MS: u64 = 1_000;
/// How long a login waits at a node that does not know the users. Clients with short timeouts must get the answer too.
const FIRST_USERS_NS: u64 = 500 * MS;

/// What becomes of a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Passage {
    /// It goes on to its permissions.
    Run,
    /// Its connection holds it, and is scheduled again later.
    Wait,
    /// It gets [`CatalogCheck::REFUSAL`].
    Refuse,
    /// It gets [`UNDECIDED`](crate::access::login::UNDECIDED), and its connection closes.
    Dismiss,
}

/// A command that is being judged.
#[derive(Clone, Copy)]
struct Arrival<'a> {
    id: SessionId,
    command: &'a Command,
    login: Option<Login>,
    at_ns: u64,
    /// Its node or keyspace has `read-index`, so the node's lease is not enough.
    needs_round_trip: bool,
}

impl Arrival<'_> {
    fn verdict(self, node: &Node, database: u8) -> CatalogVerdict {
        if self.needs_round_trip {
            CatalogCheck(node).judge_after_round_trip(self.id, database, self.command, self.at_ns)
        } else {
            CatalogCheck(node).judge(self.id, database, self.command, self.at_ns)
        }
    }

    fn trusts_users(self, node: &Node) -> bool {
        if self.needs_round_trip {
            CatalogCheck(node).trusts_users_after_round_trip(self.at_ns)
        } else {
            CatalogCheck(node).trusts_users(self.at_ns)
        }
    }
}

/// Decides which commands wait for the catalog. It is bypassed while none has to be judged.
pub(super) struct CatalogGuard {
    /// Whether the commands of this batch need no check.
    is_bypassed: bool,
    /// Whether the node holds its lease. The guard is then bypassed, unless some commands need a round trip.
    is_leased: bool,
    /// The latest round trip at the last review.
    confirmed_ns: Option<u64>,
    /// The connections whose user no trusted catalog has confirmed. `default` may have had another password when they were accepted.
    provisional: SortedSet<SessionId>,
    review_at_ns: u64,
    started_ns: u64,
    /// The longest wait of a command that ends in a dismissal.
    patience_ns: u64,
}

impl CatalogGuard {
    pub(super) fn new(node: &Node, command_timeout_ms: u64, now_ns: u64) -> CatalogGuard {
        let patience_ms = (node.config().hold_ms + GRACE_MS).min(command_timeout_ms * 9 / 10);
        CatalogGuard {
            is_bypassed: false,
            is_leased: false,
            confirmed_ns: None,
            provisional: SortedSet::new(),
            review_at_ns: 0,
            started_ns: now_ns,
            patience_ns: patience_ms * MS,
        }
    }

    #[inline]
    pub(super) fn is_bypassed(&self) -> bool {
        self.is_bypassed
    }

    /// Whether this command needs no check, although others do.
    #[inline(never)]
    pub(super) fn is_lease_enough(&self, host: &Host, id: SessionId, command: &Command) -> bool {
        let needs_no_round_trip = |connection: &Connection| {
            !CatalogCheck(&host.node).needs_round_trip(id, connection.profile.database, command)
        };
        self.is_leased && !self.is_bypassed && host.world.clients.get(id).is_some_and(needs_no_round_trip)
    }

    /// Takes a new connection on the client port.
    pub(super) fn connected(&mut self, host: &Host, access: &Access, id: SessionId) {
        let catalog = CatalogCheck(&host.node);
        if !passes_all(&host.node, access, catalog.arrival_ns(host.platform.context())) {
            self.provisional.insert(id);
            self.is_bypassed = false;
            self.is_leased = false;
        } else if catalog.has_only_round_trips() {
            self.provisional.insert(id);
        }
    }

    /// Follows the node's lease. `access` must have the node's current users.
    #[inline]
    pub(super) fn follow(&mut self, host: &mut Host, access: &Access) {
        let is_leased = passes_all(&host.node, access, host.context.now_ns);
        let is_bypassed = is_leased && !CatalogCheck(&host.node).has_round_trips();
        if !(is_bypassed && self.is_bypassed) {
            self.is_bypassed = is_bypassed;
            self.review(host, access, is_leased);
        }
    }

    #[cold]
    fn review(&mut self, host: &mut Host, access: &Access, is_leased: bool) {
        let confirmed_ns = CatalogCheck(&host.node).confirmed_ns();
        let has_news =
            is_leased && (self.is_bypassed || !self.is_leased || confirmed_ns != self.confirmed_ns);
        self.is_leased = is_leased;
        if !has_news && host.context.now_ns < self.review_at_ns {
            return;
        }
        self.confirmed_ns = confirmed_ns;
        self.review_at_ns = host.context.now_ns + REVIEW_NS;
        let clients = &mut host.world.clients;
        self.provisional.retain(|id| clients.get(*id).is_some());
        let mut waiting = std::mem::take(&mut clients.awaiting_catalog);
        waiting.retain(|id, _| clients.get(*id).is_some());
        for id in waiting.keys() {
            clients.schedule(*id);
        }
        if !is_leased {
            clients.awaiting_catalog = waiting;
        } else if !CatalogCheck(&host.node).has_only_round_trips() {
            for id in std::mem::take(&mut self.provisional) {
                access.confirm_account(host, id);
            }
        }
    }

    /// Judges a connection's next command.
    pub(super) fn judge(
        &mut self,
        host: &mut Host,
        access: &Access,
        id: SessionId,
        command: &Command,
    ) -> Passage {
        let clients = &mut host.world.clients;
        // That port has users of its own, and must answer during elections. A transfer has passed the check when it began.
        if clients.is_on_sentinel_port(id) || clients.current(id).rdb_transfer.is_some() {
            return Passage::Run;
        }
        let waiting_since_ns = clients.awaiting_catalog.remove(&id);
        let connection = clients.current(id);
        let needs_round_trip =
            CatalogCheck(&host.node).needs_round_trip(id, connection.next_database(), command);
        let at_ns = if needs_round_trip {
            arrival_of_pipeline(connection, host.context.now_ns)
        } else {
            waiting_since_ns.unwrap_or(host.context.now_ns)
        };
        let login = Login::of(&access.users, command);
        let arrival = Arrival { id, command, login, at_ns, needs_round_trip };
        let passage = match access.users.knowledge {
            _ if login == Some(Login::Operator) => Passage::Run,
            Knowledge::Known => self.judge_by_lease(host, access, arrival),
            Knowledge::Joining | Knowledge::Unfounded => {
                self.judge_without_users(host, &access.users, arrival)
            }
        };
        if passage == Passage::Wait {
            host.world.clients.awaiting_catalog.insert(id, at_ns);
            if needs_round_trip {
                host.node.confirm_catalog(host.context, &mut host.world);
            }
        }
        passage
    }

    fn judge_by_lease(&mut self, host: &mut Host, access: &Access, arrival: Arrival<'_>) -> Passage {
        let Arrival { id, command, login, .. } = arrival;
        let passage = self.ask_node(host, arrival);
        if !arrival.trusts_users(&host.node) {
            return passage;
        }
        let was_provisional = self.provisional.remove(&id);
        if was_provisional {
            access.confirm_account(host, id);
        }
        if login == Some(Login::Denied) {
            return self.judge_denied_login(host, access, arrival);
        }
        // A command that is going to be denied has nothing to wait for.
        let connection = host.world.clients.current(id);
        let database = connection.next_database();
        let account = connection.profile.account.as_ref();
        if passage != Passage::Run
            && account.is_none_or(|account| check(&host.node, account, database, command).is_err())
        {
            return Passage::Run;
        }
        passage
    }

    /// Lets a login fail only if the users that deny it are certainly current.
    fn judge_denied_login(&self, host: &mut Host, access: &Access, arrival: Arrival<'_>) -> Passage {
        // The lease may be from before a pause, so it cannot stand in for a round trip that never came.
        let lacks_round_trip =
            arrival.needs_round_trip && CatalogCheck(&host.node).confirmed_ns() < Some(arrival.at_ns);
        let certainty = match Certainty::of(&host.node, &access.users, arrival.at_ns) {
            Certainty::Final if lacks_round_trip => Certainty::Awaited,
            certainty => certainty,
        };
        match certainty {
            Certainty::Final => Passage::Run,
            Certainty::Awaited if !self.is_overdue(host, arrival) => Passage::Wait,
            Certainty::Awaited | Certainty::Lacking => {
                // The right password would have been accepted, so guesses must not go unnoticed.
                host.world.clients.statistics.counters.failed_logins += 1;
                Passage::Dismiss
            }
        }
    }

    /// Here `default` looks open unless the node has a password of its own, so only a password that the catalog does not hold counts.
    fn judge_without_users(&self, host: &mut Host, users: &Users, arrival: Arrival<'_>) -> Passage {
        let Arrival { id, command, login, at_ns, .. } = arrival;
        let now_ns = host.context.now_ns;
        let is_unfounded = users.knowledge == Knowledge::Unfounded;
        // This counts from the node's start, or each command of a pipeline would wait anew.
        let expects_founding = is_unfounded && now_ns < self.started_ns + host.node.config().hold_ms * MS;
        if matches!(login, Some(Login::Accepted | Login::Denied)) {
            let is_overdue =
                self.is_overdue(host, arrival) || (!expects_founding && now_ns >= at_ns + FIRST_USERS_NS);
            return if is_overdue { Passage::Dismiss } else { Passage::Wait };
        }
        if !needs_users(&host.world.clients.current(id).profile, users.knowledge, command) {
            return self.ask_node(host, arrival);
        }
        if is_unfounded && !expects_founding && !CatalogCheck::may_change_connection(command) {
            Passage::Refuse
        } else if self.is_overdue(host, arrival) {
            Passage::Dismiss
        } else {
            Passage::Wait
        }
    }

    fn ask_node(&self, host: &mut Host, arrival: Arrival<'_>) -> Passage {
        let Arrival { id, command, .. } = arrival;
        let database = host.world.clients.current(id).next_database();
        match arrival.verdict(&host.node, database) {
            CatalogVerdict::Run => Passage::Run,
            CatalogVerdict::Refuse => Passage::Refuse,
            CatalogVerdict::Wait
                if CatalogCheck::may_change_connection(command) && self.is_overdue(host, arrival) =>
            {
                Passage::Dismiss
            }
            CatalogVerdict::Wait => Passage::Wait,
        }
    }

    fn is_overdue(&self, host: &Host, arrival: Arrival<'_>) -> bool {
        host.context.now_ns >= arrival.at_ns + self.patience_ns
    }
}

#[inline]
fn passes_all(node: &Node, access: &Access, arrived_ns: u64) -> bool {
    CatalogCheck(node).passes_all(arrived_ns) && access.users.knowledge == Knowledge::Known
}

/// Whether a command must wait until the node knows the users.
fn needs_users(profile: &Profile, knowledge: Knowledge, command: &Command) -> bool {
    match &profile.account {
        None => false,
        Some(account) if account.is_operator() => false,
        // Its other commands are refused at once.
        Some(_) if knowledge == Knowledge::Joining => !profile.has_logged_in && describes_node(command),
        // Its operator must be able to see why a new cluster does not start.
        Some(_) => !is_served_while_joining(command),
    }
}

/// A time by which the connection's current command had arrived. It stays the same for all commands that had arrived by then, so that a
/// pipeline waits for one round trip, and not for one each.
fn arrival_of_pipeline(connection: &mut Connection, now_ns: u64) -> u64 {
    let received_bytes = connection.totals.input_bytes;
    let parsed_bytes = received_bytes.saturating_sub(connection.input.len() as u64);
    if let Some(known) = connection.arrived_input
        && parsed_bytes <= known.bytes
    {
        return known.at_ns;
    }
    connection.arrived_input = Some(ArrivedInput { bytes: received_bytes, at_ns: now_ns });
    now_ns
}
