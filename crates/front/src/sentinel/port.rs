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
    confirmations.into_iter().for_each(|confirmation| world.push_to_client(id, confirmation));
    Ok(last)
}

/// O(connections).
pub(super) fn publish(world: &mut World, channel: &Bytes, payload: &Bytes) {
    let mut messages = Vec::new();
    for connection in world.clients.iter() {
        let Some(subscriptions) = &connection.profile.sentinel else { continue };
        let direct = subscriptions.channels.contains(channel).then_some(None);
        let matching = subscriptions.patterns.iter().filter(|pattern| glob::matches(pattern, channel));
        for pattern in direct.into_iter().chain(matching.map(Some)) {
            let mut parts = vec![Value::bulk(if pattern.is_some() { "pmessage" } else { "message" })];
            parts.extend(pattern.into_iter().chain([channel, payload]).cloned().map(Value::Bulk));
            messages.push((connection.id, Value::Push(parts)));
        }
    }
    messages.into_iter().for_each(|(id, message)| world.push_to_client(id, message));
}
