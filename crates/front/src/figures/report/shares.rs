//! The metrics of fair shares, quotas and shedding.

use std::fmt;

use super::{Out, Report};

impl Report {
    pub(super) fn encode_shares(&self, out: &mut Out<'_, '_>) -> fmt::Result {
        let figures = self.scheduler;
        out.gauge("connections_waiting", "Connections that wait for their share or quota", figures.waiting)?;
        out.counter("share_waits", "Times that a connection waited for its fair share", figures.share_waits)?;
        out.counter("quota_waits", "Times that a connection waited for a quota", figures.quota_waits)?;
        out.counter("commands_shed", "Commands refused because too many connections waited", figures.shed)
    }
}
