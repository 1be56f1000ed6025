//! Checks that entries committed by the tail are durable on every serving member of its epoch.

use alloc::format;

use super::{ChainInvariants, Step, Violation};
use crate::chain::MemberState;

pub(super) fn check(step: &Step<'_>, all: &ChainInvariants) -> Result<(), Violation> {
    let advanced = !step.before.same_life || step.now.commit > step.before.commit;
    if !step.member.commits() || !advanced {
        return Ok(());
    }
    for member in step.member.members().iter().filter(|member| member.state == MemberState::Serving) {
        let Some(seen) = all.seen(member.node) else { continue };
        // A member that has restarted still has its durable entries, but the recorded observation is
        // outdated.
        let known = seen.same_life && seen.life == member.life;
        if known && seen.durable < step.now.commit {
            let detail = format!(
                "{} committed index {}, but {} is durable only up to {}",
                step.id, step.now.commit, member.node, seen.durable
            );
            return Err(Violation { property: "durable-on-every-member", detail });
        }
    }
    Ok(())
}
