//! Delivers events to the subscribers of the Sentinel port.

use bytes::Bytes;
use keypact_data::{Command, glob};
use keypact_node::SessionId;
use keypact_resp::{ErrorReply, Value};

use crate::host::world::World;

pub(crate) fn change_subscriptions(
    world: &mut World,
    id: SessionId,
    command: &Command,
) -> Result<Value, ErrorReply> {
    let profile = &mut world.clients.current(id).profile;
    let subscriptions =
        profile.sentinel.as_mut().expect("the node serves the subscribers of the client port");
    let mut confirmations = subscriptions.change(command)?;
    profile.is_subscribed = subscriptions.len() > 0;
    let last = confirmations.pop().expect("every change is confirmed");
    for confirmation in confirmations {
        world.push_to_client(id, confirmation);
    }
    Ok(last)
}

/// O(connections).
pub(super) fn publish(world: &mut World, channel: &Bytes, payload: &Bytes) {
    let mut messages = Vec::new();
    for connection in world.clients.iter() {
        let Some(subscriptions) = &connection.profile.sentinel else { continue };
        let bulk = |bytes: &Bytes| Value::Bulk(bytes.clone());
        if subscriptions.channels.contains(channel) {
            let parts = vec![Value::bulk("message"), bulk(channel), bulk(payload)];
            messages.push((connection.id, Value::Push(parts)));
        }
        for pattern in subscriptions.patterns.iter().filter(|pattern| glob::matches(pattern, channel)) {
            let parts = vec![Value::bulk("pmessage"), bulk(pattern), bulk(channel), bulk(payload)];
            messages.push((connection.id, Value::Push(parts)));
        }
    }
    for (id, message) in messages {
        world.push_to_client(id, message);
    }
}
