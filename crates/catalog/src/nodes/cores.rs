//! Services that use several cores, with one node on each (`docs/decisions/0143-one-node-per-core.md`).
//!
//! A *service* is what one `keypact serve` runs. Its nodes start and stop together, so they count as one wherever replicas, votes or
//! clocks are counted. A node without the setting `cores` is a service of its own.

use keypact_protocol::NodeId;
use serde::{Deserialize, Serialize};

use super::location::Location;

/// The most cores of one service.
pub const CORES_MAX: u8 = 64;
/// The distance between the ports of two cores. A node's three ports are within 200 of each other.
pub const CORE_PORT_STRIDE: u16 = 300;

/// A node's place in a service.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Core {
    /// From 1. The cores with the same number in all services form a *lane*.
    pub number: u8,
    /// The service's setting `cores`. A core with a higher number is on its way out.
    pub count: u8,
    /// The client address that the cores share. The first core is a member under it, because it may once have been the only one.
    pub shared_address: String,
}

/// A member that is a core, as the status lists it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CoreRow {
    /// The member's id.
    pub node: u64,
    /// Its place in its service.
    #[serde(flatten)]
    pub core: Core,
}

/// Moves the port of one of a service's addresses to that of a core. Returns `None` if there is no such port.
#[must_use]
pub fn core_address(address: &str, number: u8) -> Option<String> {
    let (host, port) = address.rsplit_once(':')?;
    let port = port.parse::<u16>().ok()?.checked_add(CORE_PORT_STRIDE.checked_mul(number.into())?)?;
    Some(format!("{host}:{port}"))
}

impl Core {
    /// Core `number` of `count`.
    #[must_use]
    pub fn new(number: u8, count: u8, shared_address: &str) -> Core {
        Core { number, count, shared_address: shared_address.to_owned() }
    }

    /// Whether it is the core that holds the service's vote and answers on its admin port.
    #[must_use]
    pub fn is_first(&self) -> bool {
        self.number == 1
    }

    /// Whether the service's setting no longer includes it.
    #[must_use]
    pub fn is_surplus(&self) -> bool {
        self.number > self.count
    }

    /// The client address that reaches this core and no other.
    #[must_use]
    pub fn own_address(&self) -> Option<String> {
        core_address(&self.shared_address, self.number)
    }

    /// The core of the same service whose own address this is.
    pub(crate) fn sibling_at(&self, address: &str) -> Option<Core> {
        let mut siblings = (2..=self.count).map(|number| Core { number, ..self.clone() });
        siblings.find(|sibling| sibling.own_address().as_deref() == Some(address))
    }

    /// The text that follows the other fields of a stored [`Location`].
    pub(crate) fn encode(&self) -> String {
        format!("{}/{}@{}", self.number, self.count, self.shared_address)
    }

    pub(crate) fn decode(text: &str) -> Option<Core> {
        let (numbers, shared_address) = text.split_once('@')?;
        let (number, count) = numbers.split_once('/')?;
        Some(Core::new(number.parse().ok()?, count.parse().ok()?, shared_address))
    }
}

/// Identifies a service.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Service<'a> {
    Single(NodeId),
    /// By its shared address.
    Cores(&'a str),
}

impl<'a> Service<'a> {
    pub fn of(node: NodeId, location: Option<&'a Location>) -> Service<'a> {
        let core = location.and_then(Location::core);
        core.map_or(Service::Single(node), |core| Service::Cores(&core.shared_address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_core_is_recognized_by_its_own_address() {
        let first = Core::new(1, 3, "[::1]:7001");
        assert_eq!(first.own_address().as_deref(), Some("[::1]:7301"));
        assert_eq!(first.sibling_at("[::1]:7901"), Some(Core::new(3, 3, "[::1]:7001")));
        assert_eq!(first.sibling_at("[::1]:8201"), None, "the service has no fourth core");
        assert_eq!(core_address("db1:65300", 1), None);
    }

    #[test]
    fn a_location_keeps_its_core_when_it_is_stored() {
        let plain = Location::new("zone", "host");
        for location in [plain.clone(), plain.with_region("eu")] {
            let location = location.with_core(Some(Core::new(2, 4, "db1:7001")));
            let stored = postcard::to_vec(&location).unwrap();
            assert_eq!(postcard::from_bytes::<Location>(&stored).unwrap(), location);
        }
    }
}
