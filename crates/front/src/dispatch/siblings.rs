//! Gives the messages of the other cores to their components, and runs the [commands that cover a host](crate::commands::host_wide).

use keypact_data::Command;
use keypact_node::SessionId;
use keypact_node::internal::is_cursor_refusal;
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value};

use super::Front;
use super::parts::{Part, Parts, subcommand};
use crate::commands::cluster_clients::Request;
use crate::commands::config::Config;
use crate::commands::host_wide::{self, Destination, Pending, Topic};
use crate::commands::save::Waiter;
use crate::commands::{acl, cursors, monitor, reset_statistics};
use crate::cores::survey::{self, Survey};
use crate::cores::{self, Message, Visitor};
use crate::figures::info;
use crate::figures::memory::{self, Summary};
use crate::figures::report::Report;
use crate::host::messages::MessageKind;
use crate::statistics::{command_log, latency};
use crate::text::{Reply, unsupported, verbatim};

const SAVE_INCOMPLETE: ErrorReply =
    ErrorReply::fixed("ERR", "the save failed: a core has stopped responding");

/// For whom a core takes its part of a command.
#[derive(Clone, Copy)]
enum Asker {
    Client(SessionId),
    Sibling(NodeId),
}

impl Front {
    pub(super) fn receive_from_sibling(&mut self, from: NodeId, message: Message) {
        let Front { host, setup, access, cores, stopping, tasks, .. } = self;
        let is_for_any_member = matches!(message, Message::Relay { .. } | Message::Answer { .. });
        if !is_for_any_member && !host.node.members().share_service(from, host.node.id()) {
            return;
        }
        match message {
            Message::State(state) => {
                let changed = cores.receive(host, from, state);
                for (name, value) in changed {
                    Config { host, setup, access, cores }.adopt(&name, &value);
                }
            }
            Message::Stop { skips_checkpoints } => stopping.follow_sibling(skips_checkpoints),
            Message::AskMetrics { id } => {
                let text = Box::new(Report::of(&self.sources())).encode();
                self.host.send(from, MessageKind::Cores, &Message::Metrics { id, text });
            }
            Message::Metrics { id, text } => cores.scrapes.receive(host, from, id, &text),
            Message::Figures(entry) => {
                let consequences = cores.receive_figures(host, from, entry);
                if consequences.must_reset {
                    reset_statistics(host);
                }
                if consequences.has_restarted {
                    tasks.host_commands.surveys.give_up_on(from);
                }
            }
            Message::Ask { id, words, visitor } => {
                if let Err(error) = self.answer_sibling(from, id, &words, visitor) {
                    self.send_part(from, id, &Part::of_reply(&error.into()));
                }
            }
            Message::Answer { id, piece, is_last } => {
                tasks.host_commands.surveys.receive(from, id, &piece, is_last);
                host.poll_timer.poll_soon();
            }
            Message::Monitoring(is_wanted) => monitor::serve_core(&mut host.world.clients, from, is_wanted),
            Message::Monitored(line) => monitor::relay(&mut host.world, line),
            Message::Relay { id, request } => self.answer_relayed(from, id, &request),
        }
    }

    /// Runs once a second.
    pub(super) fn report_to_siblings(&mut self) {
        if !cores::shares_figures(&self.host.node) {
            return;
        }
        self.share_figures(None);
        monitor::forget_dead_cores(&mut self.host);
        let is_starting = self.tasks.host_commands.surveys.waiters().any(|it| it.topic == Topic::Monitor);
        let is_monitoring = is_starting || !monitor::of_host(&self.host.world.clients).is_empty();
        cores::send_to_siblings(&mut self.host, &Message::Monitoring(is_monitoring));
    }

    fn share_figures(&mut self, only_to: Option<NodeId>) {
        let sheet = info::sheet(&self.sources());
        self.cores.share_figures(&mut self.host, sheet, only_to);
    }

    /// `CONFIG RESETSTAT`.
    pub(super) fn reset_host_statistics(&mut self) {
        reset_statistics(&mut self.host);
        if cores::shares_figures(&self.host.node) {
            self.cores.begin_period();
            self.share_figures(None);
        }
    }

    /// Takes this core's part of a client's command, and asks the siblings for theirs. Returns the id of the survey.
    ///
    /// # Errors
    /// This core refuses the command, so no other gets it.
    pub(super) fn start_host_command(
        &mut self,
        command: Command,
        topic: Topic,
        destination: Destination,
    ) -> Result<u64, ErrorReply> {
        host_wide::check_length(&command)?;
        let part = self.take_part(&command, topic, Asker::Client(destination.session()))?;
        let pending = Pending { command, topic, destination, period: self.cores.period() };
        let survey = self.tasks.host_commands.ask(&mut self.host, pending);
        self.contribute(self.host.node.id(), survey, topic, &part);
        Ok(survey)
    }

    /// Offers a refused cursor to the sibling after `last`. Returns whether there is one, whose reply the client then waits for.
    pub(super) fn offer_cursor(
        &mut self,
        command: Command,
        last: Option<NodeId>,
        destination: Destination,
    ) -> bool {
        let Some(sibling) = cursors::next_candidate(&self.host, last) else { return false };
        self.start_host_command(command, Topic::NewCursor(sibling), destination).is_ok()
    }

    fn answer_sibling(
        &mut self,
        from: NodeId,
        survey: u64,
        words: &[Vec<u8>],
        visitor: Option<Visitor>,
    ) -> Result<(), ErrorReply> {
        let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        let command = Command::from_parts(&words)?;
        if let Some(visitor) = visitor {
            let visits = &mut self.tasks.host_commands.visits;
            return visits.start(&mut self.host, &self.access, (from, survey), &visitor, command);
        }
        let topic = Topic::of(&command).ok_or_else(|| unsupported(&command))?;
        let part = self.take_part(&command, topic, Asker::Sibling(from))?;
        self.contribute(from, survey, topic, &part);
        Ok(())
    }

    /// Copies what a command reads at this core, and then applies its effect.
    fn take_part(&mut self, command: &Command, topic: Topic, asker: Asker) -> Result<Part, ErrorReply> {
        let Front { host, setup, access, tasks, stopping, .. } = self;
        let statistics = &mut host.world.clients.statistics;
        let sibling = if let Asker::Sibling(node) = asker { Some(node) } else { None };
        Ok(match topic {
            Topic::Figures => {
                // The client's core reports to all, so that what it shows survives it.
                self.share_figures(sibling);
                Part::Done
            }
            Topic::Clients => {
                let (request, _) = Request::parse(&access.users, command)?;
                let caller = if let Asker::Client(id) = asker { Some(id) } else { None };
                let executed = self.run_client_request(&request, caller);
                if let Some(id) = caller.filter(|_| executed.closes_caller) {
                    self.host.world.clients.current(id).close_after_replies();
                }
                Part::Clients(executed.tally)
            }
            Topic::CommandLog => {
                let request = command_log::Request::parse(subcommand(command), command)?;
                Part::CommandLog(statistics.command_logs.take_excerpt(request))
            }
            Topic::Spikes => {
                let events = statistics.spikes.events.clone();
                if subcommand(command) == "reset" {
                    latency::execute_on_spikes(&mut statistics.spikes, "reset", command)?;
                }
                Part::Spikes(events)
            }
            Topic::Denials => {
                let log = access.log.clone();
                acl::execute_log(&mut access.log, command, host.context.now_ns)?;
                Part::Denials(log)
            }
            Topic::Memory => Part::Memory(Summary::of(host)),
            Topic::LastSave => Part::LastSave(tasks.saves.last_saved_seconds),
            Topic::Effect => Part::of_reply(&match command.spec().name {
                "bgsave" => tasks.saves.bgsave(host, command, stopping.awaits_save())?,
                "bgrewriteaof" => tasks.saves.bgrewriteaof(host)?,
                _ => memory::execute(host, &setup.options, subcommand(command), command)?,
            }),
            Topic::Save => tasks.saves.save().map(|_| Part::Done)?,
            Topic::Monitor => {
                if let Some(sibling) = sibling {
                    monitor::serve_core(&mut host.world.clients, sibling, true);
                }
                Part::Done
            }
            Topic::Cursor(_) | Topic::NewCursor(_) | Topic::Relay => Part::Done,
        })
    }

    /// Gives a part to the core that has asked, or starts the save whose outcome takes its place.
    fn contribute(&mut self, to: NodeId, survey: u64, topic: Topic, part: &Part) {
        if topic == Topic::Save {
            self.tasks.saves.start_for(&mut self.host, Waiter::Core(to, survey));
        } else {
            self.send_part(to, survey, part);
        }
    }

    pub(super) fn send_part(&mut self, to: NodeId, survey: u64, part: &Part) {
        if to == self.host.node.id() {
            self.tasks.host_commands.surveys.receive(to, survey, &part.encode(), true);
        } else {
            survey::answer(&mut self.host, to, survey, &part.encode());
        }
    }

    /// Reports the saves and the reads of cursors that have ended, and answers the commands that wait for no core any more.
    #[cold]
    pub(super) fn finish_host_commands(&mut self) {
        let mut replies = self.tasks.host_commands.visits.take_replies(&mut self.host);
        replies.append(&mut self.tasks.saves.replies_to_cores);
        for (core, survey, reply) in replies {
            self.send_part(core, survey, &Part::of_reply(&reply));
        }
        for (id, survey) in self.tasks.host_commands.surveys.take_finished(&self.host) {
            let destination = survey.waiter.destination;
            let offer = match survey.waiter.topic {
                Topic::NewCursor(sibling) => Some((survey.waiter.command.clone(), sibling)),
                _ => None,
            };
            let is_open = self.host.world.clients.get(destination.session()).is_some();
            let reply =
                if is_open { self.conclude(survey).unwrap_or_else(Value::Error) } else { Value::Null };
            if let Some((command, sibling)) = offer.filter(|_| is_cursor_refusal(&reply))
                && self.offer_cursor(command, Some(sibling), destination)
            {
                continue;
            }
            self.tasks.host_commands.deliver(&mut self.host, id, destination, reply);
        }
    }

    fn conclude(&mut self, survey: Survey<Pending>) -> Reply {
        // A core that was already down has not been asked.
        let lacks_core = self.host.node.members().siblings().any(|core| !survey.answers.contains_key(&core));
        let Pending { command, topic, destination, period } = survey.waiter;
        let id = destination.session();
        match topic {
            Topic::Figures => Ok(self.report_host_figures(id, &command, period)),
            Topic::Monitor => Ok(monitor::start(&mut self.host.world.clients, id)),
            Topic::Save if survey.is_incomplete || lacks_core => Err(SAVE_INCOMPLETE),
            _ => {
                let parts = Parts::decode(&self.host, survey.answers);
                parts.reply(&self.host, &self.access.users, topic, &command)
            }
        }
    }

    /// `INFO` or `LATENCY HISTOGRAM`.
    fn report_host_figures(&mut self, id: SessionId, command: &Command, period: u64) -> Value {
        let figures = self.cores.show_figures(&mut self.host, period);
        if subcommand(command) == "histogram" {
            let commands = figures.totals.commands();
            return latency::histograms(commands.iter().map(|(spec, counts)| (*spec, counts)), command);
        }
        // Clients check the role of the node that a Sentinel has just named.
        if self.setup.options.replica_roles {
            self.sentinel.review(&mut self.host, self.stopping.has_begun);
        }
        verbatim(info::info(&self.sources(), id, command, Some(&figures)))
    }
}
