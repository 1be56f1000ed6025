//! Keeps tracking clients from caching a value whose replacement may have been reported already.

use keypact_catalog::ReadPolicy;
use keypact_protocol::NodeId;
use keypact_shared::env::notices::{Module, Notice};

use super::Stream;
use crate::connection::queue::{Queue, Request};
use crate::router::Scope;

impl Stream {
    /// Called when a read is forwarded to `target`. `tail` is a chain's tail if the connection wants a strong read.
    pub(super) fn check_source(
        &self,
        request: &Request,
        target: NodeId,
        tail: Option<NodeId>,
        queue: &Queue,
        scope: &mut Scope<'_, '_>,
    ) {
        let group = self.group;
        let session = queue.session;
        let policy = scope.env.shared.catalog.group(group).map(|descriptor| descriptor.policy.reads);
        let is_strong = tail == Some(target) && policy != Some(ReadPolicy::Stale);
        if !is_strong && !scope.common.reporters.contains(group, target) {
            scope.env.notify(
                Module::Session,
                Notice::UnreportedRead { session, group, command: request.command.clone() },
            );
        }
    }
}
