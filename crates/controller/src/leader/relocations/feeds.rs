//! After a switch, copies the feeds of the retired sources into the targets, where consumers that are behind can finish them.

use bytes::Bytes;
use keypact_catalog::Relocation;
use keypact_data::internal::feed;
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::api::io::LogLevel;

use crate::commands::reply::has_code;
use crate::controller::{MILLISECOND_NS, RESUME_TIMER, SECOND_NS};
use crate::leader::calls::{Call, Calls};

/// The most sources that are copied at a time.
const RUNNING_MAX: usize = 8;
const RETRY_NS: u64 = 50 * MILLISECOND_NS;
/// A source that has lost its quorum must not keep the relocation from finishing. Its consumers then get an error.
const STALL_NS: u64 = 300 * SECOND_NS;

#[derive(Debug)]
enum Step {
    Paused {
        until_ns: u64,
    },
    Exporting(Call),
    /// With the cursor after this page; `None` if it is the last.
    Importing(Call, Option<Bytes>),
}

#[derive(Debug)]
struct Copy {
    source: GroupId,
    target: GroupId,
    cursor: Bytes,
    step: Step,
}

#[derive(Debug)]
pub(super) struct FeedCopies {
    copies: Vec<Copy>,
    progress_ns: u64,
}

impl Copy {
    /// Returns whether it made progress, or `None` when it is complete.
    fn advance(&mut self, cx: &mut Services<'_>, calls: &mut Calls) -> Option<bool> {
        let pause = Step::Paused { until_ns: cx.now_ns() + RETRY_NS };
        let mut has_progressed = false;
        match &mut self.step {
            Step::Paused { .. } => {}
            Step::Exporting(call) => match calls.poll(*call) {
                None => {}
                Some(Value::Array(ref parts)) if let [Value::Bulk(page), next] = &parts[..] => {
                    let call = calls.submit(cx, self.target, feed::import(page));
                    self.step = Step::Importing(call, next.as_bytes().map(Bytes::copy_from_slice));
                }
                Some(_) => self.step = pause,
            },
            Step::Importing(call, next) => match calls.poll(*call) {
                None => {}
                Some(reply) if reply.is_ok() => {
                    self.cursor = next.take()?;
                    has_progressed = true;
                    self.step = Step::Paused { until_ns: cx.now_ns() + 1 };
                }
                Some(reply) => {
                    if has_code(&reply, "RESTART") {
                        self.cursor.clear();
                    }
                    self.step = pause;
                }
            },
        }
        match self.step {
            Step::Paused { until_ns } if cx.now_ns() < until_ns => {
                cx.set_timer_no_later(RESUME_TIMER, until_ns)
            }
            Step::Paused { .. } => {
                let page_bytes = (cx.options().config.value_limit_bytes / 2).clamp(1, 512 << 10);
                let export = feed::export(self.source, &self.cursor, page_bytes);
                self.step = Step::Exporting(calls.submit(cx, self.source, export));
            }
            Step::Exporting(_) | Step::Importing(..) => {}
        }
        Some(has_progressed)
    }
}

impl FeedCopies {
    /// For a relocation that has switched.
    pub(super) fn new(cx: &Services<'_>, relocation: &Relocation) -> FeedCopies {
        let retired = relocation.sources.iter().filter(|_| !relocation.purpose.keeps_sources());
        let pairs = retired.copied().zip(relocation.targets.iter().copied().cycle());
        let copy = |(source, target)| Copy {
            source,
            target,
            cursor: Bytes::new(),
            step: Step::Paused { until_ns: 0 },
        };
        FeedCopies { copies: pairs.map(copy).collect(), progress_ns: cx.now_ns() }
    }

    /// Returns whether the sources may be dropped.
    pub(super) fn advance(
        &mut self,
        cx: &mut Services<'_>,
        calls: &mut Calls,
        relocation: &Relocation,
    ) -> bool {
        let topology = cx.catalog().topology();
        // The feed may have ended since the switch, or its keyspace may be gone.
        if !topology.has_handoff(relocation) {
            self.copies.clear();
        }
        // A source may still be receiving the logs of its own predecessors.
        let fills_source = |it: &Relocation| relocation.sources.iter().any(|group| it.has_target(*group));
        let is_waiting =
            topology.relocations().iter().any(|it| !it.purpose.keeps_sources() && fills_source(it));
        if is_waiting && !self.copies.is_empty() {
            self.progress_ns = cx.now_ns();
            return false;
        }
        let mut running = 0;
        self.copies.retain_mut(|copy| {
            let outcome = if running < RUNNING_MAX { copy.advance(cx, calls) } else { Some(false) };
            running += usize::from(outcome.is_some());
            if outcome != Some(false) {
                self.progress_ns = cx.now_ns();
            }
            outcome.is_some()
        });
        if !self.copies.is_empty() && cx.now_ns() > self.progress_ns + STALL_NS {
            let message = format!(
                "the feed of keyspace '{}' could not be copied from its old partitions; readers that are behind must start from a copy",
                relocation.subject
            );
            cx.log(LogLevel::Warn, "keyspace", None, message);
            self.copies.clear();
        }
        self.copies.is_empty()
    }
}
