//! A list of nodes to connect to, from a flag, a variable or a context.

use crate::address;

#[derive(Clone, Default)]
pub(super) struct Endpoints {
    /// Each as `host:port`.
    pub(super) addresses: Vec<String>,
    /// Whether one of them is a `rediss://` URL.
    pub(super) needs_tls: bool,
}

impl Endpoints {
    pub(super) fn parse(text: &str) -> Result<Endpoints, String> {
        let list = Endpoints::of(address::split_list(text))?;
        if list.addresses.is_empty() { Err("the list is empty".to_owned()) } else { Ok(list) }
    }

    pub(super) fn of<'a>(items: impl Iterator<Item = &'a str>) -> Result<Endpoints, String> {
        let mut list = Endpoints::default();
        for item in items {
            let secure = item.strip_prefix("rediss://").map(|rest| format!("redis://{rest}"));
            let (host, port) = address::parse(secure.as_deref().unwrap_or(item))?;
            list.addresses.push(format!("{host}:{port}"));
            list.needs_tls |= secure.is_some();
        }
        Ok(list)
    }
}
