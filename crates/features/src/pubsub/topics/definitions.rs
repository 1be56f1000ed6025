//! Topic names and orders, as the catalog stores them.

pub(super) use keypact_catalog::topic_of;
use keypact_catalog::{Catalog, Table};
use keypact_data::Command;
pub(super) use keypact_router::replica::Order;

pub(super) fn revision(catalog: &Catalog) -> u64 {
    catalog.tables().revision(Table::Topics)
}

pub(super) fn all(catalog: &Catalog) -> impl Iterator<Item = (&[u8], Order)> {
    catalog.tables().rows(Table::Topics).filter_map(|(name, order)| Some((name, Order::parse(order)?)))
}

pub(super) fn named(catalog: &Catalog, name: &[u8]) -> Option<Order> {
    Order::parse(catalog.tables().get(Table::Topics, name)?)
}

/// The order of a `PUBLISH` to a topic.
pub(crate) fn order_of(catalog: &Catalog, command: &Command) -> Option<Order> {
    let channel = command.argument(1).filter(|_| command.spec().name == "publish")?;
    named(catalog, topic_of(channel))
}

/// Whether a subscription may receive messages of the topic. Of a pattern, only the part before its first special character is compared.
pub(super) fn may_receive(topic: &[u8], name: &[u8], is_pattern: bool) -> bool {
    match name.iter().position(|byte| is_pattern && b"*?[\\".contains(byte)) {
        Some(special) => topic.starts_with(&name[..special]) || topic_of(&name[..special]) == topic,
        None => topic_of(name) == topic,
    }
}

/// Whether a subscription may receive messages of any topic with this order.
pub(super) fn involves(catalog: &Catalog, order: Order, name: &[u8], is_pattern: bool) -> bool {
    if !is_pattern {
        return named(catalog, topic_of(name)) == Some(order);
    }
    all(catalog).any(|(topic, its_order)| its_order == order && may_receive(topic, name, true))
}

#[cfg(test)]
mod tests {
    use super::may_receive;

    #[test]
    fn a_pattern_is_compared_up_to_its_first_special_character() {
        for pattern in ["*", "ch*", "chat", "chat:a", "chat?a", "chat:*", "[c]hat", "\\chat", "*:a"] {
            assert!(may_receive(b"chat", pattern.as_bytes(), true), "{pattern}");
        }
        for pattern in ["", "ch", "chats*", "news:*", "ch:*"] {
            assert!(!may_receive(b"chat", pattern.as_bytes(), true), "{pattern}");
        }
        assert!(!may_receive(b"chat", b"ch*", false));
    }
}
