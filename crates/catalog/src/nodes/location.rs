//! Where a node runs.

use serde::{Deserialize, Serialize};

use super::cores::Core;

const LABEL_CHARS_MAX: usize = 255;

/// The failure domains of a node. Replicas of a partition are placed in distinct zones and on distinct hosts where possible, and in the
/// regions that their keyspace's policy asks for.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Stored", into = "Stored")]
pub struct Location {
    zone: String,
    host: String,
    region: String,
    is_edge: bool,
    core: Option<Core>,
    own_port: OwnPort,
}

/// A node's setting `own_ports`, and what has become of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum OwnPort {
    /// The node does as the cluster does.
    #[default]
    Unset,
    /// The setting is off.
    Refused,
    /// The setting is on, which turns it on for the cluster.
    Wanted,
    /// A node with one core listens there.
    Open,
}

impl OwnPort {
    /// Whether the node is for own ports, by its setting or because it follows the cluster.
    #[must_use]
    pub fn is_wanted(self) -> bool {
        matches!(self, OwnPort::Wanted | OwnPort::Open)
    }

    /// What follows the other fields of a stored [`Location`].
    fn suffix(self) -> &'static str {
        match self {
            OwnPort::Unset => "",
            OwnPort::Refused => "\n\0port=refused",
            OwnPort::Wanted => "\n\0port=wanted",
            OwnPort::Open => "\n\0port=open",
        }
    }

    fn split_off(text: &str) -> (&str, OwnPort) {
        let split = |state: OwnPort| Some((text.strip_suffix(state.suffix())?, state));
        [OwnPort::Refused, OwnPort::Wanted, OwnPort::Open]
            .into_iter()
            .find_map(split)
            .unwrap_or((text, OwnPort::Unset))
    }
}

fn label(text: &str) -> String {
    text.chars().take(LABEL_CHARS_MAX).collect()
}

impl Location {
    /// An empty `host` stands for the host of the node's peer address. Only the first 255 characters of each name count.
    #[must_use]
    pub fn new(zone: &str, host: &str) -> Location {
        Location { zone: label(zone), host: label(host), ..Location::default() }
    }

    /// The same zone and host within a region.
    #[must_use]
    pub fn with_region(self, region: &str) -> Location {
        Location { region: label(region), ..self }
    }

    /// Marks a site that may be offline for long. An edge node never votes, and hosts only gossip replicas and readers.
    #[must_use]
    pub fn with_edge(self, is_edge: bool) -> Location {
        Location { is_edge, ..self }
    }

    /// The same location for one core of a service.
    #[doc(hidden)]
    #[must_use]
    pub fn with_core(self, core: Option<Core>) -> Location {
        Location { core, ..self }
    }

    /// The node's place in its service, if that uses several cores.
    #[doc(hidden)]
    #[must_use]
    pub fn core(&self) -> Option<&Core> {
        self.core.as_ref()
    }

    /// The same location with another state of the node's own port.
    #[doc(hidden)]
    #[must_use]
    pub fn with_own_port(self, own_port: OwnPort) -> Location {
        Location { own_port, ..self }
    }

    /// The state of the node's own port.
    #[doc(hidden)]
    #[must_use]
    pub fn own_port(&self) -> OwnPort {
        self.own_port
    }

    /// The zone; empty if none was given.
    #[must_use]
    pub fn zone(&self) -> &str {
        &self.zone
    }

    /// The host; empty if none was given.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The region; empty if none was given.
    #[must_use]
    pub fn region(&self) -> &str {
        &self.region
    }

    /// Whether the node is an [edge](Location::with_edge).
    #[must_use]
    pub fn is_edge(&self) -> bool {
        self.is_edge
    }
}

/// The format of cluster version 2, which cannot grow. Later fields follow the host, each after a marker.
#[derive(Serialize, Deserialize)]
#[serde(rename = "Location")]
struct Stored {
    zone: String,
    host: String,
}

const REGION_MARKER: &str = "\n\0region=";
const EDGE_MARKER: &str = "\n\0edge=";
const CORE_MARKER: &str = "\n\0core=";

impl From<Location> for Stored {
    fn from(Location { zone, mut host, region, is_edge, core, own_port }: Location) -> Stored {
        if is_edge || !region.is_empty() {
            host.extend([if is_edge { EDGE_MARKER } else { REGION_MARKER }, &region]);
        }
        if let Some(core) = core {
            host.extend([CORE_MARKER, &core.encode()]);
        }
        host.push_str(own_port.suffix());
        Stored { zone, host }
    }
}

impl From<Stored> for Location {
    fn from(Stored { zone, host }: Stored) -> Location {
        let (host, own_port) = OwnPort::split_off(&host);
        let (host, core) = host.rsplit_once(CORE_MARKER).unwrap_or((host, ""));
        let core = Core::decode(core);
        let edge = host.split_once(EDGE_MARKER);
        let (host, region) = edge.or_else(|| host.split_once(REGION_MARKER)).unwrap_or((host, ""));
        Location {
            zone,
            host: host.to_owned(),
            region: region.to_owned(),
            is_edge: edge.is_some(),
            core,
            own_port,
        }
    }
}
