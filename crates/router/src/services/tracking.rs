//! The streams of changed keys for client-side caching: those that this node sends, and the replicas that report to it.

use keypact_protocol::NodeId;
use keypact_replica::{Groups, renew_subscription};
use keypact_shared::env::Env;
use keypact_shared::transport::tracking::Streams;

use super::Services;
use crate::reporters::Reporters;

pub struct TrackingMut<'a, 'b> {
    pub reporters: &'a mut Reporters,
    groups: &'a mut Groups,
    env: &'a mut Env<'b>,
}

impl<'b> Services<'b> {
    #[inline]
    pub fn tracking(&self) -> &Streams {
        &self.env.shared.tracking
    }

    pub fn reporters(&self) -> &Reporters {
        self.plane.router.reporters()
    }

    pub fn tracking_mut(&mut self) -> TrackingMut<'_, 'b> {
        let reporters = self.plane.router.reporters_mut();
        TrackingMut { reporters, groups: &mut self.plane.groups, env: &mut self.env }
    }
}

impl TrackingMut<'_, '_> {
    /// Records whether this node has tracking clients.
    pub fn set_subscribed(self, is_subscribed: bool) {
        self.env.shared.tracking.is_subscribed = is_subscribed;
    }

    /// Starts or renews the reports to a node, which may be this one.
    pub fn renew(self, node: NodeId, subscription: u64) {
        if renew_subscription(node, subscription, self.env) {
            self.groups.schedule_flush(self.env.shared, &|replica| replica.core.leads());
        }
    }

    /// Stops the reports to `gone`, and to nodes that no longer renew their subscription.
    pub fn expire(self, gone: Option<NodeId>) {
        let streams = &mut self.env.shared.tracking;
        let had_subscribers = streams.has_subscribers();
        streams.expire(gone, self.env.context.now_ns);
        if had_subscribers && !streams.has_subscribers() {
            self.groups.schedule_flush(self.env.shared, &|_| true);
        }
    }
}
