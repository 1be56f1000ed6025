//! The planned stop of a node. Clients resend a command whose reply is lost, so every command that has run must be answered.

use super::Front;
use crate::handover::ClientHandover;
use crate::host::Host;
use crate::intake::closing;
use crate::{cores, regions};

const MS: u64 = 1_000_000;
/// The driver calls [`PlannedStop::advance`] at this interval, and runs batches in between.
pub const STOP_POLL_NS: u64 = 2 * MS;
/// The longest wait for leadership to move.
const TRANSFER_NS: u64 = 3_000 * MS;
/// A former leader stays this long and a round trip, to redirect peers that have not learned of its successor.
const REDIRECT_NS: u64 = 50 * MS;
/// Clients get at least this long to read their last replies.
const CLOSE_NS: u64 = 500 * MS;
/// The longest wait for the checkpoints that shorten the next start.
const CHECKPOINTS_NS: u64 = 10_000 * MS;
/// How often that wait is logged.
const PROGRESS_NS: u64 = 1_000 * MS;

impl Front {
    /// Whether `SHUTDOWN NOSAVE` has stopped the node, and no client has changed its persistence before.
    pub fn declines_save(&self) -> bool {
        let is_unchanged =
            self.setup.options.shown.stand_in.as_ref().is_none_or(|it| !it.has_changed_persistence());
        self.stopping.skips_checkpoints && is_unchanged
    }
}

/// The stages in their order. Each ends when its work is done, or at its deadline.
enum Stage {
    HandingOver(ClientHandover),
    Draining,
    /// The commands that the other cores have taken may need this core's partitions.
    ServingSiblings,
    Transferring,
    Closing,
    Checkpointing {
        report_at_ns: u64,
    },
    Stopped,
}

pub struct PlannedStop {
    stage: Stage,
    deadline_ns: u64,
    /// When `drain_ms` is over.
    drain_until_ns: u64,
    /// Whether another core of the service may have commands in flight.
    awaits_siblings: bool,
    is_transferring: bool,
    /// The end of the [`REDIRECT_NS`] after the last transfer of leadership.
    redirect_until_ns: u64,
}

impl PlannedStop {
    pub fn begin(front: &mut Front) -> PlannedStop {
        front.host.context = front.host.platform.context();
        front.stopping.has_begun = true;
        if front.stopping.is_requested {
            cores::stop_siblings(&mut front.host, front.stopping.skips_checkpoints);
        }
        // This sends Sentinel clients to another node.
        front.sentinel.review(&mut front.host, true);
        let deadline_ns = front.host.context.now_ns.saturating_add(handover_ns(front));
        let mut stop = PlannedStop {
            stage: Stage::Draining,
            deadline_ns,
            drain_until_ns: 0,
            awaits_siblings: false,
            is_transferring: false,
            redirect_until_ns: 0,
        };
        match ClientHandover::new(&front.setup.options) {
            Some(handover) => stop.stage = Stage::HandingOver(handover),
            None => stop.begin_drain(front),
        }
        stop
    }

    /// The listeners stay open during the handover, because a pool may connect before it has read its notification.
    pub fn accepts_clients(&self) -> bool {
        matches!(self.stage, Stage::HandingOver(_))
    }

    /// Makes a core go on serving its siblings after its own drain, until [`PlannedStop::leave_siblings`].
    pub fn await_siblings(&mut self) {
        self.awaits_siblings = true;
    }

    /// Whether it has answered its own clients, and now waits for its siblings to do the same.
    pub fn is_serving_siblings(&self) -> bool {
        matches!(self.stage, Stage::ServingSiblings)
    }

    pub fn leave_siblings(&mut self) {
        self.awaits_siblings = false;
    }

    /// Continues as far as possible. Returns whether the driver may now finish the log and end the process.
    pub fn advance(&mut self, front: &mut Front) -> bool {
        loop {
            front.host.context = front.host.platform.context();
            let is_late = front.host.context.now_ns >= self.deadline_ns;
            let is_done = match &mut self.stage {
                Stage::HandingOver(handover) => handover.advance(&mut front.host, &front.sentinel),
                Stage::Draining => {
                    let left_ns = self.drain_until_ns.saturating_sub(front.host.context.now_ns);
                    let finish_pipelines = left_ns > drain_ns(front) / 2;
                    closing::drain(&mut front.host.world.clients, finish_pipelines)
                }
                Stage::ServingSiblings => !self.awaits_siblings,
                Stage::Transferring => self.transfer(&mut front.host),
                Stage::Closing => self.close(&mut front.host),
                Stage::Checkpointing { report_at_ns } => checkpoint(&mut front.host, report_at_ns),
                Stage::Stopped => return true,
            };
            if !is_done && !is_late {
                return false;
            }
            if !is_done {
                self.give_up(front);
            }
            self.begin_next_stage(front);
        }
    }

    fn give_up(&self, front: &mut Front) {
        match self.stage {
            Stage::Draining => {
                tracing::warn!(
                    "stopping: commands still in flight after drain_ms are answered with UNCERTAIN"
                );
                front.complete_awaited();
                closing::abandon_commands(&mut front.host);
            }
            Stage::ServingSiblings => tracing::warn!("stopping: another core has not finished in time"),
            Stage::Transferring => tracing::warn!("stopping: leadership could not be transferred in time"),
            Stage::Checkpointing { .. } => {
                tracing::warn!(
                    "stopping: checkpoints did not finish in time; the next start replays their logs"
                );
            }
            Stage::HandingOver(_) | Stage::Closing | Stage::Stopped => {}
        }
    }

    fn begin_next_stage(&mut self, front: &mut Front) {
        let now_ns = front.host.context.now_ns;
        match self.stage {
            Stage::HandingOver(_) => {
                front.sentinel.review(&mut front.host, true);
                self.begin_drain(front);
            }
            Stage::Draining if self.awaits_siblings => {
                tracing::info!("stopping: serving the commands of the other cores");
                // A sibling gives its commands up after these two stages of its own.
                let patience_ns = handover_ns(front).saturating_add(drain_ns(front));
                self.enter(Stage::ServingSiblings, now_ns.saturating_add(patience_ns));
            }
            Stage::Draining | Stage::ServingSiblings => self.enter(Stage::Transferring, now_ns + TRANSFER_NS),
            Stage::Transferring => self.enter(Stage::Closing, self.drain_until_ns.max(now_ns + CLOSE_NS)),
            Stage::Closing if !front.stopping.skips_checkpoints => {
                self.enter(Stage::Checkpointing { report_at_ns: now_ns }, now_ns + CHECKPOINTS_NS)
            }
            Stage::Closing | Stage::Checkpointing { .. } | Stage::Stopped => self.stage = Stage::Stopped,
        }
    }

    fn enter(&mut self, stage: Stage, deadline_ns: u64) {
        self.stage = stage;
        self.deadline_ns = deadline_ns;
    }

    fn begin_drain(&mut self, front: &Front) {
        tracing::info!(
            clients = front.host.world.clients.len(),
            "stopping: answering the commands in flight"
        );
        self.drain_until_ns = front.host.context.now_ns.saturating_add(drain_ns(front));
        self.enter(Stage::Draining, self.drain_until_ns);
    }

    /// Gives away this node's leaderships. Returns whether no transfer is in flight.
    fn transfer(&mut self, host: &mut Host) -> bool {
        let is_transferring = host.node.transfer_leadership(host.context, &mut host.world);
        let was_transferring = std::mem::replace(&mut self.is_transferring, is_transferring);
        if was_transferring {
            let round_trip_ns = regions::longest_round_trip(&host.node).as_nanos() as u64;
            self.redirect_until_ns = host.context.now_ns + REDIRECT_NS + round_trip_ns;
        }
        !is_transferring
    }

    /// Returns whether no client and no peer needs this node any more.
    fn close(&mut self, host: &mut Host) -> bool {
        // Leadership may come back while clients are closing.
        self.transfer(host)
            && host.world.clients.is_empty()
            && !host.world.driver.is_closing_connections()
            && host.context.now_ns >= self.redirect_until_ns
    }
}

fn handover_ns(front: &Front) -> u64 {
    front.setup.options.handover_ms.saturating_mul(MS)
}

fn drain_ns(front: &Front) -> u64 {
    front.setup.options.drain_ms.saturating_mul(MS)
}

/// Returns whether the checkpoints are written. Giving up loses nothing: the next start applies the log instead.
fn checkpoint(host: &mut Host, report_at_ns: &mut u64) -> bool {
    host.node.transfer_leadership(host.context, &mut host.world);
    let (partitions, replay_ms) = host.node.checkpoint_before_stop(host.context, &mut host.world);
    if partitions > 0 && host.context.now_ns >= *report_at_ns {
        *report_at_ns += PROGRESS_NS;
        tracing::info!(partitions, replay_ms, "stopping: writing checkpoints to shorten the next start");
    }
    partitions == 0
}
