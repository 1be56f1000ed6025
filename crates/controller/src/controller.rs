//! The control plane: membership, keyspaces, placement, moves and failover.
//!
//! Every node runs a [`Controller`]. It answers `KEYSPACE` and `CLUSTER`, keeps in touch with the catalog's leader (`uplink`), and
//! reconfigures the Raft groups that the node leads (`reconfigure`). All decisions are made at the catalog's leader (`leader`).

use bytes::Bytes;
use keypact_catalog::{CATALOG, Feature, Member, RecordChange, System, Table, Update};
use keypact_coordination::raft::{Body, ChangeRefusal};
use keypact_data::{Command, describe};
use keypact_partitioning::hash::Slot;
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_router::replica::StoppedEntry;
use keypact_shared::api::options::NodeOptions;
use keypact_shared::env::notices::{Notice, Outcome};
use keypact_shared::ids::SessionId;
use keypact_shared::resources::budgets::Load;

use crate::commands::cluster::SlotMap;
use crate::commands::{cluster, contract, followers, info, region_loss, reply, swap};
use crate::leader::Leader;
use crate::leases::horizon::Horizon;
use crate::leases::renewal::{Comparison, Renewal};
use crate::membership::former_voter::FormerVoter;
use crate::membership::members::{Members, Order, OrderRefusal};
use crate::membership::reconfigure::Reconfiguration;
use crate::membership::{former_voter, members};
use crate::message::{Message, Request};
use crate::relocation::Copier;
use crate::relocation::headroom::Headroom;
use crate::relocation::progress::Board;
pub(crate) use crate::relocation::status::{ChangeStatus, ClusterView};
use crate::reports::survey::{Query, Statuses, Surveys};
use crate::reports::{background, builds, survey};
use crate::stops::refusals;
use crate::uplink::requests::{Origin, Requests};
use crate::uplink::{CatalogLeader, Uplink, requests};
use crate::{relocation, stops, uplink};

pub(crate) const MILLISECOND_NS: u64 = 1_000_000;
pub(crate) const SECOND_NS: u64 = 1_000 * MILLISECOND_NS;
const TICK_TIMER: u64 = 0;
/// Only causes a flush, for a task that has yielded to other work.
pub(crate) const RESUME_TIMER: u64 = 1;
const TICK_NS: u64 = 50 * MILLISECOND_NS;
/// The longest `KEYSPACE` command.
const COMMAND_BYTES_MAX: usize = 1 << 20;

/// How often a node tells the catalog's leader that it is alive.
pub(crate) fn heartbeat_interval_ns(cx: &Services<'_>) -> u64 {
    (cx.options().config.election_timeout_ms * MILLISECOND_NS).max(TICK_NS)
}

/// A node that is silent for this long counts as down.
pub(crate) fn silence_limit_ns(cx: &Services<'_>) -> u64 {
    4 * heartbeat_interval_ns(cx)
}

/// The term in which this node leads the catalog, once it has applied everything that its predecessors committed.
pub(crate) fn led_term(cx: &Services<'_>) -> Option<u64> {
    let view = cx.view(CATALOG).filter(|view| view.leader == Some(cx.id()))?;
    let applied = cx.catalog().applied_index();
    let is_current = cx
        .raft(CATALOG)
        .is_none_or(|raft| raft.term_start().is_some_and(|start| start <= applied.min(raft.commit_index())));
    is_current.then_some(view.term)
}

/// Whether this node has yet to start its work as the catalog's leader of `term`.
fn is_before_term(cx: &Services<'_>, term: u64) -> bool {
    match cx.raft(CATALOG) {
        Some(raft) => raft.term() == term && raft.term_start().is_some(),
        // Other nodes may read the store first.
        None => cx.view(CATALOG).is_some_and(|view| view.term < term),
    }
}

pub struct Controller {
    members: Members,
    reconfiguration: Reconfiguration,
    pub(crate) uplink: Uplink,
    former_voter: FormerVoter,
    horizon: Horizon,
    requests: Requests,
    renewal: Renewal,
    surveys: Surveys,
    stops: stops::Stops,
    watches: refusals::Watches,
    builds: builds::BuildReporter,
    drain: swap::Drain,
    copier: Copier,
    leader: Option<Box<Leader>>,
    /// The last term in which this node was seen to lead the catalog, and since when.
    elected: (u64, u64),
    /// Something arrived since the last flush.
    has_input: bool,
    is_tick_due: bool,
    /// Sentinel clients follow the leader of the first partition of `default`, so it should not move without need.
    keeps_default_leader: bool,
}

impl Controller {
    pub fn new(_: &NodeOptions, seed: u64) -> Controller {
        Controller {
            members: Members::default(),
            reconfiguration: Reconfiguration::default(),
            uplink: Uplink::default(),
            former_voter: FormerVoter::default(),
            horizon: Horizon::default(),
            requests: Requests::new(seed),
            renewal: Renewal::default(),
            surveys: Surveys::new(seed),
            stops: stops::Stops::default(),
            watches: refusals::Watches::new(),
            builds: builds::BuildReporter::default(),
            drain: swap::Drain::default(),
            copier: Copier::default(),
            leader: None,
            elected: (u64::MAX, 0),
            has_input: false,
            is_tick_due: false,
            keeps_default_leader: false,
        }
    }

    pub fn keep_default_leader(&mut self) {
        self.keeps_default_leader = true;
        if let Some(leader) = &mut self.leader {
            leader.keep_default_leader();
        }
    }

    /// Whether another flush is needed.
    pub fn has_input(&self) -> bool {
        self.has_input
    }

    pub fn asking(&self) -> &[Member] {
        self.members.asking()
    }

    /// The running changes of keyspaces.
    pub fn changes(&self, view: ClusterView<'_>) -> Vec<ChangeStatus> {
        relocation::status::all(view, &self.copier.board)
    }

    pub fn execute_order(&mut self, cx: &mut Services<'_>, order: &Order) -> Result<(), OrderRefusal> {
        let is_for_catalog = !matches!(order, Order::Transfer { group, .. } if *group != CATALOG);
        match self.catalog_leader() {
            // Raft does not tell a node without a vote who leads.
            Some(leader) if is_for_catalog && leader != cx.id() && !cx.catalog().is_voter(cx.id()) => {
                Err(ChangeRefusal::NotLeader { leader: leader.0 }.into())
            }
            _ => self.members.execute_order(cx, order),
        }
    }

    /// The catalog's leader, if this node reaches it. A node without a vote knows it too.
    pub fn catalog_leader(&self) -> Option<NodeId> {
        self.uplink.leader().map(|leader| leader.node)
    }

    /// The latest term that a leader of the catalog has announced to this node, or 0.
    pub fn announced_term(&self) -> u64 {
        self.uplink.announced_term()
    }

    /// Has the keyspace of a database created, unless that is under way.
    pub fn ensure_database(&mut self, cx: &mut Services<'_>, database: u8) {
        if !self.requests.contains(Origin::Database(database)) {
            self.has_input = true;
            self.requests.push(cx, Origin::Database(database), Request::Database(database), true);
        }
    }

    /// Finds out whether the local catalog is current, unless a check is in progress.
    pub fn confirm_catalog(&mut self, cx: &mut Services<'_>) {
        self.has_input |= self.renewal.hasten_comparison(cx);
        if !self.requests.contains(Origin::Confirmation) {
            self.has_input = true;
            self.requests.push(cx, Origin::Confirmation, Request::Confirm, true);
        }
    }

    /// Takes note of time that the monotonic clock has [missed](keypact_shared::env::lease_clock).
    pub fn note_missed_time(&mut self, missed_ns: u64) {
        self.renewal.note_missed_time(missed_ns);
    }

    /// Has the next flush ask for a new lease on the catalog.
    pub fn renew_lease(&mut self) {
        self.has_input = true;
        self.renewal.hasten();
    }

    /// Takes a `KEYSPACE`, `CLUSTER`, `FOLLOWER` or `SWAPDB` command.
    pub fn command(&mut self, cx: &mut Services<'_>, session: SessionId, seq: u64, command: Command) {
        self.has_input = true;
        let surveyed = match command.spec().name {
            "swapdb" => {
                return match swap::databases(cx, &command) {
                    Ok([a, b]) if a == b => cx.reply(session, seq, Value::ok()),
                    Ok(pair) => {
                        self.requests.push(cx, Origin::Client(session, seq), Request::Swap(pair), false)
                    }
                    Err(error) => cx.reply(session, seq, error),
                };
            }
            name if name.starts_with("follower|") => {
                return followers::command(cx, &mut self.requests, (session, seq), &command);
            }
            "cluster|shards" => cluster::default_groups(cx),
            "cluster|slots" | "cluster|nodes" | "cluster|info" | "cluster|replicas" | "cluster|slaves"
            | "cluster|myshardid" => cluster::remote_groups(cx),
            "keyspace|info" => {
                let keyspace = cx.catalog().topology().user_keyspace(command.argument(2).unwrap_or_default());
                keyspace.map(|keyspace| keyspace.groups.clone()).unwrap_or_default()
            }
            "keyspace|refuse" => {
                refusals::Order::parse(cx.catalog(), &command).iter().map(|order| order.group).collect()
            }
            "keyspace|list" | "keyspace|contract" | "keyspace|help" => Vec::new(),
            name if name.starts_with("cluster|") => Vec::new(),
            _ if command.encoded_len() > COMMAND_BYTES_MAX => {
                return cx.reply(
                    session,
                    seq,
                    reply::refusal(format!("a KEYSPACE command has at most {COMMAND_BYTES_MAX} bytes")),
                );
            }
            _ => {
                let words = command.arguments().iter().skip(1).map(<[u8]>::to_vec).collect();
                let request = Request::Command(words);
                let is_idempotent = !request.is_client_write();
                return self.requests.push(cx, Origin::Client(session, seq), request, is_idempotent);
            }
        };
        self.surveys.begin(cx, Query { session, seq, command }, &surveyed);
    }

    pub fn notice(&mut self, cx: &mut Services<'_>, notice: Notice) {
        self.has_input = true;
        self.follow_leadership(cx);
        match notice {
            Notice::Start | Notice::Timer(TICK_TIMER) => {
                self.is_tick_due = true;
                cx.set_timer(TICK_TIMER, cx.now_ns() + TICK_NS);
            }
            Notice::Message { from, bytes } => self.message(cx, from, &bytes),
            Notice::Unreachable(peer) => self.requests.on_frames_lost(peer),
            Notice::Roster { from, roster, joins } => self.members.take_roster(cx, from, &roster, joins),
            Notice::Leadership { group } => {
                self.reconfiguration.leadership_changed(group);
                self.uplink.group_changed(group);
            }
            Notice::Returned { .. } => {
                self.uplink.observe_split(cx);
                // By the time of the flush, the partition may be lent again.
                self.copier.advance(cx, self.catalog_leader());
            }
            Notice::Report { group, bytes } => self.uplink.report(cx, group, bytes),
            Notice::CatalogRequest { module, tag, bytes } => {
                let (request, is_idempotent) = module_request(bytes);
                self.requests.push(cx, Origin::Module(module, tag), request, is_idempotent);
            }
            Notice::Done { tag: members::PROPOSAL_TAG, .. } => self.members.proposal_ended(),
            Notice::Done { tag, outcome, .. } => self.complete(cx, tag, outcome),
            Notice::Reply { tag, value } if Copier::owns_tag(tag) => self.copier.on_reply(cx, tag, &value),
            Notice::Reply { tag, value } if refusals::Watches::owns_tag(tag) => {
                self.watches.on_reply(cx, tag, value)
            }
            Notice::Reply { tag, value } => self.complete(cx, tag, Outcome::Applied(value)),
            _ => {}
        }
    }

    /// Acts on the batch's inputs. O(1) if there were none.
    pub fn flush(&mut self, cx: &mut Services<'_>) {
        if !self.has_input && !self.uplink.owes_acknowledgement(cx) {
            return;
        }
        self.has_input = false;
        self.follow_leadership(cx);
        self.uplink.refresh(cx);
        // Timeouts are checked after the batch's messages, which may have been waiting while this node stalled.
        if self.is_tick_due {
            self.is_tick_due = false;
            background::tick(cx);
            self.drain.tick();
            self.former_voter.tick(cx, self.catalog_leader());
            self.members.tick(cx, self.uplink.leader().is_some());
            self.reconfiguration.tick(cx).into_iter().for_each(|group| self.uplink.group_changed(group));
            self.horizon.tick(cx);
            self.stops.tick(cx, &mut self.requests);
            self.watches.tick(cx, &mut self.surveys);
            self.builds.tick(cx);
            self.tick_leader(cx);
        }
        self.leader.iter_mut().for_each(|leader| leader.advance(cx));
        self.copier.advance(cx, self.catalog_leader());
        self.uplink.flush(cx);
        self.drain.flush(cx, self.uplink.leader());
        let knows_leader = self.uplink.leader().is_some();
        if knows_leader && self.renewal.poll(cx) {
            self.requests.push(cx, Origin::Lease, Request::Confirm, true);
        }
        self.requests.advance(cx, self.uplink.leader());
        self.renewal.advance(cx, knows_leader);
        for (query, statuses) in self.surveys.take_finished(cx) {
            self.finish_survey(cx, query, &statuses);
        }
    }

    fn finish_survey(&mut self, cx: &mut Services<'_>, query: Query, statuses: &Statuses) {
        if query.command.spec().name == "keyspace|refuse" {
            self.has_input = true;
            return self.watches.on_surveyed(cx, query, statuses, &mut self.requests);
        }
        let value = answer(cx, &self.copier.board, &query.command, statuses).unwrap_or_else(reply::refusal);
        cx.reply(query.session, query.seq, value);
    }

    fn tick_leader(&mut self, cx: &mut Services<'_>) {
        let Some(leader) = &mut self.leader else { return };
        let inherited_until_ns = self.horizon.inherited_until_ns(cx);
        let now_ns = cx.now_ns();
        leader.tick(cx, inherited_until_ns);
        // Failovers wait for that time.
        if let Some(until_ns) =
            inherited_until_ns.filter(|at_ns| (now_ns + 1..now_ns + TICK_NS).contains(at_ns))
        {
            cx.set_timer(TICK_TIMER, until_ns);
        }
    }

    fn follow_leadership(&mut self, cx: &Services<'_>) {
        if let Some(view) =
            cx.view(CATALOG).filter(|view| view.leader == Some(cx.id()) && view.term != self.elected.0)
        {
            self.elected = (view.term, cx.now_ns());
        }
        let term = led_term(cx);
        if term != self.leader.as_ref().map(|leader| leader.term()) {
            self.leader =
                term.map(|term| Box::new(Leader::new(cx, term, self.elected.1, self.keeps_default_leader)));
            self.is_tick_due = true;
        }
    }

    fn complete(&mut self, cx: &Services<'_>, tag: u64, outcome: Outcome) {
        let Some(leader) = &mut self.leader else { return };
        let value = match outcome {
            Outcome::Applied(value) => value,
            Outcome::NotApplied => Value::error("NOTLEADER", "the catalog did not take the change"),
            Outcome::Uncertain => Value::error("UNCERTAIN", "the catalog lost its leader during the change"),
        };
        leader.complete(cx, tag, value);
    }

    fn message(&mut self, cx: &mut Services<'_>, from: NodeId, bytes: &Bytes) {
        let Some(message) = Message::decode(bytes) else { return };
        match (message, &mut self.leader) {
            (Message::Heartbeat(heartbeat), Some(leader)) => leader.heartbeat(cx, from, heartbeat),
            (Message::Reports(reports), Some(leader)) => leader.reports(cx, from, reports),
            (Message::Drained(swap), Some(leader)) => leader.drained(cx, from, swap),
            (Message::Heartbeat(_) | Message::Reports(_) | Message::Drained(_), None) => {}
            (Message::Request { id, term, request }, Some(leader)) if leader.term() == term => {
                leader.request(cx, from, id, request)
            }
            (Message::Request { id, term, .. }, _) => {
                // Once the term is over, this may be a duplicate of a request that was executed.
                if is_before_term(cx, term) {
                    Message::Rejected { id }.send(cx, from);
                }
            }
            (Message::Relocating(reports), leader) => {
                self.copier.on_reports(cx, from, &reports);
                leader.iter_mut().for_each(|leader| leader.relocating(cx, from, &reports));
            }
            (Message::SlowWrites { group, pause_ns }, _) => {
                let until_ns = cx.now_ns() + pause_ns.min(relocation::PAUSE_NS_MAX);
                if let Some(replica) = cx.activate(group) {
                    replica.ownership.slow_writes(until_ns);
                }
            }
            (Message::AskHeadroom { asked_ns }, _) => {
                Message::Headroom { asked_ns, headroom: Headroom::local(cx) }.send(cx, from)
            }
            (Message::Headroom { asked_ns, headroom }, leader) => {
                leader.iter_mut().for_each(|leader| leader.headroom(from, asked_ns, headroom))
            }
            (Message::RoundTrips(round_trips_ms), leader) => {
                if let Some(leader) = leader {
                    leader.round_trips(from, round_trips_ms);
                }
            }
            (Message::Comparison(comparison), _) => self.compare_catalogs(cx, from, comparison),
            (Message::AskSnapshotHead, _) => former_voter::answer(cx, from),
            (Message::SnapshotHead(head), _) => self.former_voter.take_head(cx, from, head),
            (Message::AskLatency, _) => background::answer(cx, from, Load::Heavy),
            (Message::AskLatencyUnderLightLoad, _) => background::answer(cx, from, Load::Light),
            (Message::Latency(report), _) => background::take_report(cx, report, Load::Heavy),
            (Message::LatencyUnderLightLoad(report), _) => background::take_report(cx, report, Load::Light),
            (Message::Join { member, ticket }, _) => self.members.join(cx, member, ticket, false),
            (Message::JoinGateway { member, ticket }, _) => self.members.join(cx, member, ticket, true),
            (Message::EarlierPromise { term, age_ns, duration_ns }, _) => {
                self.horizon.take_report(cx, from, term, age_ns, duration_ns)
            }
            (Message::Rejected { id }, _) => self.requests.rejected(cx, id),
            (Message::Response { id, index, value }, _) => self.requests.answered(id, index, value),
            (Message::Leader { term }, _) => self.uplink.announce(cx, CatalogLeader { node: from, term }),
            (Message::Entries { first_index, entries }, _) => {
                uplink::apply_entries(cx, first_index, &entries)
            }
            (Message::Snapshot { index, chunk, count, bytes }, _) => {
                self.uplink.take_snapshot_chunk(cx, index, (chunk, count), bytes)
            }
            (Message::Orders(orders), _) => uplink::deliver_orders(cx, from, orders),
            // The catalog's leader repeats the request until it sees the result.
            (Message::Transfer(group, to), _) => _ = cx.ask_raft(group, Body::Transfer { to }),
            (message, _) => self.message_about_replicas(cx, from, message),
        }
    }

    fn compare_catalogs(&mut self, cx: &mut Services<'_>, from: NodeId, comparison: Comparison) {
        if let (Comparison::Ask { .. }, Some(leader)) = (comparison, &mut self.leader) {
            leader.grant_lease(cx, from);
        }
        self.renewal.receive(cx, from, comparison);
    }

    fn message_about_replicas(&mut self, cx: &mut Services<'_>, from: NodeId, message: Message) {
        match message {
            Message::Survey { id, groups } => survey::answer(cx, from, id, &groups),
            Message::SurveyReply { id, replicas } => self.surveys.take_reply(from, id, replicas, &[]),
            Message::SurveyReplyWithResidency { id, replicas, residency } => {
                self.surveys.take_reply(from, id, replicas, &residency)
            }
            Message::SurveyReplyWithStops { id, replicas, residency, stops } => {
                self.surveys.take_reply(from, id, replicas, &residency);
                self.surveys.take_stops(from, id, stops);
            }
            Message::SurveyReplyWithExpiries { id, replicas, residency, stops } => {
                self.surveys.take_reply(from, id, replicas, &residency);
                let stops = stops.into_iter().map(|(entry, expiry)| StoppedEntry { expiry, ..entry });
                self.surveys.take_stops(from, id, stops.collect());
            }
            Message::AskHeldBytes(groups) => {
                let sizes = groups.into_iter().filter_map(|id| Some((id, cx.held_bytes(GroupId(id))?)));
                Message::HeldBytes(sizes.collect()).send(cx, from)
            }
            Message::HeldBytes(sizes) => {
                self.leader.iter_mut().for_each(|leader| leader.held_bytes(from, &sizes))
            }
            Message::Builds(report) => builds::take_report(cx, from, report),
            Message::StoppedAt { group, entry } => stops::answer(cx, from, GroupId(group), entry),
            Message::StrandedAt { group, index } => stops::answer_stranded(cx, from, GroupId(group), index),
            Message::Damaged(inquiry) => stops::damage::answer(cx, from, inquiry),
            Message::Soundness(inquiry, soundness) => self.stops.on_soundness(cx, from, inquiry, soundness),
            Message::Applied { group, index } => cx.yield_stopped_role(GroupId(group), index, from),
            other => unreachable!("{other:?} is handled by the caller"),
        }
    }
}

/// The request behind [`Services::change_catalog`], and whether it is idempotent.
fn module_request(bytes: Bytes) -> (Request, bool) {
    if let Some(system) = System::ALL.into_iter().find(|system| system.request() == bytes) {
        return (Request::System(system), true);
    }
    // A script is stored under its digest, so storing it twice does no harm.
    let is_script = |change: &RecordChange| {
        matches!(
            change,
            RecordChange::Put { table: Table::Scripts, .. }
                | RecordChange::Expect { table: Table::Scripts, .. }
        )
    };
    let is_idempotent = Update::decode_records(&bytes).is_some_and(|changes| changes.iter().all(is_script));
    (Request::Records(bytes), is_idempotent)
}

/// Answers a command that does not need the catalog's leader.
fn answer(cx: &Services<'_>, board: &Board, command: &Command, statuses: &Statuses) -> Result<Value, String> {
    let argument = command.argument(2).unwrap_or_default();
    Ok(match command.spec().name {
        "cluster|slots" => SlotMap::new(cx, statuses).slots(),
        "cluster|shards" => SlotMap::new(cx, statuses).shards(),
        "cluster|nodes" => SlotMap::new(cx, statuses).nodes(),
        "cluster|info" => SlotMap::new(cx, statuses).info(),
        "cluster|replicas" | "cluster|slaves" => {
            SlotMap::new(cx, statuses).replicas(cluster::find_node(cx, argument)?)?
        }
        "cluster|myshardid" => SlotMap::new(cx, statuses).shard_id(),
        "cluster|links" => cluster::links(cx),
        "cluster|count-failure-reports" => {
            let node = cluster::find_node(cx, argument)?;
            reply::integer(u8::from(node != cx.id() && !cx.peers().is_alive(node)))
        }
        "cluster|getslotmigrations" => Value::Array(Vec::new()),
        "cluster|migration" => cluster::migration(command)?,
        "cluster|keyslot" => reply::integer(Slot::of(argument).number()),
        "cluster|myid" => reply::text(cluster::node_name(cx.id())),
        "cluster|help" => describe::help("cluster"),
        "keyspace|help" => describe::help("keyspace"),
        _ if !cx.catalog().supports(Feature::Keyspaces) => requests::unavailable(cx),
        "keyspace|list" => info::list(cx, board),
        "keyspace|info" => info::info(cx, board, info::find_keyspace(cx.catalog(), argument)?, statuses),
        "keyspace|contract" => {
            let keyspace = info::find_keyspace(cx.catalog(), argument)?;
            let (policy, replicas) = info::effective_policy(cx, keyspace);
            contract::contract(&keyspace.name, &policy, replicas, region_loss::clause(cx, keyspace))
        }
        other => unreachable!("{other} goes to the catalog's leader"),
    })
}
